//! Merges the metrics of the core and of further API threads into those of the Prometheus registry.
//!
//! Invariant: families are sorted by name. Counters that both the core and the host provide with
//! the same labels are added.

use std::collections::{BTreeMap, btree_map::Entry};

use fated_core::kernel::metric::{self, Metric, MetricValue, Unit};
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric as Row, MetricFamily, MetricType,
};

/// Adds the metrics of the core.
pub(super) fn add_core(families: &mut Vec<MetricFamily>, core: &[Metric]) {
    let mut all: BTreeMap<String, MetricFamily> = families
        .drain(..)
        .map(|family| (family.name().to_owned(), family))
        .collect();
    for metric in core {
        match all.entry(metric.name.to_owned()) {
            Entry::Vacant(slot) => {
                let mut family = MetricFamily::default();
                family.set_name(metric.name.to_owned());
                family.set_help(metric.help.to_owned());
                family.set_field_type(kind(&metric.value));
                family.set_metric(vec![row(metric)]);
                slot.insert(family);
            }
            Entry::Occupied(mut slot) => merge(slot.get_mut(), row(metric)),
        }
    }
    families.extend(all.into_values());
}

/// Adds the values of a further API thread to the rows with the same name and labels.
pub(super) fn add_thread(families: &mut Vec<MetricFamily>, thread: Vec<MetricFamily>) {
    let labels = |row: &Row| -> Vec<String> {
        let pairs = row.get_label().iter();
        pairs.map(|pair| pair.value().to_owned()).collect()
    };
    for mut family in thread {
        let Some(known) = families.iter_mut().find(|it| it.name() == family.name()) else {
            families.push(family);
            continue;
        };
        let kind = known.get_field_type();
        let mut rows = BTreeMap::new();
        for row in known.take_metric().into_iter().chain(family.take_metric()) {
            match rows.entry(labels(&row)) {
                Entry::Vacant(slot) => drop(slot.insert(row)),
                Entry::Occupied(mut slot) => add_row(kind, slot.get_mut(), &row),
            }
        }
        known.set_metric(rows.into_values().collect());
    }
}

fn add_row(kind: MetricType, sum: &mut Row, row: &Row) {
    match kind {
        MetricType::COUNTER => {
            let mut counter = Counter::default();
            counter.set_value(sum.get_counter().get_value() + row.get_counter().get_value());
            sum.set_counter(counter);
        }
        MetricType::GAUGE => {
            let mut gauge = Gauge::default();
            gauge.set_value(sum.get_gauge().get_value() + row.get_gauge().get_value());
            sum.set_gauge(gauge);
        }
        MetricType::HISTOGRAM => {
            let (mut total, added) = (sum.get_histogram().clone(), row.get_histogram());
            let mut buckets = total.get_bucket().to_vec();
            for (bucket, added) in buckets.iter_mut().zip(added.get_bucket()) {
                bucket.set_cumulative_count(bucket.cumulative_count() + added.cumulative_count());
            }
            total.set_bucket(buckets);
            total.set_sample_count(total.get_sample_count() + added.get_sample_count());
            total.set_sample_sum(total.get_sample_sum() + added.get_sample_sum());
            sum.set_histogram(total);
        }
        MetricType::SUMMARY | MetricType::UNTYPED => unreachable!("no thread has such a metric"),
    }
}

/// Adds the file descriptor metrics under the additional names that etcd uses.
pub(super) fn add_descriptors(families: &mut Vec<MetricFamily>) {
    let value = |name: &str| {
        let family = families.iter().find(|family| family.name() == name)?;
        Some(family.get_metric().first()?.get_gauge().get_value())
    };
    let pairs = [
        ("process_open_fds", "os_fd_used", "File descriptors in use."),
        (
            "process_max_fds",
            "os_fd_limit",
            "File descriptors the process may use.",
        ),
    ];
    let known = pairs.map(|(from, to, help)| (value(from), to, help));
    for (value, name, help) in known {
        let Some(value) = value else { continue };
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(MetricType::GAUGE);
        family.set_metric(vec![Row::from_gauge(gauge)]);
        families.push(family);
    }
}

fn kind(value: &MetricValue) -> MetricType {
    match value {
        MetricValue::Counter(_) => MetricType::COUNTER,
        MetricValue::Gauge(_) => MetricType::GAUGE,
        MetricValue::Histogram(_) => MetricType::HISTOGRAM,
    }
}

fn row(metric: &Metric) -> Row {
    let labels = metric.labels.iter().map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(value.clone());
        pair
    });
    let mut labels: Vec<LabelPair> = labels.collect();
    // The registry sorts labels by name too, so that equal label sets compare equal.
    labels.sort_by(|one, other| one.name().cmp(other.name()));
    let mut row = Row::from_label(labels);
    match &metric.value {
        MetricValue::Counter(value) => {
            let mut counter = Counter::default();
            counter.set_value(float(*value));
            row.set_counter(counter);
        }
        MetricValue::Gauge(value) => {
            let mut gauge = Gauge::default();
            gauge.set_value(float(*value));
            row.set_gauge(gauge);
        }
        MetricValue::Histogram(histogram) => row.set_histogram(buckets(histogram)),
    }
    row
}

fn buckets(histogram: &metric::Histogram) -> Histogram {
    let scale = histogram.scale();
    let to_unit = |value: u64| match scale.unit {
        Unit::Seconds => float(value) / 1e9,
        Unit::Milliseconds => float(value) / 1e6,
        Unit::Whole => float(value),
    };
    let mut count = 0;
    let mut buckets = Vec::new();
    for (at, values) in histogram.counts().iter().enumerate() {
        count += values;
        if at < scale.bounds {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(to_unit(scale.bound(at)));
            bucket.set_cumulative_count(count);
            buckets.push(bucket);
        }
    }
    let mut out = Histogram::default();
    out.set_sample_count(count);
    out.set_sample_sum(to_unit(histogram.sum()));
    out.set_bucket(buckets);
    out
}

/// Adds a row. A counter with the same labels is increased instead.
fn merge(family: &mut MetricFamily, row: Row) {
    let counts = family.get_field_type() == MetricType::COUNTER;
    let rows = family.mut_metric();
    let same = rows
        .iter_mut()
        .find(|known| known.get_label() == row.get_label());
    match same {
        Some(known) if counts => add_row(MetricType::COUNTER, known, &row),
        // Two gauges with equal name and labels would conflict. Keep the core's value.
        Some(known) => *known = row,
        None => rows.push(row),
    }
}

/// Exact up to 2^53, the precision of the values in the text format.
fn float(value: u64) -> f64 {
    value as f64
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::metric::{MetricReport, Scale};
    use prometheus::{Encoder, IntCounterVec, Opts, Registry, TextEncoder};

    use super::*;

    fn text(families: &[MetricFamily]) -> String {
        let mut out = Vec::new();
        TextEncoder::new().encode(families, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn core_and_host_share_a_name_and_their_counts_add_up() {
        let registry = Registry::new();
        let counts = IntCounterVec::new(Opts::new("b_total", "Help."), &["To"]).unwrap();
        registry.register(Box::new(counts.clone())).unwrap();
        counts.with_label_values(&["1"]).inc_by(2);
        let mut report = MetricReport::default();
        let to = |id: &str| vec![("To", id.to_owned())];
        report.add("b_total", to("1"), MetricValue::Counter(3), "Help.");
        report.add("b_total", to("2"), MetricValue::Counter(4), "Help.");
        report.gauge("a", 1, "One \"quoted\"\nhelp.");
        report.add(
            "c",
            vec![("k", "x\"y\\".to_owned())],
            MetricValue::Gauge(5),
            "C.",
        );
        let mut families = registry.gather();
        add_core(&mut families, &report.finish());
        let expected = "# HELP a One \"quoted\"\\nhelp.\n# TYPE a gauge\na 1\n\
            # HELP b_total Help.\n# TYPE b_total counter\n\
            b_total{To=\"1\"} 5\nb_total{To=\"2\"} 4\n\
            # HELP c C.\n# TYPE c gauge\nc{k=\"x\\\"y\\\\\"} 5\n";
        assert_eq!(text(&families), expected);
    }

    #[test]
    fn a_histogram_is_cumulative_and_in_its_unit() {
        let mut seen = metric::Histogram::new(Scale::seconds(1000, 3));
        for millis in [1, 2, 3, 100] {
            seen.took(std::time::Duration::from_millis(millis));
        }
        let mut report = MetricReport::default();
        report.histogram("h", &seen, "H.");
        let mut families = Vec::new();
        add_core(&mut families, &report.finish());
        let expected = "# HELP h H.\n# TYPE h histogram\n\
            h_bucket{le=\"0.001\"} 1\nh_bucket{le=\"0.002\"} 2\nh_bucket{le=\"0.004\"} 3\n\
            h_bucket{le=\"+Inf\"} 4\nh_sum 0.106\nh_count 4\n";
        assert_eq!(text(&families), expected);
    }
}
