//! Converts request bodies to UTF-8. Editors and shells write JSON as UTF-8 with or without a
//! byte-order mark, and PowerShell writes UTF-16 in either byte order.

use bytes::BytesMut;

/// Detects the encoding from the first bytes and converts the text to UTF-8.
#[derive(Debug, Default)]
pub(super) struct Transcoder {
    encoding: Option<Encoding>,
    /// Bytes that do not yet identify the encoding, or half of a UTF-16 code unit.
    buffer: Vec<u8>,
    /// High surrogate whose low surrogate has not yet arrived.
    high: Option<u16>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Encoding {
    Utf8,
    Utf16(ByteOrder),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ByteOrder {
    Big,
    Little,
}

impl Transcoder {
    /// Converts and appends data. Invalid UTF-8 is passed on and reported by the parser.
    pub fn push(&mut self, data: &[u8], into: &mut BytesMut) {
        if self.encoding == Some(Encoding::Utf8) {
            return into.extend_from_slice(data);
        }
        self.buffer.extend_from_slice(data);
        if self.encoding.is_none() {
            let Some((encoding, bom_bytes)) = detect_encoding(&self.buffer) else {
                return;
            };
            self.encoding = Some(encoding);
            self.buffer.drain(..bom_bytes);
        }
        match self.encoding {
            Some(Encoding::Utf16(order)) => self.push_utf16(order, into),
            Some(Encoding::Utf8) | None => self.end(into),
        }
    }

    /// Appends the remaining bytes at the end of the body.
    pub fn end(&mut self, into: &mut BytesMut) {
        into.extend_from_slice(&std::mem::take(&mut self.buffer));
    }

    fn push_utf16(&mut self, order: ByteOrder, into: &mut BytesMut) {
        let buffer = std::mem::take(&mut self.buffer);
        let (pairs, half) = buffer.as_chunks::<2>();
        let units = pairs.iter().map(|pair| match order {
            ByteOrder::Big => u16::from_be_bytes(*pair),
            ByteOrder::Little => u16::from_le_bytes(*pair),
        });
        let mut units: Vec<u16> = self.high.take().into_iter().chain(units).collect();
        self.high = units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
        for char in char::decode_utf16(units) {
            let char = char.unwrap_or(char::REPLACEMENT_CHARACTER);
            into.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
        }
        self.buffer = half.to_vec();
    }
}

/// Returns the encoding of a text with these first bytes, and the length of its byte-order mark.
/// Returns `None` if more bytes are needed.
fn detect_encoding(head: &[u8]) -> Option<(Encoding, usize)> {
    // The first character of JSON is ASCII, so the position of a zero byte shows the byte order.
    Some(match head {
        [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
        [] | [0xef] | [0xef, 0xbb] | [0xff | 0xfe | 0] => return None,
        [0xff, 0xfe, ..] => (Encoding::Utf16(ByteOrder::Little), 2),
        [0xfe, 0xff, ..] => (Encoding::Utf16(ByteOrder::Big), 2),
        [0, _, ..] => (Encoding::Utf16(ByteOrder::Big), 0),
        [_, 0, ..] => (Encoding::Utf16(ByteOrder::Little), 0),
        [_] => return None,
        [_, _, ..] => (Encoding::Utf8, 0),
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
                let mut charset = Transcoder::default();
                let mut out = BytesMut::new();
                charset.push(&form[..cut], &mut out);
                charset.push(&form[cut..], &mut out);
                charset.end(&mut out);
                assert_eq!(out, text.as_bytes(), "{form:x?} cut at {cut}");
            }
        }
    }

    #[test]
    fn an_incomplete_byte_order_mark_is_kept() {
        let mut charset = Transcoder::default();
        let mut out = BytesMut::new();
        charset.push(b"\xef", &mut out);
        assert!(out.is_empty());
        charset.end(&mut out);
        assert_eq!(&out[..], b"\xef");
    }
}
