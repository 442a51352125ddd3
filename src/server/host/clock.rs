//! The clocks of a member: monotonic time since boot, and wall-clock time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fated_core::kernel::{Instant, WallTime};

/// Reads both clocks. Copies share the time of the boot.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    boot: tokio::time::Instant,
}

impl Clock {
    /// Creates a clock with the current time as the boot.
    pub fn start() -> Self {
        Self {
            boot: tokio::time::Instant::now(),
        }
    }

    /// Returns the monotonic time since boot.
    pub fn now(&self) -> Instant {
        Instant::ZERO.after(self.boot.elapsed())
    }

    /// Converts a time to an instant of the runtime's timer.
    pub(crate) fn deadline(&self, at: Instant) -> tokio::time::Instant {
        let span = at.since(Instant::ZERO);
        self.boot.checked_add(span).unwrap_or_else(far_future)
    }

    /// Waits until `at`, or forever if it is `None`.
    pub async fn sleep_until(&self, at: Option<Instant>) {
        match at {
            Some(at) => tokio::time::sleep_until(self.deadline(at)).await,
            None => std::future::pending().await,
        }
    }

    /// Returns the wall-clock time. A clock set before 1970 yields 1970.
    pub fn wall() -> WallTime {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        WallTime::from_nanos(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
    }
}

/// Returns an instant 30 years from now, longer than any process runs.
fn far_future() -> tokio::time::Instant {
    tokio::time::Instant::now() + Duration::from_secs(86_400 * 365 * 30)
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::Instant;

    use super::Clock;

    #[test]
    fn far_deadlines_do_not_overflow() {
        let clock = Clock::start();
        let first = clock.now();
        assert!(clock.now() >= first);
        let far = clock.deadline(Instant::from_nanos(u64::MAX));
        assert!(far > clock.deadline(Instant::from_nanos(1)));
        assert!(Clock::wall().as_secs() > 1_500_000_000);
    }
}
