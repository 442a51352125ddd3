//! Metrics of the running member: counters, gauges and histograms with integer values.
//!
//! Actors update metrics but never read them. Durations are in nanoseconds until the API layer
//! formats them. Invariant: the number of values in a histogram is the sum of its buckets.

use std::time::Duration;

/// The unit of a histogram's values, which determines how the API layer formats them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Nanoseconds, printed as seconds.
    Seconds,
    /// Nanoseconds, printed as milliseconds.
    Milliseconds,
    /// Plain numbers, printed unchanged.
    Whole,
}

/// The upper bounds of a histogram's buckets. Each bound is twice the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scale {
    /// The first bound.
    pub first: u64,
    /// Number of bounds. Larger values are counted in an additional last bucket.
    pub bounds: usize,
    /// Unit of the values.
    pub unit: Unit,
}

impl Scale {
    /// Creates a scale in seconds. The first bound is given in microseconds.
    pub const fn seconds(first_micros: u64, bounds: usize) -> Self {
        Self {
            first: first_micros * 1000,
            bounds,
            unit: Unit::Seconds,
        }
    }

    /// Creates a scale in milliseconds. The first bound is given in microseconds.
    pub const fn milliseconds(first_micros: u64, bounds: usize) -> Self {
        Self {
            first: first_micros * 1000,
            bounds,
            unit: Unit::Milliseconds,
        }
    }

    /// Creates a scale of plain numbers.
    pub const fn whole(first: u64, bounds: usize) -> Self {
        Self {
            first,
            bounds,
            unit: Unit::Whole,
        }
    }

    /// Returns the upper bound of a bucket.
    pub fn bound(self, bucket: usize) -> u64 {
        let exponent = u32::try_from(bucket).expect("a scale has few bounds");
        self.first.saturating_mul(2_u64.saturating_pow(exponent))
    }
}

/// A histogram of values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram {
    scale: Scale,
    /// Number of values in each bucket. The last bucket has no upper bound.
    counts: Vec<u64>,
    sum: u64,
}

impl Histogram {
    /// Creates an empty histogram.
    pub fn new(scale: Scale) -> Self {
        Self {
            scale,
            counts: vec![0; scale.bounds + 1],
            sum: 0,
        }
    }

    /// Adds a value `times` times.
    pub fn add(&mut self, value: u64, times: u64) {
        // Each step reports the events that it has not had, too.
        if times == 0 {
            return;
        }
        let (mut bucket, mut bound) = (0, self.scale.first);
        while bucket < self.scale.bounds && value > bound {
            (bucket, bound) = (bucket + 1, bound.saturating_mul(2));
        }
        self.counts[bucket] += times;
        self.sum = self.sum.wrapping_add(value.wrapping_mul(times));
    }

    /// Adds a duration.
    pub fn took(&mut self, duration: Duration) {
        self.took_each(duration, 1);
    }

    /// Adds a duration `times` times.
    pub fn took_each(&mut self, duration: Duration, times: u64) {
        self.add(
            u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX),
            times,
        );
    }

    /// Returns the bounds of the buckets.
    pub fn scale(&self) -> Scale {
        self.scale
    }

    /// Returns the number of values in each bucket. The last bucket has no upper bound.
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    /// Returns the sum of all values, modulo 2^64. The durations of 500 concurrent calls reach that
    /// in 14 months. Prometheus treats the wrap as a reset, so that rates remain valid.
    pub fn sum(&self) -> u64 {
        self.sum
    }
}

/// The value of a metric.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetricValue {
    /// A value that only increases.
    Counter(u64),
    /// A value that increases and decreases.
    Gauge(u64),
    /// A distribution of values.
    Histogram(Histogram),
}

/// One metric of the member with its name, labels and value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Metric {
    /// Full name.
    pub name: &'static str,
    /// Description in one sentence.
    pub help: &'static str,
    /// Label pairs.
    pub labels: Vec<(&'static str, String)>,
    /// Value of the metric.
    pub value: MetricValue,
}

/// Collects the metrics of the actors.
#[derive(Default, Debug)]
pub struct MetricReport {
    metrics: Vec<Metric>,
}

impl MetricReport {
    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &'static str, value: u64, help: &'static str) {
        self.add(name, Vec::new(), MetricValue::Counter(value), help);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &'static str, value: u64, help: &'static str) {
        self.add(name, Vec::new(), MetricValue::Gauge(value), help);
    }

    /// Adds a histogram without labels.
    pub fn histogram(&mut self, name: &'static str, value: &Histogram, help: &'static str) {
        self.add(
            name,
            Vec::new(),
            MetricValue::Histogram(value.clone()),
            help,
        );
    }

    /// Adds a metric with labels.
    pub fn add(
        &mut self,
        name: &'static str,
        labels: Vec<(&'static str, String)>,
        value: MetricValue,
        help: &'static str,
    ) {
        self.metrics.push(Metric {
            name,
            help,
            labels,
            value,
        });
    }

    /// Returns all metrics.
    pub fn finish(self) -> Vec<Metric> {
        self.metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_use_the_first_sufficient_bucket() {
        let mut histogram = Histogram::new(Scale::whole(2, 3));
        assert_eq!([0, 1, 2].map(|at| histogram.scale().bound(at)), [2, 4, 8]);
        for value in [0, 2, 3, 4, 8, 9, 1000] {
            histogram.add(value, 1);
        }
        histogram.add(5, 10);
        assert_eq!(histogram.counts(), [2, 2, 11, 2]);
        assert_eq!(histogram.sum(), 1026 + 50);
    }

    #[test]
    fn oversized_durations_use_the_last_bucket() {
        let mut histogram = Histogram::new(Scale::seconds(1000, 2));
        histogram.took(Duration::MAX);
        histogram.took(Duration::from_millis(2));
        assert_eq!(histogram.counts(), [0, 1, 1]);
    }

    #[test]
    fn the_sum_keeps_rising_after_an_overflow() {
        let mut histogram = Histogram::new(Scale::seconds(1000, 2));
        histogram.took_each(Duration::from_secs(1), 20_000_000_000);
        let before = histogram.sum();
        histogram.took(Duration::from_millis(2));
        assert_eq!(histogram.sum() - before, 2_000_000);
    }
}
