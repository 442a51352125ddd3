//! A range response whose records are already encoded.
//!
//! A large response is read and sent in parts. Each record is encoded into the bytes of the
//! response message as soon as it is read. This avoids copying a growing list, the memory overhead
//! of decoded records, and a second pass that encodes them.
//!
//! Invariants: a part is a whole number of records and is never empty. A record read from a store
//! is validated before it is appended.

use bytes::Bytes;
use fated_proto::{etcdserverpb::RangeResponse, mvccpb::KeyValue};
use prost::{
    Message,
    encoding::{self, WireType},
};

/// Field number of `RangeResponse.kvs`.
const RECORDS_TAG: u32 = 2;
/// Size up to which small parts are copied into one buffer. A separate buffer for each would cost
/// more than the copy.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// A range response in parts.
#[derive(Clone, PartialEq, Debug)]
pub struct EncodedRange {
    /// The response without its records.
    pub rest: RangeResponse,
    /// The records in order, encoded as fields of the message.
    pub parts: Vec<Bytes>,
}

impl EncodedRange {
    /// Returns the number of bytes that an encoded record adds to a part.
    #[inline]
    pub fn appended_bytes(record: &[u8]) -> usize {
        let length = encoding::encoded_len_varint(record.len() as u64);
        encoding::key_len(RECORDS_TAG) + length + record.len()
    }

    /// Appends an encoded record to a part.
    #[inline]
    pub fn append(part: &mut Vec<u8>, record: &[u8]) {
        encoding::encode_key(RECORDS_TAG, WireType::LengthDelimited, part);
        encoding::encode_varint(record.len() as u64, part);
        part.extend_from_slice(record);
    }

    /// Encodes records as one part.
    pub fn part_of(records: &[KeyValue]) -> Bytes {
        let bytes = records
            .iter()
            .map(|kv| encoding::message::encoded_len(RECORDS_TAG, kv));
        let mut part = Vec::with_capacity(bytes.sum());
        for kv in records {
            encoding::message::encode(RECORDS_TAG, kv, &mut part);
        }
        Bytes::from(part)
    }

    /// Returns the encoded size of the whole message.
    pub fn encoded_len(&self) -> usize {
        assert!(self.rest.kvs.is_empty(), "records lie in parts");
        self.rest.encoded_len() + self.parts.iter().map(Bytes::len).sum::<usize>()
    }

    /// Appends the whole message to `out` and returns the result as a list of buffers.
    pub fn into_message(self, mut out: Vec<u8>) -> Vec<Bytes> {
        let mut rest = self.rest;
        if let Some(header) = rest.header.take() {
            encoding::message::encode(1, &header, &mut out);
        }
        let mut message = Vec::new();
        for part in self.parts {
            append_part(part, &mut out, &mut message);
        }
        rest.encode(&mut out).expect("a growing buffer has space");
        message.push(out.into());
        message
    }

    /// Removes the last record.
    pub fn pop(&mut self) {
        let part = self.parts.last_mut().expect("there is a record");
        let (mut rest, mut last) = (&part[..], 0);
        while !rest.is_empty() {
            last = part.len() - rest.len();
            skip(&mut rest);
        }
        part.truncate(last);
        if last == 0 {
            self.parts.pop();
        }
    }

    /// Decodes the records of `parts`. Keys and values reference the bytes of the parts.
    pub fn records(parts: Vec<Bytes>) -> Vec<KeyValue> {
        let rest = RangeResponse::default();
        Self { rest, parts }.joined().kvs
    }

    /// Returns the response as one decoded message. Keys and values reference the bytes of the
    /// parts.
    pub fn joined(self) -> RangeResponse {
        let mut whole = self.rest;
        for part in self.parts {
            whole.merge(part).expect(PART_IS_VALID);
        }
        whole
    }
}

/// Appends a part to a message whose last buffer `end` is still being written. `end` stays below
/// `COPIED_BYTES_MAX`, however many parts are appended: a larger buffer would be copied repeatedly
/// as it grows, and its memory could only be freed as a whole.
pub(super) fn append_part(part: Bytes, end: &mut Vec<u8>, message: &mut Vec<Bytes>) {
    if end.len() + part.len() < crate::bound!("range copied_bytes", COPIED_BYTES_MAX) {
        end.extend_from_slice(&part);
    } else {
        message.push(std::mem::take(end).into());
        message.push(part);
    }
}

/// Panic message for a part that cannot be decoded.
const PART_IS_VALID: &str = "a part consists of complete, validated records";

fn skip(rest: &mut &[u8]) {
    encoding::decode_key(rest).expect(PART_IS_VALID);
    let len = encoding::decode_varint(rest).expect(PART_IS_VALID);
    let len = usize::try_from(len).expect(PART_IS_VALID);
    *rest = &rest[len..];
}

#[cfg(test)]
mod tests {
    use fated_proto::etcdserverpb::ResponseHeader;

    use super::*;

    fn record(number: usize) -> KeyValue {
        KeyValue {
            key: Bytes::from(format!("k{number}")),
            value: Bytes::from(vec![b'v'; number * 50]),
            mod_revision: number as i64,
            ..KeyValue::default()
        }
    }

    // Goal: the parts equal the bytes of the message, whether appended or encoded together, and the
    // last record can be removed.
    #[test]
    fn parts_are_the_message() {
        let kvs: Vec<_> = (0..7).map(record).collect();
        let mut whole = RangeResponse {
            header: Some(ResponseHeader {
                revision: 9,
                ..ResponseHeader::default()
            }),
            kvs,
            more: true,
            count: 30,
        };
        let mut appended = Vec::new();
        for kv in &whole.kvs[3..] {
            EncodedRange::append(&mut appended, &kv.encode_to_vec());
        }
        let mut encoded = EncodedRange {
            rest: RangeResponse {
                kvs: Vec::new(),
                ..whole.clone()
            },
            parts: vec![EncodedRange::part_of(&whole.kvs[..3]), appended.into()],
        };
        loop {
            assert_eq!(encoded.encoded_len(), whole.encoded_len());
            assert_eq!(encoded.clone().joined(), whole);
            assert!(encoded.parts.iter().all(|part| !part.is_empty()));
            let message = encoded.clone().into_message(b"some".to_vec()).concat();
            assert_eq!(RangeResponse::decode(&message[4..]).unwrap(), whole);
            if whole.kvs.pop().is_none() {
                break;
            }
            encoded.pop();
        }
        assert_eq!(encoded.parts.len(), 0);
    }

    // Goal: a response of many small parts is not joined into one buffer, which would be copied as
    // it grows.
    #[test]
    fn many_small_parts_are_not_joined() {
        let record = record(100);
        let parts = vec![EncodedRange::part_of(std::slice::from_ref(&record)); 1000];
        let rest = RangeResponse::default();
        let message = EncodedRange { rest, parts }.into_message(Vec::new());
        assert!(message.iter().all(|piece| piece.len() < COPIED_BYTES_MAX));
        assert!(message.len() < 200, "{} pieces", message.len());
        let whole = RangeResponse::decode(&message.concat()[..]).unwrap();
        assert_eq!(whole.kvs, vec![record; 1000]);
    }
}
