//! Permits that limit the number of concurrent tests with servers.

use std::sync::{Condvar, Mutex, PoisonError};

/// Number of permits. A test with servers holds one. They limit the load if `--test-threads`
/// exceeds the number in `.cargo/config.toml`.
const PERMITS: usize = 12;

static FREE_PERMITS: Mutex<usize> = Mutex::new(PERMITS);
static PERMIT_RELEASED: Condvar = Condvar::new();

/// Held while servers run, and returned on drop.
#[derive(Debug)]
pub struct Permit(usize);

impl Permit {
    /// Waits until `count` permits are available and takes them.
    pub fn take(count: usize) -> Self {
        assert!(count <= PERMITS, "{count} permits exceed the total");
        let free = FREE_PERMITS.lock().unwrap_or_else(PoisonError::into_inner);
        let mut free = PERMIT_RELEASED
            .wait_while(free, |free| *free < count)
            .unwrap_or_else(PoisonError::into_inner);
        *free -= count;
        Self(count)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *FREE_PERMITS.lock().unwrap_or_else(PoisonError::into_inner) += self.0;
        PERMIT_RELEASED.notify_all();
    }
}
