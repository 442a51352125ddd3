//! Audit log: records the user, the request and the outcome of each call.
//!
//! The thread that serves a call only stores the request and its outcome. A separate thread formats
//! the lines. Invariants: values, passwords and tokens are never written. Calls that do not fit
//! into the queue are counted.

mod keys;
mod line;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Condvar, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use fated_core::kernel::{
    AuthRequest, Credentials, Identity, Request, Response, StreamId, StreamItem, TokenDigest,
};
use fated_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use prometheus::IntCounter;
use prost::Message;

pub use self::line::origin;
use super::{estimates::txn_parts_bytes, handle::CallResult};

/// Maximum number of calls in the queue. Further calls are only counted.
const CALLS_MAX: usize = 100_000;
/// Maximum number of token users that wait for the writer. Only valid tokens are added.
const TOKEN_USERS_MAX: usize = 1000;
/// Maximum number of key bytes in the queue.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Outcome of a call whose client did not wait for the response. The request may have been
/// executed.
const ABANDONED_CALL_OUTCOME: &str = "no answer: the client disconnected or its deadline expired";
const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Queue of finished calls for the audit log.
#[derive(Default, Debug)]
pub struct AuditLog {
    queue: Mutex<AuditQueue>,
    not_empty: Condvar,
    watches: Mutex<BTreeMap<StreamId, PendingWatches>>,
    /// Metric of dropped calls. `add` increments it, because the writer may be blocked.
    lost: Option<IntCounter>,
    /// Users of tokens that a running call may end. The writer takes them with the next batch.
    token_users: Mutex<BTreeMap<TokenDigest, String>>,
}

#[derive(Default, Debug)]
struct AuditQueue {
    records: Vec<AuditRecord>,
    bytes: usize,
    dropped: u64,
    closed: bool,
}

/// Watches that a client has requested on one stream and that the core has not yet confirmed.
#[derive(Debug)]
struct PendingWatches {
    credentials: Credentials,
    requests: VecDeque<WatchCreateRequest>,
}

/// Entries taken from the queue by one call of `AuditLog::collect`.
#[derive(Debug)]
pub struct AuditBatch {
    /// Finished calls, in the order in which they ended.
    pub records: Vec<AuditRecord>,
    /// Number of calls dropped because the queue was full.
    pub dropped: u64,
    /// Whether the queue is closed. No further calls follow.
    pub closed: bool,
}

/// A running call. It is recorded when it ends, and also when it is dropped without a response.
#[derive(Debug)]
pub(super) struct AuditGuard {
    audit: Arc<AuditLog>,
    credentials: Credentials,
    method: &'static str,
    /// `None` once the call is recorded.
    request: Option<Request>,
}

impl AuditGuard {
    fn record(&mut self, outcome: Result<Success, String>) {
        if let Some(request) = self.request.take() {
            let subject = AuditSubject::Call(request);
            self.audit
                .add(&self.credentials, self.method, subject, outcome);
        }
    }

    /// Records the call with its outcome.
    pub fn end(mut self, reply: &CallResult) {
        // Most clients leave the choice of the id to the server.
        if let (Some(Request::LeaseGrant(request)), Ok(Response::LeaseGrant(granted))) =
            (&mut self.request, reply)
        {
            request.id = granted.id;
        }
        self.record(match reply {
            Ok(response) => Ok(success(response)),
            Err(error) => Err(error.to_string()),
        });
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        self.record(Err(ABANDONED_CALL_OUTCOME.to_owned()));
    }
}

/// Error of a login, or the digest of the token that it has issued. A signed token has none.
pub(super) type LoginOutcome<'a> = Result<Option<TokenDigest>, &'a str>;

/// A running login. It is recorded when it ends, and also when it is dropped without a response:
/// a client that guesses passwords need not wait for the rejections.
#[derive(Debug)]
pub(super) struct LoginGuard {
    audit: Arc<AuditLog>,
    credentials: Credentials,
    /// `None` once the login is recorded or discarded.
    user: Option<String>,
}

impl LoginGuard {
    /// Starts to record an attempt to log in with a password.
    pub fn new(audit: &Arc<AuditLog>, credentials: &Credentials, user: &str) -> Self {
        Self {
            audit: Arc::clone(audit),
            credentials: credentials.clone(),
            user: Some(user.to_owned()),
        }
    }

    fn record(&mut self, outcome: LoginOutcome<'_>) {
        if let Some(user) = self.user.take() {
            self.audit.on_login(&self.credentials, user, outcome);
        }
    }

    /// Records the login with its outcome.
    pub fn end(mut self, outcome: LoginOutcome<'_>) {
        self.record(outcome);
    }

    /// Ends the login without a record.
    pub fn discard(mut self) {
        self.user.take();
    }
}

impl Drop for LoginGuard {
    fn drop(&mut self) {
        self.record(Err(ABANDONED_CALL_OUTCOME));
    }
}

/// A finished call.
#[derive(Debug)]
pub struct AuditRecord {
    /// Time at which the call ended.
    pub at: SystemTime,
    /// User or token that made the call.
    pub identity: Identity,
    origin: Option<Arc<str>>,
    method: &'static str,
    subject: AuditSubject,
    outcome: Result<Success, String>,
}

#[derive(Debug)]
enum AuditSubject {
    Call(Request),
    Watch(WatchCreateRequest),
    Login(String, Option<TokenDigest>),
}

impl AuditSubject {
    /// Approximate size in bytes of the keys in memory. Requests that are always small count as 0.
    fn bytes(&self) -> usize {
        match self {
            Self::Call(request @ Request::Txn(txn)) => {
                request.payload_bytes() + txn_parts_bytes(txn)
            }
            Self::Call(request) => request.payload_bytes(),
            Self::Watch(create) => create.encoded_len(),
            Self::Login(user, _) => user.len(),
        }
    }
}

#[derive(Debug)]
struct Success {
    revision: i64,
    /// Branch taken by a transaction. `None` for other calls.
    succeeded: Option<bool>,
}

impl AuditLog {
    /// Creates a queue that counts the calls that it drops in `lost`.
    pub(crate) fn with_counter(lost: IntCounter) -> Self {
        Self {
            lost: Some(lost),
            ..Self::default()
        }
    }

    /// Starts to record a call. Returns `None` for internal requests, for logins, which `on_login`
    /// records, and for all but the first chunk of a range.
    pub(super) fn begin(
        self: &Arc<Self>,
        credentials: &Credentials,
        request: &Request,
    ) -> Option<AuditGuard> {
        if credentials.identity == Identity::Member {
            return None;
        }
        let method = match request {
            Request::Auth(AuthRequest::Login(_)) => return None,
            Request::RangeChunk(chunk) if chunk.after.is_none() => "/etcdserverpb.KV/Range",
            Request::SnapshotOpen => "/etcdserverpb.Maintenance/Snapshot",
            Request::Invalid(_, inner) => inner.kind().rpc?,
            request => request.kind().rpc?,
        };
        Some(AuditGuard {
            audit: Arc::clone(self),
            credentials: credentials.clone(),
            method,
            request: Some(keys::without_values(request)),
        })
    }

    /// Records an attempt to log in with a password.
    fn on_login(&self, credentials: &Credentials, user: String, outcome: LoginOutcome<'_>) {
        let success = Success {
            revision: 0,
            succeeded: None,
        };
        let subject = AuditSubject::Login(user, outcome.unwrap_or_default());
        let outcome = outcome.map(|_| success).map_err(str::to_owned);
        self.add(credentials, LOGIN, subject, outcome);
    }

    /// Starts to record the watches of a stream, unless the stream is internal.
    pub(super) fn on_stream(&self, stream: StreamId, credentials: &Credentials) {
        if credentials.identity == Identity::Member {
            return;
        }
        let watches = PendingWatches {
            credentials: credentials.clone(),
            requests: VecDeque::new(),
        };
        self.watches().insert(stream, watches);
    }

    pub(super) fn on_stream_request(&self, stream: StreamId, request: &WatchRequest) {
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && let Some(watches) = self.watches().get_mut(&stream)
        {
            // The memory of a client counts only the keys. Its list of filters can take megabytes.
            watches.requests.push_back(WatchCreateRequest {
                key: create.key.clone(),
                range_end: create.range_end.clone(),
                start_revision: create.start_revision,
                ..WatchCreateRequest::default()
            });
        }
    }

    /// Records a watch when the core confirms or rejects it. The core does so in the order of the
    /// requests.
    pub(super) fn on_stream_item(&self, stream: StreamId, item: &StreamItem) {
        let StreamItem::Watch { response, .. } = item else {
            return;
        };
        if !response.created {
            return;
        }
        let confirmed = self.watches().get_mut(&stream).and_then(|watches| {
            let create = watches.requests.pop_front()?;
            Some((watches.credentials.clone(), create))
        });
        if let Some((credentials, create)) = confirmed {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            let outcome = match response.canceled {
                true => Err(response.cancel_reason.clone()),
                false => Ok(Success {
                    revision,
                    succeeded: None,
                }),
            };
            self.add(&credentials, WATCH, AuditSubject::Watch(create), outcome);
        }
    }

    pub(super) fn on_stream_end(&self, stream: StreamId) {
        self.watches().remove(&stream);
    }

    fn add(
        &self,
        credentials: &Credentials,
        method: &'static str,
        subject: AuditSubject,
        outcome: Result<Success, String>,
    ) {
        let done = AuditRecord {
            at: SystemTime::now(),
            identity: credentials.identity.clone(),
            origin: credentials.origin.clone(),
            method,
            subject,
            outcome,
        };
        let bytes = done.subject.bytes();
        let mut queue = self.queue();
        if queue.records.len() == CALLS_MAX || queue.bytes + bytes > BYTES_MAX {
            queue.dropped += 1;
            if let Some(lost) = &self.lost {
                lost.inc();
            }
            return;
        }
        queue.bytes += bytes;
        queue.records.push(done);
        // The first call wakes the thread, which then collects all calls that follow.
        if queue.records.len() == 1 {
            self.not_empty.notify_one();
        }
    }

    /// Waits for at least one call, then for `pause` so that more calls share one batch.
    pub fn collect(&self, pause: Duration) -> AuditBatch {
        let idle = |queue: &mut AuditQueue| queue.records.is_empty() && !queue.closed;
        let queue = self.not_empty.wait_while(self.queue(), idle);
        drop(queue.expect("lock is not poisoned"));
        std::thread::sleep(pause);
        let mut queue = self.queue();
        queue.bytes = 0;
        AuditBatch {
            records: std::mem::take(&mut queue.records),
            dropped: std::mem::take(&mut queue.dropped),
            closed: queue.closed,
        }
    }

    /// Stores the user of a token for the writer, whose own lookup follows the call.
    pub(super) fn add_token_user(&self, token: TokenDigest, user: String) {
        let mut users = self.token_users.lock().expect("lock is not poisoned");
        if users.len() < TOKEN_USERS_MAX {
            users.insert(token, user);
        }
    }

    /// Returns the users of tokens that were added since the last call.
    pub(crate) fn take_token_users(&self) -> BTreeMap<TokenDigest, String> {
        let mut users = self.token_users.lock().expect("lock is not poisoned");
        std::mem::take(&mut *users)
    }

    /// Closes the queue. `collect` then returns without waiting.
    pub fn close(&self) {
        self.queue().closed = true;
        self.not_empty.notify_one();
    }

    fn queue(&self) -> MutexGuard<'_, AuditQueue> {
        self.queue.lock().expect("lock is not poisoned")
    }

    fn watches(&self) -> MutexGuard<'_, BTreeMap<StreamId, PendingWatches>> {
        self.watches.lock().expect("lock is not poisoned")
    }
}

fn success(response: &Response) -> Success {
    let (header, succeeded) = match response {
        Response::Range(reply) => (&reply.header, None),
        Response::EncodedRange(reply) => (&reply.rest.header, None),
        Response::Put(reply) => (&reply.header, None),
        Response::DeleteRange(reply) => (&reply.header, None),
        Response::Txn(reply) => (&reply.header, Some(reply.succeeded)),
        Response::EncodedTxn(reply) => (&reply.rest.header, Some(reply.rest.succeeded)),
        Response::Compact(reply) => (&reply.header, None),
        Response::LeaseRevoke(reply) => (&reply.header, None),
        Response::RangeChunk(chunk) => {
            return Success {
                revision: chunk.revision,
                succeeded: None,
            };
        }
        _ => (&None, None),
    };
    Success {
        revision: header.as_ref().map_or(0, |header| header.revision),
        succeeded,
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb as rpc,
        etcdserverpb::{PutRequest, PutResponse, RequestOp, TxnRequest, request_op},
    };
    use serde_json::{Value, json};

    use super::*;

    fn lines(audit: &AuditLog) -> Vec<Value> {
        let mut out = String::new();
        for done in audit.collect(Duration::ZERO).records {
            done.write("now", "ann", &mut out);
        }
        out.lines()
            .map(|line| serde_json::from_str(line).expect("each line is JSON"))
            .collect()
    }

    fn client() -> Credentials {
        Credentials {
            origin: Some(origin("10.0.0.1:5", Some("an\"n"))),
            ..Credentials::default()
        }
    }

    fn put(key: &'static [u8]) -> PutRequest {
        PutRequest {
            key: key.into(),
            value: "secret".into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_dropped_call_is_counted_before_it_is_collected() {
        let lost = IntCounter::new("lost", "help").unwrap();
        let audit = AuditLog::with_counter(lost.clone());
        audit.queue().bytes = BYTES_MAX - 3;
        for expected in [0, 1] {
            audit.on_login(&client(), "ann".to_owned(), Ok(None));
            assert_eq!(lost.get(), expected);
        }
    }

    #[test]
    fn a_call_is_one_line_without_its_value() {
        let audit = Arc::new(AuditLog::default());
        let put = |key| Request::Put(put(key));
        let started = audit.begin(&client(), &put(b"a")).unwrap();
        let header = Some(rpc::ResponseHeader {
            revision: 7,
            ..Default::default()
        });
        let response = PutResponse {
            header,
            prev_kv: None,
        };
        started.end(&Ok(Response::Put(response)));
        let started = audit.begin(&client(), &put(b"\xff\"")).unwrap();
        started.end(&Err(fated_core::kernel::ApiError::PermissionDenied));
        assert!(audit.begin(&Credentials::MEMBER, &put(b"a")).is_none());
        assert!(audit.begin(&client(), &Request::Health).is_none());
        let common = json!({
            "ts": "now", "user": "ann", "address": "10.0.0.1:5", "certificate": "an\"n",
            "method": "/etcdserverpb.KV/Put",
        });
        let with = |not_empty: Value| {
            let mut whole = common.clone();
            let not_empty = not_empty.as_object().unwrap().clone();
            whole.as_object_mut().unwrap().extend(not_empty);
            whole
        };
        let expected = [
            with(json!({ "key": "a", "revision": 7, "outcome": "OK" })),
            with(json!({ "key_base64": "/yI=", "outcome": "etcdserver: permission denied" })),
        ];
        assert_eq!(lines(&audit), expected);
    }

    #[test]
    fn audit_lines_list_all_keys_of_a_txn() {
        let audit = Arc::new(AuditLog::default());
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let inner = TxnRequest {
            success: vec![operation(request_op::Request::RequestPut(put(b"b")))],
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![rpc::Compare {
                key: "c".into(),
                range_end: "d".into(),
                ..Default::default()
            }],
            success: vec![
                operation(request_op::Request::RequestPut(put(b"a"))),
                operation(request_op::Request::RequestTxn(inner)),
            ],
            failure: Vec::new(),
        };
        let started = audit.begin(&client(), &Request::Txn(txn)).unwrap();
        let response = rpc::TxnResponse {
            succeeded: true,
            ..Default::default()
        };
        started.end(&Ok(Response::Txn(response)));
        let [line] = &lines(&audit)[..] else {
            panic!("one call, one line");
        };
        let inner = json!({
            "operation": "txn", "compare": [], "failure": [],
            "success": [{ "operation": "put", "key": "b" }],
        });
        assert_eq!(
            line["success"],
            json!([{ "operation": "put", "key": "a" }, inner])
        );
        let compare = json!([{ "operation": "compare", "key": "c", "range_end": "d" }]);
        assert_eq!(
            (&line["compare"], &line["succeeded"]),
            (&compare, &json!(true))
        );
    }

    #[test]
    fn watches_and_logins_are_audited() {
        let audit = Arc::new(AuditLog::default());
        let stream = StreamId::new(1);
        audit.on_stream(stream, &client());
        let create = WatchCreateRequest {
            key: "w".into(),
            filters: vec![1; 1000],
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        audit.on_stream_request(stream, &request);
        assert!(audit.watches()[&stream].requests[0].filters.is_empty());
        let response = Box::new(rpc::WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: "etcdserver: permission denied".to_owned(),
            ..Default::default()
        });
        audit.on_stream_item(stream, &StreamItem::Watch { response, bytes: 0 });
        audit.on_stream_end(stream);
        audit.on_login(&client(), "bob".to_owned(), Ok(None));
        let reported = lines(&audit);
        assert_eq!(reported[0]["outcome"], "etcdserver: permission denied");
        assert_eq!(reported[0]["key"], "w");
        assert_eq!(
            (&reported[1]["name"], &reported[1]["method"]),
            (&json!("bob"), &json!(LOGIN))
        );
    }

    #[test]
    fn the_audit_queue_is_limited_by_key_bytes() {
        let audit = Arc::new(AuditLog::default());
        let large = Request::Put(PutRequest {
            key: vec![0; BYTES_MAX / 2 + 1].into(),
            value: vec![0; BYTES_MAX].into(),
            ..Default::default()
        });
        for _ in 0..3 {
            let started = audit.begin(&client(), &large).unwrap();
            started.end(&Err(fated_core::kernel::ApiError::NoSpace));
        }
        audit.on_login(&client(), "u".repeat(BYTES_MAX / 2), Err("no"));
        let collected = audit.collect(Duration::ZERO);
        assert_eq!((collected.records.len(), collected.dropped), (1, 3));
        assert_eq!(audit.queue().bytes, 0);
    }

    #[test]
    fn the_parts_of_a_txn_count_with_their_decoded_size() {
        let audit = Arc::new(AuditLog::default());
        let txn = Request::Txn(TxnRequest {
            compare: vec![rpc::Compare::default(); 1000],
            ..Default::default()
        });
        let error = fated_core::kernel::ApiError::RequestTooLarge;
        drop(audit.begin(&client(), &Request::Invalid(error, Box::new(txn))));
        assert!(audit.queue().bytes >= 1000 * size_of::<rpc::Compare>());
    }

    #[test]
    fn calls_of_disconnected_clients_are_audited() {
        let audit = Arc::new(AuditLog::default());
        drop(audit.begin(&client(), &Request::Put(put(b"a"))));
        let reported = lines(&audit);
        assert_eq!(
            (&reported[0]["key"], &reported[0]["outcome"]),
            (&json!("a"), &json!(ABANDONED_CALL_OUTCOME))
        );
    }

    #[test]
    fn dropped_audit_entries_are_counted() {
        let audit = Arc::new(AuditLog::default());
        for _ in 0..CALLS_MAX + 3 {
            audit.on_login(&client(), String::new(), Err("no"));
        }
        audit.close();
        let collected = audit.collect(Duration::ZERO);
        assert_eq!(
            (collected.records.len(), collected.dropped, collected.closed),
            (CALLS_MAX, 3, true)
        );
    }

    #[test]
    fn binary_keys_of_permissions_and_prefixes_are_base64() {
        let audit = Arc::new(AuditLog::default());
        let grant = rpc::AuthRoleGrantPermissionRequest {
            name: "r".to_owned(),
            perm: Some(fated_proto::authpb::Permission {
                perm_type: 0,
                key: "a".into(),
                range_end: vec![0xff].into(),
            }),
        };
        let revoke = rpc::AuthRoleRevokePermissionRequest {
            key: vec![0xff].into(),
            ..Default::default()
        };
        let prefixes = fated_proto::fated::inspect::PrefixesRequest {
            prefix: vec![0xff].into(),
            ..Default::default()
        };
        for request in [
            Request::Auth(AuthRequest::RoleGrantPermission(grant)),
            Request::Auth(AuthRequest::RoleRevokePermission(revoke)),
            Request::Prefixes(prefixes),
        ] {
            drop(audit.begin(&client(), &request));
        }
        let lines = lines(&audit);
        assert_eq!(
            ["role", "permission", "key", "range_end_base64"].map(|name| &lines[0][name]),
            ["r", "READ", "a", "/w=="]
        );
        assert_eq!(lines[1]["key_base64"], "/w==");
        assert_eq!(lines[1]["range_end"], "");
        assert_eq!(lines[2]["prefix_base64"], "/w==");
    }

    #[test]
    fn the_line_of_a_revoked_lease_has_the_revision() {
        let audit = Arc::new(AuditLog::default());
        let revoke = audit.begin(&client(), &Request::LeaseRevoke(Default::default()));
        let header = Some(rpc::ResponseHeader {
            revision: 7,
            ..Default::default()
        });
        let revoked = rpc::LeaseRevokeResponse { header };
        revoke.unwrap().end(&Ok(Response::LeaseRevoke(revoked)));
        assert_eq!(lines(&audit)[0]["revision"], 7);
    }

    #[test]
    fn lines_name_a_granted_lease_and_a_cleared_alarm() {
        let audit = Arc::new(AuditLog::default());
        let grant = audit.begin(&client(), &Request::LeaseGrant(Default::default()));
        let granted = rpc::LeaseGrantResponse {
            id: 0xab,
            ..Default::default()
        };
        grant.unwrap().end(&Ok(Response::LeaseGrant(granted)));
        let disarm = rpc::AlarmRequest {
            action: rpc::alarm_request::AlarmAction::Deactivate.into(),
            alarm: rpc::AlarmType::Corrupt.into(),
            member_id: 0xcd,
        };
        drop(audit.begin(&client(), &Request::Alarm(disarm)));
        let lines = lines(&audit);
        assert_eq!(lines[0]["lease"], "ab");
        assert_eq!(
            ["action", "alarm", "member"].map(|name| &lines[1][name]),
            ["DEACTIVATE", "CORRUPT", "cd"]
        );
    }
}
