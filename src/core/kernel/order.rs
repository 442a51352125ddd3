//! Comparison of keys by their bytes, the order used by all tables and indexes.

use std::cmp::Ordering;

/// Compares two keys. Keys are short, so comparing eight bytes at a time inline is faster than a
/// call of `memcmp`. This matters at a restart, which compares each key with about thirty others.
#[inline(always)]
pub fn compare(left: &[u8], right: &[u8]) -> Ordering {
    let (left_words, left_rest) = left.as_chunks::<8>();
    let (right_words, right_rest) = right.as_chunks::<8>();
    for (left, right) in left_words.iter().zip(right_words) {
        let (left, right) = (u64::from_be_bytes(*left), u64::from_be_bytes(*right));
        if left != right {
            return left.cmp(&right);
        }
    }
    // All common words are equal. At most seven bytes of the shorter key are left.
    match left_words.len().cmp(&right_words.len()) {
        Ordering::Equal if left.len() == right.len() => {
            // All words are equal, so comparing the last eight bytes compares the rest.
            match (left.last_chunk(), right.last_chunk()) {
                (Some(left), Some(right)) => {
                    u64::from_be_bytes(*left).cmp(&u64::from_be_bytes(*right))
                }
                (_, _) => compare_short(left_rest, right_rest),
            }
        }
        Ordering::Equal => compare_short(left_rest, right_rest),
        Ordering::Less | Ordering::Greater => {
            let from = left_words.len().min(right_words.len()) * 8;
            left[from..].cmp(&right[from..])
        }
    }
}

/// Returns the first eight bytes of a key as a number, which never decreases in key order.
#[inline]
pub(crate) fn head(key: &[u8]) -> u64 {
    if let Some(word) = key.first_chunk() {
        return u64::from_be_bytes(*word);
    }
    // A copy into a padded array would stall the load of the number.
    let bytes = key.iter().enumerate();
    bytes.fold(0, |head, (at, byte)| {
        head | u64::from(*byte) << (56 - 8 * at)
    })
}

/// Compares two slices of less than eight bytes.
#[inline]
fn compare_short(left: &[u8], right: &[u8]) -> Ordering {
    for (left, right) in left.iter().zip(right) {
        if left != right {
            return left.cmp(right);
        }
    }
    left.len().cmp(&right.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn compare_matches_the_byte_order(
            left in prop::collection::vec(0..3u8, 0..40),
            right in prop::collection::vec(0..3u8, 0..40),
        ) {
            prop_assert_eq!(compare(&left, &right), left.cmp(&right));
            // Keys with a common prefix.
            for common in 0..left.len() {
                let other = [&left[..common], &right[..]].concat();
                prop_assert_eq!(compare(&left, &other), left.cmp(&other));
                let len = other.len().min(left.len());
                let (one, other) = (&left[..len], &other[..len]);
                prop_assert_eq!(compare(one, other), one.cmp(other));
            }
        }
    }
}
