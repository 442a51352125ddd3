//! Detects a replay that is slower than the writes of clients, and would therefore never end.

use std::time::{Duration, Instant};

/// Period over which the rates are compared. It outlasts a burst of writes or an election.
const PERIOD: Duration = Duration::from_secs(15);

/// Revisions of both clusters at one time.
#[derive(Clone, Copy, Debug)]
pub struct BacklogSample {
    /// Time at which the revisions were read.
    pub at: Instant,
    /// Revision of the old cluster.
    pub newest: i64,
    /// Revision of the new cluster.
    pub written: i64,
}

/// Compares the rate of the replay with that of the clients.
#[derive(Default, Debug)]
pub struct BacklogMonitor {
    /// First sample of the current period. `None` while the new cluster is current.
    start: Option<BacklogSample>,
}

impl BacklogMonitor {
    /// Returns a warning if the new cluster has been behind for a whole period, and the distance
    /// has not become smaller.
    pub fn observe(&mut self, sample: BacklogSample, is_current: bool) -> Option<String> {
        if is_current {
            self.start = None;
            return None;
        }
        let start = *self.start.get_or_insert(sample);
        let elapsed = sample.at - start.at;
        if elapsed < PERIOD {
            return None;
        }
        self.start = Some(sample);
        let (added, copied) = (sample.newest - start.newest, sample.written - start.written);
        (copied <= added).then(|| {
            format!(
                "Warning: the new cluster does not catch up: in {} s, it has stored {copied} \
                 revisions and the old one {added}, and {} remain; reduce the writes, or check the \
                 disks of the new cluster and the network to it",
                elapsed.as_secs(),
                sample.newest - sample.written,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backlog_that_lasts_and_does_not_shrink_is_reported() {
        let (mut monitor, start) = (BacklogMonitor::default(), Instant::now());
        let mut observe = |seconds, newest, written| {
            let at = start + Duration::from_secs(seconds);
            let sample = BacklogSample {
                at,
                newest,
                written,
            };
            monitor.observe(sample, newest == written)
        };
        assert_eq!(observe(0, 1000, 0), None);
        assert_eq!(observe(14, 2000, 100), None);
        let warning = observe(15, 2100, 200).unwrap();
        let figures = "in 15 s, it has stored 200 revisions and the old one 1100, and 1900 remain";
        assert!(warning.contains(figures), "{warning}");
        assert_eq!(observe(16, 2200, 200), None, "one warning for each period");
        assert_eq!(observe(30, 2500, 601), None, "the backlog has shrunk");
        assert_eq!(observe(31, 2500, 2500), None);
        assert_eq!(observe(60, 9000, 2500), None, "a burst begins a period");
        assert!(observe(75, 9000, 2500).is_some(), "the replay has stalled");
    }
}
