//! Reads the metrics page of a member.

use fated_client::Client;

/// Text of a metrics page.
#[derive(Clone, Default, Debug)]
pub struct MetricsPage(String);

impl MetricsPage {
    /// Reads the page from the endpoint of a client.
    pub async fn fetch(client: &Client) -> Result<Self, String> {
        client.fetch_metrics().await.map(Self)
    }

    /// Returns the value of a metric without labels.
    pub fn value(&self, name: &str) -> Option<Result<f64, std::num::ParseFloatError>> {
        let mut values = self.0.lines().filter_map(|line| line.strip_prefix(name));
        values.find_map(|rest| rest.strip_prefix(' ').map(|value| value.trim().parse()))
    }

    /// Returns labels and value of all series of a metric.
    fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.lines().filter_map(move |line| {
            let rest = line.strip_prefix(name)?;
            let (labels, value) = rest.rsplit_once(' ')?;
            let is_exact_name = labels.is_empty() || labels.starts_with('{');
            is_exact_name.then_some((labels, value.parse().ok()?))
        })
    }

    /// Returns the sum of all series of a metric that have a label with this value. An empty value
    /// selects all series.
    pub fn sum(&self, name: &str, value: &str) -> f64 {
        let pattern = format!("=\"{value}\"");
        let has_label = |labels: &str| value.is_empty() || labels.contains(&pattern);
        self.series(name)
            .filter(|(labels, _)| has_label(labels))
            .map(|(_, value)| value)
            .sum()
    }

    /// Returns the increase since the page `before` of each series of a counter with at most one
    /// label, together with the value of that label.
    pub fn increases<'a>(&'a self, before: &Self, name: &'a str) -> Vec<(&'a str, f64)> {
        let increase = |(labels, value): (&'a str, f64)| {
            let old = before.series(name).find(|(known, _)| *known == labels);
            let label = labels.split('"').nth(1).unwrap_or_default();
            (label, (value - old.map_or(0.0, |(_, old)| old)).max(0.0))
        };
        self.series(name).map(increase).collect()
    }

    /// Returns the lowest bound of a histogram that covers `share` of the observations since the
    /// page `before`. `None` if there are none, or if only the infinite bound does.
    pub fn quantile(&self, before: &Self, name: &str, share: f64) -> Option<f64> {
        let name = format!("{name}_bucket");
        let bound = |labels: &str| {
            let (_, rest) = labels.split_once("le=\"")?;
            rest.split('"').next()?.parse::<f64>().ok()
        };
        let old = |labels: &str| {
            before
                .series(&name)
                .find(|(known, _)| *known == labels)
                .map_or(0.0, |(_, value)| value)
        };
        let mut buckets: Vec<(f64, f64)> = self
            .series(&name)
            .filter_map(|(labels, value)| Some((bound(labels)?, value - old(labels))))
            .collect();
        buckets.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        let (_, total) = *buckets.last()?;
        let found = buckets
            .into_iter()
            .find(|(_, count)| *count >= total * share);
        found
            .filter(|(bound, _)| total > 0.0 && bound.is_finite())
            .map(|(bound, _)| bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "\
# TYPE a histogram
a_bucket{le=\"0.1\"} 90
a_bucket{le=\"0.5\"} 99
a_bucket{le=\"+Inf\"} 100
handled{method=\"Put\",code=\"OK\"} 3
handled{method=\"Put\",code=\"Unknown\"} 1
handled{method=\"Range\",code=\"OK\"} 7
handled_more 9
memory 1.5e+06
";

    #[test]
    fn a_page_is_read() {
        let page = MetricsPage(PAGE.to_owned());
        assert_eq!(page.value("memory"), Some(Ok(1.5e6)));
        assert_eq!(page.value("mem"), None);
        assert_eq!(page.sum("handled", "Put"), 4.0);
        assert_eq!(page.sum("handled", ""), 11.0);
        let nothing = MetricsPage::default();
        assert_eq!(page.quantile(&nothing, "a", 0.9), Some(0.1));
        assert_eq!(page.quantile(&nothing, "a", 0.95), Some(0.5));
        assert_eq!(page.quantile(&nothing, "a", 1.0), None);
        assert_eq!(page.quantile(&page, "a", 0.9), None);
    }
}
