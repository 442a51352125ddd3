//! A seeded random number generator (SplitMix64), so that an episode can be repeated.

/// Random number generator.
pub struct Random(u64);

impl Random {
    /// Creates a generator with this seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        let bound = u64::try_from(bound.max(1)).expect("bounds fit");
        usize::try_from(self.next() % bound).expect("the value is below a usize bound")
    }

    /// Returns true with a probability of one in `odds`.
    pub fn one_in(&mut self, odds: usize) -> bool {
        self.below(odds) == 0
    }

    /// Returns a number from zero to `max`.
    pub fn up_to(&mut self, max: i64) -> i64 {
        let max = usize::try_from(max.max(0)).expect("the bound is not negative");
        i64::try_from(self.below(max + 1)).expect("the value is at most `max`")
    }

    /// Returns one of these values.
    pub fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }
}
