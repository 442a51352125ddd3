//! Reads the metrics of a member from `/metrics`.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::timeout;

use crate::client::Conn;

/// Timeout of a request. A member under full load responds much sooner.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Samples of one response, by name with labels.
pub struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    /// Requests the metrics on a new connection.
    pub async fn request(endpoint: &str) -> Result<Self, String> {
        let request = async { Conn::open(endpoint).await?.get("/metrics").await };
        let response = timeout(TIMEOUT, request).await;
        let response = response.unwrap_or_else(|_| Err("no response".to_owned()));
        let body = response.map_err(|error| format!("cannot read {endpoint}/metrics: {error}"))?;
        Ok(Self::parse(&body))
    }

    /// Parses the text format of Prometheus.
    pub fn parse(body: &str) -> Self {
        let sample = |line: &str| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        let lines = body.lines().filter(|line| !line.starts_with('#'));
        Self(lines.filter_map(sample).collect())
    }

    /// Returns the value of a sample, or `None` if the server does not export it.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.0.get(name).copied()
    }

    /// Returns the increase of a counter since an earlier response.
    pub fn increase(&self, before: &Self, name: &str) -> Option<f64> {
        Some(self.value(name)? - before.value(name)?)
    }

    /// Returns the upper bound of the bucket that contains a quantile of the observations since an
    /// earlier response. Returns `None` without observations.
    pub fn quantile_bound(&self, before: &Self, histogram: &str, quantile: f64) -> Option<f64> {
        let count = self.increase(before, &format!("{histogram}_count"))?;
        let prefix = format!("{histogram}_bucket{{le=\"");
        let bound = |name: &String| {
            let bound = name.strip_prefix(&prefix)?.strip_suffix("\"}")?;
            let is_reached = count > 0.0 && self.increase(before, name)? >= quantile * count;
            is_reached.then_some(bound.parse::<f64>().ok()?)
        };
        self.0.keys().filter_map(bound).min_by(f64::total_cmp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observations before the first response do not count, and bounds are compared as numbers.
    #[test]
    fn quantiles_cover_the_observations_between_two_responses() {
        let scrape = |[low, middle, all]: [u32; 3]| {
            Scrape::parse(&format!(
                "# HELP h 1\nh_bucket{{le=\"2\"}} {low}\nh_bucket{{le=\"10\"}} {middle}\n\
                 h_bucket{{le=\"+Inf\"}} {all}\nh_count {all}\n"
            ))
        };
        let (before, after) = (scrape([1000, 1000, 1000]), scrape([1060, 1099, 1100]));
        let bound = |quantile| after.quantile_bound(&before, "h", quantile);
        assert_eq!(bound(0.5), Some(2.0));
        assert_eq!(bound(0.9), Some(10.0));
        assert_eq!(bound(1.0), Some(f64::INFINITY));
        assert_eq!(after.quantile_bound(&after, "h", 0.5), None);
        assert_eq!(after.quantile_bound(&before, "other", 0.5), None);
    }
}
