//! A 64-bit running hash for state and traces. It is stable across versions and machines, and not
//! cryptographic.

/// A running hash. The result depends on the order of the values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest(u64);

const MULTIPLIER: u64 = 0x9fb2_1c65_1e98_df25;

impl Digest {
    /// The hash of no values.
    pub const EMPTY: Self = Self(0x5851_f42d_4c95_7f2d);

    /// Continues from a stored value.
    pub const fn resume(value: u64) -> Self {
        Self(value)
    }

    /// Returns the hash of all values so far.
    pub const fn value(self) -> u64 {
        self.0
    }

    /// Adds a number to the hash.
    pub fn number(&mut self, word: u64) {
        let mut mixed = (self.0 ^ word).wrapping_mul(MULTIPLIER);
        mixed ^= mixed >> 35;
        self.0 = mixed.wrapping_mul(MULTIPLIER) ^ (mixed >> 28);
    }

    /// Adds the length and then the bytes, so that the boundaries between slices change the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.number(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            self.number(u64::from_le_bytes(word));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Digest;

    #[test]
    fn digests_depend_on_order_and_boundaries() {
        let hash = |parts: &[&[u8]]| {
            let mut digest = Digest::EMPTY;
            parts.iter().for_each(|part| digest.bytes(part));
            digest.value()
        };
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
        assert_ne!(hash(&[b"a", b"b"]), hash(&[b"b", b"a"]));
        assert_ne!(hash(&[b"a\0"]), hash(&[b"a"]));
    }
}
