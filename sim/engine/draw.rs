//! Random choices that plans and devices share.

use fated_core::kernel::Entropy;

/// Returns a number from `low` to `high`. Each doubling of `low` is equally likely, so small
/// numbers are as likely as large ones. `low` must not be zero.
pub fn log_uniform(low: u64, high: u64, entropy: &mut Entropy) -> u64 {
    assert!(
        0 < low && low <= high,
        "the range is empty or starts at zero"
    );
    let octaves = u64::from((high / low).ilog2());
    let floor = low << entropy.below(octaves + 1);
    entropy.between(floor, (floor * 2 - 1).max(floor).min(high))
}

/// Returns the number or its negative.
pub fn signed(number: u64, entropy: &mut Entropy) -> i64 {
    let number = i64::try_from(number).expect("the number fits in i64");
    if entropy.one_in(2) { number } else { -number }
}

/// Returns an index less than `count`.
pub fn index(count: usize, entropy: &mut Entropy) -> usize {
    usize(entropy.below(count as u64))
}

/// Returns true with a probability of `ppm` millionths.
pub fn chance(ppm: u64, entropy: &mut Entropy) -> bool {
    ppm > 0 && entropy.below(1_000_000) < ppm
}

/// Returns `size` different numbers less than `count`, in ascending order.
pub fn subset(count: usize, size: usize, entropy: &mut Entropy) -> Vec<usize> {
    let mut all: Vec<usize> = (0..count).collect();
    while all.len() > size {
        all.remove(index(all.len(), entropy));
    }
    all
}

/// Converts a small number to a `usize`.
pub fn usize(number: u64) -> usize {
    usize::try_from(number).expect("the number fits in usize")
}
