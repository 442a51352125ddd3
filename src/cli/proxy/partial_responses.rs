//! Limits the memory of the watch responses that a proxy has received in part.
//!
//! A member interleaves the responses of all streams, so one event can be incomplete on each of
//! them. A stream cannot wait for memory: its unread data would fill the window of the connection,
//! and block the streams that hold the memory. It ends instead, and its watch resumes later.
//!
//! Invariant: the total is below the limit plus the largest response. The largest one can therefore
//! always grow by another fragment.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Bytes of other responses from which on a response is dropped.
const PARTIAL_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Size up to which a message is not counted. It needs no more memory than its stream.
const SMALL_MESSAGE_BYTES: usize = 16 * 1024;

/// Bytes of the incomplete responses of all watches at members.
#[derive(Debug, Default)]
pub(super) struct PartialResponses(Mutex<usize>);

/// Counts the fragments of one response until it is dropped.
#[derive(Debug)]
pub(super) struct PartialResponse<'a> {
    all: &'a PartialResponses,
    bytes: usize,
}

impl PartialResponses {
    /// Returns an empty response.
    pub fn begin(&self) -> PartialResponse<'_> {
        PartialResponse {
            all: self,
            bytes: 0,
        }
    }

    fn total(&self) -> MutexGuard<'_, usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialResponse<'_> {
    /// Counts the next message. Returns false if the other responses leave no memory for it.
    pub fn try_add(&mut self, bytes: usize) -> bool {
        if bytes <= SMALL_MESSAGE_BYTES {
            return true;
        }
        let mut total = self.all.total();
        let fits = *total - self.bytes < PARTIAL_BYTES_MAX;
        if fits {
            *total += bytes;
            self.bytes += bytes;
        }
        fits
    }
}

impl Drop for PartialResponse<'_> {
    fn drop(&mut self) {
        *self.all.total() -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_response_and_small_ones_pass_the_limit() {
        let all = PartialResponses::default();
        let (mut first, mut second) = (all.begin(), all.begin());
        let half = PARTIAL_BYTES_MAX / 2;
        assert!(first.try_add(half) && second.try_add(half));
        assert!(!all.begin().try_add(SMALL_MESSAGE_BYTES + 1));
        assert!(all.begin().try_add(SMALL_MESSAGE_BYTES));
        assert!(first.try_add(half) && !second.try_add(half) && first.try_add(half));
        drop(first);
        assert!(second.try_add(half));
        drop(second);
        assert_eq!(*all.total(), 0);
    }
}
