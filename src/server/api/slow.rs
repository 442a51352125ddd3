//! Reports slow requests in the format of etcd. With a limit of zero, reports all requests for
//! debugging. `timeline` finds the waits of a request, and `recent` summarizes them.
//!
//! Invariant: keys are reported up to `CONTENT_BYTES_MAX`, but only the sizes of values.

pub(crate) mod recent;
pub(crate) mod timeline;
pub(crate) mod waits;

use std::{
    fmt::{self, Write},
    time::{Duration, Instant},
};

use bytes::Bytes;
use fated_core::{
    apply,
    kernel::{ApiError, Load, Request, Response},
};
use fated_proto::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, alarm_request::AlarmAction, request_op,
};
use prost::Message;

use self::{
    recent::RecentSlowCalls,
    timeline::{CallBarrier, CallPath, Timeline},
    waits::{CallWaits, WaitKind},
};
use super::{Handle, trace::Span};

/// Path of the method whose large responses and waits for permits are timed.
pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
/// Length at which the text of a request is cut. The queue of the log limits only the number of its
/// lines, and an escaped key takes up to five times its size.
const CONTENT_BYTES_MAX: usize = 16 * 1024;

/// Report of one slow request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlowRequest {
    /// Time from the arrival of the request to its response.
    pub took: Duration,
    /// gRPC path, for example `/etcdserverpb.KV/Range`.
    pub method: &'static str,
    /// Number of operations in the request, or -1 if it is not counted.
    pub request_count: i64,
    /// Size of the request in bytes, or -1.
    pub request_size: i64,
    /// Number of records in the response, or -1.
    pub response_count: i64,
    /// Size of the response in bytes, or -1.
    pub response_size: i64,
    /// The request as text, without values.
    pub content: String,
}

/// Receives reports of slow requests.
pub trait SlowRequestSink: Send + Sync {
    /// Returns the duration above which a request is reported.
    fn limit(&self) -> Duration;

    /// Reports one slow request.
    fn report(&self, slow: SlowRequest);

    /// Reports one slow request whose waits are known.
    #[doc(hidden)]
    fn report_with_waits(&self, slow: SlowRequest, _waits: &CallWaits) {
        self.report(slow);
    }
}

/// Measures requests and reports those that take longer than a limit.
pub struct SlowLog {
    sink: Box<dyn SlowRequestSink>,
    causes: Option<(Timeline, RecentSlowCalls)>,
}

impl fmt::Debug for SlowLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlowLog({:?})", self.sink.limit())
    }
}

impl SlowLog {
    /// Creates a log that reports to `listener`.
    pub fn new(listener: impl SlowRequestSink + 'static) -> Self {
        Self {
            sink: Box::new(listener),
            causes: None,
        }
    }

    /// Finds the waits of slow requests in the timeline of the member, and counts them.
    pub(crate) fn with_causes(self, timeline: Timeline, recent: RecentSlowCalls) -> Self {
        let causes = Some((timeline, recent));
        Self { causes, ..self }
    }

    /// Returns the slow calls of the last minutes, if their causes are recorded.
    pub(crate) fn recent(&self) -> Option<&RecentSlowCalls> {
        self.causes.as_ref().map(|(_, recent)| recent)
    }

    /// Starts to measure a request. Returns `None` for requests that are not client calls.
    pub(super) fn begin(&self, request: &Request) -> Option<RequestTimer> {
        // Requests without an RPC are internal or belong to streams, whose duration the client
        // determines.
        let kind = request.kind();
        let kv_request = match request {
            Request::Range(_) | Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
                Some(request.clone()) // Increments reference counts, copies no value.
            }
            _ => None,
        };
        Some(RequestTimer {
            method: kind.rpc?,
            at: Instant::now(),
            barrier: match request {
                Request::MemberList(list) if !list.linearizable => CallBarrier::None,
                Request::Alarm(alarm) if alarm.action() == AlarmAction::Get => {
                    CallBarrier::ReadIndex
                }
                _ if kind.load == Load::Write => CallBarrier::Commit,
                _ => CallBarrier::ReadIndex,
            },
            kv_request,
        })
    }

    /// Ends the measurement. Reports the request if it was slow, and adds its waits to its span.
    pub(super) fn end(
        &self,
        timer: &RequestTimer,
        response: &Result<Response, ApiError>,
        span: Option<&Span>,
    ) {
        let now = Instant::now();
        let took = now - timer.at;
        let is_slow = took > self.sink.limit();
        if !is_slow && span.is_none() {
            return;
        }
        let waits = self.causes.as_ref().map(|(timeline, _)| {
            let is_answered = !response.as_ref().is_err_and(is_unanswered);
            timeline.waits((timer.at, now), timer.path(), is_answered)
        });
        if let Some((span, waits)) = span.zip(waits.as_ref()) {
            span.set_waits(waits);
        }
        if is_slow {
            let mut slow = SlowRequest::new(timer.method, took);
            if let Some(request) = &timer.kv_request {
                describe(&mut slow, request, response.as_ref().ok());
            }
            self.report(slow, timer.key(), waits.as_ref());
        }
    }

    fn report(&self, mut slow: SlowRequest, key: &[u8], waits: Option<&CallWaits>) {
        if slow.content.len() > CONTENT_BYTES_MAX {
            // The text is ASCII, because keys are escaped.
            slow.content.replace_range(CONTENT_BYTES_MAX.., "...");
        }
        let Some((waits, recent)) = waits.zip(self.recent()) else {
            return self.sink.report(slow);
        };
        if slow.took > recent.limit() {
            recent.record(slow.method, key, waits, Instant::now());
        }
        self.sink.report_with_waits(slow, waits);
    }
}

impl SlowRequest {
    fn new(method: &'static str, took: Duration) -> Self {
        Self {
            took,
            method,
            request_count: -1,
            request_size: -1,
            response_count: -1,
            response_size: -1,
            content: String::new(),
        }
    }
}

/// Returns true if a call with this error has ended before the core had its result.
fn is_unanswered(error: &ApiError) -> bool {
    use ApiError::{
        Canceled, Stopped, Timeout, TimeoutDueToConnectionLost, TimeoutDueToLeaderFail,
    };
    matches!(
        *error,
        Canceled | Stopped | Timeout | TimeoutDueToConnectionLost | TimeoutDueToLeaderFail
    )
}

/// A request that is being measured.
#[derive(Debug)]
pub(super) struct RequestTimer {
    at: Instant,
    method: &'static str,
    /// Barrier of the request, unless its method or its keys require another one.
    barrier: CallBarrier,
    kv_request: Option<Request>,
}

impl RequestTimer {
    fn path(&self) -> CallPath {
        use CallBarrier::{Commit, None as Local, ReadIndex};
        use WaitKind::{Apply, Read};
        let read = |is_serializable| if is_serializable { Local } else { ReadIndex };
        let method = self.method.rsplit('/').next().unwrap_or_default();
        let (barrier, work, is_long) = match (&self.kv_request, method) {
            (Some(Request::Range(range)), _) => {
                (read(range.serializable), Read, !range.range_end.is_empty())
            }
            (Some(Request::Txn(request)), _) if apply::is_read_only(request) => {
                (read(apply::is_serializable(request)), Read, false)
            }
            (_, "Compact") => (CallBarrier::FirstCommit, Apply, true),
            (_, "MemberAdd" | "MemberRemove" | "MemberUpdate") => (Commit, Apply, true),
            (_, "Defragment") => (Local, Apply, true),
            (_, "Hash" | "HashKV") => (Local, Read, true),
            (_, "Status" | "LeaseLeases" | "Prefixes") => (Local, Read, false),
            (_, "MoveLeader") => (Local, WaitKind::Election, true),
            _ if self.barrier == Commit => (Commit, Apply, false),
            _ => (self.barrier, Read, false),
        };
        CallPath {
            barrier,
            work,
            is_long,
        }
    }

    fn key(&self) -> &[u8] {
        self.kv_request.as_ref().map_or(&[], first_key)
    }
}

/// Returns the first key that a request names.
pub(super) fn first_key(request: &Request) -> &[u8] {
    fn of_txn(txn: &TxnRequest) -> Option<&Bytes> {
        let mut operations = txn.success.iter().chain(&txn.failure);
        let of_operations = || {
            operations.find_map(|operation| match operation.request.as_ref()? {
                request_op::Request::RequestRange(range) => Some(&range.key),
                request_op::Request::RequestPut(put) => Some(&put.key),
                request_op::Request::RequestDeleteRange(delete) => Some(&delete.key),
                request_op::Request::RequestTxn(nested) => of_txn(nested),
            })
        };
        let compared = txn.compare.first().map(|compare| &compare.key);
        compared.or_else(of_operations)
    }
    match request {
        Request::Range(range) => &range.key,
        Request::Put(put) => &put.key,
        Request::DeleteRange(delete) => &delete.key,
        Request::Txn(txn) => of_txn(txn).map_or(&[], |key| key),
        _ => &[],
    }
}

/// Measures a wait of a call outside the core, before its request or after its response. Reports
/// the wait when it is dropped, if that alone was slow.
#[derive(Debug)]
pub(super) struct WaitTimer {
    handle: Handle,
    at: Instant,
    kind: WaitKind,
    method: &'static str,
    key: Bytes,
}

impl WaitTimer {
    /// Ends a wait for a permit. If the calls that held the permits were slow, it has their cause.
    pub fn end_behind_calls(mut self) {
        let recent = self.handle.slow_log().and_then(SlowLog::recent);
        let slow = recent.filter(|recent| self.at.elapsed() > recent.limit());
        let cause = slow.and_then(|recent| recent.cause_since(self.at));
        self.kind = cause.unwrap_or(self.kind);
    }

    /// Starts to measure a wait of a call of `method` for `key`.
    pub fn start(handle: &Handle, kind: WaitKind, method: &'static str, key: Bytes) -> Self {
        Self {
            handle: handle.clone(),
            at: Instant::now(),
            kind,
            method,
            key,
        }
    }
}

impl Drop for WaitTimer {
    fn drop(&mut self) {
        let took = self.at.elapsed();
        let is_slow = |log: &&SlowLog| log.recent().is_some_and(|recent| took > recent.limit());
        if let Some(log) = self.handle.slow_log().filter(is_slow) {
            let mut slow = SlowRequest::new(self.method, took);
            put_bytes(&mut slow.content, "key", &self.key);
            log.report(slow, &self.key, Some(&CallWaits::only(self.kind, took)));
        }
    }
}

fn size(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}

fn describe(slow: &mut SlowRequest, request: &Request, response: Option<&Response>) {
    (slow.request_count, slow.response_count) = (0, 0);
    match request {
        Request::Range(range) => {
            slow.request_size = size(range.encoded_len());
            put_range(&mut slow.content, range);
        }
        Request::Put(put) => {
            slow.request_count = 1;
            slow.request_size = size(put.encoded_len());
            put_put(&mut slow.content, put);
        }
        Request::DeleteRange(delete) => {
            slow.request_size = size(delete.encoded_len());
            put_keys(&mut slow.content, &delete.key, &delete.range_end);
        }
        Request::Txn(txn) => {
            let succeeded = match response {
                Some(Response::Txn(txn)) => txn.succeeded,
                Some(Response::EncodedTxn(txn)) => txn.rest.succeeded,
                _ => false,
            };
            let taken = if succeeded {
                &txn.success
            } else {
                &txn.failure
            };
            slow.request_count = size(taken.len());
            slow.request_size = taken.iter().map(|op| size(op.encoded_len())).sum();
            put_txn(&mut slow.content, txn);
        }
        _ => {}
    }
    slow.response_size = match response {
        Some(Response::Range(range)) => {
            slow.response_count = range.count;
            size(range.encoded_len())
        }
        Some(Response::EncodedRange(range)) => {
            slow.response_count = range.rest.count;
            size(range.encoded_len())
        }
        Some(Response::Put(put)) => size(put.encoded_len()),
        Some(Response::DeleteRange(delete)) => {
            slow.response_count = delete.deleted;
            size(delete.encoded_len())
        }
        Some(Response::Txn(txn)) => size(txn.encoded_len()),
        Some(Response::EncodedTxn(txn)) => size(txn.encoded_len()),
        _ => 0,
    };
}

/// Appends a bytes field in the text format of protobuf.
fn put_bytes(out: &mut String, name: &str, bytes: &[u8]) {
    // The report cuts the text, so the rest of long keys is not escaped.
    if !bytes.is_empty() && out.len() <= CONTENT_BYTES_MAX {
        let bytes = &bytes[..bytes.len().min(CONTENT_BYTES_MAX)];
        let gap = if out.is_empty() || out.ends_with('<') {
            ""
        } else {
            " "
        };
        let _ = write!(out, "{gap}{name}:\"{}\"", bytes.escape_ascii());
    }
}

fn put_number(out: &mut String, name: &str, number: i64) {
    if number != 0 {
        let _ = write!(out, " {name}:{number}");
    }
}

fn put_keys(out: &mut String, key: &[u8], range_end: &[u8]) {
    put_bytes(out, "key", key);
    put_bytes(out, "range_end", range_end);
}

fn put_range(out: &mut String, range: &RangeRequest) {
    put_keys(out, &range.key, &range.range_end);
    put_number(out, "limit", range.limit);
    put_number(out, "revision", range.revision);
    for (name, on) in [
        ("serializable", range.serializable),
        ("keys_only", range.keys_only),
        ("count_only", range.count_only),
    ] {
        if on {
            let _ = write!(out, " {name}:true");
        }
    }
}

fn put_put(out: &mut String, put: &PutRequest) {
    put_bytes(out, "key", &put.key);
    put_number(out, "value_size", size(put.value.len()));
    put_number(out, "lease", put.lease);
}

fn put_txn(out: &mut String, txn: &TxnRequest) {
    out.push_str("compare:<");
    for compare in &txn.compare {
        put_keys(out, &compare.key, &compare.range_end);
    }
    out.push_str("> success:<");
    put_operations(out, &txn.success);
    out.push_str("> failure:<");
    put_operations(out, &txn.failure);
    out.push('>');
}

fn put_operations(out: &mut String, operations: &[RequestOp]) {
    for operation in operations {
        if out.len() > CONTENT_BYTES_MAX {
            return;
        }
        let (name, content) = match &operation.request {
            Some(request_op::Request::RequestRange(range)) => {
                let mut content = String::new();
                put_range(&mut content, range);
                ("request_range", content)
            }
            Some(request_op::Request::RequestPut(put)) => {
                let mut content = String::new();
                put_put(&mut content, put);
                ("request_put", content)
            }
            Some(request_op::Request::RequestDeleteRange(delete)) => {
                let mut content = String::new();
                put_keys(&mut content, &delete.key, &delete.range_end);
                ("request_delete_range", content)
            }
            Some(request_op::Request::RequestTxn(txn)) => {
                let mut content = String::new();
                put_txn(&mut content, txn);
                ("request_txn", content)
            }
            None => continue,
        };
        let gap = if out.ends_with('<') { "" } else { " " };
        let _ = write!(out, "{gap}{name}:<{content}>");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use fated_proto::etcdserverpb::{Compare, PutResponse, TxnResponse};

    use super::*;

    struct TestSink(Duration, Sender<SlowRequest>);

    impl SlowRequestSink for TestSink {
        fn limit(&self) -> Duration {
            self.0
        }

        fn report(&self, slow: SlowRequest) {
            self.1.send(slow).unwrap();
        }
    }

    fn report(limit: Duration, request: &Request, response: Response) -> Option<SlowRequest> {
        let (sender, reported) = channel();
        let log = SlowLog::new(TestSink(limit, sender));
        let timer = log.begin(request)?;
        log.end(&timer, &Ok(response), None);
        reported.try_recv().ok()
    }

    fn put() -> PutRequest {
        PutRequest {
            key: "a\"b".into(),
            value: "secret".into(),
            lease: 7,
            ..Default::default()
        }
    }

    #[test]
    fn slow_requests_are_logged_without_their_values() {
        let response = || Response::Put(PutResponse::default());
        let request = Request::Put(put());
        let slow = report(Duration::ZERO, &request, response()).unwrap();
        assert_eq!(slow.method, "/etcdserverpb.KV/Put");
        assert_eq!(slow.content, "key:\"a\\\"b\" value_size:6 lease:7");
        assert_eq!((slow.request_count, slow.response_count), (1, 0));
        assert_eq!(slow.request_size, size(put().encoded_len()));
        assert_eq!(report(Duration::from_secs(60), &request, response()), None);
        assert_eq!(report(Duration::ZERO, &Request::Health, response()), None);
    }

    #[test]
    fn long_keys_are_cut() {
        let request = Request::Put(PutRequest {
            key: vec![0xff_u8; 100_000].into(),
            ..put()
        });
        let response = Response::Put(PutResponse::default());
        let slow = report(Duration::ZERO, &request, response).unwrap();
        assert_eq!(&slow.content[CONTENT_BYTES_MAX..], "...");
    }

    #[test]
    fn text_beyond_the_limit_is_not_built() {
        let put = PutRequest {
            key: vec![b'k'; 100_000].into(),
            ..put()
        };
        let request = Some(request_op::Request::RequestPut(put));
        let mut content = String::new();
        put_operations(&mut content, &vec![RequestOp { request }; 100]);
        assert!(content.len() < 2 * CONTENT_BYTES_MAX);
    }

    #[test]
    fn a_transaction_is_counted_by_the_branch_it_took() {
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                key: "c".into(),
                ..Default::default()
            }],
            success: vec![
                operation(request_op::Request::RequestPut(put())),
                operation(request_op::Request::RequestRange(RangeRequest {
                    key: "r".into(),
                    limit: 3,
                    ..Default::default()
                })),
            ],
            failure: Vec::new(),
        };
        let response = Response::Txn(TxnResponse {
            succeeded: true,
            ..Default::default()
        });
        let slow = report(Duration::ZERO, &Request::Txn(txn), response).unwrap();
        assert_eq!(slow.request_count, 2);
        assert_eq!(
            slow.content,
            "compare:<key:\"c\"> success:<request_put:<key:\"a\\\"b\" value_size:6 lease:7> \
             request_range:<key:\"r\" limit:3>> failure:<>"
        );
        assert!(!slow.content.contains("secret"));
    }
}
