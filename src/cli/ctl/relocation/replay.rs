//! Writes the revisions of one cluster to another, under the same numbers.
//!
//! Each revision becomes one transaction, and several are in flight at a time. A transaction takes
//! effect only if the previous revision exists and the first of its keys is unchanged. If a
//! response is lost or the order changes, transactions without effect are sent again. A revision
//! that only deletes keys cannot be detected by a comparison, so the next transaction waits for its
//! response.
//!
//! A key that is created and deleted looks unchanged. Transactions are therefore repeated only once
//! the leader has applied all that it received before. One that reaches it even later can take
//! effect twice, and the move then fails because of the additional revision.

use std::{collections::VecDeque, rc::Rc, time::Duration};

use bytes::Bytes;
use fated_client::Client;
use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::{Event, event::EventType},
};
use futures_util::{
    StreamExt,
    stream::{BoxStream, FuturesOrdered},
};
use prost::Message;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

use super::{
    RESTART_ADVICE,
    leases::LeaseMirror,
    operations,
    outage::{RETRY_DELAY, may_retry, retry},
    position::ReplayProgress,
};
use crate::{
    ctl::resumable_watch::{ResumableWatch, cancel_reason},
    failure::Failure,
};

/// Maximum number of transactions in flight.
pub const WINDOW_MAX: usize = 64;
/// Minimum time between two transactions in flight after a failure. etcd often reorders requests
/// that arrive together, which makes transactions fail. One at a time, each would wait for a sync.
const SEND_GAP: Duration = Duration::from_millis(1);
/// Number of successful transactions after which `SEND_GAP` ends, because the failure may have had
/// another cause. A failure wastes up to `WINDOW_MAX` transactions.
const SPACED_TRANSACTIONS: usize = 2_000;
/// Number and size of pending revisions from which no more events are read from the old cluster.
/// The last watch response is added as a whole, and can exceed both.
const PENDING_MAX: usize = 10_000;
const PENDING_BYTES_MAX: usize = 256 << 20;

/// A revision with its events.
#[derive(Clone, Debug)]
struct PendingRevision {
    revision: i64,
    events: Vec<Event>,
}

/// Replays the revisions of the old cluster in the new one.
pub struct Replay {
    to: Client,
    events: BoxStream<'static, Result<WatchResponse, Status>>,
    leases: LeaseMirror,
    progress: Rc<ReplayProgress>,
    /// Revisions without a confirmation by the new cluster, in order.
    pending: VecDeque<PendingRevision>,
    /// Encoded size of the events in `pending`.
    pending_bytes: usize,
    /// Number of steps in flight.
    sent: usize,
    /// Number of successful transactions since the last failure. `None` before the first failure.
    successes: Option<usize>,
}

impl PendingRevision {
    /// Returns a put whose key shows that the transaction has taken effect. `None` if the revision
    /// only deletes keys.
    fn first_put(&self) -> Option<&Event> {
        self.events
            .iter()
            .find(|event| event.r#type() == EventType::Put)
    }
}

impl Replay {
    /// Creates a replay that starts after the revision `written`, which both clusters have.
    pub fn new(from: &Client, to: &Client, leases: LeaseMirror, written: i64) -> Self {
        let create = WatchCreateRequest {
            key: b"\0"[..].into(),
            range_end: b"\0"[..].into(),
            start_revision: written + 1,
            prev_kv: true,
            ..Default::default()
        };
        Self {
            to: to.clone(),
            events: ResumableWatch::new(from, create, true).into_stream(),
            leases,
            progress: Rc::new(ReplayProgress::new(written)),
            pending: VecDeque::new(),
            pending_bytes: 0,
            sent: 0,
            successes: None,
        }
    }

    /// Returns a handle to read the progress.
    pub fn progress(&self) -> Rc<ReplayProgress> {
        Rc::clone(&self.progress)
    }

    /// Replays revisions until an error occurs.
    pub async fn run(mut self) -> Failure {
        let leases = self.leases.clone();
        tokio::select! {
            Err(failure) = self.replay_until_error() => failure,
            failure = leases.keep_alive() => failure,
        }
    }

    async fn replay_until_error(&mut self) -> Result<std::convert::Infallible, Failure> {
        let mut responses = FuturesOrdered::new();
        let mut gap_ends_at = Instant::now();
        self.sync_progress().await?;
        loop {
            let mut waits_for_gap = false;
            while self.sent < self.pending.len().min(self.window()) {
                if self.needs_gap() && Instant::now() < gap_ends_at {
                    waits_for_gap = true;
                    break;
                }
                let before = match self.sent {
                    0 => None,
                    sent => match self.pending[sent - 1].first_put() {
                        Some(first_put) => Some(first_put),
                        None => break,
                    },
                };
                let step = &self.pending[self.sent];
                for event in &step.events {
                    self.leases
                        .ensure(event.kv.as_ref().map_or(0, |kv| kv.lease))
                        .await?;
                }
                let request = transaction(step, before);
                let to = self.to.clone();
                responses.push_back(async move { to.call(request).await });
                self.sent += 1;
                gap_ends_at = Instant::now() + SEND_GAP;
            }
            tokio::select! {
                () = sleep_until(gap_ends_at), if waits_for_gap => {}
                Some(response) = responses.next() => {
                    let response = match response {
                        Err(status) if is_too_large(&status) => {
                            while responses.next().await.is_some() {}
                            self.sent = 0;
                            self.write_large_revision().await
                        }
                        response => response,
                    };
                    let was_lost = response.is_err();
                    if !self.on_response(response)? {
                        // The transactions after a failed one fail, too.
                        while responses.next().await.is_some() {}
                        if was_lost {
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                        self.sync_progress().await?;
                    }
                }
                Some(response) = self.events.next(), if self.has_room() => {
                    let response = response?;
                    if response.canceled {
                        let reason = cancel_reason(&response);
                        let text = format!("the old cluster ended the watch: {reason}");
                        return Err(Failure::error(text).with_advice(RESTART_ADVICE));
                    }
                    self.add(response.events);
                }
            }
        }
    }

    /// Writes the first step as the end of a lease, or with ranges in place of single deletions.
    /// No transaction may be in flight.
    async fn write_large_revision(&self) -> Result<TxnResponse, Status> {
        let step = &self.pending[0];
        if let Some(revoked) = self.leases.revoke_ended(&step.events).await? {
            return Ok(TxnResponse {
                header: revoked.header,
                succeeded: true,
                responses: Vec::new(),
            });
        }
        let request = TxnRequest {
            compare: Vec::from_iter(step.events.first().map(unchanged_since)),
            success: operations::with_ranges(&self.to, &step.events, step.revision - 1).await?,
            failure: Vec::new(),
        };
        self.to.call(request).await
    }

    /// Returns the number of transactions that may be in flight. The first one after a failure is
    /// sent alone, so that a second failure shows a difference between the clusters.
    fn window(&self) -> usize {
        match self.successes {
            Some(0) => 1,
            Some(_) | None => WINDOW_MAX,
        }
    }

    /// Returns true if the next transaction must wait for `SEND_GAP` after the previous one.
    fn needs_gap(&self) -> bool {
        let has_failed_recently = self.successes.is_some_and(|it| it < SPACED_TRANSACTIONS);
        self.sent > 0 && has_failed_recently
    }

    /// Returns true if more events may be read from the old cluster.
    fn has_room(&self) -> bool {
        self.pending.len() < PENDING_MAX && self.pending_bytes < PENDING_BYTES_MAX
    }

    /// Groups events by revision and appends them to the steps.
    fn add(&mut self, events: Vec<Event>) {
        for event in events.into_iter().filter(|it| self.progress.admit(it)) {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            self.pending_bytes += event.encoded_len();
            match self.pending.back_mut() {
                Some(last) if last.revision == revision => last.events.push(event),
                Some(_) | None => self.pending.push_back(PendingRevision {
                    revision,
                    events: vec![event],
                }),
            }
        }
    }

    /// Handles a response. Returns true if the first step has taken effect.
    fn on_response(&mut self, response: Result<TxnResponse, Status>) -> Result<bool, Failure> {
        let was_alone = self.window() == 1;
        // Each early return is a failure.
        let successes = self.successes.replace(0);
        let response = match response {
            Ok(response) => response,
            Err(status) if may_retry(&status) => return Ok(false),
            Err(status) => return Err(txn_failure(&status)),
        };
        let revision = response.header.map_or(0, |header| header.revision);
        let step = self.pending.front().map_or(0, |step| step.revision);
        // Without other transactions in flight, only a different key fails the comparison.
        if !response.succeeded && was_alone && revision + 1 == step {
            let text = format!("the clusters differ at revision {revision}");
            return Err(Failure::error(text).with_advice(RESTART_ADVICE));
        } else if !response.succeeded {
            return Ok(false);
        }
        if revision != step {
            return Err(concurrent_writer(revision, step));
        }
        self.confirm_first();
        self.successes = successes.map(|count| count + 1);
        Ok(true)
    }

    /// Removes the first step and updates the progress.
    fn confirm_first(&mut self) {
        if let Some(step) = self.pending.pop_front() {
            self.pending_bytes -= step.events.iter().map(Event::encoded_len).sum::<usize>();
            self.sent = self.sent.saturating_sub(1);
            self.progress.on_written(step.revision);
        }
    }

    /// Removes the steps that the new cluster already has, according to its revision.
    async fn sync_progress(&mut self) -> Result<(), Failure> {
        self.sent = 0;
        let response = retry(|| self.to.call(write_without_effect())).await?;
        let current_revision = response.header.map_or(0, |header| header.revision);
        while self
            .pending
            .front()
            .is_some_and(|step| step.revision <= current_revision)
        {
            self.confirm_first();
        }
        match current_revision > self.progress.written() {
            true => Err(concurrent_writer(current_revision, self.progress.written())),
            false => Ok(()),
        }
    }
}

fn concurrent_writer(found: i64, expected: i64) -> Failure {
    let text = format!(
        "the new cluster is at revision {found}, where {expected} was written last: another client \
         writes to it"
    );
    Failure::error(text).with_advice("keep clients away from it until the cutover, and start again")
}

/// Returns true for the codes with which the client or a server rejects the size of a request. A
/// key that is both put and deleted causes one of them, too.
fn is_too_large(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::ResourceExhausted
    ) && !may_retry(status)
}

fn txn_failure(status: &Status) -> Failure {
    let failure = Failure::from(status.clone());
    let text = status.message();
    let flag = if text.ends_with("too many operations in txn request") {
        "--max-txn-ops"
    } else if text == ApiError::RequestTooLarge.text() || text.contains("message larger than max") {
        "--max-request-bytes"
    } else if text == ApiError::NoSpace.text() {
        "--quota-backend-bytes, clear their alarm"
    } else {
        return failure;
    };
    failure.with_advice(format!(
        "start the members of the new cluster with a larger {flag}, and run this again"
    ))
}

fn transaction(step: &PendingRevision, before: Option<&Event>) -> TxnRequest {
    let compare = before
        .map(put_applied)
        .into_iter()
        .chain(step.events.first().map(unchanged_since));
    TxnRequest {
        compare: compare.collect(),
        success: step.events.iter().map(operations::single).collect(),
        failure: Vec::new(),
    }
}

/// Returns a transaction that changes nothing. Unlike a read, it waits for the writes that are in
/// the leader's log and not committed yet.
fn write_without_effect() -> TxnRequest {
    let key = Bytes::from_static(b"\0");
    let never = compare_mod_revision(&key, CompareResult::Less, 0);
    let deletion = Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        ..Default::default()
    });
    TxnRequest {
        compare: vec![never],
        success: vec![deletion.into()],
        failure: Vec::new(),
    }
}

fn compare_mod_revision(key: &Bytes, result: CompareResult, revision: i64) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        range_end: Bytes::new(),
    }
}

/// Returns the condition that a put has taken effect.
fn put_applied(put: &Event) -> Compare {
    let pair = put.kv.clone().unwrap_or_default();
    compare_mod_revision(&pair.key, CompareResult::Equal, pair.mod_revision)
}

/// Returns the condition that a key is unchanged since before an event.
fn unchanged_since(event: &Event) -> Compare {
    let pair = event.kv.clone().unwrap_or_default();
    let is_new = event.r#type() == EventType::Put && pair.create_revision == pair.mod_revision;
    match &event.prev_kv {
        Some(before) => compare_mod_revision(&pair.key, CompareResult::Equal, before.mod_revision),
        None if is_new => compare_mod_revision(&pair.key, CompareResult::Equal, 0),
        // The previous state of the key is compacted.
        None => compare_mod_revision(&pair.key, CompareResult::Less, pair.mod_revision),
    }
}

#[cfg(test)]
mod tests {
    use fated_client::ClientOptions;
    use fated_proto::mvccpb::KeyValue;

    use super::*;
    use crate::ctl::mock::with_server;

    fn event(kind: EventType, key: &'static str, revision: i64, before: i64) -> Event {
        let pair = |revision| KeyValue {
            key: key.into(),
            mod_revision: revision,
            create_revision: if before == 0 { revision } else { 1 },
            ..Default::default()
        };
        Event {
            r#type: kind.into(),
            kv: Some(pair(revision)),
            prev_kv: (before > 0).then(|| pair(before)),
        }
    }

    #[test]
    fn replay_txns_compare_the_previous_state() {
        let (put, delete) = (EventType::Put, EventType::Delete);
        let step = PendingRevision {
            revision: 6,
            events: vec![event(delete, "b", 6, 3), event(put, "c", 6, 0)],
        };
        assert_eq!(step.first_put(), Some(&step.events[1]));
        let request = transaction(&step, Some(&event(put, "a", 5, 0)));
        assert_eq!(request.success.len(), 2);
        let equal =
            |key: &'static str, at| compare_mod_revision(&key.into(), CompareResult::Equal, at);
        assert_eq!(request.compare, [equal("a", 5), equal("b", 3)]);
        assert_eq!(unchanged_since(&event(put, "c", 6, 0)), equal("c", 0));
        // A comparison cannot detect a revision that only deletes keys.
        let deletes = PendingRevision {
            revision: 7,
            events: vec![event(delete, "b", 7, 6)],
        };
        assert_eq!(deletes.first_put(), None);
    }

    #[tokio::test]
    async fn a_comparison_that_cannot_succeed_ends_the_replay() {
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let leases = LeaseMirror::load(&client, &client).await.unwrap();
            let mut replay = Replay::new(&client, &client, leases, 0);
            replay.add(vec![event(EventType::Put, "k", 1, 0)]);
            let reason = replay.run().await.reason();
            assert_eq!(reason, "the clusters differ at revision 0");
        };
        with_server(Duration::ZERO, |_: &str| Ok(Vec::new()), test).await;
    }

    /// Goal: after a failure, transactions overlap again, but do not arrive together for a while.
    #[tokio::test]
    async fn transactions_are_spaced_after_a_failure() {
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let leases = LeaseMirror::load(&client, &client).await.unwrap();
            let mut replay = Replay::new(&client, &client, leases, 0);
            let mut confirm = |revision, succeeded| {
                replay.add(vec![event(EventType::Put, "k", revision, 0)]);
                let mut response = TxnResponse::default();
                response.header.get_or_insert_default().revision = revision;
                response.succeeded = succeeded;
                assert_eq!(replay.on_response(Ok(response)).unwrap(), succeeded);
                replay.sent = 1;
                (replay.window(), replay.needs_gap())
            };
            assert_eq!(confirm(1, true), (WINDOW_MAX, false));
            assert_eq!(confirm(2, false), (1, true));
            let last = 1 + i64::try_from(SPACED_TRANSACTIONS).unwrap();
            for revision in 2..last {
                assert_eq!(confirm(revision, true), (WINDOW_MAX, true));
            }
            assert_eq!(confirm(last, true), (WINDOW_MAX, false));
        };
        with_server(Duration::ZERO, |_: &str| Ok(Vec::new()), test).await;
    }

    #[tokio::test]
    async fn pending_revisions_are_limited_by_their_size() {
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let leases = LeaseMirror::load(&client, &client).await.unwrap();
            let mut replay = Replay::new(&client, &client, leases, 1);
            let value = Bytes::from(vec![0_u8; PENDING_BYTES_MAX / 64]);
            for revision in 2..2 + 64 {
                assert!(replay.has_room());
                let mut put = event(EventType::Put, "k", revision, 0);
                put.kv.as_mut().unwrap().value = value.clone();
                replay.add(vec![put]);
            }
            assert!(!replay.has_room());
            replay.confirm_first();
            assert!(replay.has_room());
        };
        with_server(Duration::ZERO, |_: &str| Ok(Vec::new()), test).await;
    }
}
