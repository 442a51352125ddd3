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

/// Returns the pairs that a reply shows with all their fields.
pub(super) fn pairs_of<'r>(request: &Request, reply: &'r Reply) -> &'r [KeyValue] {
    match request {
        Request::Range(range) if range.keys_only => &[],
        _ => reply.pairs(),
    }
}

/// Returns the oldest past state that an operation has read, or `i64::MAX`.
pub(super) fn oldest_read(op: &Operation) -> i64 {
    let past = op.executed().filter_map(|(request, _)| match request {
        Request::Range(range) if range.revision > 0 => Some(range.revision),
        _ => None,
    });
    let mut oldest = past.min().unwrap_or(i64::MAX);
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
