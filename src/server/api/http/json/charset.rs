//! Converts request bodies to UTF-8. Editors and shells write JSON as UTF-8 with or without a
//! byte-order mark, and PowerShell writes UTF-16 in either byte order.

use bytes::BytesMut;

/// Detects the encoding from the first bytes and converts the text to UTF-8.
#[derive(Debug, Default)]
pub(super) struct Charset {
    kind: Option<Kind>,
    /// Bytes that do not yet identify the encoding, or half of a UTF-16 code unit.
    held: Vec<u8>,
    /// High surrogate whose low surrogate has not yet arrived.
    high: Option<u16>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Utf8,
    Utf16(Order),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Order {
    Big,
    Little,
}

impl Charset {
    /// Converts and appends data. Invalid UTF-8 is passed on and reported by the parser.
    pub fn take(&mut self, data: &[u8], into: &mut BytesMut) {
        if self.kind == Some(Kind::Utf8) {
            return into.extend_from_slice(data);
        }
        self.held.extend_from_slice(data);
        if self.kind.is_none() {
            let Some((kind, mark)) = kind_of(&self.held) else {
                return;
            };
            self.kind = Some(kind);
            self.held.drain(..mark);
        }
        match self.kind {
            Some(Kind::Utf16(order)) => self.take_pairs(order, into),
            Some(Kind::Utf8) | None => self.end(into),
        }
    }

    /// Appends the remaining bytes at the end of the body.
    pub fn end(&mut self, into: &mut BytesMut) {
        into.extend_from_slice(&std::mem::take(&mut self.held));
    }

    fn take_pairs(&mut self, order: Order, into: &mut BytesMut) {
        let held = std::mem::take(&mut self.held);
        let (pairs, half) = held.as_chunks::<2>();
        let units = pairs.iter().map(|pair| match order {
            Order::Big => u16::from_be_bytes(*pair),
            Order::Little => u16::from_le_bytes(*pair),
        });
        let mut units: Vec<u16> = self.high.take().into_iter().chain(units).collect();
        self.high = units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
        for char in char::decode_utf16(units) {
            let char = char.unwrap_or(char::REPLACEMENT_CHARACTER);
            into.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
        }
        self.held = half.to_vec();
    }
}

/// Returns the encoding of a text with these first bytes, and the length of its byte-order mark.
/// Returns `None` if more bytes are needed.
fn kind_of(begun: &[u8]) -> Option<(Kind, usize)> {
    // The first character of JSON is ASCII, so the position of a zero byte shows the byte order.
    Some(match begun {
        [0xef, 0xbb, 0xbf, ..] => (Kind::Utf8, 3),
        [] | [0xef] | [0xef, 0xbb] | [0xff | 0xfe | 0] => return None,
        [0xff, 0xfe, ..] => (Kind::Utf16(Order::Little), 2),
        [0xfe, 0xff, ..] => (Kind::Utf16(Order::Big), 2),
        [0, _, ..] => (Kind::Utf16(Order::Big), 0),
        [_, 0, ..] => (Kind::Utf16(Order::Little), 0),
        [_] => return None,
        [_, _, ..] => (Kind::Utf8, 0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a text decodes to the same result from each encoding. Method: split each encoded form
    /// at every position.
    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let text = "{\"a\": \"\u{e9}\u{1f600}\"}";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        let forms = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", &little[..]].concat(),
            [b"\xfe\xff", &big[..]].concat(),
            little,
            big,
        ];
        for form in forms {
            for cut in 0..=form.len() {
                let mut charset = Charset::default();
                let mut out = BytesMut::new();
                charset.take(&form[..cut], &mut out);
                charset.take(&form[cut..], &mut out);
                charset.end(&mut out);
                assert_eq!(out, text.as_bytes(), "{form:x?} cut at {cut}");
            }
        }
    }

    #[test]
    fn an_incomplete_byte_order_mark_is_kept() {
        let mut charset = Charset::default();
        let mut out = BytesMut::new();
        charset.take(b"\xef", &mut out);
        assert!(out.is_empty());
        charset.end(&mut out);
        assert_eq!(&out[..], b"\xef");
    }
}
