//! The only source of randomness in the core: a generator (xoshiro256**) seeded by the host.

/// A seeded random number generator. Generators with the same seed return the same sequence.
#[derive(Clone, Debug)]
pub struct Entropy {
    state: [u64; 4],
}

impl Entropy {
    /// Creates a generator. The state is derived from the seed with splitmix64, so that similar
    /// seeds yield unrelated sequences.
    pub fn from_seed(seed: u64) -> Self {
        let mut word = seed;
        let mut state = [0; 4];
        for slot in &mut state {
            word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = word;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            *slot = z ^ (z >> 31);
        }
        Self { state }
    }

    /// Returns an independent generator for one purpose. The state of `self` does not change.
    #[must_use]
    pub fn fork(&self, purpose: &str) -> Self {
        let mut seed = self.state[0] ^ self.state[3].rotate_left(17);
        for byte in purpose.bytes() {
            seed = (seed ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Self::from_seed(seed)
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        let result = self.state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let shifted = self.state[1] << 17;
        self.state[2] ^= self.state[0];
        self.state[3] ^= self.state[1];
        self.state[1] ^= self.state[2];
        self.state[0] ^= self.state[3];
        self.state[2] ^= shifted;
        self.state[3] = self.state[3].rotate_left(45);
        result
    }

    /// Returns a number below `bound`, which must not be zero. The bias is below 2^-32 for bounds
    /// below 2^32.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the upper bound must be positive");
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of a 128-bit product fits")
    }

    /// Returns a number from `low` to `high`, inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "the range must not be empty");
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of 1 / `odds`.
    pub fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::Entropy;

    #[test]
    fn equal_seeds_yield_equal_numbers() {
        let (mut a, mut b) = (Entropy::from_seed(7), Entropy::from_seed(7));
        assert!((0..100).all(|_| a.next_u64() == b.next_u64()));
        assert_ne!(a.fork("disk").next_u64(), a.fork("link").next_u64());
    }

    #[test]
    fn numbers_stay_in_range() {
        let mut entropy = Entropy::from_seed(1);
        assert!((0..1000).all(|_| (3..=9).contains(&entropy.between(3, 9))));
    }
}
