//! Compares the watch streams of both servers.
//!
//! The events of each watch are compared individually, because servers may split them differently
//! into responses. Responses of different watches have no defined order, except for those of the
//! stream itself, which have no watch id.

use std::collections::BTreeSet;

use fated::pb::{etcdserverpb::WatchResponse, mvccpb::event::EventType};

use crate::{older::Reference, side::StreamLog};

/// Watch id of responses that belong to the stream itself.
const STREAM: i64 = -1;

/// First difference between two streams.
pub struct StreamDifference {
    /// Watch id and number of equal items before the difference.
    pub place: String,
    /// Items from etcd after the equal ones.
    pub reference: Vec<String>,
    /// Items from fated after the equal ones.
    pub subject: Vec<String>,
}

/// Counts of known differences.
pub struct KnownDifferences {
    /// Deletions at a compacted revision that only fated sent.
    pub kept_deletions: usize,
    /// Progress notifications from only one server.
    pub progress_withheld: usize,
    /// Progress notifications from both servers.
    pub progress_sent: usize,
}

/// Returns the first difference on a stream with `expected` watches, given the revisions of
/// earlier compactions.
pub fn first_difference(
    reference: Reference,
    expected: usize,
    compactions: &BTreeSet<i64>,
    one: &StreamLog,
    two: &StreamLog,
) -> Option<StreamDifference> {
    let created = |received: &StreamLog| {
        received
            .responses
            .iter()
            .filter(|reported| reported.created)
            .count()
    };
    let answered = created(one) >= expected && created(two) >= expected;
    if one.end != two.end || (one.end.is_none() && !answered) {
        let summarize =
            |side: &StreamLog| vec![format!("{} created, end {:?}", created(side), side.end)];
        let place = format!("{expected} watches");
        return Some(StreamDifference {
            place,
            reference: summarize(one),
            subject: summarize(two),
        });
    }
    // The newest etcd drops a progress request while a watch reads history, and 3.5.1 responds to
    // it immediately. The notifications of one server must therefore be a subsequence of the
    // other's.
    let (fewer, more) = match reference {
        Reference::Newest => (one, two),
        Reference::Older => (two, one),
    };
    if !is_subsequence(&progress(fewer), &progress(more)) {
        let (reference, subject) = (progress(one), progress(two));
        let place = "progress".to_owned();
        return Some(StreamDifference {
            place,
            reference,
            subject,
        });
    }
    let all = one.responses.iter().chain(&two.responses);
    let watches: BTreeSet<i64> = all.map(|response| response.watch_id).collect();
    watches.into_iter().find_map(|id| {
        let (mut left, mut right) = (
            describe_watch(&one.responses, id),
            describe_watch(&two.responses, id),
        );
        let kept = kept_deletions(reference, compactions, two, id);
        if differs_only_by(&left, &right, &kept) {
            right = without(&right, &kept);
        }
        let same = left
            .iter()
            .zip(&right)
            .take_while(|(one, two)| one == two)
            .count();
        let place = format!("watch {id}, behind {same} same");
        (left != right).then(|| StreamDifference {
            place,
            reference: left.split_off(same),
            subject: right.split_off(same),
        })
    })
}

/// Counts the known differences of streams that are otherwise equal.
pub fn count_known(
    reference: Reference,
    compactions: &BTreeSet<i64>,
    one: &StreamLog,
    two: &StreamLog,
) -> KnownDifferences {
    let told_by = [progress(one).len(), progress(two).len()];
    let watches: BTreeSet<i64> = two
        .responses
        .iter()
        .map(|reported| reported.watch_id)
        .collect();
    let kept = watches.into_iter().map(|id| {
        let kept = kept_deletions(reference, compactions, two, id);
        let lost = differs_only_by(
            &describe_watch(&one.responses, id),
            &describe_watch(&two.responses, id),
            &kept,
        );
        if lost { kept.len() } else { 0 }
    });
    KnownDifferences {
        kept_deletions: kept.sum(),
        progress_withheld: told_by[0].abs_diff(told_by[1]),
        progress_sent: told_by[0].min(told_by[1]),
    }
}

/// Returns the deletions at the start of a watch if they are at a compacted revision. etcd 3.5.1
/// omits them, although a watch may start at that revision.
fn kept_deletions(
    reference: Reference,
    compactions: &BTreeSet<i64>,
    received: &StreamLog,
    id: i64,
) -> Vec<String> {
    if reference == Reference::Newest {
        return Vec::new();
    }
    let responses = received.responses.iter();
    let events = responses
        .filter(|response| response.watch_id == id)
        .flat_map(|response| &response.events);
    let mut revision = None;
    let deletions = events.take_while(|event| {
        let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let first = *revision.get_or_insert(at);
        at == first && compactions.contains(&at) && event.r#type == EventType::Delete as i32
    });
    deletions.map(|event| format!("{event:?}")).collect()
}

/// Returns true if the reference sent the same as fated except for these deletions.
fn differs_only_by(reference: &[String], subject: &[String], kept: &[String]) -> bool {
    !kept.is_empty() && reference == without(subject, kept)
}

fn without(reported: &[String], kept: &[String]) -> Vec<String> {
    let reported = reported.iter().filter(|one| !kept.contains(one));
    reported.cloned().collect()
}

fn progress(received: &StreamLog) -> Vec<String> {
    let responses = received
        .responses
        .iter()
        .filter(|response| is_progress(response));
    responses.map(describe_response).collect()
}

fn is_progress(response: &WatchResponse) -> bool {
    response.watch_id == STREAM && !response.created && !response.canceled
}

fn is_subsequence(part: &[String], whole: &[String]) -> bool {
    let mut rest = whole.iter();
    part.iter()
        .all(|expected| rest.any(|item| item == expected))
}

fn describe_watch(responses: &[WatchResponse], id: i64) -> Vec<String> {
    let mut reported = Vec::new();
    let responses = responses.iter().filter(|response| !is_progress(response));
    for response in responses.filter(|response| response.watch_id == id) {
        reported.extend(response.events.iter().map(|event| format!("{event:?}")));
        if response.events.is_empty() {
            reported.push(describe_response(response));
        }
    }
    reported
}

fn describe_response(response: &WatchResponse) -> String {
    let reason = &response.cancel_reason;
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    format!(
        "at {revision}: created {} canceled {} ({reason}) compacted {}",
        response.created, response.canceled, response.compact_revision,
    )
}
