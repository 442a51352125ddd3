//! Converts JSON to messages by their descriptors, with the rules of etcd's gateway.
//!
//! Field names may be those of the `.proto` files or their JSON form. Unknown fields are ignored. A
//! field that occurs twice, in either spelling, is rejected, and so are two members of a oneof. An
//! unknown enum name is rejected too. If it were replaced by the first value, a comparison in a
//! transaction would silently change its meaning.
//!
//! The deserializer of prost-reflect cannot apply these rules. It lets a duplicate field overwrite
//! the first, and it ignores unknown enum names whenever it ignores unknown fields. It also rejects
//! base64 with line breaks and integers such as `"1e3"`, and its errors quote values, which may be
//! passwords. Responses need none of these rules, so prost-reflect encodes them.

use std::collections::BTreeMap;

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use bytes::Bytes;
use prost::{Message, encoding};
use prost_reflect::{
    DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Value,
};

use super::parser::{JsonError, JsonToken, Parser, number_length};

/// Prefix of the Auth service's messages, which may contain passwords.
const AUTH_MESSAGE_PREFIX: &str = "etcdserverpb.Auth";

/// Maximum number of digits. No integer field needs more.
const DIGITS_MAX: usize = 30;

/// Number of scalars of a list that are encoded together. A `Value` takes about 100 bytes and its
/// JSON as few as two, so a whole list could take 50 times the memory of its request.
const LIST_BATCH_VALUES: usize = 1024;

/// Parses a text that consists of one message, and returns it as protobuf.
pub(super) fn read(text: &str, descriptor: &MessageDescriptor) -> Result<Bytes, JsonError> {
    let mut text = match descriptor.full_name().starts_with(AUTH_MESSAGE_PREFIX) {
        true => Parser::secret(text),
        false => Parser::new(text),
    };
    let message = parse_message(&mut text, descriptor)?;
    text.end()?;
    Ok(message.into())
}

/// Parses and encodes a message. The messages within it are encoded at once, because each would
/// take hundreds of bytes as a `DynamicMessage`, and a transaction can have thousands.
fn parse_message(text: &mut Parser<'_>, kind: &MessageDescriptor) -> Result<Vec<u8>, JsonError> {
    if text.token()? != JsonToken::Object {
        return Err(unexpected(text)?);
    }
    let mut message = DynamicMessage::new(kind.clone());
    let mut nested: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
    let mut seen = Vec::new();
    let mut oneofs = Vec::new();
    text.object(|text, name, offset| {
        let field = kind.get_field_by_json_name(name);
        let Some(field) = field.or_else(|| kind.get_field_by_name(name)) else {
            return text.skip().map(drop);
        };
        if seen.contains(&field.number()) {
            return Err(JsonError::semantic(
                offset,
                format!("duplicate field {name:?}"),
            ));
        }
        seen.push(field.number());
        if text.token()? == JsonToken::Null {
            return text.literal("null");
        }
        if let Some(oneof) = field.containing_oneof() {
            if oneofs.contains(&oneof) {
                let oneof = oneof.full_name();
                let cause = format!("error parsing {name:?}, oneof {oneof} is already set");
                return Err(JsonError::semantic(offset, cause));
            }
            oneofs.push(oneof);
        }
        let mut values = Vec::new();
        let mut parse_one = |text: &mut Parser<'_>| {
            if let Kind::Message(kind) = field.kind() {
                let out = nested.entry(field.number()).or_default();
                encoding::bytes::encode(field.number(), &parse_message(text, &kind)?, out);
            } else {
                if values.len() == LIST_BATCH_VALUES {
                    let out = nested.entry(field.number()).or_default();
                    encode_list(kind, &field, std::mem::take(&mut values), out);
                }
                values.push(parse_value(text, &field)?);
            }
            Ok(())
        };
        if !field.is_list() {
            parse_one(text)?;
            if let Some(value) = values.pop() {
                message.set_field(&field, value);
            }
        } else if text.token()? == JsonToken::Array {
            text.array(parse_one)?;
            let out = nested.entry(field.number()).or_default();
            encode_list(kind, &field, values, out);
        } else {
            return Err(unexpected(text)?);
        }
        Ok(())
    })?;
    let mut encoded = message.encode_to_vec();
    // Each level copies all levels below it, which would take a second byte by byte.
    for field in nested.values() {
        encoded.extend_from_slice(field);
    }
    Ok(encoded)
}

/// Appends a part of a list. Protobuf decoders concatenate the parts.
fn encode_list(
    kind: &MessageDescriptor,
    field: &FieldDescriptor,
    values: Vec<Value>,
    out: &mut Vec<u8>,
) {
    if !values.is_empty() {
        let mut part = DynamicMessage::new(kind.clone());
        part.set_field(field, Value::List(values));
        out.extend_from_slice(&part.encode_to_vec());
    }
}

/// Returns the error for valid JSON of the wrong type.
fn unexpected(text: &mut Parser<'_>) -> Result<JsonError, JsonError> {
    let (offset, token) = (text.offset, text.token()?);
    let excerpt = text.skip()?;
    let excerpt = match token {
        JsonToken::Object => "{",
        JsonToken::Array => "[",
        JsonToken::String
        | JsonToken::Number
        | JsonToken::True
        | JsonToken::False
        | JsonToken::Null => &excerpt,
    };
    let mut error = JsonError::semantic(offset, format!("unexpected token {excerpt}"));
    error.is_syntax = true;
    Ok(error)
}

fn parse_value(text: &mut Parser<'_>, field: &FieldDescriptor) -> Result<Value, JsonError> {
    let kind = field.kind();
    let token = text.token()?;
    let start = text.clone();
    let value = match (&kind, token) {
        (Kind::Bool, JsonToken::True) => text.literal("true").map(|()| Some(Value::Bool(true)))?,
        (Kind::Bool, JsonToken::False) => {
            text.literal("false").map(|()| Some(Value::Bool(false)))?
        }
        (Kind::String, JsonToken::String) => Some(Value::String(text.string()?.into_owned())),
        (Kind::Bytes, JsonToken::String) => decode_base64(&text.string()?).map(Value::Bytes),
        (Kind::Enum(kind), JsonToken::String) => {
            enum_number(kind, &text.string()?).map(Value::EnumNumber)
        }
        (_, JsonToken::Number) => number(&kind, text.number()?),
        (_, JsonToken::String) => number(&kind, &text.string()?),
        (_, _) => None,
    };
    value.ok_or_else(|| invalid_value(start, field, token))
}

/// Returns the error for the value at the parser's position, which does not fit its field.
fn invalid_value(mut text: Parser<'_>, field: &FieldDescriptor, token: JsonToken) -> JsonError {
    let (offset, name) = (text.offset, field.json_name());
    let excerpt = text.skip().unwrap_or_default();
    let cause = match field.kind() {
        Kind::Enum(kind) if token == JsonToken::String => {
            let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
            let names = names.join(", ");
            format!("invalid value for enum field {name}: {excerpt}, which is none of {names}")
        }
        Kind::Enum(_) => format!("invalid value for enum field {name}: {excerpt}"),
        // `Debug` prints a scalar type as in a `.proto` file.
        scalar => format!("invalid value for {scalar:?} field {name}: {excerpt}"),
    };
    JsonError::semantic(offset, cause)
}

/// Returns the enum value with this name. Case is ignored.
fn enum_number(kind: &EnumDescriptor, name: &str) -> Option<i32> {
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
            Some(Value::I32(parse_integer(text)?.try_into().ok()?))
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            Some(Value::I64(parse_integer(text)?.try_into().ok()?))
        }
        Kind::Uint32 | Kind::Fixed32 => Some(Value::U32(parse_integer(text)?.try_into().ok()?)),
        Kind::Uint64 | Kind::Fixed64 => Some(Value::U64(parse_integer(text)?.try_into().ok()?)),
        Kind::Enum(_) => Some(Value::EnumNumber(parse_integer(text)?.try_into().ok()?)),
        Kind::Double => text.parse().ok().map(Value::F64),
        Kind::Float => text.parse().ok().map(Value::F32),
        Kind::Bool | Kind::String | Kind::Bytes | Kind::Message(_) => None,
    }
}

/// Parses an integer in any notation: `5`, `5.0` and `0.5e1` are equal.
fn parse_integer(text: &str) -> Option<i128> {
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
fn decode_base64(text: &str) -> Option<Bytes> {
    const CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static LENIENT: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, CONFIG);
    // The library accepts incomplete padding, and Go does not.
    let decode = |text: &str| match text.ends_with('=') && !text.len().is_multiple_of(4) {
        true => None,
        false => LENIENT.decode(text).ok().map(Bytes::from),
    };
    decode(text).or_else(|| {
        let one_line = text.replace(['\r', '\n'], "");
        decode(&one_line.replace('-', "+").replace('_', "/"))
    })
}

#[cfg(test)]
mod tests {
    use fated_proto::etcdserverpb::{MemberAddRequest, WatchCreateRequest};
    use serde_json::json;

    use super::*;
    use crate::api::descriptors::POOL;

    /// Goal: a long list is encoded in parts, and keeps all its values in their order.
    #[test]
    fn long_lists_are_encoded_in_parts() {
        let encode = |name: &str, json: serde_json::Value| {
            let descriptor = POOL.get_message_by_name(name).unwrap();
            read(&json.to_string(), &descriptor).unwrap()
        };
        for count in [0, 1, LIST_BATCH_VALUES, 3 * LIST_BATCH_VALUES + 1] {
            let filters: Vec<i32> = (0..).take(count).collect();
            let json = json!({ "filters": filters });
            let encoded = encode("etcdserverpb.WatchCreateRequest", json);
            let watch = WatchCreateRequest::decode(encoded.clone()).unwrap();
            assert_eq!(watch.filters, filters);
            // Each part of a packed list has its own tag and length.
            let has_parts = encoded.len() > watch.encoded_len();
            assert_eq!(has_parts, count > LIST_BATCH_VALUES);
            let urls: Vec<String> = filters.iter().map(i32::to_string).collect();
            let encoded = encode("etcdserverpb.MemberAddRequest", json!({ "peerURLs": urls }));
            assert_eq!(MemberAddRequest::decode(encoded).unwrap().peer_ur_ls, urls);
        }
    }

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
            assert_eq!(parse_integer(text), Some(value), "{text}");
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
            assert_eq!(parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn bytes_are_read_in_both_alphabets() {
        let read = |text: &str| decode_base64(text).map(|bytes| bytes.to_vec());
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
