//! Measures stolen CPU time: time in which the host ran other guests.
//!
//! The kernel of a guest reports how long its CPUs were ready to run but were not scheduled
//! (`steal` in `/proc/stat`). This distorts every measurement, so each one includes it. On a
//! dedicated machine it is always zero.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep_until};

/// Index of the stolen time in the fields of a `cpu` line.
const STEAL_FIELD: usize = 7;
/// Number of fields that add up to the total. Later fields are included in earlier ones.
const TOTAL_FIELDS: usize = 8;

/// CPU time since boot, in ticks.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CpuTicks {
    /// Total time of all CPUs.
    all: u64,
    /// Stolen part of it.
    stolen: u64,
}

impl CpuTicks {
    /// Returns the current values, or zeros if the system does not report them.
    pub fn now() -> Self {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        Self::parse(&stat)
    }

    fn parse(stat: &str) -> Self {
        let line = stat.lines().find_map(|line| line.strip_prefix("cpu "));
        let numbers = line.unwrap_or("").split_whitespace().take(TOTAL_FIELDS);
        let numbers: Vec<u64> = numbers.map(|number| number.parse().unwrap_or(0)).collect();
        Self {
            all: numbers.iter().sum(),
            stolen: numbers.get(STEAL_FIELD).copied().unwrap_or(0),
        }
    }

    /// Returns the stolen share of the time since `before`, in percent.
    pub fn percent_since(self, before: Self) -> f64 {
        let all = self.all.saturating_sub(before.all).max(1);
        100.0 * self.stolen.saturating_sub(before.stolen) as f64 / all as f64
    }
}

/// Waits for `seconds` and returns the stolen percentage of each full second.
pub async fn by_second(seconds: f64) -> Vec<f64> {
    let started_at = Instant::now();
    let mut before = CpuTicks::now();
    let mut percents = Vec::new();
    for second in 1..=seconds as u64 {
        sleep_until(started_at + Duration::from_secs(second)).await;
        let now = CpuTicks::now();
        percents.push(now.percent_since(before));
        before = now;
    }
    sleep_until(started_at + Duration::from_secs_f64(seconds)).await;
    percents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stolen_share_is_relative_to_all_time() {
        let before = CpuTicks::parse("cpu  10 0 10 70 10 0 0 0 0 0\ncpu0 1 2 3\n");
        let after = CpuTicks::parse("cpu  20 0 20 140 20 0 0 100 20 0\n");
        assert_eq!((before.all, before.stolen), (100, 0));
        assert_eq!((after.all, after.stolen), (300, 100));
        assert!((after.percent_since(before) - 50.0).abs() < 1e-9);
        assert!(before.percent_since(before) < 1e-9);
        assert_eq!(CpuTicks::parse("nothing"), CpuTicks::default());
    }
}
