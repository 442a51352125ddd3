//! Converts JSON to messages by their descriptors, with the rules of etcd's gateway.
//!
//! Field names may be those of the `.proto` files or their JSON form. Unknown fields are ignored. A
//! field that occurs twice, in either spelling, is rejected, and so are two members of a oneof. An
//! unknown enum name is rejected too. If it were replaced by the first value, a comparison in a
//! transaction would silently change its meaning.

use std::borrow::Cow;

use bytes::Bytes;
use prost_reflect::{
    DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Value,
};

use super::text::{Fault, Text, Token, number_length};

/// Prefix of the Auth service's messages, which may contain passwords.
const AUTH_MESSAGE_PREFIX: &str = "etcdserverpb.Auth";

/// Maximum number of digits. No integer field needs more.
const DIGITS_MAX: usize = 30;

/// Parses a text that consists of one message.
pub(super) fn read(text: &str, descriptor: &MessageDescriptor) -> Result<DynamicMessage, Fault> {
    let mut text = match descriptor.full_name().starts_with(AUTH_MESSAGE_PREFIX) {
        true => Text::secret(text),
        false => Text::new(text),
    };
    let message = message(&mut text, descriptor)?;
    text.end()?;
    Ok(message)
}

fn message(text: &mut Text<'_>, kind: &MessageDescriptor) -> Result<DynamicMessage, Fault> {
    if text.token()? != Token::Object {
        return Err(unexpected(text)?);
    }
    let mut message = DynamicMessage::new(kind.clone());
    let mut seen = Vec::new();
    let mut chosen = Vec::new();
    text.object(|text, name, at| {
        let field = kind.get_field_by_json_name(name);
        let Some(field) = field.or_else(|| kind.get_field_by_name(name)) else {
            return text.skip().map(drop);
        };
        if seen.contains(&field.number()) {
            return Err(Fault::meaning(at, format!("duplicate field {name:?}")));
        }
        seen.push(field.number());
        if text.token()? == Token::Null {
            return text.word("null");
        }
        if let Some(oneof) = field.containing_oneof() {
            if chosen.contains(&oneof) {
                let oneof = oneof.full_name();
                let cause = format!("error parsing {name:?}, oneof {oneof} is already set");
                return Err(Fault::meaning(at, cause));
            }
            chosen.push(oneof);
        }
        let value = match field.is_list() {
            true => list(text, &field)?,
            false => single(text, &field)?,
        };
        message.set_field(&field, value);
        Ok(())
    })?;
    Ok(message)
}

fn list(text: &mut Text<'_>, field: &FieldDescriptor) -> Result<Value, Fault> {
    if text.token()? != Token::Array {
        return Err(unexpected(text)?);
    }
    let mut values = Vec::new();
    text.array(|text| {
        values.push(single(text, field)?);
        Ok(())
    })?;
    Ok(Value::List(values))
}

/// Returns the error for valid JSON of the wrong type.
fn unexpected(text: &mut Text<'_>) -> Result<Fault, Fault> {
    let (at, token) = (text.at, text.token()?);
    let shown = text.skip()?;
    let shown = match token {
        Token::Object => "{",
        Token::Array => "[",
        Token::String | Token::Number | Token::True | Token::False | Token::Null => &shown,
    };
    let mut fault = Fault::meaning(at, format!("unexpected token {shown}"));
    fault.is_syntax = true;
    Ok(fault)
}

fn single(text: &mut Text<'_>, field: &FieldDescriptor) -> Result<Value, Fault> {
    let kind = field.kind();
    if let Kind::Message(kind) = &kind {
        return message(text, kind).map(Value::Message);
    }
    let token = text.token()?;
    let start = text.clone();
    let value = match (&kind, token) {
        (Kind::Bool, Token::True) => text.word("true").map(|()| Some(Value::Bool(true)))?,
        (Kind::Bool, Token::False) => text.word("false").map(|()| Some(Value::Bool(false)))?,
        (Kind::String, Token::String) => Some(Value::String(text.string()?.into_owned())),
        (Kind::Bytes, Token::String) => base64(&text.string()?).map(Value::Bytes),
        (Kind::Enum(kind), Token::String) => {
            let number = number_of(kind, &text.string()?);
            let known = || Fault::meaning(start.at, unknown(field, &kind_names(kind), &start));
            Some(Value::EnumNumber(number.ok_or_else(known)?))
        }
        (_, Token::Number) => number(&kind, text.number()?),
        (_, Token::String) => number(&kind, &text.string()?),
        (_, _) => None,
    };
    value.ok_or_else(|| {
        let mut start = start;
        let at = start.at;
        let shown = start.skip().unwrap_or_default();
        let (kind, name) = (kind_name(&kind), field.json_name());
        Fault::meaning(
            at,
            format!("invalid value for {kind} field {name}: {shown}"),
        )
    })
}

fn unknown(field: &FieldDescriptor, known: &str, start: &Text<'_>) -> String {
    let shown = start.clone().skip().unwrap_or_default().into_owned();
    let name = field.json_name();
    format!("invalid value for enum field {name}: {shown}, which is none of {known}")
}

fn kind_names(kind: &EnumDescriptor) -> String {
    let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
    names.join(", ")
}

fn kind_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Double => "double",
        Kind::Float => "float",
        Kind::Int32 => "int32",
        Kind::Int64 => "int64",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        Kind::Sint32 => "sint32",
        Kind::Sint64 => "sint64",
        Kind::Fixed32 => "fixed32",
        Kind::Fixed64 => "fixed64",
        Kind::Sfixed32 => "sfixed32",
        Kind::Sfixed64 => "sfixed64",
        Kind::Bool => "bool",
        Kind::String => "string",
        Kind::Bytes => "bytes",
        Kind::Message(_) => "message",
        Kind::Enum(_) => "enum",
    }
}

/// Returns the enum value with this name. Case is ignored.
fn number_of(kind: &EnumDescriptor, name: &str) -> Option<i32> {
    let exact = kind.get_value_by_name(name);
    let value = exact.or_else(|| {
        let name = name.trim();
        kind.values()
            .find(|value| value.name().eq_ignore_ascii_case(name))
    });
    value.map(|value| value.number())
}

/// Parses a number, which may also be given as a string.
fn number(kind: &Kind, text: &str) -> Option<Value> {
    match kind {
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            Some(Value::I32(whole(text)?.try_into().ok()?))
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            Some(Value::I64(whole(text)?.try_into().ok()?))
        }
        Kind::Uint32 | Kind::Fixed32 => Some(Value::U32(whole(text)?.try_into().ok()?)),
        Kind::Uint64 | Kind::Fixed64 => Some(Value::U64(whole(text)?.try_into().ok()?)),
        Kind::Enum(_) => Some(Value::EnumNumber(whole(text)?.try_into().ok()?)),
        Kind::Double => text.parse().ok().map(Value::F64),
        Kind::Float => text.parse().ok().map(Value::F32),
        Kind::Bool | Kind::String | Kind::Bytes | Kind::Message(_) => None,
    }
}

/// Parses an integer in any notation: `5`, `5.0` and `0.5e1` are equal.
fn whole(text: &str) -> Option<i128> {
    if number_length(text) != Ok(text.len()) {
        return None;
    }
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits = format!("{whole}{fraction}");
    let zeros = digits.len() - digits.trim_end_matches('0').len();
    let digits = &digits[..digits.len() - zeros];
    if digits.is_empty() || digits == "-" {
        return Some(0);
    }
    let moved = i32::try_from(zeros).ok()? - i32::try_from(fraction.len()).ok()?;
    let zeros = exponent.parse::<i32>().ok()?.checked_add(moved)?;
    let zeros = usize::try_from(zeros).ok()?;
    match digits.len() + zeros <= DIGITS_MAX {
        true => format!("{digits}{}", "0".repeat(zeros)).parse().ok(),
        false => None,
    }
}

/// Decodes base64 in the standard or the URL alphabet, with or without padding. Line breaks are
/// ignored, because some tools wrap their output.
fn base64(text: &str) -> Option<Bytes> {
    let text: Cow<'_, [u8]> = match text.contains(['\r', '\n']) {
        false => Cow::Borrowed(text.as_bytes()),
        true => Cow::Owned(
            text.bytes()
                .filter(|byte| !b"\r\n".contains(byte))
                .collect(),
        ),
    };
    let padding = text.iter().rev().take_while(|byte| **byte == b'=').count();
    let text_bare = &text[..text.len() - padding];
    if padding > 0 && (padding > 2 || !text.len().is_multiple_of(4)) || text_bare.len() % 4 == 1 {
        return None;
    }
    let mut out = Vec::with_capacity(text_bare.len() / 4 * 3 + 2);
    for quad in text_bare.chunks(4) {
        let mut bits = 0_u32;
        for byte in quad {
            let sextet = SEXTETS[usize::from(*byte)];
            if sextet == NO_SEXTET {
                return None;
            }
            bits = bits << 6 | u32::from(sextet);
        }
        bits <<= 6 * (4 - quad.len());
        out.extend_from_slice(&bits.to_be_bytes()[1..quad.len()]);
    }
    Some(out.into())
}

const NO_SEXTET: u8 = 0xff;

/// Value of each base64 character in both alphabets.
static SEXTETS: [u8; 256] = {
    let mut sextets = [NO_SEXTET; 256];
    let alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut at = 0;
    while at < alphabet.len() {
        sextets[alphabet[at] as usize] = at as u8;
        at += 1;
    }
    sextets[b'-' as usize] = 62;
    sextets[b'_' as usize] = 63;
    sextets
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_however_they_are_written() {
        for (text, value) in [
            ("5", 5),
            ("-5.0", -5),
            ("0.5e1", 5),
            ("500e-2", 5),
            ("5E+2", 500),
            ("0e99999", 0),
            ("-0", 0),
            ("18446744073709551615", u64::MAX.into()),
        ] {
            assert_eq!(whole(text), Some(value), "{text}");
        }
        for text in [
            "",
            " 5",
            "5 ",
            "5.5",
            "5e-1",
            "1e40",
            "1e99999999999",
            "0x5",
            "+5",
            "05",
        ] {
            assert_eq!(whole(text), None, "{text}");
        }
    }

    #[test]
    fn bytes_are_read_in_both_alphabets() {
        let read = |text: &str| base64(text).map(|bytes| bytes.to_vec());
        for (text, bytes) in [
            ("", &b""[..]),
            ("YQ==", b"a"),
            ("YQ", b"a"),
            ("YWI=", b"ab"),
            ("YWJj", b"abc"),
            ("YWJj\r\nZA==\n", b"abcd"),
            ("+/8=", b"\xfb\xff"),
            ("-_8", b"\xfb\xff"),
        ] {
            assert_eq!(read(text).as_deref(), Some(bytes), "{text}");
        }
        for text in [
            "Y", "YQ=", "YQ===", "=", "Y Q=", " YQ==", "YQ==YQ==", "a!==",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
