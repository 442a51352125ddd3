//! JSON parser (RFC 8259) that reports the position of each error.
//!
//! Error texts match those of Go's `encoding/json`, so that users can search for them.
//!
//! serde_json cannot replace this parser. Its errors have other texts and no code from which Go's
//! could be derived. It gives a visitor neither the position at which a value begins nor the digits
//! of a number, so `9007199254740993.0` would be rounded to another lease ID.

use std::borrow::Cow;

use fated_core::kernel::redact::REDACTED;

/// Parse error with its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct JsonError {
    /// Byte offset in the text.
    pub offset: usize,
    pub cause: String,
    /// Whether the JSON syntax is invalid. False if the JSON does not match the message.
    pub is_syntax: bool,
}

/// Maximum nesting depth. Exceeds that of any valid message. A nested transaction takes three
/// levels.
const DEPTH_MAX: usize = 3 * fated_core::kernel::limits::TXN_DEPTH_MAX + 16;
/// Maximum number of characters of a value that an error text shows.
const EXCERPT_CHARS_MAX: usize = 60;

/// Type of the JSON value that begins at a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum JsonToken {
    Object,
    Array,
    String,
    Number,
    True,
    False,
    Null,
}

/// Parser state: a text and the current position.
#[derive(Clone, Debug)]
pub(super) struct Parser<'a> {
    pub text: &'a str,
    pub offset: usize,
    depth: usize,
    /// Whether error texts omit the content, because it may be a password.
    is_secret: bool,
}

impl JsonError {
    pub fn semantic(offset: usize, cause: String) -> Self {
        Self {
            offset,
            cause,
            is_syntax: false,
        }
    }
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str) -> Self {
        Self {
            text,
            offset: 0,
            depth: 0,
            is_secret: false,
        }
    }

    /// Creates a parser whose error texts contain nothing of the text.
    pub fn secret(text: &'a str) -> Self {
        Self {
            is_secret: true,
            ..Self::new(text)
        }
    }

    fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    /// Returns the error for an unexpected character at the current position.
    fn unexpected(&self, context: &str) -> JsonError {
        self.error(match self.rest().chars().next() {
            Some(_) if self.is_secret => format!("invalid character {context}"),
            Some(found) => format!("invalid character {found:?} {context}"),
            None => "unexpected EOF".to_owned(),
        })
    }

    fn error(&self, cause: String) -> JsonError {
        JsonError {
            offset: self.offset,
            cause,
            is_syntax: true,
        }
    }

    fn skip_whitespace(&mut self) {
        let blank = |byte: &u8| b" \t\r\n".contains(byte);
        let rest = self.text.as_bytes()[self.offset..].iter();
        self.offset += rest.take_while(|byte| blank(byte)).count();
    }

    /// Returns an error unless only whitespace is left.
    pub fn end(&mut self) -> Result<(), JsonError> {
        self.skip_whitespace();
        match self.byte() {
            None => Ok(()),
            Some(_) => Err(self.unexpected("after top-level value")),
        }
    }

    /// Skips whitespace and returns the type of the next value.
    pub fn token(&mut self) -> Result<JsonToken, JsonError> {
        self.skip_whitespace();
        Ok(match self.byte() {
            Some(b'{') => JsonToken::Object,
            Some(b'[') => JsonToken::Array,
            Some(b'"') => JsonToken::String,
            Some(b'-' | b'0'..=b'9') => JsonToken::Number,
            Some(b't') => JsonToken::True,
            Some(b'f') => JsonToken::False,
            Some(b'n') => JsonToken::Null,
            Some(_) | None => return Err(self.unexpected("looking for beginning of value")),
        })
    }

    /// Parses an object. Calls `member` at the start of each value with the field name and the
    /// position of the name.
    pub fn object(
        &mut self,
        mut member: impl FnMut(&mut Self, &str, usize) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        self.sequence(b'}', "after object key:value pair", |parser| {
            parser.skip_whitespace();
            let offset = parser.offset;
            if parser.byte() != Some(b'"') {
                return Err(parser.unexpected("looking for beginning of object key string"));
            }
            let name = parser.string()?;
            parser.skip_whitespace();
            if parser.byte() != Some(b':') {
                return Err(parser.unexpected("after object key"));
            }
            parser.offset += 1;
            member(parser, &name, offset)
        })
    }

    /// Parses an array. Calls `element` at the start of each element.
    pub fn array(
        &mut self,
        element: impl FnMut(&mut Self) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        self.sequence(b']', "after array element", element)
    }

    /// Parses an opening bracket and comma-separated items up to the bracket `close`.
    fn sequence(
        &mut self,
        close: u8,
        context: &str,
        mut item: impl FnMut(&mut Self) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        self.offset += 1;
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.error("exceeded max depth".to_owned()));
        }
        self.skip_whitespace();
        let mut is_closed = self.byte() == Some(close);
        while !is_closed {
            item(self)?;
            self.skip_whitespace();
            match self.byte() {
                Some(b',') => self.offset += 1,
                Some(byte) if byte == close => is_closed = true,
                Some(_) | None => return Err(self.unexpected(context)),
            }
        }
        self.offset += 1;
        self.depth -= 1;
        Ok(())
    }

    /// Parses a string.
    pub fn string(&mut self) -> Result<Cow<'a, str>, JsonError> {
        self.offset += 1;
        let mut whole = String::new();
        loop {
            let rest = self.rest();
            let special = |byte| byte == b'"' || byte == b'\\' || byte < b' ';
            let plain = rest.bytes().position(special).unwrap_or(rest.len());
            self.offset += plain;
            match self.byte() {
                Some(b'"') => {
                    self.offset += 1;
                    return Ok(match whole.is_empty() {
                        true => Cow::Borrowed(&rest[..plain]),
                        false => Cow::Owned(whole + &rest[..plain]),
                    });
                }
                Some(b'\\') => {
                    whole.push_str(&rest[..plain]);
                    whole.push(self.escape()?);
                }
                Some(_) | None => return Err(self.unexpected("in string literal")),
            }
        }
    }

    fn escape(&mut self) -> Result<char, JsonError> {
        let rest = self.rest();
        let escaped = match rest.as_bytes().get(1) {
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(byte @ (b'"' | b'\\' | b'/')) => char::from(*byte),
            Some(b'u') => return self.unicode(),
            Some(_) | None => {
                self.offset += 1;
                return Err(self.unexpected("in string escape code"));
            }
        };
        self.offset += 2;
        Ok(escaped)
    }

    /// Parses a `\u` escape with four digits, or a surrogate pair of two such escapes.
    fn unicode(&mut self) -> Result<char, JsonError> {
        let unit = |rest: &str| {
            let digits = rest.strip_prefix("\\u")?.get(..4)?;
            let plain = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
            plain.then(|| u16::from_str_radix(digits, 16).ok())?
        };
        let rest = self.rest();
        let first = unit(rest).ok_or_else(|| self.unexpected("in \\u hexadecimal escape"))?;
        let second = rest.get(6..).and_then(unit);
        for (units, length) in [(&[first][..], 6), (&[first, second.unwrap_or(0)], 12)] {
            if let Some(Ok(char)) = char::decode_utf16(units.iter().copied()).next() {
                self.offset += length;
                return Ok(char);
            }
        }
        let code = if self.is_secret { REDACTED } else { &rest[..6] };
        Err(self.error(format!("invalid escape code {code:?} in string")))
    }

    /// Parses a number and returns its text.
    pub fn number(&mut self) -> Result<&'a str, JsonError> {
        let rest = self.rest();
        match number_length(rest) {
            Ok(length) => {
                self.offset += length;
                Ok(&rest[..length])
            }
            Err(offset) => {
                self.offset += offset;
                Err(self.unexpected("in numeric literal"))
            }
        }
    }

    /// Parses `true`, `false` or `null`.
    pub fn literal(&mut self, literal: &str) -> Result<(), JsonError> {
        for expected in literal.bytes() {
            if self.byte() != Some(expected) {
                let expected = char::from(expected);
                let context = format!("in literal {literal} (expecting '{expected}')");
                return Err(self.unexpected(&context));
            }
            self.offset += 1;
        }
        Ok(())
    }

    /// Skips a value of any type. Returns its text, shortened to `EXCERPT_CHARS_MAX` characters.
    pub fn skip(&mut self) -> Result<Cow<'a, str>, JsonError> {
        let token = self.token()?;
        let start = self.offset;
        match token {
            JsonToken::Object => self.object(|text, _, _| text.skip().map(drop))?,
            JsonToken::Array => self.array(|text| text.skip().map(drop))?,
            JsonToken::String => drop(self.string()?),
            JsonToken::Number => drop(self.number()?),
            JsonToken::True => self.literal("true")?,
            JsonToken::False => self.literal("false")?,
            JsonToken::Null => self.literal("null")?,
        }
        let value = &self.text[start..self.offset];
        Ok(match value.char_indices().nth(EXCERPT_CHARS_MAX) {
            _ if self.is_secret => Cow::Borrowed(REDACTED),
            None => Cow::Borrowed(value),
            Some((end, _)) => Cow::Owned(format!("{}...", &value[..end])),
        })
    }
}

/// Returns the length of the number at the start of the text, or the offset of the error.
pub(super) fn number_length(text: &str) -> Result<usize, usize> {
    let bytes = text.as_bytes();
    let digits = |from: usize| {
        let count = bytes[from..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit());
        match count.count() {
            0 => Err(from),
            count => Ok(from + count),
        }
    };
    let start = usize::from(bytes.first() == Some(&b'-'));
    let mut end = match bytes.get(start) {
        Some(b'0') => start + 1,
        _ => digits(start)?,
    };
    if bytes.get(end) == Some(&b'.') {
        end = digits(end + 1)?;
    }
    if let Some(b'e' | b'E') = bytes.get(end) {
        let signed = matches!(bytes.get(end + 1), Some(b'+' | b'-'));
        end = digits(end + 1 + usize::from(signed))?;
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> (usize, String) {
        let mut read = Parser::new(text);
        let error = read.skip().and_then(|_| read.end()).unwrap_err();
        assert!(error.is_syntax);
        (error.offset, error.cause)
    }

    #[test]
    fn syntax_errors_contain_their_position() {
        let after = "after object key:value pair";
        let key = "looking for beginning of object key string";
        let value = "looking for beginning of value";
        for (text, offset, cause) in [
            ("{\"a\":1,}", 7, format!("invalid character '}}' {key}")),
            ("{\"a\":[1,]}", 8, format!("invalid character ']' {value}")),
            ("{'a':1}", 1, format!("invalid character '\\'' {key}")),
            (
                "{\u{201c}a\u{201d}:1}",
                1,
                format!("invalid character '\u{201c}' {key}"),
            ),
            ("{// x\n\"a\":1}", 1, format!("invalid character '/' {key}")),
            ("{\"a\":True}", 5, format!("invalid character 'T' {value}")),
            ("{\"a\":NaN}", 5, format!("invalid character 'N' {value}")),
            (
                "{\"a\":1\"b\":2}",
                6,
                format!("invalid character '\"' {after}"),
            ),
            (
                "{\"a\" 1}",
                5,
                "invalid character '1' after object key".to_owned(),
            ),
            (
                "[1 2]",
                3,
                "invalid character '2' after array element".to_owned(),
            ),
            (
                "\"a\nb\"",
                2,
                "invalid character '\\n' in string literal".to_owned(),
            ),
            (
                "\"a\\xb\"",
                3,
                "invalid character 'x' in string escape code".to_owned(),
            ),
            (
                "trve",
                2,
                "invalid character 'v' in literal true (expecting 'u')".to_owned(),
            ),
            (
                "1.x",
                2,
                "invalid character 'x' in numeric literal".to_owned(),
            ),
            (
                "01",
                1,
                "invalid character '1' after top-level value".to_owned(),
            ),
            ("{\"a\":", 5, "unexpected EOF".to_owned()),
            (
                "\"\\ud800x\"",
                1,
                "invalid escape code \"\\\\ud800\" in string".to_owned(),
            ),
        ] {
            assert_eq!(error(text), (offset, cause), "{text}");
        }
        assert_eq!(error(&"[".repeat(500)).1, "exceeded max depth");
    }

    #[test]
    fn strings_are_unescaped() {
        let read = |text: &str| Parser::new(text).string().map(Cow::into_owned);
        assert_eq!(read(r#""plain""#).unwrap(), "plain");
        assert_eq!(
            read(r#""\"\\\/\b\f\n\r\t""#).unwrap(),
            "\"\\/\u{8}\u{c}\n\r\t"
        );
        assert_eq!(
            read(r#""\u00e9\ud83d\ude00é""#).unwrap(),
            "\u{e9}\u{1f600}\u{e9}"
        );
        assert_eq!(read(r#""""#).unwrap(), "");
        for wrong in [
            r#""\ud83d""#,
            r#""\ude00\ud83d""#,
            r#""\u12""#,
            r#""\u+123""#,
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn numbers_end_where_they_must() {
        for whole in ["0", "-0", "12", "1.50", "1e5", "-1.5E-07"] {
            assert_eq!(number_length(whole), Ok(whole.len()), "{whole}");
        }
        assert_eq!(number_length("0x1"), Ok(1));
        for (cut, offset) in [
            ("", 0),
            ("-", 1),
            ("1.", 2),
            ("1e", 2),
            ("1e+", 3),
            (".5", 0),
        ] {
            assert_eq!(number_length(cut), Err(offset), "{cut}");
        }
    }
}
