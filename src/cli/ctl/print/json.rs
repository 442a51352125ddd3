//! Encodes messages like Go's `encoding/json`: field names of the `.proto` files, numbers as
//! numbers, bytes in base64, and no fields with default values.

use std::fmt::Write;

use base64::{Engine, engine::general_purpose::STANDARD};
use fated_proto::etcdserverpb::ResponseHeader;
use fated_server::api::descriptors::POOL;
use prost::Message;
use prost_reflect::{DynamicMessage, ReflectMessage, Value};

use crate::go;

/// Encodes a message of the API. `name` is its name without the package.
pub fn message(name: &str, message: &impl Message) -> String {
    encoded(name, &message.encode_to_vec())
}

/// Encodes a message of the API from its protobuf encoding.
pub fn encoded(name: &str, bytes: &[u8]) -> String {
    to_json(name, bytes, false)
}

/// Encodes a message with the ids of members and of the cluster in hexadecimal.
pub fn with_hex_ids(name: &str, bytes: &[u8]) -> String {
    to_json(name, bytes, true)
}

fn to_json(name: &str, bytes: &[u8], hex: bool) -> String {
    let find = |package: &str| POOL.get_message_by_name(&format!("{package}.{name}"));
    let descriptor = find("etcdserverpb").or_else(|| find("mvccpb"));
    let message = descriptor.and_then(|found| DynamicMessage::decode(found, bytes).ok());
    let mut text = String::new();
    if let Some(message) = message {
        object(&message, hex, &mut text);
    }
    text
}

/// Returns the fields of a header without braces, each followed by a comma. Go encodes embedded
/// structs in this way.
pub fn embedded(header: Option<&ResponseHeader>) -> String {
    let object = header
        .map(|header| message("ResponseHeader", header))
        .unwrap_or_default();
    let inner = object.trim_start_matches('{').trim_end_matches('}');
    match inner {
        "" => String::new(),
        inner => format!("{inner},"),
    }
}

/// Encodes a string.
pub fn string(text: &str) -> String {
    let mut quoted = String::new();
    go::json_string(text, &mut quoted);
    quoted
}

/// Encodes bytes as a string in base64.
pub fn bytes(bytes: &[u8]) -> String {
    format!("\"{}\"", STANDARD.encode(bytes))
}

fn object(message: &DynamicMessage, hex: bool, text: &mut String) {
    text.push('{');
    let mut is_first = true;
    for field in message.descriptor().fields() {
        // In hexadecimal, ids are printed even if they are zero.
        let is_id = hex && matches!(field.name(), "ID" | "cluster_id" | "member_id");
        if !message.has_field(&field) && !is_id {
            continue;
        }
        if !is_first {
            text.push(',');
        }
        is_first = false;
        let _ = write!(text, "\"{}\":", field.name());
        match &*message.get_field(&field) {
            Value::U64(id) if is_id => {
                let _ = write!(text, "\"{id:x}\"");
            }
            field => value(field, hex, text),
        }
    }
    text.push('}');
}

fn value(field_value: &Value, hex: bool, text: &mut String) {
    let _ = match field_value {
        Value::Bool(value) => write!(text, "{value}"),
        Value::I32(value) | Value::EnumNumber(value) => write!(text, "{value}"),
        Value::I64(value) => write!(text, "{value}"),
        Value::U32(value) => write!(text, "{value}"),
        Value::U64(value) => write!(text, "{value}"),
        Value::F32(value) => write!(text, "{value}"),
        Value::F64(value) => write!(text, "{value}"),
        Value::String(value) => {
            go::json_string(value, text);
            Ok(())
        }
        Value::Bytes(value) => write!(text, "{}", bytes(value)),
        Value::Message(message) => {
            object(message, hex, text);
            Ok(())
        }
        Value::List(values) => {
            text.push('[');
            for (index, element) in values.iter().enumerate() {
                if index > 0 {
                    text.push(',');
                }
                value(element, hex, text);
            }
            text.push(']');
            Ok(())
        }
        Value::Map(_) => write!(text, "{{}}"), // no message of the API has a map
    };
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::{Member, MemberListResponse, RangeResponse},
        mvccpb::KeyValue,
    };

    use super::*;

    #[test]
    fn messages_are_written_as_go_does() {
        let header = ResponseHeader {
            cluster_id: 1,
            revision: 7,
            ..Default::default()
        };
        let pair = KeyValue {
            key: "a".into(),
            create_revision: 2,
            ..Default::default()
        };
        let response = RangeResponse {
            header: Some(header),
            kvs: vec![pair],
            count: 1,
            ..Default::default()
        };
        let text = concat!(
            r#"{"header":{"cluster_id":1,"revision":7},"#,
            r#""kvs":[{"key":"YQ==","create_revision":2}],"count":1}"#
        );
        assert_eq!(message("RangeResponse", &response), text);
        assert_eq!(embedded(Some(&header)), r#""cluster_id":1,"revision":7,"#);
        assert_eq!(string("a<\n"), r#""a\u003c\n""#);
    }

    #[test]
    fn ids_can_be_hexadecimal() {
        let member = Member {
            id: 255,
            name: "m".to_owned(),
            ..Default::default()
        };
        let response = MemberListResponse {
            header: Some(ResponseHeader::default()),
            members: vec![member],
        };
        let text =
            r#"{"header":{"cluster_id":"0","member_id":"0"},"members":[{"ID":"ff","name":"m"}]}"#;
        assert_eq!(
            with_hex_ids("MemberListResponse", &response.encode_to_vec()),
            text
        );
    }
}
