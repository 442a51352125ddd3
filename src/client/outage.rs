//! Warnings for callers that repeat their attempts while the cluster is unavailable.

use std::time::{Duration, Instant};

use crate::WarningSink;

/// Time without a connection before the first warning. The restart of a member takes less.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// Interval between warnings with the same cause.
const REMIND: Duration = Duration::from_secs(60);

/// Reports each cause of an outage once, and again every minute.
pub struct OutageReport {
    on_warning: WarningSink,
    began: Option<Instant>,
    printed: Option<(String, Instant)>,
}

impl OutageReport {
    pub(crate) fn new(on_warning: WarningSink) -> Self {
        Self {
            on_warning,
            began: None,
            printed: None,
        }
    }

    /// Records a failed attempt that will be repeated. Emits a warning if one is due.
    pub fn on_failure(&mut self, reason: &str) {
        if self.is_due(reason, Instant::now()) {
            let what = match reason.starts_with("etcdserver: ") {
                true => "the cluster cannot serve this command",
                false => "cannot reach the cluster",
            };
            (self.on_warning)(&format!("{what}, trying again: {reason}"));
        }
    }

    /// Records a response of the cluster, which ends the outage.
    pub fn on_success(&mut self) {
        self.began = None;
        self.printed = None;
    }

    fn is_due(&mut self, reason: &str, now: Instant) -> bool {
        let began = *self.began.get_or_insert(now);
        let is_known = self
            .printed
            .as_ref()
            .is_some_and(|(printed, at)| printed == reason && now - *at < REMIND);
        if is_known || now - began < WARN_AFTER {
            return false;
        }
        self.printed = Some((reason.to_owned(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_printed_once_a_minute_and_a_restart_is_not() {
        let mut report = OutageReport::new(std::sync::Arc::new(|_| {}));
        let now = Instant::now();
        assert!(!report.is_due("refused", now));
        assert!(report.is_due("refused", now + WARN_AFTER));
        assert!(!report.is_due("refused", now + 2 * WARN_AFTER));
        assert!(report.is_due("timeout", now + 2 * WARN_AFTER));
        assert!(report.is_due("timeout", now + 2 * WARN_AFTER + REMIND));
        report.on_success();
        assert!(!report.is_due("timeout", now + 2 * REMIND));
    }
}
