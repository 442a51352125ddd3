//! Simulates the clock of a member, with an offset, a rate error and jumps.
//!
//! Invariant: the monotonic time never goes back. Only the wall time may.

use fated_core::kernel::{Instant, WallTime};

/// Wall time at the start of the simulation, in nanoseconds since 1970.
const WALL_EPOCH_NANOS: u64 = 1_700_000_000_000_000_000;
const MILLION: i128 = 1_000_000;

/// Clock of one member, computed from the virtual time of the world.
#[derive(Clone, Debug)]
pub struct Clock {
    /// Virtual time at which the current rate was set. `local` is the local time at that moment.
    began: u64,
    local: u64,
    /// Rate error in parts per million. Positive if the clock is fast.
    rate_ppm: i64,
    /// Additional offset of the wall time, in nanoseconds.
    wall_offset: i64,
    /// Local time of the last boot.
    boot: u64,
    /// Monotonic time after the last forward jump since the boot.
    pub jumped_to: Instant,
}

impl Clock {
    /// Creates a clock with a rate error and an offset of its wall time.
    pub fn new(rate_ppm: i64, wall_offset_nanos: i64) -> Self {
        Self {
            began: 0,
            local: 0,
            rate_ppm,
            wall_offset: wall_offset_nanos,
            boot: 0,
            jumped_to: Instant::ZERO,
        }
    }

    fn local_at(&self, now: u64) -> u64 {
        let passed = i128::from(now.saturating_sub(self.began));
        let drift = passed * i128::from(self.rate_ppm) / MILLION;
        let local = i128::from(self.local) + passed + drift;
        u64::try_from(local).expect("the clock rate is positive")
    }

    /// Resets the monotonic time to zero at a boot.
    pub fn on_boot(&mut self, now: u64) {
        (self.boot, self.jumped_to) = (self.local_at(now), Instant::ZERO);
    }

    /// Returns the monotonic time of the member.
    pub fn now(&self, now: u64) -> Instant {
        Instant::from_nanos(self.local_at(now) - self.boot)
    }

    /// Returns the wall time of the member.
    pub fn wall(&self, now: u64) -> WallTime {
        let base = WALL_EPOCH_NANOS + self.local_at(now);
        WallTime::from_nanos(base.saturating_add_signed(self.wall_offset))
    }

    /// Returns the first virtual time at which the member's monotonic time is `at` or later.
    pub fn virtual_at(&self, at: Instant) -> u64 {
        let local = i128::from(at.as_nanos()) + i128::from(self.boot);
        let left = (local - i128::from(self.local)).max(0);
        let rate = MILLION + i128::from(self.rate_ppm);
        let passed = (left * MILLION + rate - 1) / rate;
        self.began
            .saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Changes the rate error.
    pub fn set_rate(&mut self, now: u64, rate_ppm: i64) {
        self.local = self.local_at(now);
        self.began = now;
        self.rate_ppm = rate_ppm;
    }

    /// Changes only the wall time.
    pub fn jump_wall(&mut self, nanos: i64) {
        self.wall_offset += nanos;
    }

    /// Changes the wall time. A forward jump also advances the monotonic time.
    pub fn jump(&mut self, now: u64, nanos: i64) {
        self.local = self.local_at(now);
        self.began = now;
        let Ok(forward) = u64::try_from(nanos) else {
            return self.jump_wall(nanos);
        };
        self.local += forward;
        self.jumped_to = self.now(now);
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::{Entropy, Instant};

    use super::Clock;

    /// Goal: a timer never fires early, and less than one microsecond late. Method: converts times
    /// in both directions with random rates and jumps.
    #[test]
    fn timers_are_never_early_and_hardly_late() {
        let mut entropy = Entropy::from_seed(3);
        for _ in 0..2000 {
            let rate = i64::try_from(entropy.below(100_001)).unwrap() - 50_000;
            let mut clock = Clock::new(rate, 0);
            let start = entropy.below(1 << 40);
            clock.on_boot(start);
            clock.jump(start + 5, i64::try_from(entropy.below(1000)).unwrap());
            let deadline = Instant::from_nanos(2000 + entropy.below(1 << 36));
            let at = clock.virtual_at(deadline);
            assert!(clock.now(at) >= deadline, "early at rate {rate}");
            assert!(clock.now(at - 1000) < deadline, "late at rate {rate}");
        }
    }

    #[test]
    fn monotonic_time_never_decreases() {
        let mut clock = Clock::new(-20_000, 77);
        let mut last = clock.now(0);
        for step in 1..1000_u64 {
            match step % 7 {
                0 => clock.set_rate(step * 1000, 30_000 - 60 * i64::try_from(step).unwrap()),
                1 => clock.jump(step * 1000, -5_000_000),
                _ => {}
            }
            let now = clock.now(step * 1000);
            assert!(now >= last);
            last = now;
        }
    }
}
