//! Size of a value in the two bytes that an entry of the index has left.
//!
//! With it, a member estimates the reads of a request without access to the backend.

/// Bits of the mantissa. The other four are its shift.
const MANTISSA_BITS: u32 = 12;

/// Size of a value. Exact below 4 KiB, and otherwise rounded up by at most 0.05 %. Saturates at
/// about 128 MiB, which is twice the largest request.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct ValueSize(u16);

impl ValueSize {
    #[inline]
    pub fn new(bytes: usize) -> Self {
        let encode = |shift: u16| {
            let mantissa = u16::try_from(bytes.div_ceil(1 << shift)).ok()?;
            (mantissa < 1 << MANTISSA_BITS).then_some(shift << MANTISSA_BITS | mantissa)
        };
        Self((0..16).find_map(encode).unwrap_or(u16::MAX))
    }

    pub fn bytes(self) -> usize {
        usize::from(self.0 % (1 << MANTISSA_BITS)) << (self.0 >> MANTISSA_BITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_up_slightly() {
        let around_powers = (13..=26).flat_map(|bits| (1 << bits) - 3..(1 << bits) + 3);
        for bytes in (0..10_000).chain(around_powers) {
            let excess_max = if bytes < 4096 { 0 } else { bytes / 2000 };
            let found = ValueSize::new(bytes).bytes();
            assert!((bytes..=bytes + excess_max).contains(&found), "{bytes}");
        }
        assert!(ValueSize::new(usize::MAX).bytes() > 127 << 20);
    }
}
