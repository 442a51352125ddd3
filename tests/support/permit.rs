//! Permits that limit the number of concurrent tests with servers.

use std::{
    cell::RefCell,
    sync::{Arc, Condvar, Mutex, PoisonError, Weak},
};

/// Number of permits. A test with servers holds one. With more, a slow machine with two processors
/// misses timeouts. The further threads of `.cargo/config.toml` run tests without servers, or wait.
const PERMITS: usize = 8;

static FREE_PERMITS: Mutex<usize> = Mutex::new(PERMITS);
static PERMIT_RELEASED: Condvar = Condvar::new();

thread_local! {
    /// Permits of the test that runs on this thread.
    static OWN_PERMITS: RefCell<Weak<TakenPermits>> = const { RefCell::new(Weak::new()) };
}

/// Held while servers run. The permits of a test are returned when it drops the last one.
#[derive(Debug)]
pub struct Permit(Arc<TakenPermits>);

/// Number of permits that one test has taken.
#[derive(Debug)]
struct TakenPermits(usize);

impl Permit {
    /// Waits until `count` permits are available and takes them. A test that already holds permits
    /// shares those: if it waited for more, such tests could hold all permits and deadlock.
    pub fn take(count: usize) -> Self {
        assert!(count <= PERMITS, "{count} permits exceed the total");
        if let Some(taken) = OWN_PERMITS.with_borrow(Weak::upgrade) {
            return Self(taken);
        }
        let free = FREE_PERMITS.lock().unwrap_or_else(PoisonError::into_inner);
        let mut free = PERMIT_RELEASED
            .wait_while(free, |free| *free < count)
            .unwrap_or_else(PoisonError::into_inner);
        *free -= count;
        let taken = Arc::new(TakenPermits(count));
        OWN_PERMITS.set(Arc::downgrade(&taken));
        Self(taken)
    }

    /// Waits until no other test has servers, which is usually at the end of the run. For short
    /// tests that measure waits, or whose single step takes a second of a processor: beside seven
    /// other tests on a slow machine, such a step can outlast `TIMEOUT`.
    pub fn take_all() -> Self {
        Self::take(PERMITS)
    }
}

impl Drop for TakenPermits {
    fn drop(&mut self) {
        *FREE_PERMITS.lock().unwrap_or_else(PoisonError::into_inner) += self.0;
        PERMIT_RELEASED.notify_all();
    }
}
