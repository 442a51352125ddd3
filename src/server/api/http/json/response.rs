//! Converts encoded messages to JSON, with the field names of the `.proto` files and without empty
//! fields.
//!
//! A `DynamicMessage` takes about 800 bytes for each record. So the messages within a large one
//! are decoded and converted one by one.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{
    DecodeError,
    encoding::{self, DecodeContext},
};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};

/// Size in bytes up to which a message is decoded as a whole.
const WHOLE_BYTES_MAX: usize = 64 * 1024;

/// Appends a message as JSON.
pub(super) fn write(
    descriptor: &MessageDescriptor,
    message: Bytes,
    out: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    match message.len() <= WHOLE_BYTES_MAX {
        true => write_whole(descriptor, message, out),
        false => write_in_parts(descriptor, message, out),
    }
}

fn write_whole(
    descriptor: &MessageDescriptor,
    message: Bytes,
    out: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    DynamicMessage::decode(descriptor.clone(), message)?
        .serialize_with_options(&mut serde_json::Serializer::new(out), &options)
        .expect("a message can be written to memory");
    Ok(())
}

/// Writes the fields that are messages, and then all others.
fn write_in_parts(
    descriptor: &MessageDescriptor,
    mut message: Bytes,
    out: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    let (mut fields, mut scalars) = (BTreeMap::new(), Vec::new());
    while !message.is_empty() {
        let start = message.clone();
        let (tag, wire_type) = encoding::decode_key(&mut message)?;
        if let Some(field) = descriptor.get_field(tag)
            && let Kind::Message(kind) = field.kind()
        {
            let mut part = Bytes::new();
            encoding::bytes::merge(wire_type, &mut part, &mut message, DecodeContext::default())?;
            let (_, _, parts) = fields.entry(tag).or_insert((field, kind, Vec::new()));
            parts.push(part);
        } else {
            encoding::skip_field(wire_type, tag, &mut message, DecodeContext::default())?;
            scalars.extend_from_slice(&start[..start.len() - message.len()]);
        }
    }
    // Each value is followed by a comma, which a closing bracket replaces.
    out.push(b'{');
    for (field, kind, parts) in fields.into_values() {
        out.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
        out.extend(field.is_list().then_some(b'['));
        for part in parts {
            write(&kind, part, out)?;
            out.push(b',');
        }
        if field.is_list() {
            out.pop();
            out.extend_from_slice(b"],");
        }
    }
    let mut rest = Vec::new();
    write_whole(descriptor, scalars.into(), &mut rest)?;
    if rest == b"{}" {
        out.pop_if(|last| *last == b',');
    }
    out.extend_from_slice(&rest[1..]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::{
            RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op::Response,
        },
        mvccpb::KeyValue,
    };
    use prost::Message;
    use serde_json::Value;

    use super::*;
    use crate::api::descriptors;

    #[test]
    fn parts_give_the_json_of_the_whole_message() {
        let record = |bytes| KeyValue {
            value: vec![7; bytes].into(),
            ..KeyValue::default()
        };
        let range = |kvs, count| ResponseOp {
            response: Some(Response::ResponseRange(RangeResponse {
                kvs,
                count,
                ..RangeResponse::default()
            })),
        };
        let large = TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: true,
            responses: vec![
                range(vec![record(0), record(WHOLE_BYTES_MAX)], 2),
                range(vec![record(100); 1000], 0),
                ResponseOp::default(),
            ],
        };
        let descriptor = descriptors::method("Txn").unwrap().output();
        for response in [large, TxnResponse::default()] {
            let message = Bytes::from(response.encode_to_vec());
            let (mut whole, mut parts) = (Vec::new(), Vec::new());
            write_whole(&descriptor, message.clone(), &mut whole).unwrap();
            write_in_parts(&descriptor, message, &mut parts).unwrap();
            let parse = |text: &[u8]| serde_json::from_slice::<Value>(text).unwrap();
            assert!(parse(&parts) == parse(&whole));
        }
    }
}
