//! Keys of the index, and key ranges of client requests.

use std::{borrow::Borrow, cmp::Ordering, fmt};

use crate::kernel::order::compare;

/// Longest key stored without a heap allocation, in bytes. Chosen so that `Key` has 24 bytes.
const INLINE_BYTES_MAX: usize = 22;

/// Bytes of a key that count as one more key in a slice of removals, which copy and hash each key.
const BYTES_PER_WEIGHT: usize = 4096;

const _: () = assert!(size_of::<Key>() == 24);

/// Key of the index. Short keys are stored inline, long ones on the heap without spare capacity.
///
/// Invariant: equality and order are those of the bytes.
#[derive(Clone)]
pub(super) enum Key {
    Inline {
        len: u8,
        bytes: [u8; INLINE_BYTES_MAX],
    },
    Heap(Box<[u8]>),
}

/// Key or key range of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyRange<'a> {
    /// Single key.
    One(&'a [u8]),
    /// Keys from `from` up to but excluding `to`, or up to the last key if `to` is `None`.
    Span {
        /// First key of the range.
        from: &'a [u8],
        /// First key after the range.
        to: Option<&'a [u8]>,
    },
}

/// Returns the number of keys as which a key counts in a slice of removals.
pub(crate) fn key_weight(key: &[u8]) -> usize {
    1 + key.len() / crate::bound!("key weight_bytes", BYTES_PER_WEIGHT)
}

impl Key {
    /// Returns the bytes of the key.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Heap(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for Key {
    fn from(key: &[u8]) -> Self {
        if key.len() > INLINE_BYTES_MAX {
            return Self::Heap(key.into());
        }
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        Self::Inline {
            len: key.len() as u8,
            bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.as_slice(), other.as_slice())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.as_slice().escape_ascii())
    }
}

impl<'a> KeyRange<'a> {
    /// Creates a range from the fields of an etcd request. An empty `range_end` selects a single
    /// key, a zero byte all keys from `key` on.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            b"" => Self::One(key),
            b"\0" => Self::Span {
                from: key,
                to: None,
            },
            _ => Self::Span {
                from: key,
                to: Some(range_end),
            },
        }
    }

    /// Returns true if the range contains the key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => *one == key,
            Self::Span { from, to } => key >= *from && to.is_none_or(|to| key < to),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keys_order_as_their_bytes(
            a in prop::collection::vec(0..3u8, 0..40),
            b in prop::collection::vec(0..3u8, 0..40),
        ) {
            let (left, right) = (Key::from(&a[..]), Key::from(&b[..]));
            prop_assert_eq!(left.as_slice(), &a[..]);
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
            prop_assert_eq!(left == right, a == b);
        }
    }

    #[test]
    fn range_ends_have_etcds_meaning() {
        assert!(KeyRange::new(b"b", b"").contains(b"b"));
        assert!(!KeyRange::new(b"b", b"").contains(b"b\0"));
        assert!(KeyRange::new(b"b", b"\0").contains(b"zz"));
        assert!(!KeyRange::new(b"b", b"\0").contains(b"a"));
        assert!(KeyRange::new(b"\0", b"\0").contains(b"\0"));
        assert!(!KeyRange::new(b"b", b"d").contains(b"d"));
        assert!(!KeyRange::new(b"d", b"b").contains(b"c"));
    }
}
