//! Parses queries and forms like Go's `http.Request.ParseForm`, with the same error texts.

use bytes::Bytes;
use fated_core::kernel::limits;
use http::{HeaderMap, Method, header};
use tonic::body::Body;

use crate::api::bodies;

const FORM: &str = "application/x-www-form-urlencoded";
/// Fields of one request, each of which takes 48 bytes however short it is. More are rejected.
const FIELDS_MAX: usize = 10_000;

/// Fields of a request in order. Those of the body precede those of the query.
#[derive(Debug, Default)]
pub struct Form(Vec<(Vec<u8>, Vec<u8>)>);

impl Form {
    /// Parses the query and, for `POST` and `PUT`, the form in the body.
    pub async fn read(
        method: &Method,
        headers: &HeaderMap,
        query: &str,
        body: Body,
    ) -> Result<Self, String> {
        let mut fields = Vec::new();
        let mut first_error = None;
        if *method == Method::POST || *method == Method::PUT {
            let kind = headers.get(header::CONTENT_TYPE);
            let kind = kind.map_or(&b""[..], |kind| kind.as_bytes());
            match media_type(&String::from_utf8_lossy(kind)) {
                Ok(kind) if kind == FORM => {
                    let body = bodies::collect(body, limits::V2_FORM_BYTES_MAX).await;
                    let body = body.map_err(|_| "http: POST too large".to_owned())?;
                    parse(&body, &mut fields, &mut first_error);
                }
                Ok(_) => {}
                Err(reason) => first_error = Some(reason.to_owned()),
            }
        }
        parse(query.as_bytes(), &mut fields, &mut first_error);
        match first_error {
            Some(first_error) => Err(first_error),
            None => Ok(Self(fields)),
        }
    }

    /// Returns the size of all values in bytes.
    pub fn value_bytes(&self) -> usize {
        self.0.iter().map(|(_, value)| value.len()).sum()
    }

    /// Returns the first value of a field.
    pub fn first(&self, name: &str) -> Option<&[u8]> {
        let found = self
            .0
            .iter()
            .find(|(provided, _)| provided == name.as_bytes());
        found.map(|(_, value)| &value[..])
    }

    /// Returns the first value of a field, or an empty value.
    pub fn value(&self, name: &str) -> Bytes {
        self.first(name)
            .map(Bytes::copy_from_slice)
            .unwrap_or_default()
    }

    /// Parses an unsigned integer. Returns 0 if the field is missing.
    pub fn number(&self, name: &str) -> Result<u64, ()> {
        let Some(value) = self.first(name) else {
            return Ok(0);
        };
        if !value.iter().all(u8::is_ascii_digit) {
            return Err(());
        }
        std::str::from_utf8(value)
            .map_err(drop)?
            .parse()
            .map_err(drop)
    }

    /// Parses a boolean in any of Go's notations. Returns `None` if the field is missing.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>, ()> {
        Ok(Some(match self.first(name) {
            None => return Ok(None),
            Some(b"1" | b"t" | b"T" | b"true" | b"TRUE" | b"True") => true,
            Some(b"0" | b"f" | b"F" | b"false" | b"FALSE" | b"False") => false,
            Some(_) => return Err(()),
        }))
    }
}

/// Appends the fields of a query. Skips invalid ones and stores the first error in `first_error`.
fn parse(query: &[u8], fields: &mut Vec<(Vec<u8>, Vec<u8>)>, first_error: &mut Option<String>) {
    for pair in query.split(|byte| *byte == b'&') {
        if pair.is_empty() {
            continue;
        }
        if fields.len() == FIELDS_MAX {
            first_error.get_or_insert_with(|| "too many form fields".to_owned());
            return;
        }
        if pair.contains(&b';') {
            first_error.get_or_insert_with(|| "invalid semicolon separator in query".to_owned());
            continue;
        }
        let equals = pair.iter().position(|byte| *byte == b'=');
        let (name, value) = match equals {
            Some(at) => (&pair[..at], &pair[at + 1..]),
            None => (pair, &b""[..]),
        };
        match (unescape(name, true), unescape(value, true)) {
            (Ok(name), Ok(value)) => fields.push((name, value)),
            (Err(reason), _) | (_, Err(reason)) => drop(first_error.get_or_insert(reason)),
        }
    }
}

/// Decodes the percent escapes in a part of a URL. In a query, `+` is decoded as a space.
pub fn unescape(text: &[u8], is_query: bool) -> Result<Vec<u8>, String> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        match first {
            b'%' => {
                let digits = tail.get(..2).and_then(|two| {
                    let digit = |at: usize| char::from(two[at]).to_digit(16);
                    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
                });
                let Some(byte) = digits else {
                    let escape = [b"%", &tail[..tail.len().min(2)]].concat();
                    return Err(format!("invalid URL escape {}", quoted(&escape)));
                };
                plain.push(byte);
                rest = &tail[2..];
            }
            b'+' if is_query => plain.push(b' '),
            other => plain.push(*other),
        }
    }
    Ok(plain)
}

/// Quotes a short text like Go's `%q`.
fn quoted(text: &[u8]) -> String {
    let mut quoted = String::from("\"");
    for chunk in text.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => quoted.push_str("\\\""),
                '\\' => quoted.push_str("\\\\"),
                '\n' => quoted.push_str("\\n"),
                '\r' => quoted.push_str("\\r"),
                '\t' => quoted.push_str("\\t"),
                '\x07' => quoted.push_str("\\a"),
                '\x08' => quoted.push_str("\\b"),
                '\x0c' => quoted.push_str("\\f"),
                '\x0b' => quoted.push_str("\\v"),
                character if character.is_ascii_control() => {
                    quoted.push_str(&format!("\\x{:02x}", u32::from(character)));
                }
                character => quoted.push(character),
            }
        }
        for byte in chunk.invalid() {
            quoted.push_str(&format!("\\x{byte:02x}"));
        }
    }
    quoted.push('"');
    quoted
}

/// Returns the media type without its parameters. A missing header gives a type that is not a form.
fn media_type(provided: &str) -> Result<String, &'static str> {
    if provided.is_empty() {
        return Ok("application/octet-stream".to_owned());
    }
    let is_token = |text: &str| {
        let is_separator =
            |byte: &u8| !byte.is_ascii_graphic() || b"()<>@,;:\\\"/[]?=".contains(byte);
        !text.is_empty() && !text.as_bytes().iter().any(is_separator)
    };
    let mut parts = provided.split(';');
    let kind = parts.next().unwrap_or_default().trim().to_ascii_lowercase();
    match kind.split_once('/') {
        _ if kind.is_empty() => return Err("mime: no media type"),
        None if is_token(&kind) => {}
        None => return Err("mime: expected slash after first token"),
        Some((first, _)) if !is_token(first) => {
            return Err(match first.is_empty() {
                true => "mime: no media type",
                false => "mime: expected slash after first token",
            });
        }
        Some((_, "")) => return Err("mime: expected token after slash"),
        Some((_, second)) if !is_token(second) => {
            return Err("mime: unexpected content after media subtype");
        }
        Some(_) => {}
    }
    for part in parts {
        let part = part.trim();
        let pair = part.split_once('=');
        let is_valid = pair.is_some_and(|(name, value)| {
            is_token(name) && (is_token(value) || (value.len() > 1 && value.starts_with('"')))
        });
        if !is_valid && !part.is_empty() {
            return Err("mime: invalid media parameter");
        }
    }
    Ok(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(kind: Option<&str>, query: &str, body: &str) -> Result<Form, String> {
        let mut headers = HeaderMap::new();
        if let Some(kind) = kind {
            headers.insert(header::CONTENT_TYPE, kind.parse().unwrap());
        }
        let body = Body::new(http_body_util::Full::new(Bytes::copy_from_slice(
            body.as_bytes(),
        )));
        Form::read(&Method::PUT, &headers, query, body).await
    }

    #[tokio::test]
    async fn body_fields_precede_query_fields() {
        let form = read(
            Some("Application/X-www-form-urlencoded; charset=utf-8"),
            "a=1&b",
            "a=2%20+3",
        );
        let form = form.await.unwrap();
        assert_eq!(form.first("a"), Some(&b"2  3"[..]));
        assert_eq!((form.first("b"), form.first("c")), (Some(&b""[..]), None));
        let form = read(None, "a=1", "a=2").await.unwrap();
        assert_eq!(form.first("a"), Some(&b"1"[..]));
    }

    #[tokio::test]
    async fn form_errors_match_those_of_go() {
        for (kind, query, body, reason) in [
            (Some(FORM), "", "a=%zz", "invalid URL escape \"%zz\""),
            (Some(FORM), "a=%1", "b=1", "invalid URL escape \"%1\""),
            (None, "a=1;b=2", "", "invalid semicolon separator in query"),
            (Some("a/"), "", "", "mime: expected token after slash"),
            (
                Some("a b"),
                "",
                "",
                "mime: expected slash after first token",
            ),
        ] {
            let rejection = read(kind, query, body).await;
            assert_eq!(rejection.unwrap_err(), reason, "{query} {body}");
        }
        let too_long = "a".repeat(limits::V2_FORM_BYTES_MAX + 1);
        let rejection = read(Some(FORM), "", &too_long).await;
        assert_eq!(rejection.unwrap_err(), "http: POST too large");
    }

    #[test]
    fn form_values_are_parsed_as_in_go() {
        let field = |value: &str| Form(vec![(b"a".to_vec(), value.as_bytes().to_vec())]);
        for (value, number) in [
            ("0", Ok(0)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551616", Err(())),
            ("+1", Err(())),
            ("", Err(())),
            ("1_0", Err(())),
        ] {
            assert_eq!(field(value).number("a"), number, "{value}");
        }
        assert_eq!(field("T").boolean("a"), Ok(Some(true)));
        assert_eq!(field("FALSE").boolean("a"), Ok(Some(false)));
        assert_eq!(field("yes").boolean("a"), Err(()));
        assert_eq!(field("").boolean("a"), Err(()));
        assert_eq!(field("").boolean("b"), Ok(None));
    }
}
