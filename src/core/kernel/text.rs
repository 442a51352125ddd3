//! Decodes text as editors and shells save it: UTF-8 or UTF-16, with or without a byte-order mark,
//! and with the line ends of any system.
//!
//! All files that users write pass through [`decode`]. Invariant: errors contain no part of the
//! text, because it may be a password or a key.

use std::fmt;

/// The byte-order mark.
pub const BYTE_ORDER_MARK: char = '\u{FEFF}';

/// Reason why bytes are not text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TextError {
    /// The bytes begin like UTF-16, but a character is incomplete.
    DamagedUtf16,
    /// The line with this number, from one, has bytes that are not UTF-8.
    NotUtf8(usize),
    /// The text has NUL characters, as UTF-32 and binary files do.
    Nul,
}

impl fmt::Display for TextError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DamagedUtf16 => f.write_str("the file is damaged UTF-16")?,
            Self::NotUtf8(line) => write!(f, "line {line}: a character that is not UTF-8")?,
            Self::Nul => f.write_str("the file is binary or UTF-32")?,
        }
        f.write_str("; save the file as UTF-8")
    }
}

impl std::error::Error for TextError {}

/// Returns the text without a byte-order mark, and with `\n` at the ends of its lines.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let text = match utf16_order(bytes) {
        Some(order) => {
            let (pairs, rest) = bytes.as_chunks::<2>();
            // Unix tools append a line end of one byte.
            if !rest.trim_ascii().is_empty() {
                return Err(TextError::DamagedUtf16);
            }
            let text: Result<String, _> =
                char::decode_utf16(pairs.iter().copied().map(order)).collect();
            text.map_err(|_| TextError::DamagedUtf16)?
        }
        None => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = &bytes[..error.utf8_error().valid_up_to()];
            TextError::NotUtf8(valid.split(|byte| *byte == b'\n').count())
        })?,
    };
    if text.contains('\0') {
        return Err(TextError::Nul);
    }
    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns true if a text that begins with these bytes is in UTF-16.
pub fn is_utf16(start: &[u8]) -> bool {
    utf16_order(start).is_some()
}

/// Returns the byte order of UTF-16. Without a mark, the zero byte of a first ASCII character shows
/// it.
fn utf16_order(start: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match start {
        [0xFF, 0xFE, ..] | [_, 0, ..] => Some(u16::from_le_bytes),
        [0xFE, 0xFF, ..] | [0, _, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}
