//! Extracts the revisions and pairs that single lines refer to.

use crate::history::*;
use crate::prepare::is_serializable;

/// Returns the revision in the response header, or 0.
pub(super) fn header_revision(op: &Operation) -> i64 {
    match &op.outcome {
        Outcome::Ok(response) => response.header.revision,
        Outcome::Failed(_) | Outcome::Unknown => 0,
    }
}

/// Visits each executed request of a successful operation with its reply, except for transactions,
/// of which it visits the parts.
pub(crate) fn for_each_reply(op: &Operation, visit: &mut impl FnMut(&Request, &Reply)) {
    fn descend(request: &Request, reply: &Reply, visit: &mut impl FnMut(&Request, &Reply)) {
        let (Request::Txn(txn), Reply::Txn(reply)) = (request, reply) else {
            return visit(request, reply);
        };
        let ops = if reply.succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        for (request, reply) in ops.iter().zip(&reply.responses) {
            descend(request, reply, visit);
        }
    }
    if let Outcome::Ok(response) = &op.outcome {
        descend(&op.request, &response.reply, visit);
    }
}

/// Returns the pairs that a reply shows with all their fields.
pub(super) fn pairs_of<'r>(request: &Request, reply: &'r Reply) -> &'r [KeyValue] {
    match (request, reply) {
        (Request::Range(range), Reply::Range(reply)) if !range.keys_only => &reply.kvs,
        (_, Reply::Put(reply)) => reply.prev_kv.as_slice(),
        (_, Reply::DeleteRange(reply)) => &reply.prev_kvs,
        (_, _) => &[],
    }
}

/// Returns the events of a watch line.
pub(super) fn events_of(line: &WatchRecord) -> &[WatchEvent] {
    match &line.item {
        WatchItem::Response(response) => &response.events,
        WatchItem::Created(_) | WatchItem::Canceled(_) | WatchItem::Closed => &[],
    }
}

/// Returns the oldest past state that an operation has read, or `i64::MAX`.
pub(super) fn oldest_read(op: &Operation) -> i64 {
    let mut oldest = i64::MAX;
    for_each_reply(op, &mut |request, _| {
        if let Request::Range(RangeRequest {
            revision: revision @ 1..,
            ..
        }) = request
        {
            oldest = oldest.min(*revision);
        }
    });
    if is_serializable(&op.request) && header_revision(op) > 0 {
        oldest = oldest.min(header_revision(op));
    }
    oldest
}

/// Returns the oldest state that the check of a watch line needs, or `i64::MAX`.
pub(super) fn oldest_watched(line: &WatchRecord) -> i64 {
    let first = match &line.item {
        WatchItem::Created(created) if created.request.start_revision > 0 => {
            Some(created.request.start_revision)
        }
        WatchItem::Created(created) => return created.revision,
        WatchItem::Response(_) | WatchItem::Canceled(_) | WatchItem::Closed => events_of(line)
            .iter()
            .map(|event| event.kv.mod_revision)
            .min(),
    };
    first.map_or(i64::MAX, |revision| revision.saturating_sub(1))
}

/// Returns the revision up to which a watch line states that all events were delivered, or 0.
pub(super) fn newest_watched(line: &WatchRecord) -> i64 {
    let WatchItem::Response(response) = &line.item else {
        return 0;
    };
    let revisions = response.events.iter().map(|event| event.kv.mod_revision);
    revisions.max().unwrap_or(response.revision)
}

/// Returns the operation as it appears before its response.
pub(super) fn without_outcome(op: &Operation) -> Operation {
    let request = crate::model::with_generated_lease(&op.request, &op.outcome);
    Operation {
        request: request.unwrap_or_else(|| op.request.clone()),
        endpoint: String::new(),
        ret: None,
        outcome: Outcome::Unknown,
        ..*op
    }
}
