//! Fills the journal of a backup from a watch on all keys.
//!
//! Each event becomes the record that the server has stored for it, under the same revision. A
//! watch reports no leases: one is read when a key is first attached to it, and deleted with the
//! next revision after the server's list lacks it. The list may be long, so a task of its own
//! reads it.

use std::{collections::BTreeSet, mem, time::Duration};

use fated_backup::{Journal, JournalWriter};
use fated_client::Client;
use fated_core::{
    backend::{Bucket, WriteObserver},
    kernel::{LogIndex, WallTime},
    lease,
};
use fated_proto::{
    etcdserverpb::{
        LeaseLeasesRequest, LeaseTimeToLiveRequest, ResponseHeader, WatchCreateRequest,
    },
    fated::record::EtcdLease,
    mvccpb::{Event, KeyValue, event::EventType},
};
use fated_server::host::clock::Clock;
use futures_util::StreamExt;
use prost::Message;
use tokio::{task::JoinSet, time::Instant};
use tonic::Status;

use crate::{
    ctl::{
        endpoint::reject_namespace,
        range::count_request,
        resumable_watch::{ResumableWatch, cancel_reason},
    },
    failure::Failure,
};

/// Time between two checks of the revision and the leases of the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the watch waits for one of the other calls, and pauses after an error.
const CALL_TIME_MAX: Duration = Duration::from_secs(2);
/// Time for the read of the revision after a compaction. No change arrives until it succeeds, so
/// the limit must suffice for a slow cluster.
const RESTART_TIME_MAX: Duration = Duration::from_secs(60);
/// Time after which a list of the leases is requested again. It suffices for 30 MB at 50 kB/s.
const LIST_TIME_MAX: Duration = Duration::from_secs(600);
/// Pause after a list, as a multiple of its duration. It leaves most of a slow link to the watch.
const LIST_PAUSE_FACTOR: u32 = 4;

type WallClock = fn() -> WallTime;

/// Returns the header of a linearizable read.
pub(super) async fn current_header(client: &Client) -> Result<ResponseHeader, Status> {
    let request = count_request("\0".into());
    Ok(client.call(request).await?.header.unwrap_or_default())
}

/// Converts the events of a cluster into entries of a journal.
pub(super) struct ChangeFeed {
    client: Client,
    writer: JournalWriter<WallClock>,
    cluster: u64,
    /// Last revision in the journal.
    revision: i64,
    /// Last event of that revision, once the watch has returned it.
    last_event: Option<Event>,
    /// Leases that were read for a key.
    saved_leases: BTreeSet<i64>,
    /// Leases that the backup may have, from this journal or from a snapshot.
    known_leases: BTreeSet<i64>,
    /// Leases of keys whose read has failed, or was put off after a failure. Each check reads them.
    unread_leases: BTreeSet<i64>,
    /// Whether a check has read such a lease since the last revision. Only the next revision or a
    /// snapshot adds it to the backup.
    has_late_lease: bool,
    /// The running request for the list of the leases, if any.
    listing: JoinSet<Option<BTreeSet<i64>>>,
    /// Leases that were known at that request, and to which no key was attached since. The list
    /// may lack any other lease because it is older.
    removable_leases: BTreeSet<i64>,
}

impl ChangeFeed {
    /// Starts the journal at the current revision.
    pub async fn start(client: &Client, journal: &Journal) -> Result<Self, Failure> {
        let header = current_header(client).await?;
        reject_namespace(client).await?;
        Ok(Self::new(client, journal, header))
    }

    fn new(client: &Client, journal: &Journal, header: ResponseHeader) -> Self {
        let mut feed = Self {
            client: client.clone(),
            writer: journal.writer(Clock::wall),
            cluster: header.cluster_id,
            revision: 0,
            last_event: None,
            saved_leases: BTreeSet::new(),
            known_leases: BTreeSet::new(),
            unread_leases: BTreeSet::new(),
            has_late_lease: false,
            listing: JoinSet::new(),
            removable_leases: BTreeSet::new(),
        };
        feed.restart_at(header.revision);
        feed
    }

    /// Fills the journal until it starts anew, because the cluster may have another history, or
    /// until an error occurs that no repetition resolves.
    pub async fn run(&mut self) -> Result<(), Failure> {
        loop {
            if let Some(revision) = self.watch().await? {
                self.restart_at(revision);
                return Ok(());
            }
            tokio::time::sleep(CALL_TIME_MAX / 4).await;
        }
    }

    /// Empties the journal. The uploader bridges the distance with a snapshot.
    fn restart_at(&mut self, revision: i64) {
        (self.revision, self.last_event) = (revision, None);
        self.saved_leases.clear();
        self.listing = JoinSet::new();
        (self.writer).on_state(LogIndex::new(revision.cast_unsigned()), 0, revision);
    }

    /// Runs one watch. Returns when another one is needed, with a revision if the journal must
    /// start anew there.
    async fn watch(&mut self) -> Result<Option<i64>, Failure> {
        let create = WatchCreateRequest {
            key: b"\0"[..].into(),
            range_end: b"\0"[..].into(),
            start_revision: self.revision,
            ..Default::default()
        };
        let watch = ResumableWatch::new(&self.client, create, false).with_repetition();
        let mut responses = watch.into_stream();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let response = tokio::select! {
                Some(response) = responses.next() => response,
                Some(Ok(Some(current))) = self.listing.join_next() => {
                    self.remove_ended_leases(current);
                    continue;
                }
                _ = checks.tick() => match self.check().await? {
                    None => continue,
                    set_back => return Ok(set_back),
                },
            };
            let response = response?;
            self.check_cluster(response.header.unwrap_or_default())?;
            // The compacted revision may be the next one, but older etcd removes its deletions.
            if response.compact_revision != 0 {
                let header = limited(RESTART_TIME_MAX, current_header(&self.client)).await;
                return Ok(header.map(|header| header.revision));
            }
            if response.canceled {
                let reason = cancel_reason(&response);
                return Err(Failure::error(format!(
                    "the server ended the watch: {reason}"
                )));
            }
            let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for events in
                (response.events).chunk_by(|left, right| revision(left) == revision(right))
            {
                let last = events.last().cloned();
                if revision(&events[0]) != self.revision {
                    self.add(revision(&events[0]), events).await?;
                } else if self.last_event.is_some() && self.last_event != last {
                    return Ok(Some(self.revision));
                }
                self.last_event = last;
            }
        }
    }

    fn check_cluster(&self, header: ResponseHeader) -> Result<(), Failure> {
        match header.cluster_id {
            id if id == self.cluster || id == 0 => Ok(()),
            id => Err(Failure::error(format!(
                "the endpoints now belong to cluster {id:x}, not {:x}; start the backup again",
                self.cluster
            ))),
        }
    }

    /// Updates the leases. Returns the revision of the cluster if it was set back.
    async fn check(&mut self) -> Result<Option<i64>, Failure> {
        let Some(header) = limited(CALL_TIME_MAX, current_header(&self.client)).await else {
            return Ok(None);
        };
        self.check_cluster(header)?;
        if header.revision < self.revision {
            return Ok(Some(header.revision));
        }
        if mem::take(&mut self.has_late_lease) {
            self.writer.request_snapshot();
        }
        while let Some(id) = self.unread_leases.pop_first() {
            self.save_lease(id).await;
            if self.unread_leases.contains(&id) {
                break;
            }
            self.has_late_lease = true;
        }
        if self.listing.is_empty() {
            self.removable_leases.clone_from(&self.known_leases);
            self.listing.spawn(list_leases(self.client.clone()));
        }
        Ok(None)
    }

    fn remove_ended_leases(&mut self, current: BTreeSet<i64>) {
        for id in mem::take(&mut self.removable_leases).difference(&current) {
            self.saved_leases.remove(id);
            self.known_leases.remove(id);
            self.writer.on_write(Bucket::Lease, &id.to_be_bytes(), None);
        }
        self.known_leases.extend(current);
    }

    /// Adds the events of one revision.
    async fn add(&mut self, revision: i64, events: &[Event]) -> Result<(), Failure> {
        if revision != self.revision + 1 {
            let text = format!(
                "the watch continues with revision {revision} after {}",
                self.revision
            );
            let advice =
                "a backup needs all keys: connect to the members, not to a proxy with a namespace";
            return Err(Failure::error(text).with_advice(advice));
        }
        for (position, event) in (0_u64..).zip(events) {
            let mut pair = event.kv.clone().unwrap_or_default();
            let mut key = [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat();
            if event.r#type() == EventType::Delete {
                key.push(b't');
                pair = KeyValue {
                    key: pair.key,
                    ..KeyValue::default()
                };
            } else if pair.lease != 0 && !self.saved_leases.contains(&pair.lease) {
                if self.unread_leases.is_empty() {
                    self.save_lease(pair.lease).await;
                } else {
                    // A timeout for each key would let the watch fall behind without limit.
                    self.unread_leases.insert(pair.lease);
                }
            }
            self.removable_leases.remove(&pair.lease);
            (self.writer).on_write(Bucket::Key, &key, Some(&pair.encode_to_vec()));
        }
        (self.revision, self.has_late_lease) = (revision, false);
        (self.writer).on_entry(LogIndex::new(revision.cast_unsigned()), 0);
        Ok(())
    }

    /// Adds a lease. A restore substitutes one that has ended already, or that cannot be read.
    async fn save_lease(&mut self, id: i64) {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let Some(response) = limited(CALL_TIME_MAX, self.client.call(request)).await else {
            self.unread_leases.insert(id);
            return;
        };
        self.saved_leases.insert(id);
        self.known_leases.insert(id);
        let (key, ttl) = (id.to_be_bytes(), response.granted_ttl);
        let stored = EtcdLease {
            id,
            ttl,
            remaining_ttl: 0,
        };
        if let Some((_, record)) =
            lease::from_etcd(&key, &stored.encode_to_vec()).filter(|_| ttl > 0)
        {
            self.writer.on_write(Bucket::Lease, &key, Some(&record));
        }
    }
}

/// Returns the ids of all leases, or `None` if the call fails. Pauses after the call,
/// because no other list is requested while this task runs.
async fn list_leases(client: Client) -> Option<BTreeSet<i64>> {
    let (started_at, call) = (Instant::now(), client.call(LeaseLeasesRequest {}));
    let list = limited(LIST_TIME_MAX, call).await?;
    tokio::time::sleep(started_at.elapsed() * LIST_PAUSE_FACTOR).await;
    Some(list.leases.iter().map(|lease| lease.id).collect())
}

/// Returns the response of a call, or `None` if it fails or takes too long.
async fn limited<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Option<T> {
    tokio::time::timeout(limit, call).await.ok()?.ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use fated_client::ClientOptions;
    use fated_proto::etcdserverpb::WatchResponse;

    use super::*;
    use crate::ctl::mock::with_server;

    /// Goal: after a failed read of a lease, no key waits for another one. The listener is silent.
    #[tokio::test]
    async fn keys_do_not_wait_for_leases_after_a_failed_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::connect_lazy(&ClientOptions::new([endpoint])).unwrap();
        let journal = Journal::new(Journal::BYTES_MAX);
        let mut feed = ChangeFeed::new(&client, &journal, ResponseHeader::default());
        feed.unread_leases.insert(1);
        let events = [1, 2].map(|lease| Event {
            kv: Some(KeyValue {
                lease,
                ..KeyValue::default()
            }),
            ..Event::default()
        });
        let added = tokio::time::timeout(Duration::ZERO, feed.add(1, &events)).await;
        assert!(matches!(added, Ok(Ok(()))));
        assert_eq!(feed.unread_leases, BTreeSet::from([1, 2]));
    }

    /// Goal: a compaction of the next revision, whose deletions may be gone, restarts the journal.
    #[tokio::test]
    async fn a_compacted_revision_is_not_read_from_the_history() {
        let header = |revision| ResponseHeader {
            revision,
            ..ResponseHeader::default()
        };
        let respond = move |path: &str| {
            // The responses to all other calls have the header in the same field.
            let mut response = WatchResponse {
                header: Some(header(9)),
                ..WatchResponse::default()
            };
            if path.ends_with("/Watch") {
                (response.canceled, response.compact_revision) = (true, 3);
            }
            Ok(response.encode_to_vec())
        };
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let journal = Journal::new(Journal::BYTES_MAX);
            let mut feed = ChangeFeed::new(&client, &journal, header(2));
            assert_eq!(feed.watch().await.ok(), Some(Some(9)));
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
