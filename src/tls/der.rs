//! Reader for DER elements.
//!
//! It parses the extensions that restrict a certificate. Invalid encodings are errors, because
//! skipping an element could remove a restriction.

/// Tags of the elements in certificates and keys.
pub mod tag {
    pub const BOOLEAN: u8 = 0x01;
    pub const INTEGER: u8 = 0x02;
    pub const BIT_STRING: u8 = 0x03;
    pub const OCTET_STRING: u8 = 0x04;
    pub const OBJECT_ID: u8 = 0x06;
    pub const SEQUENCE: u8 = 0x30;

    /// Returns the tag of a primitive element with a context-specific number.
    pub const fn context(number: u8) -> u8 {
        0x80 | number
    }

    /// Returns the tag of a constructed element with a context-specific number.
    pub const fn constructed(number: u8) -> u8 {
        0xa0 | number
    }
}

/// The unread elements of a DER encoding.
#[derive(Clone, Copy)]
pub struct DerReader<'a>(&'a [u8]);

impl<'a> DerReader<'a> {
    /// Creates a reader at the first element of `der`.
    pub fn new(der: &'a [u8]) -> Self {
        Self(der)
    }

    /// Returns true if no element is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the unread bytes.
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Returns the tag and the content of the next element, or `None` if its encoding is invalid.
    pub fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let [tag, first, rest @ ..] = self.0 else {
            return None;
        };
        let (length, rest) = match *first {
            short @ 0..=0x7f => (usize::from(short), rest),
            long @ 0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(long & 0x7f))?;
                let digits = digits.iter();
                let length = digits.fold(0, |length, digit| (length << 8) | usize::from(*digit));
                (length, rest)
            }
            0x80 | 0x85.. => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        // Certificates have no multi-byte tags.
        if tag & 0x1f == 0x1f {
            return None;
        }
        self.0 = rest;
        Some((*tag, content))
    }

    /// Returns the content of the next element if it has this tag.
    pub fn expect(&mut self, tag: u8) -> Option<&'a [u8]> {
        let mut ahead = *self;
        let (found, content) = ahead.next()?;
        (found == tag).then(|| {
            *self = ahead;
            content
        })
    }

    /// Returns a reader for the next element if it is a sequence.
    pub fn sequence(&mut self) -> Option<Self> {
        self.expect(tag::SEQUENCE).map(Self)
    }

    /// Returns a reader for a sequence that has no bytes after it.
    pub fn from_sequence(der: &'a [u8]) -> Option<Self> {
        let mut all = Self(der);
        let inner = all.sequence()?;
        all.is_empty().then_some(inner)
    }
}

/// Returns the value of a non-negative integer. Values above `u64::MAX` are reduced to it.
pub fn unsigned(content: &[u8]) -> Option<u64> {
    let [first, ..] = content else {
        return None;
    };
    if first & 0x80 != 0 {
        return None;
    }
    let digits = trim_zeros(content);
    if digits.len() > size_of::<u64>() {
        return Some(u64::MAX);
    }
    let value = digits
        .iter()
        .fold(0, |value, digit| (value << 8) | u64::from(*digit));
    Some(value)
}

/// Returns the number of bits of a non-negative integer.
pub fn bits(content: &[u8]) -> usize {
    let digits = trim_zeros(content);
    let unused = digits.first().map_or(0, |first| first.leading_zeros());
    digits.len() * 8 - usize::try_from(unused).expect("at most eight")
}

/// Returns the bytes of an integer without leading zeros.
pub fn trim_zeros(content: &[u8]) -> &[u8] {
    let zeros = content.iter().take_while(|byte| **byte == 0).count();
    &content[zeros..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_end_at_their_encoded_length() {
        let der = [0x30, 0x07, 0x02, 0x01, 0x05, 0x81, 0x02, b'a', b'b'];
        let mut inner = DerReader::from_sequence(&der).unwrap();
        assert_eq!(inner.expect(tag::BOOLEAN), None);
        assert_eq!(inner.expect(tag::INTEGER).and_then(unsigned), Some(5));
        assert_eq!(inner.next(), Some((tag::context(1), &b"ab"[..])));
        assert!(inner.is_empty() && inner.next().is_none());
        for end in 0..der.len() {
            assert!(DerReader::from_sequence(&der[..end]).is_none());
        }
        let long = [&[0x04, 0x81, 0x80][..], &[7; 0x80]].concat();
        assert_eq!(DerReader::new(&long).next(), Some((4, &[7; 0x80][..])));
        assert!(DerReader::new(&[0x30, 0x80, 0, 0]).next().is_none());
    }

    #[test]
    fn integers_have_a_value_and_a_size() {
        assert_eq!(unsigned(&[0, 0xff]), Some(255));
        assert_eq!(unsigned(&[0xff]), None);
        assert_eq!(unsigned(&[1; 9]), Some(u64::MAX));
        assert_eq!((bits(&[0, 0x80, 0]), bits(&[1]), bits(&[0])), (16, 1, 0));
    }
}
