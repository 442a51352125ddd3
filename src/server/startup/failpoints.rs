//! The gofail failpoints of etcd: around disk operations, before messages between members, and
//! between steps of the event loop.
//!
//! The core contains no failpoints. Its actions are visible in its events and effects, where the
//! terms take effect. So `panic` ends the process immediately before or after the same operation is
//! durable, sent or applied. `host::failpoint` names the builds that include this module.
//!
//! Invariant: the endpoint has its own thread, so it responds while a failpoint sleeps.

use std::{
    convert::Infallible,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use fated_core::{
    host::port::Host,
    kernel::{
        Bucket, DiskError, DiskErrorKind, DiskOp, DiskOutcome, Effect, Event, Instant, LinkOp,
        Request, StreamRequest, WallTime, WriteBatch,
    },
    node::wire::{self, ForwardedLeaseCall, SenderRole},
};
use fated_platform::failpoint::{NAMES, disable, enable, enable_all, hit, mark_in_use, status};
use fated_proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};

use crate::host::io_queues::{IoWorker, IoWorkers};

/// Maximum size of a request in bytes, with its header.
const REQUEST_BYTES_MAX: u64 = 64 * 1024;
const TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which etcd synchronizes watchers that lag behind.
const WATCHERS_INTERVAL: Duration = Duration::from_millis(100);

/// Enables the failpoints of the environment and opens the endpoint.
pub(crate) fn start() -> Result<(), String> {
    if let Ok(text) = std::env::var("GOFAIL_FAILPOINTS") {
        enable_all(&text).map_err(|reason| format!("fail to parse failpoint: {reason}"))?;
        mark_in_use();
    }
    let Ok(address) = std::env::var("GOFAIL_HTTP") else {
        return Ok(());
    };
    let listener = TcpListener::bind(&address)
        .map_err(|error| format!("cannot listen on GOFAIL_HTTP={address}: {error}"))?;
    mark_in_use();
    let thread = thread::Builder::new().name("failpoints".to_owned());
    thread
        .spawn(move || serve(&listener))
        .map_err(|error| format!("cannot start the failpoint endpoint: {error}"))?;
    Ok(())
}

fn serve(listener: &TcpListener) -> Infallible {
    loop {
        match listener.accept() {
            // Errors of a connection affect only its client.
            Ok((socket, _)) => drop(serve_connection(socket)),
            Err(_) => thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// Serves one request and closes the connection.
fn serve_connection(socket: TcpStream) -> std::io::Result<()> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    let mut writer = socket.try_clone()?;
    let mut reader = BufReader::new(socket.take(REQUEST_BYTES_MAX));
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let mut words = line.split_whitespace();
    let method = words.next().unwrap_or_default().to_owned();
    let path = words.next().unwrap_or_default().to_owned();
    let mut length = 0;
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header)? == 0 || header.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    let (code, text) = respond(&method, &path, &body);
    let reason = match code {
        200 => "OK",
        204 => "No Content",
        404 => "Not Found",
        405 => "Method Not Allowed",
        _ => "Bad Request",
    };
    let length = match code {
        204 => String::new(),
        _ => format!("Content-Length: {}\r\n", text.len()),
    };
    write!(
        writer,
        "HTTP/1.1 {code} {reason}\r\nContent-Type: text/plain; charset=utf-8\r\n{length}\
         Connection: close\r\n\r\n{text}"
    )?;
    writer.flush()
}

fn respond(method: &str, path: &str, body: &str) -> (u16, String) {
    let Some(name) = path.strip_prefix('/') else {
        return (400, "malformed request URI\n".to_owned());
    };
    match method {
        "PUT" => {
            let set = match name {
                "failpoints" => enable_all(body.trim()).is_ok(),
                name => enable(name, body.trim()).is_ok(),
            };
            match set {
                true => (204, String::new()),
                false => (400, format!("failed to set failpoint {name}\n")),
            }
        }
        "GET" if name.is_empty() => {
            let lines = NAMES.iter().map(|name| {
                let set = status(name).map(|(terms, _)| terms);
                format!("{name}={}\n", set.unwrap_or_default())
            });
            (200, lines.collect())
        }
        "GET" => {
            let counted = name.strip_suffix("/count");
            match (status(counted.unwrap_or(name)), counted) {
                (Ok((_, count)), Some(_)) => (200, count.to_string()),
                (Ok((terms, _)), None) => (200, format!("{terms}\n")),
                (Err(reason), _) => (404, format!("failed to GET: {reason}\n")),
            }
        }
        "DELETE" => match disable(name) {
            Ok(()) => (204, String::new()),
            Err(reason) => (400, format!("failed to delete failpoint {reason}\n")),
        },
        _ => (405, "Method not allowed\n".to_owned()),
    }
}

/// Wraps the workers so that their operations trigger failpoints.
pub(crate) fn io_queues(set: IoWorkers) -> IoWorkers {
    let wrap = |inner| {
        let defragmentation = false;
        Box::new(FailpointWorker {
            inner,
            defragmentation,
        }) as Box<dyn IoWorker>
    };
    IoWorkers {
        wal: wrap(set.wal),
        keep: wrap(set.keep),
        backend: wrap(set.backend),
        snapshot: wrap(set.snapshot),
    }
}

struct FailpointWorker {
    inner: Box<dyn IoWorker>,
    /// Whether the first part of a defragmentation is complete. Its failpoints are triggered once,
    /// although it takes several operations.
    defragmentation: bool,
}

impl IoWorker for FailpointWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let (before, after) = disk_failpoints(&op);
        for name in before {
            hit(name);
        }
        let is_defragment = matches!(op, DiskOp::Defragment { .. });
        if is_defragment && !self.defragmentation {
            hit("defragBeforeCopy");
            for name in ["defragOpenFileError", "defragdbFail"] {
                if let Some(message) = hit(name) {
                    return Err(DiskError::new(DiskErrorKind::Full, message));
                }
            }
        }
        let replaces_store = is_defragment || matches!(op, DiskOp::StageInstall { .. });
        let result = self.inner.run(op);
        if replaces_store {
            self.defragmentation = matches!(result, Ok(DiskOutcome::Defragmentation));
        }
        let outcome = result?;
        for name in after {
            hit(name);
        }
        Ok(outcome)
    }

    /// Returns a worker without failpoints, because reads have none.
    fn read_worker(&self) -> Option<Box<dyn IoWorker>> {
        self.inner.read_worker()
    }
}

type FailpointNames = (Vec<&'static str>, Vec<&'static str>);

fn disk_failpoints(op: &DiskOp) -> FailpointNames {
    match op {
        DiskOp::WalWrite { .. } => (
            vec!["raftBeforeSave"],
            vec!["raftAfterSave", "raftBeforeAdvance"],
        ),
        DiskOp::WalRemove { .. } => (vec![], vec!["raftAfterWALRelease"]),
        DiskOp::Commit { batch } => commit_failpoints(batch),
        DiskOp::StageSeal { .. } => (
            vec!["raftBeforeSaveSnap"],
            vec!["raftBeforeWALSaveSnaphot", "raftAfterSaveSnap"],
        ),
        DiskOp::StageInstall { .. } => (
            vec!["raftBeforeApplySnap", "applyBeforeOpenSnapshot"],
            vec!["applyAfterOpenSnapshot", "raftAfterApplySnap"],
        ),
        DiskOp::WalPrepare { .. }
        | DiskOp::SnapshotOpen { .. }
        | DiskOp::SnapshotRead { .. }
        | DiskOp::SnapshotClose { .. }
        | DiskOp::RemoveReplaced
        | DiskOp::Defragment { .. }
        | DiskOp::StageOpen { .. }
        | DiskOp::StageWrite { .. }
        | DiskOp::StageDrop { .. }
        | DiskOp::Read { .. } => (vec![], vec![]),
    }
}

/// Returns the failpoints before and after a commit. The keys of the batch show its purpose: the
/// records of a compaction, or removed revisions.
fn commit_failpoints(batch: &WriteBatch) -> FailpointNames {
    let mut before = vec![
        "beforeWritebackBuf",
        "afterWritebackBuf",
        "commitBeforePreCommitHook",
        "commitAfterPreCommitHook",
    ];
    let mut after = vec!["afterCommit", "beforeStartDBTxn", "afterStartDBTxn"];
    let has_meta_key = |key: &[u8]| batch.get(Bucket::Meta, key).is_some();
    if has_meta_key(b"scheduledCompactRev") {
        before.push("compactBeforeCommitScheduledCompact");
        after.push("compactAfterCommitScheduledCompact");
    }
    let revisions = batch.writes.get(&Bucket::Key);
    if revisions.is_some_and(|writes| writes.removals() > 0) {
        before.extend([
            "compactAfterAcquiredBatchTxLock",
            "compactBeforeCommitBatch",
        ]);
        after.push("compactAfterCommitBatch");
    }
    if has_meta_key(b"finishedCompactRev") {
        before.push("compactBeforeSetFinishedCompact");
        after.push("compactAfterSetFinishedCompact");
    }
    before.push("beforeCommit");
    (before, after)
}

/// Host whose events and effects trigger failpoints.
pub(crate) struct FailpointHost<'a, H> {
    inner: &'a mut H,
    /// Time at which the failpoints for watchers were last triggered.
    watchers_at: Instant,
    /// Whether a change of the members is about to be applied.
    conf_change_pending: bool,
}

impl<'a, H: Host> FailpointHost<'a, H> {
    /// Wraps a host.
    pub fn new(inner: &'a mut H) -> Self {
        hit("beforePublishing");
        let watchers_at = inner.now();
        Self {
            inner,
            watchers_at,
            // The log may contain changes that are applied again.
            conf_change_pending: true,
        }
    }

    fn on_event(&mut self, event: &Event) {
        match event {
            Event::DiskDone { .. } => {
                hit("beforeApplyOneEntryNormal");
                if std::mem::take(&mut self.conf_change_pending) {
                    hit("beforeApplyOneConfChange");
                }
            }
            Event::Call { request, .. } => {
                if matches!(request, Request::LeaseTimeToLive(_)) {
                    hit("beforeLookupWhenLeaseTimeToLive");
                }
                if matches!(request, Request::RangeChunk(_)) {
                    hit("beforeRangeStreamChunk");
                }
                self.conf_change_pending |= matches!(
                    request,
                    Request::MemberAdd(_)
                        | Request::MemberRemove(_)
                        | Request::MemberUpdate(_)
                        | Request::MemberPromote(_)
                );
            }
            Event::Frame { bytes, .. } => {
                self.conf_change_pending |= wire::carries_conf_change(bytes);
                match wire::forwarded_lease_call(bytes) {
                    Some(ForwardedLeaseCall::KeepAlive) => {
                        hit("beforeServeHTTPLeaseRenew");
                    }
                    Some(ForwardedLeaseCall::TimeToLive) => {
                        hit("beforeLookupWhenForwardLeaseTimeToLive");
                    }
                    None => {}
                }
            }
            Event::StreamItem {
                item: StreamRequest::Watch(request),
                ..
            } if is_progress_request(request) => {
                hit("beforeProgressIfSync");
            }
            Event::StreamItem { .. }
            | Event::Cancel { .. }
            | Event::StreamOpened { .. }
            | Event::StreamCredit { .. }
            | Event::StreamClosed { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::LinkDown { .. }
            | Event::Signal(_) => {}
        }
    }
}

impl<H: Host> Host for FailpointHost<'_, H> {
    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn wall(&self) -> WallTime {
        self.inner.wall()
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<Event>) {
        let first = events.len();
        self.inner.wait(until, events).await;
        for event in &events[first..] {
            self.on_event(event);
        }
        if self.now().since(self.watchers_at) >= WATCHERS_INTERVAL {
            hit("beforeSyncWatchers");
            hit("beforeMoveVictims");
            self.watchers_at = self.now();
        }
    }

    fn execute(&mut self, effect: Effect) {
        match &effect {
            Effect::Link(LinkOp::Send { bytes, .. }) => match wire::sender_role(bytes) {
                SenderRole::Heartbeat => {
                    hit("raftBeforeLeaderSend");
                    if hit("raftDropHeartbeat").is_some() {
                        return;
                    }
                }
                SenderRole::Leader => {
                    hit("raftBeforeLeaderSend");
                }
                SenderRole::Follower => {
                    hit("raftBeforeFollowerSend");
                }
                SenderRole::Other => {}
            },
            Effect::Stream { .. } => {
                hit("beforeSendWatchResponse");
            }
            Effect::Disk { .. }
            | Effect::Link(LinkOp::Dial { .. } | LinkOp::Close { .. })
            | Effect::Reply { .. }
            | Effect::Log(_)
            | Effect::Ready
            | Effect::Halt(_) => {}
        }
        self.inner.execute(effect);
    }
}

fn is_progress_request(request: &WatchRequest) -> bool {
    matches!(
        request.request_union,
        Some(RequestUnion::ProgressRequest(_))
    )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn round_trip(address: std::net::SocketAddr, request: &str) -> String {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        socket.read_to_string(&mut text).unwrap();
        text
    }

    /// Covers the requests of etcd's own tests: list, set, read, count and delete.
    #[test]
    fn the_endpoint_implements_the_gofail_protocol() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || serve(&listener));
        let all = round_trip(address, "GET / HTTP/1.1\r\n\r\n");
        assert!(all.starts_with("HTTP/1.1 200 "));
        assert!(NAMES.iter().all(|name| all.contains(&format!("\n{name}="))));
        let put = |name: &str, terms: &str| {
            let length = terms.len();
            let request =
                format!("PUT /{name} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{terms}");
            round_trip(address, &request)
        };
        assert!(put("beforeMoveVictims", "1*return(\"x\")").starts_with("HTTP/1.1 204 "));
        assert!(put("noSuchPlace", "panic").starts_with("HTTP/1.1 400 "));
        assert!(put("beforeMoveVictims", "explode").starts_with("HTTP/1.1 400 "));
        assert_eq!(hit("beforeMoveVictims").as_deref(), Some("x"));
        assert_eq!(hit("beforeMoveVictims"), None);
        let set = round_trip(address, "GET /beforeMoveVictims HTTP/1.1\r\n\r\n");
        assert!(set.ends_with("\r\n\r\n1*return(\"x\")\n"), "{set}");
        let count = round_trip(address, "GET /beforeMoveVictims/count HTTP/1.1\r\n\r\n");
        assert!(count.ends_with("\r\n\r\n1"), "{count}");
        let delete = "DELETE /beforeMoveVictims HTTP/1.1\r\n\r\n";
        assert!(round_trip(address, delete).starts_with("HTTP/1.1 204 "));
        assert!(round_trip(address, delete).starts_with("HTTP/1.1 400 "));
        let gone = round_trip(address, "GET /beforeMoveVictims HTTP/1.1\r\n\r\n");
        assert!(gone.starts_with("HTTP/1.1 404 "));
        assert!(put("failpoints", "beforeMoveVictims=off;walAfterSync=1*off").contains(" 204 "));
        assert!(disable("beforeMoveVictims").is_ok() && disable("walAfterSync").is_ok());
        assert!(round_trip(address, "POST / HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 405 "));
    }

    #[test]
    fn every_place_around_a_disk_operation_has_a_name() {
        let mut batch = WriteBatch::default();
        for name in [&b"scheduledCompactRev"[..], b"finishedCompactRev"] {
            batch.put(Bucket::Meta, Bytes::from_static(name), Bytes::new());
        }
        batch.delete(Bucket::Key, Bytes::from_static(b"r"));
        let (before, after) = commit_failpoints(&batch);
        assert_eq!((before.len(), after.len()), (9, 6));
        assert!(before.iter().chain(&after).all(|name| NAMES.contains(name)));
        let plain = commit_failpoints(&WriteBatch::default());
        assert_eq!((plain.0.len(), plain.1.len()), (5, 3));
        let id = fated_core::kernel::SnapshotId::new(1);
        let (before, after) = disk_failpoints(&DiskOp::StageInstall { id });
        assert!(before.iter().chain(&after).all(|name| NAMES.contains(name)));
    }
}
