//! Disconnects clients that keep resetting calls immediately after starting them ("rapid reset",
//! CVE-2023-44487). Each such call costs the server as much as a completed one, and the client
//! almost nothing.
//!
//! A call counts if its stream was started and reset within one read. Each other call offsets one
//! of them, so clients that cancel some of their calls never reach the limit. Earlier calls offset
//! them too: after a pause of the server, one read contains all calls that have timed out in it.

/// Reason sent to such clients.
pub(super) const GOAWAY_TEXT: &[u8] = b"too_many_resets";
/// Maximum number by which such calls may exceed all others. A new connection has no earlier calls,
/// and its client may start thousands and cancel them together.
const RAPID_RESETS_MAX: i64 = 10_000;
/// Maximum number of such calls that earlier calls offset. Equals the limit of running calls.
const ALLOWANCE_MAX: i64 = 50_000;

/// Counts the calls that one client resets immediately.
#[derive(Default, Debug)]
pub(super) struct RapidResetCounter {
    /// Highest stream ID before the current read.
    previous_highest: u32,
    calls_in_this_read: i64,
    resets_in_this_read: i64,
    /// Number by which such calls exceeded the others before the current read. May be negative.
    surplus: i64,
}

impl RapidResetCounter {
    /// Starts a new read. `highest` is the highest stream ID so far.
    pub fn on_read(&mut self, highest: u32) {
        let not_reset = (self.calls_in_this_read - self.resets_in_this_read).max(0);
        *self = Self {
            previous_highest: highest,
            surplus: (self.surplus + self.resets_in_this_read - not_reset).max(-ALLOWANCE_MAX),
            ..Self::default()
        };
    }

    /// Counts a new stream. Their IDs do not show their number, because a client may skip IDs.
    pub fn on_call(&mut self) {
        self.calls_in_this_read += 1;
    }

    /// Counts a reset. Returns true if the client must be disconnected.
    pub fn exceeds_limit(&mut self, stream: u32) -> bool {
        self.resets_in_this_read += i64::from(stream > self.previous_highest);
        self.surplus + self.resets_in_this_read > RAPID_RESETS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Processes reads that each start some calls and reset some of them. Returns true if the
    /// client is disconnected. The client skips stream IDs.
    fn exceeds(reads: &[(i64, i64)]) -> bool {
        let mut counter = RapidResetCounter::default();
        (0..)
            .step_by(100_000)
            .zip(reads)
            .any(|(id, (calls, resets))| {
                counter.on_read(id);
                (0..*calls).for_each(|_| counter.on_call());
                (0..*resets).any(|_| counter.exceeds_limit(id + 1))
            })
    }

    #[test]
    fn only_rapid_resets_exceed_the_limit() {
        assert!(!exceeds(&[(10_000, 10_000)]));
        assert!(exceeds(&[(10_000, 10_000), (1, 1)]));
        assert!(!exceeds(&[(1, 0), (1, 1)].repeat(10_001)));
        let mut late = RapidResetCounter::default();
        for call in (1..100_000).step_by(4) {
            late.on_read(call);
            assert!(!late.exceeds_limit(call), "it was there before this read");
        }
    }

    #[test]
    fn earlier_calls_offset_a_burst_of_resets() {
        for (earlier, allowed) in [(1000, 11_000), (90_000, 60_000)] {
            assert!(!exceeds(&[(earlier, 0), (allowed, allowed)]));
            assert!(exceeds(&[(earlier, 0), (allowed + 1, allowed + 1)]));
        }
    }
}
