//! Derives the operations of a transaction from the events of a revision.
//!
//! Invariant: the operations cause the same events in the same order, which the hash depends on.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_client::Client;
use fated_proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
    mvccpb::{Event, event::EventType},
};
use tonic::Status;

/// Returns the key of an event.
pub fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |pair| &pair.key)
}

/// Returns true if both events are deletions, in the order of a range or of a lease's keys.
pub fn are_ordered_deletions(first: &Event, second: &Event) -> bool {
    [first.r#type(), second.r#type()] == [EventType::Delete; 2] && key(first) < key(second)
}

/// Returns the operation that causes one event.
pub fn single(event: &Event) -> RequestOp {
    let pair = event.kv.clone().unwrap_or_default();
    RequestOp::from(match event.r#type() {
        EventType::Put => Request::RequestPut(PutRequest {
            key: pair.key,
            value: pair.value,
            lease: pair.lease,
            ..Default::default()
        }),
        EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
            key: pair.key,
            ..Default::default()
        }),
    })
}

/// Returns the operations for the events, with one range for deletions of keys that are adjacent
/// in the cluster at the revision `before`.
pub async fn with_ranges(
    cluster: &Client,
    events: &[Event],
    before: i64,
) -> Result<Vec<RequestOp>, Status> {
    let puts = events.iter().filter(|it| it.r#type() == EventType::Put);
    let put_keys: Vec<&[u8]> = puts.map(key).collect();
    let is_range = async |deletions: &[Event]| {
        let DeleteRangeRequest { key, range_end, .. } = covering_range(deletions);
        // Servers reject a transaction that puts a key into one of its deleted ranges.
        if put_keys
            .iter()
            .any(|put| (&key[..]..&range_end[..]).contains(put))
        {
            return Ok::<_, Status>(false);
        }
        let request = RangeRequest {
            key,
            range_end,
            revision: before,
            count_only: true,
            ..Default::default()
        };
        Ok(usize::try_from(cluster.call(request).await?.count) == Ok(deletions.len()))
    };
    let mut operations = Vec::new();
    // Servers accept a deletion and a later put of one key only if the deleted range has no end.
    // They accept the opposite order in nested transactions.
    let deletions = events.iter().filter(|it| it.r#type() == EventType::Delete);
    let deleted_keys = BTreeSet::from_iter(deletions.map(key));
    let alone = |event: &Event| {
        let is_both = put_keys.contains(&key(event)) && deleted_keys.contains(key(event));
        match is_both {
            true => nested(single(event)),
            false => single(event),
        }
    };
    let mut later_puts = BTreeSet::from_iter(put_keys.iter().copied());
    for run in events.chunk_by(are_ordered_deletions) {
        if run[0].r#type() == EventType::Put {
            later_puts.remove(key(&run[0]));
        }
        let open_start = run.iter().position(|it| later_puts.contains(key(it)));
        let open_start = open_start.unwrap_or(run.len());
        let (mut run, open) = run.split_at(open_start);
        while !run.is_empty() {
            // Bisection for the longest start that is a range. It is usually the whole run.
            let (mut low, mut high, mut length) = (1, run.len(), run.len());
            while low < high {
                match is_range(&run[..length]).await? {
                    true => low = length,
                    false => high = length - 1,
                }
                length = (low + high).div_ceil(2);
            }
            operations.push(match low {
                1 => alone(&run[0]),
                _ => Request::RequestDeleteRange(covering_range(&run[..low])).into(),
            });
            run = &run[low..];
        }
        if !open.is_empty() {
            let mut range = covering_range(open);
            range.range_end = Bytes::from_static(b"\0");
            operations.push(Request::RequestDeleteRange(range).into());
        }
    }
    Ok(operations)
}

fn nested(operation: RequestOp) -> RequestOp {
    RequestOp::from(Request::RequestTxn(TxnRequest {
        success: vec![operation],
        ..Default::default()
    }))
}

/// Returns the deletion from the first to the last key of at least one event.
fn covering_range(deletions: &[Event]) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: Bytes::copy_from_slice(key(&deletions[0])),
        range_end: [key(&deletions[deletions.len() - 1]), b"\0"]
            .concat()
            .into(),
        ..Default::default()
    }
}
