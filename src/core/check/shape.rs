//! Limits the depth and the total size of a transaction, before and after it is decoded.
//!
//! An empty operation has two bytes on the wire and about 200 in memory, on every member. And the
//! log wraps a request in one more message, so the decoder's limit on nesting would accept a
//! request that it rejects as an entry.

use fated_proto::etcdserverpb::{TxnRequest, request_op::Request};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::kernel::{ApiError, limits};

/// Field numbers of `TxnRequest.compare`, `.success` and `.failure`.
const COMPARE_TAG: u32 = 1;
const BRANCH_TAGS: [u32; 2] = [2, 3];
/// Field number of `RequestOp.request_txn`.
const NESTED_TAG: u32 = 4;

/// Number of compares and operations that a transaction may still have.
struct PartsLeft(usize);

impl PartsLeft {
    /// A transaction without nesting is limited only by `ops_max`, which applies to three lists.
    fn new(ops_max: usize) -> Self {
        Self(ops_max.saturating_mul(3).max(limits::TXN_PARTS_MAX))
    }

    fn take(&mut self, compares: usize, operations: usize, depth: usize) -> Result<(), ApiError> {
        let is_too_deep = depth > limits::TXN_DEPTH_MAX && operations > 0;
        let left = self.0.checked_sub(compares + operations);
        self.0 = left.filter(|_| !is_too_deep).ok_or(ApiError::TooManyOps)?;
        Ok(())
    }
}

/// Rejects a decoded transaction that is nested too deeply or has too many parts in total.
pub(super) fn decoded_txn(txn: &TxnRequest, ops_max: usize) -> Result<(), ApiError> {
    fn visit(txn: &TxnRequest, depth: usize, left: &mut PartsLeft) -> Result<(), ApiError> {
        let operations = txn.success.len() + txn.failure.len();
        left.take(txn.compare.len(), operations, depth)?;
        for op in txn.success.iter().chain(&txn.failure) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                visit(nested, depth + 1, left)?;
            }
        }
        Ok(())
    }
    visit(txn, 0, &mut PartsLeft::new(ops_max))
}

/// Rejects an encoded `TxnRequest` that is nested too deeply or has too many parts in total,
/// without allocating memory. Leaves malformed messages to the decoder.
pub fn encoded_txn(message: &[u8], ops_max: usize) -> Result<(), ApiError> {
    encoded_within(message, PartsLeft::new(ops_max))
}

/// Returns true if an encoded `TxnRequest` has more than this number of compares and operations.
/// May also return true for one that is nested too deeply.
#[doc(hidden)]
pub fn has_more_parts(message: &[u8], parts: usize) -> bool {
    // Each part has at least two bytes.
    message.len() / 2 > parts && encoded_within(message, PartsLeft(parts)).is_err()
}

fn encoded_within(message: &[u8], mut left: PartsLeft) -> Result<(), ApiError> {
    fn visit(mut txn: &[u8], depth: usize, left: &mut PartsLeft) -> Result<(), ApiError> {
        while let Some((tag, mut part)) = next_message(&mut txn) {
            let is_operation = BRANCH_TAGS.contains(&tag);
            left.take((tag == COMPARE_TAG).into(), is_operation.into(), depth)?;
            while is_operation && let Some((tag, nested)) = next_message(&mut part) {
                if tag == NESTED_TAG {
                    visit(nested, depth + 1, left)?;
                }
            }
        }
        Ok(())
    }
    visit(message, 0, &mut left)
}

/// Returns the next length-delimited field, or `None` at the end or at malformed bytes.
pub(crate) fn next_message<'a>(rest: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    while !rest.is_empty() {
        let (tag, wire_type) = decode_key(rest).ok()?;
        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            return Some((tag, rest.split_off(..length)?));
        }
        skip_field(wire_type, tag, rest, DecodeContext::default()).ok()?;
    }
    None
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_proto::{
        etcdserverpb::{Compare, PutRequest, RequestOp},
        fated::command::{Command, command::Body},
    };
    use prost::Message;

    use super::*;
    use crate::apply::decode_command;

    fn of(request: Request) -> TxnRequest {
        let request = Some(request);
        TxnRequest {
            failure: vec![RequestOp { request }],
            ..TxnRequest::default()
        }
    }

    /// Returns a put within a transaction that is nested `depth` times.
    fn nested(depth: usize) -> TxnRequest {
        let put = of(Request::RequestPut(PutRequest::default()));
        (0..depth).fold(put, |inner, _| of(Request::RequestTxn(inner)))
    }

    fn check(txn: &TxnRequest, ops_max: usize) -> Result<(), ApiError> {
        let result = decoded_txn(txn, ops_max);
        assert_eq!(encoded_txn(&txn.encode_to_vec(), ops_max), result);
        result
    }

    /// Goal: the check accepts exactly the depths that earlier versions can decode from the log,
    /// and this version decodes every entry that an earlier version has accepted.
    #[test]
    fn accepted_transactions_can_be_decoded_from_the_log() {
        for depth in 0..60 {
            let txn = nested(depth);
            let command = Command {
                request_id: 7,
                user: "ann".to_owned(),
                body: Some(Body::Txn(txn.clone())),
                ..Command::default()
            };
            let entry = Bytes::from(command.encode_to_vec());
            let by_earlier_versions = Command::decode(entry.clone());
            assert_eq!(
                check(&txn, 128).is_ok(),
                by_earlier_versions.is_ok(),
                "{depth}"
            );
            assert_eq!(check(&txn, 128).is_ok(), depth <= limits::TXN_DEPTH_MAX);
            if TxnRequest::decode(&txn.encode_to_vec()[..]).is_ok() {
                assert_eq!(decode_command(&entry), Ok((command, None)), "{depth}");
            }
        }
    }

    #[test]
    fn the_parts_of_all_levels_count_together() {
        let with_parts = |parts: usize| {
            of(Request::RequestTxn(TxnRequest {
                compare: vec![Compare::default(); 100],
                success: vec![RequestOp::default(); parts - 101],
                failure: Vec::new(),
            }))
        };
        assert_eq!(check(&with_parts(limits::TXN_PARTS_MAX), 128), Ok(()));
        let too_many = with_parts(limits::TXN_PARTS_MAX + 1);
        assert_eq!(check(&too_many, 128), Err(ApiError::TooManyOps));
        assert_eq!(check(&too_many, limits::TXN_PARTS_MAX), Ok(()));
    }

    #[test]
    fn truncated_messages_are_left_to_the_decoder() {
        let message = nested(3).encode_to_vec();
        for length in 0..message.len() {
            assert_eq!(encoded_txn(&message[..length], 128), Ok(()));
        }
    }
}
