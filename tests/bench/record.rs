//! Records operations, latencies, throughput per second, and failures of a workload.
//!
//! Invariant: only operations that end between `open` and `close` count, which excludes warm-up and
//! shutdown.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use serde_json::{Map, Value};

/// Upper limit of recorded latencies.
const LATENCY_MAX: Duration = Duration::from_secs(60);
/// Minimum number of full seconds for a meaningful worst second.
const SECONDS_MIN: usize = 3;
/// Limit of stolen CPU time in percent. Seconds above it are ignored.
const STOLEN_MAX: f64 = 1.0;

/// Measurements by name.
pub type Measurements = Map<String, Value>;

/// Recorder of one run, shared by its clients.
pub struct Recorder {
    inner: Mutex<RecorderState>,
}

struct RecorderState {
    open: Option<Instant>,
    closed: Option<Instant>,
    micros: Histogram<u64>,
    done: u64,
    by_second: Vec<u64>,
    failed: u64,
    first_failure: Option<String>,
}

impl Recorder {
    /// Creates a recorder that is not open yet.
    pub fn new() -> Self {
        let longest = u64::try_from(LATENCY_MAX.as_micros()).expect("a minute");
        let inner = RecorderState {
            open: None,
            closed: None,
            micros: Histogram::new_with_bounds(1, longest, 3).expect("sound bounds"),
            done: 0,
            by_second: Vec::new(),
            failed: 0,
            first_failure: None,
        };
        Self {
            inner: Mutex::new(inner),
        }
    }

    /// Starts counting.
    pub fn open(&self) {
        self.lock().open = Some(Instant::now());
    }

    /// Stops counting.
    pub fn close(&self) {
        self.lock().closed = Some(Instant::now());
    }

    /// Returns true if counting has stopped.
    pub fn is_closed(&self) -> bool {
        self.lock().closed.is_some()
    }

    /// Returns the number of operations so far.
    pub fn done(&self) -> u64 {
        self.lock().done
    }

    /// Records an operation that started at `started_at` and ends now.
    pub fn note(&self, started_at: Instant) {
        let mut inner = self.lock();
        let Some(open) = inner.open.filter(|_| inner.closed.is_none()) else {
            return;
        };
        let now = Instant::now();
        let second = usize::try_from((now - open).as_secs()).expect("runs are short");
        if inner.by_second.len() <= second {
            inner.by_second.resize(second + 1, 0);
        }
        inner.by_second[second] += 1;
        inner.done += 1;
        let micros = u64::try_from((now - started_at).as_micros()).unwrap_or(u64::MAX);
        inner.micros.saturating_record(micros);
    }

    /// Records a failure, even before `open`, because any failure invalidates the run.
    pub fn fail(&self, error: String) {
        let mut inner = self.lock();
        if inner.closed.is_none() {
            inner.failed += 1;
            inner.first_failure.get_or_insert(error);
        }
    }

    /// Returns the duration of counting in seconds.
    pub fn seconds(&self) -> f64 {
        let inner = self.lock();
        let open = inner.open.expect("recording has started");
        let end = inner.closed.unwrap_or_else(Instant::now);
        (end - open).as_secs_f64()
    }

    /// Returns the measurements.
    pub fn measurements(&self) -> Measurements {
        let seconds = self.seconds();
        let inner = self.lock();
        let millis = |quantile| rounded(inner.micros.value_at_quantile(quantile) as f64 / 1000.0);
        let mut measurements = Measurements::new();
        let rate = inner.done as f64 / seconds;
        measurements.insert("ops".into(), inner.done.into());
        measurements.insert("seconds".into(), rounded(seconds));
        measurements.insert("rate".into(), rounded(rate));
        measurements.insert("p50_ms".into(), millis(0.5));
        measurements.insert("p99_ms".into(), millis(0.99));
        measurements.insert("p999_ms".into(), millis(0.999));
        measurements.insert("max_ms".into(), rounded(inner.micros.max() as f64 / 1000.0));
        let whole = seconds as usize;
        if whole >= SECONDS_MIN {
            let by_second = inner.by_second(whole);
            let worst = by_second.iter().min().copied().unwrap_or(0);
            measurements.insert("worst_second".into(), rounded(worst as f64 / rate));
            measurements.insert("by_second".into(), by_second.into());
        }
        measurements.insert("errors".into(), inner.failed.into());
        if let Some(error) = &inner.first_failure {
            measurements.insert("first_error".into(), error.clone().into());
        }
        measurements
    }

    /// Returns the ratio of the worst second to the mean, and the number of seconds used. Ignores
    /// seconds with stolen CPU time. Returns `None` if too few remain.
    pub fn worst_whole_second(&self, stolen: &[f64]) -> Option<(f64, usize)> {
        let by_second = self.lock().by_second(stolen.len());
        let valid = by_second.iter().zip(stolen);
        let valid: Vec<u64> = valid
            .filter(|(_, percent)| **percent < STOLEN_MAX)
            .map(|(done, _)| *done)
            .collect();
        let worst = *valid.iter().min()?;
        let mean = valid.iter().sum::<u64>() as f64 / valid.len() as f64;
        (valid.len() >= SECONDS_MIN && mean > 0.0).then(|| (worst as f64 / mean, valid.len()))
    }

    fn lock(&self) -> MutexGuard<'_, RecorderState> {
        self.inner.lock().expect("the lock is not poisoned")
    }
}

impl RecorderState {
    /// Returns the number of operations in each of the first seconds.
    fn by_second(&self, seconds: usize) -> Vec<u64> {
        let value_for = |second: usize| self.by_second.get(second).copied().unwrap_or(0);
        (0..seconds).map(value_for).collect()
    }
}

/// Rounds a measurement to five significant digits, which exceeds its accuracy.
pub fn rounded(measurement: f64) -> Value {
    if measurement == 0.0 || !measurement.is_finite() {
        return 0.0.into();
    }
    let scale = 10_f64.powi(4 - measurement.abs().log10().floor() as i32);
    ((measurement * scale).round() / scale).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_with_stolen_time_are_ignored() {
        let recorder = Recorder::new();
        recorder.lock().by_second = vec![10, 2, 30, 20];
        let value_for = |stolen: &[f64]| recorder.worst_whole_second(stolen);
        assert_eq!(value_for(&[0.0, 5.0, 0.9, 0.0]), Some((0.5, 3)));
        assert_eq!(value_for(&[0.0, 0.0, 0.0, 9.0]), Some((2.0 / 14.0, 3)));
        assert_eq!(
            value_for(&[0.0, 5.0, 1.0, 0.0]),
            None,
            "two seconds are too few samples"
        );
    }
}
