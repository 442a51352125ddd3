//! Selects the lost links and failed dials of a peer that are logged.
//!
//! The end of a link rarely shows why the peer remains unreachable. The dials after it do, for
//! example if its name has no address or leads to another cluster.

use std::time::Duration;

use crate::kernel::Instant;

/// Minimum time between two messages about one outage. A restart is usually shorter, and reasons
/// that alternate do not fill the log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Time and reason of the last message since the link to a peer was established.
#[derive(Default, Debug)]
pub(super) struct LossLog(Option<(Instant, String)>);

impl LossLog {
    /// Returns true for the first reason and for a changed one, and counts it as logged.
    pub(super) fn is_due(&mut self, reason: &str, now: Instant) -> bool {
        let is_due = match &self.0 {
            Some((at, logged)) => logged != reason && now.since(*at) >= LOG_INTERVAL,
            None => true,
        };
        if is_due {
            self.0 = Some((now, reason.to_owned()));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_reason_is_logged_once_after_the_interval() {
        let mut log = LossLog::default();
        let later = Instant::ZERO.after(LOG_INTERVAL);
        assert!(log.is_due("closed", Instant::ZERO));
        assert!(!log.is_due("refused", Instant::ZERO));
        assert!(log.is_due("refused", later));
        assert!(!log.is_due("refused", later.after(LOG_INTERVAL)));
    }
}
