//! Warnings for callers that repeat their attempts while the cluster is unavailable.

use std::time::{Duration, Instant};

use crate::WarningSink;

/// Time without a connection before the first warning. The restart of a member takes less.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// Interval between warnings with the same cause.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Reports each cause of an outage once, and again every minute.
pub struct OutageReport {
    on_warning: WarningSink,
    start: Option<Instant>,
    last_warning: Option<(String, Instant)>,
}

impl OutageReport {
    pub(crate) fn new(on_warning: WarningSink) -> Self {
        Self {
            on_warning,
            start: None,
            last_warning: None,
        }
    }

    /// Records a failed attempt that will be repeated. Emits a warning if one is due.
    pub fn on_failure(&mut self, reason: &str) {
        if self.is_due(reason, Instant::now()) {
            let summary = match reason.starts_with("etcdserver: ") {
                true => "the cluster cannot serve this command",
                false => "cannot reach the cluster",
            };
            (self.on_warning)(&format!("{summary}, trying again: {reason}"));
        }
    }

    /// Records a response of the cluster, which ends the outage.
    pub fn on_success(&mut self) {
        self.start = None;
        self.last_warning = None;
    }

    fn is_due(&mut self, reason: &str, now: Instant) -> bool {
        let start = *self.start.get_or_insert(now);
        let is_repeated = self
            .last_warning
            .as_ref()
            .is_some_and(|(last_warning, at)| last_warning == reason && now - *at < WARN_INTERVAL);
        if is_repeated || now - start < WARN_AFTER {
            return false;
        }
        self.last_warning = Some((reason.to_owned(), now));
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
        assert!(report.is_due("timeout", now + 2 * WARN_AFTER + WARN_INTERVAL));
        report.on_success();
        assert!(!report.is_due("timeout", now + 2 * WARN_INTERVAL));
    }
}
