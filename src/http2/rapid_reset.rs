//! Disconnects clients that keep resetting calls immediately after starting them ("rapid reset",
//! CVE-2023-44487). Each such call costs the server as much as a completed one, and the client
//! almost nothing.
//!
//! A call counts if its stream was started and reset within one read. Each other call offsets one
//! of them, so clients that cancel some of their calls never reach the limit.

/// Reason sent to such clients.
pub(super) const GOAWAY_TEXT: &[u8] = b"too_many_resets";
/// Maximum number by which such calls may exceed all others.
const RAPID_RESETS_MAX: u32 = 200;

/// Counts the calls that one client resets immediately.
#[derive(Default, Debug)]
pub(super) struct RapidResetCounter {
    /// Highest stream ID before the current read.
    previous_highest: u32,
    resets_in_this_read: u32,
    surplus: u32,
}

impl RapidResetCounter {
    /// Starts a new read. `highest` is the highest stream ID so far.
    pub fn on_read(&mut self, highest: u32) {
        // Clients use odd stream IDs.
        let opened = (highest - self.previous_highest).div_ceil(2);
        let not_reset = opened.saturating_sub(self.resets_in_this_read);
        self.surplus = (self.surplus + self.resets_in_this_read).saturating_sub(not_reset);
        self.resets_in_this_read = 0;
        self.previous_highest = highest;
    }

    /// Counts a reset. Returns true if the client must be disconnected.
    pub fn exceeds_limit(&mut self, stream: u32) -> bool {
        self.resets_in_this_read += u32::from(stream > self.previous_highest);
        self.surplus + self.resets_in_this_read > RAPID_RESETS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rapid_resets_exceed_the_limit() {
        let mut fast = RapidResetCounter::default();
        assert!((1..=RAPID_RESETS_MAX).all(|call| !fast.exceeds_limit(2 * call - 1)));
        fast.on_read(2 * RAPID_RESETS_MAX - 1);
        assert!(fast.exceeds_limit(2 * RAPID_RESETS_MAX + 1));
        let mut half = RapidResetCounter::default();
        let mut late = RapidResetCounter::default();
        for call in (1..100_000).step_by(4) {
            half.on_read(call);
            assert!(!half.exceeds_limit(call + 2));
            half.on_read(call + 2);
            late.on_read(call);
            assert!(!late.exceeds_limit(call), "it was there before this read");
        }
    }
}
