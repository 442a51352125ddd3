//! A transaction response whose ranges are already encoded.
//!
//! As in `EncodedRange`, each record is encoded as soon as it is read. The enclosing fields depend
//! on the total size, and the responding member sets the header, so both are encoded last.
//!
//! Invariants: only range responses have encoded records, and their `kvs` are empty. A part is a
//! whole number of records. A record read from a store is validated before it is appended.

use bytes::Bytes;
use fated_proto::etcdserverpb::{
    RangeResponse, ResponseOp, TxnResponse, response_op::Response as Operated,
};
use prost::{
    Message,
    encoding::{self, WireType},
};

use super::{EncodedRange, encoded_range::append_part};

/// Field number of `TxnResponse.responses`.
const RESPONSES_TAG: u32 = 3;
/// Field number of `ResponseOp.response_range`.
const RANGE_TAG: u32 = 1;

/// A transaction response with encoded records.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct EncodedTxn {
    /// The response without the encoded records.
    pub rest: TxnResponse,
    /// The encoded records of each response in `rest`, by position.
    pub records: Vec<Vec<Bytes>>,
}

impl EncodedTxn {
    /// Appends a range response.
    pub fn push_range(&mut self, range: EncodedRange) {
        let response = Some(Operated::ResponseRange(range.rest));
        self.rest.responses.push(ResponseOp { response });
        self.records.push(range.parts);
    }

    /// Replaces the response at a position by a range response, whose records may be decoded.
    pub(crate) fn set_range(&mut self, position: usize, range: EncodedRange) {
        self.rest.responses[position].response = Some(Operated::ResponseRange(range.rest));
        self.records[position] = range.parts;
    }

    /// Appends the response to any operation.
    pub fn push(&mut self, response: ResponseOp) {
        self.rest.responses.push(response);
        self.records.push(Vec::new());
    }

    /// Returns true if any response has encoded records.
    pub fn is_encoded(&self) -> bool {
        self.records.iter().any(|parts| !parts.is_empty())
    }

    /// Returns the encoded size of the whole message.
    pub fn encoded_len(&self) -> usize {
        let prefix = TxnResponse {
            header: self.rest.header,
            succeeded: self.rest.succeeded,
            responses: Vec::new(),
        };
        let responses = self.responses().map(|(response, parts)| match parts {
            [] => encoding::message::encoded_len(RESPONSES_TAG, response),
            _ => field_len(
                RESPONSES_TAG,
                field_len(RANGE_TAG, range_len(response, parts)),
            ),
        });
        prefix.encoded_len() + responses.sum::<usize>()
    }

    /// Appends the whole message to `out` and returns the result as a list of buffers.
    pub fn into_message(mut self, mut out: Vec<u8>) -> Vec<Bytes> {
        let responses = std::mem::take(&mut self.rest.responses);
        self.rest.encode(&mut out).expect(BUFFER_HAS_SPACE);
        let mut message = Vec::new();
        for (response, parts) in responses.into_iter().zip(self.records) {
            if parts.is_empty() {
                encoding::message::encode(RESPONSES_TAG, &response, &mut out);
                continue;
            }
            let len = range_len(&response, &parts);
            put_field(RESPONSES_TAG, field_len(RANGE_TAG, len), &mut out);
            put_field(RANGE_TAG, len, &mut out);
            range_of(&response)
                .encode(&mut out)
                .expect(BUFFER_HAS_SPACE);
            for part in parts {
                append_part(part, &mut out, &mut message);
            }
        }
        message.push(out.into());
        message
    }

    /// Returns the response as one decoded message. Keys and values reference the bytes of the
    /// parts.
    pub fn joined(self) -> TxnResponse {
        let mut whole = self.rest;
        for (response, parts) in whole.responses.iter_mut().zip(self.records) {
            if let Some(Operated::ResponseRange(range)) = &mut response.response {
                let rest = std::mem::take(range);
                *range = EncodedRange { rest, parts }.joined();
            }
        }
        whole
    }

    fn responses(&self) -> impl Iterator<Item = (&ResponseOp, &[Bytes])> {
        let parts = self.records.iter().map(Vec::as_slice);
        self.rest.responses.iter().zip(parts)
    }
}

/// Panic message for a failed encoding, which cannot happen with a growing buffer.
const BUFFER_HAS_SPACE: &str = "a growing buffer has space";

fn range_of(response: &ResponseOp) -> &RangeResponse {
    match &response.response {
        Some(Operated::ResponseRange(range)) => range,
        other => unreachable!("records of {other:?}"),
    }
}

fn range_len(response: &ResponseOp, parts: &[Bytes]) -> usize {
    range_of(response).encoded_len() + parts.iter().map(Bytes::len).sum::<usize>()
}

fn field_len(tag: u32, len: usize) -> usize {
    encoding::key_len(tag) + encoding::encoded_len_varint(len as u64) + len
}

fn put_field(tag: u32, len: usize, out: &mut Vec<u8>) {
    encoding::encode_key(tag, WireType::LengthDelimited, out);
    encoding::encode_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::{PutResponse, ResponseHeader},
        mvccpb::KeyValue,
    };

    use super::*;

    fn records(from: usize, value_bytes: usize) -> Vec<KeyValue> {
        let record = |number: usize| KeyValue {
            key: Bytes::from(format!("k{number}")),
            value: Bytes::from(vec![b'v'; value_bytes]),
            mod_revision: number as i64,
            ..KeyValue::default()
        };
        (from..from + 5).map(record).collect()
    }

    // Goal: small parts, large parts and the fields between them encode to the same message as the
    // plain response.
    #[test]
    fn parts_are_the_message() {
        let header = Some(ResponseHeader {
            revision: 7,
            ..ResponseHeader::default()
        });
        let mut encoded = EncodedTxn::default();
        let mut plain = Vec::new();
        for (from, value_bytes) in [(0, 3), (10, 40_000), (20, 0)] {
            let kvs = records(from, value_bytes);
            let rest = RangeResponse {
                header,
                count: 9,
                ..RangeResponse::default()
            };
            let parts = kvs.chunks(3).map(EncodedRange::part_of).collect();
            encoded.push_range(EncodedRange {
                rest: rest.clone(),
                parts,
            });
            let put = ResponseOp {
                response: Some(Operated::ResponsePut(PutResponse::default())),
            };
            encoded.push(put.clone());
            let response = Some(Operated::ResponseRange(RangeResponse { kvs, ..rest }));
            plain.extend([ResponseOp { response }, put]);
        }
        encoded.rest.header = header;
        encoded.rest.succeeded = true;
        let plain = TxnResponse {
            header,
            succeeded: true,
            responses: plain,
        };
        assert!(encoded.is_encoded());
        assert_eq!(encoded.encoded_len(), plain.encoded_len());
        assert!(encoded.clone().joined() == plain);
        let message = encoded.into_message(b"some".to_vec());
        assert!(message.len() > 3, "large parts are not copied");
        let message = message.concat();
        assert_eq!(message.len(), 4 + plain.encoded_len());
        assert!(TxnResponse::decode(&message[4..]).unwrap() == plain);
    }
}
