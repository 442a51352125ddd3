//! Earlier names of methods, for programs that use them.

use std::time::Duration;

use crate::Dialer;

#[doc(hidden)]
impl Dialer {
    #[deprecated = "use `with_timeout`"]
    pub fn within(limit: Duration) -> Self {
        Self::with_timeout(limit)
    }

    #[deprecated = "use `with_retry_interval`"]
    pub fn resending(self, interval: Duration) -> Self {
        self.with_retry_interval(interval)
    }
}
