//! Limits repeated log messages, so that a persistent fault does not fill the log.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

/// Time after which the same text is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of remembered texts. Beyond it, all are removed and can be logged again.
const TEXTS_MAX: usize = 64;

/// Limits how often the same text is logged.
#[derive(Default, Debug)]
pub(crate) struct RepeatLimiter {
    logged: Mutex<BTreeMap<String, Instant>>,
}

impl RepeatLimiter {
    /// Returns true if the text was not logged within the last minute, and counts it as logged.
    pub(crate) fn is_due(&self, text: &str, now: Instant) -> bool {
        let mut logged = self.logged.lock().expect("the lock is not poisoned");
        let recent = |at: &Instant| now.saturating_duration_since(*at) < REPEAT_INTERVAL;
        if logged.get(text).is_some_and(recent) {
            return false;
        }
        if logged.len() >= TEXTS_MAX {
            logged.clear();
        }
        logged.insert(text.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the same text is logged once a minute, and the number of remembered texts is limited.
    #[test]
    fn the_same_text_is_logged_once_a_minute() {
        let limiter = RepeatLimiter::default();
        let begin = Instant::now();
        assert!(limiter.is_due("a", begin));
        assert!(!limiter.is_due("a", begin + REPEAT_INTERVAL / 2));
        assert!(limiter.is_due("b", begin + REPEAT_INTERVAL / 2));
        assert!(limiter.is_due("a", begin + REPEAT_INTERVAL));
        for number in 0..3 * TEXTS_MAX {
            assert!(limiter.is_due(&number.to_string(), begin));
            assert!(limiter.logged.lock().unwrap().len() <= TEXTS_MAX);
        }
    }
}
