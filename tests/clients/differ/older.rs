//! Support for an etcd before 3.7 as the reference: replacements for requests that it does not
//! support or that make it panic, and its differences from the newest version. Unused if the
//! reference is the newest version.
//!
//! Tested only with 3.5.1, which a Python package provides on machines without Go.

use std::{path::Path, process::Command};

use fated::pb::etcdserverpb::{
    RangeRequest, RequestOp, WatchCreateRequest, WatchRequest, downgrade_request::DowngradeAction,
    request_op::Request, watch_request::RequestUnion,
};
use fated_core::check;

use crate::{
    ask::{ApiRequest, ApiResponse, CallResult, GrpcError},
    compare::{ResponsePair, Rule, difference},
    differences::unchanged,
    side::StreamLog,
};

/// A rule that is counted when the request is sent.
pub const NEGATIVE_START: &str = "A watch from below zero is refused";
/// A rule for streams. See `streams`.
pub const PROGRESS: &str = "Progress waits for every watch";
/// A rule for streams. See `streams`.
pub const TOMBSTONE: &str = "A deletion at the compacted revision is still told";
/// A rule for requests that are not sent to the reference.
pub const BAD_SORT: &str = "A sort option that does not exist is refused";

/// Returns all rules.
pub fn all() -> Vec<Rule> {
    vec![
        difference(
            "Status tells more",
            "storage version, quota and downgrade are told since etcd 3.6",
            status,
        ),
        difference(
            "HashKV tells its revision",
            "the field is there since etcd 3.6",
            hash_revision,
        ),
        difference(
            "RangeStream is served",
            "the call is there since etcd 3.7; the same Range must say the same",
            range_stream,
        ),
        difference(
            "Snapshot tells its version",
            "the field is there since etcd 3.6",
            snapshot,
        ),
        difference(
            "HashKV of a compacted revision",
            "newer etcd keeps what it hashed at each compaction",
            hash_of_compacted,
        ),
        difference(
            "A transaction with two faults is told the first",
            "etcd looks at operations in their order since 3.5.17, at all puts first before",
            different_first_error,
        ),
        difference(
            "Alarms in Status are printed without a space at their end",
            "etcd 3.7 prints them with another protobuf library",
            alarm_text,
        ),
        difference(
            "A nested put counts against the space quota",
            "etcd 3.7 counts it too; 3.5.1 looks at the outermost operations only",
            nested_put,
        ),
        difference(
            "A downgrade that nobody began can be cancelled",
            "etcd 3.6 and newer only log that there was none",
            cancel_of_none,
        ),
        difference(BAD_SORT, "etcd 3.5.1 ends with a panic", unchanged),
        difference(NEGATIVE_START, "since etcd 3.5.24", unchanged),
        difference(TOMBSTONE, "since etcd 3.5.16", unchanged),
        difference(
            PROGRESS,
            "since etcd 3.5.13, lest it promises too much",
            unchanged,
        ),
    ]
}

/// Version range of the reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reference {
    /// 3.7 or newer.
    Newest,
    /// Older than 3.7.
    Older,
}

impl Reference {
    /// Runs the binary with `--version` and prints its version.
    pub fn detect(binary: &Path) -> Result<Self, String> {
        let output = Command::new(binary).arg("--version").output();
        let output =
            output.map_err(|error| format!("cannot start {}: {error}", binary.display()))?;
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = output.lines().next().unwrap_or_default();
        println!("reference: {line}");
        let version = line.rsplit(' ').next().unwrap_or_default();
        let mut numbers = version
            .split('.')
            .map_while(|part| part.parse::<u32>().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) if (major, minor) >= (3, 7) => Ok(Self::Newest),
            (Some(_), Some(_)) => Ok(Self::Older),
            _ => Err(format!("{} printed no version: {output}", binary.display())),
        }
    }
}

/// Source of an older reference's response.
pub enum ReferenceSource {
    /// The response to this request.
    Send(ApiRequest),
    /// A fixed response, that of etcd 3.7, because the reference would panic.
    Known(CallResult),
}

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Returns true if the sort options are invalid. etcd 3.5.1 panics on them, and newer versions
/// return an error.
pub fn has_bad_sort(request: &RangeRequest) -> bool {
    let mut keyed = request.clone();
    keyed.key = bytes::Bytes::from_static(b"k");
    check::range(&keyed).is_err()
}

/// Returns true if the start revision is negative. etcd returns an error since 3.5.24. Older
/// versions search history for it.
pub fn has_negative_start(request: &WatchRequest) -> bool {
    match &request.request_union {
        Some(RequestUnion::CreateRequest(create)) => create.start_revision < 0,
        _ => false,
    }
}

/// Returns the request to send to an older reference.
pub fn reference_request(api_request: &ApiRequest) -> ReferenceSource {
    match api_request {
        ApiRequest::Range(request) | ApiRequest::RangeStream(request) if has_bad_sort(request) => {
            let text = match request.key.is_empty() {
                true => "etcdserver: key is not provided",
                false => "etcdserver: invalid sort option",
            };
            let text = text.to_owned();
            ReferenceSource::Known(Err(GrpcError { code: 3, text }))
        }
        // The stream must return the same as the Range.
        ApiRequest::RangeStream(request) => {
            ReferenceSource::Send(ApiRequest::Range(request.clone()))
        }
        ApiRequest::Watch(number, request) if has_negative_start(request) => {
            // An empty range is rejected in the same way, with another reason.
            let create = WatchCreateRequest {
                key: bytes::Bytes::from_static(b"b"),
                range_end: bytes::Bytes::from_static(b"a"),
                ..Default::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            ReferenceSource::Send(ApiRequest::Watch(*number, WatchRequest { request_union }))
        }
        api_request => ReferenceSource::Send(api_request.clone()),
    }
}

/// Replaces the cancel reason for a negative start revision, because the reference gets an empty
/// range instead.
pub fn normalize_cancel_reason(mut received: StreamLog) -> StreamLog {
    for response in &mut received.responses {
        if response.created && response.cancel_reason == COMPACTED {
            EMPTY_RANGE.clone_into(&mut response.cancel_reason);
        }
    }
    received
}

fn status(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(ApiResponse::Status(one)), Ok(ApiResponse::Status(two))) =
        (&pair.reference, &mut pair.subject)
    else {
        return false;
    };
    let is_reported = !two.storage_version.is_empty() && two.db_size_quota > 0;
    two.storage_version.clone_from(&one.storage_version);
    two.db_size_quota = one.db_size_quota;
    two.downgrade_info.clone_from(&one.downgrade_info);
    is_reported
}

fn hash_revision(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(ApiResponse::HashKv(one)), Ok(ApiResponse::HashKv(two))) =
        (&pair.reference, &mut pair.subject)
    else {
        return false;
    };
    let requested = match pair.api_request {
        ApiRequest::HashKv(request) if request.revision != 0 => request.revision,
        _ => one.header.as_ref().map_or(0, |header| header.revision),
    };
    let right = two.hash_revision == requested;
    two.hash_revision = 0;
    right
}

/// The reference received a Range instead of the RangeStream.
fn range_stream(pair: &mut ResponsePair<'_>) -> bool {
    if let (Ok(ApiResponse::RangeStream(_)), Ok(ApiResponse::Range(range))) =
        (&pair.subject, &pair.reference)
    {
        pair.reference = Ok(ApiResponse::RangeStream(range.clone()));
        return true;
    }
    // RangeStream rejects sort orders and filters before it reads anything.
    if let (Err(error), ApiRequest::RangeStream(request)) = (&pair.subject, pair.api_request)
        && error.code == 12
        && Some(error.text.as_str()) == check::range_stream_unsupported(request)
        && !matches!(&pair.reference, Err(error) if error.code == 3)
    {
        pair.reference = Err(error.clone());
        return true;
    }
    false
}

fn different_first_error(pair: &mut ResponsePair<'_>) -> bool {
    let (ApiRequest::Txn(_), Err(one), Err(two)) =
        (pair.api_request, &pair.reference, &pair.subject)
    else {
        return false;
    };
    let of_put = ["key not found", "requested lease not found"];
    let of_range = [
        "revision has been compacted",
        "revision is a future revision",
    ];
    let ends = |text: &&str| one.text.ends_with(*text);
    let of_put_first =
        of_put.iter().any(ends) && of_range.iter().any(|text| two.text.ends_with(text));
    // In a put, fated checks the lease first.
    let of_key_first = one.text.ends_with(of_put[0]) && two.text.ends_with(of_put[1]);
    let explained = of_put_first || of_key_first;
    if explained {
        pair.reference = pair.subject.clone();
    }
    explained
}

fn alarm_text(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(ApiResponse::Status(one)), Ok(ApiResponse::Status(two))) =
        (&mut pair.reference, &pair.subject)
    else {
        return false;
    };
    if one.errors == two.errors {
        return false;
    }
    for error in &mut one.errors {
        error.truncate(error.trim_end().len());
    }
    true
}

fn nested_put(pair: &mut ResponsePair<'_>) -> bool {
    fn puts(ops: &[RequestOp]) -> bool {
        ops.iter().any(|op| match &op.request {
            Some(Request::RequestPut(_)) => true,
            Some(Request::RequestTxn(txn)) => puts(&txn.success) || puts(&txn.failure),
            _ => false,
        })
    }
    let (ApiRequest::Txn(txn), Err(two)) = (pair.api_request, &pair.subject) else {
        return false;
    };
    let outer = |op: &RequestOp| matches!(&op.request, Some(Request::RequestPut(_)));
    let outer = txn.success.iter().chain(&txn.failure).any(outer);
    let explained = two.text == "etcdserver: mvcc: database space exceeded"
        && !outer
        && (puts(&txn.success) || puts(&txn.failure));
    if explained {
        pair.reference = pair.subject.clone();
    }
    explained
}

fn cancel_of_none(pair: &mut ResponsePair<'_>) -> bool {
    let (ApiRequest::Downgrade(request), Err(one), Ok(ApiResponse::Downgrade(two))) =
        (pair.api_request, &pair.reference, &pair.subject)
    else {
        return false;
    };
    let explained = request.action() == DowngradeAction::Cancel
        && one.text == "etcdserver: no inflight downgrade job"
        && !two.version.is_empty();
    if explained {
        pair.reference = pair.subject.clone();
    }
    explained
}

fn hash_of_compacted(pair: &mut ResponsePair<'_>) -> bool {
    let (Err(error), Ok(ApiResponse::HashKv(two)), ApiRequest::HashKv(request)) =
        (&pair.reference, &pair.subject, pair.api_request)
    else {
        return false;
    };
    let explained = error.code == 11
        && error.text.ends_with("required revision has been compacted")
        && request.revision == two.hash_revision;
    if explained {
        pair.reference = pair.subject.clone();
    }
    explained
}

fn snapshot(pair: &mut ResponsePair<'_>) -> bool {
    let Ok(ApiResponse::Snapshot(two)) = &mut pair.subject else {
        return false;
    };
    let is_reported = !two.version.is_empty();
    two.version.clear();
    is_reported
}
