//! Disconnects clients that keep resetting calls immediately after starting them ("rapid reset",
//! CVE-2023-44487). Each such call costs the server as much as a completed one, and the client
//! almost nothing.
//!
//! A call counts if its stream was started and reset within one read. Each other call offsets one
//! of them, so clients that cancel some of their calls never reach the limit.

/// Reason sent to such clients.
pub(super) const MESSAGE: &[u8] = b"too_many_resets";
/// Maximum number by which such calls may exceed all others.
const RAPID_RESETS_MAX: u32 = 200;

/// Counts the calls that one client resets immediately.
#[derive(Default, Debug)]
pub(super) struct RapidResetCounter {
    /// Highest stream ID before the current read.
    known: u32,
    resets_in_this_read: u32,
    surplus: u32,
}

impl RapidResetCounter {
    /// Starts a new read. `highest` is the highest stream ID so far.
    pub fn on_read(&mut self, highest: u32) {
        // Clients use odd stream IDs.
        let begun = (highest - self.known).div_ceil(2);
        let stand = begun.saturating_sub(self.resets_in_this_read);
        self.surplus = (self.surplus + self.resets_in_this_read).saturating_sub(stand);
        self.resets_in_this_read = 0;
        self.known = highest;
    }

    /// Counts a reset. Returns true if the client must be disconnected.
    pub fn is_too_many(&mut self, stream: u32) -> bool {
        self.resets_in_this_read += u32::from(stream > self.known);
        self.surplus + self.resets_in_this_read > RAPID_RESETS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rapid_resets_exceed_the_limit() {
        let mut fast = RapidResetCounter::default();
        assert!((1..=RAPID_RESETS_MAX).all(|call| !fast.is_too_many(2 * call - 1)));
        fast.on_read(2 * RAPID_RESETS_MAX - 1);
        assert!(fast.is_too_many(2 * RAPID_RESETS_MAX + 1));
        let mut half = RapidResetCounter::default();
        let mut late = RapidResetCounter::default();
        for call in (1..100_000).step_by(4) {
            half.on_read(call);
            assert!(!half.is_too_many(call + 2));
            half.on_read(call + 2);
            late.on_read(call);
            assert!(!late.is_too_many(call), "it was there before this read");
        }
    }
}
