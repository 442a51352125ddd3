//! Fills the journal of a backup from a watch on all keys.
//!
//! Each event becomes the record that the server has stored for it, under the same revision. A
//! watch reports no leases: one is read when a key is first attached to it, and deleted with the
//! next revision after the server's list lacks it.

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
        LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, ResponseHeader,
        WatchCreateRequest,
    },
    fated::record::EtcdLease,
    mvccpb::{Event, KeyValue, event::EventType},
};
use fated_server::host::clock::Clock;
use prost::Message;
use tonic::Status;

use crate::{
    ctl::{
        endpoint::reject_namespace,
        resumable_watch::{ResumableWatch, cancel_reason},
    },
    failure::Failure,
};

/// Time between two checks of the revision and the leases of the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the watch waits for one of the other calls, and pauses after an error.
const CALL_TIME_MAX: Duration = Duration::from_secs(2);

type WallClock = fn() -> WallTime;

/// Returns the header of a linearizable read.
pub(super) async fn current_header(client: &Client) -> Result<ResponseHeader, Status> {
    let request = RangeRequest {
        key: b"\0"[..].into(),
        count_only: true,
        ..Default::default()
    };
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
    /// Compact revision that has kept a watch from repeating the last revision.
    compacted: i64,
    /// Leases that were read for a key.
    saved_leases: BTreeSet<i64>,
    /// Leases that the backup may have, from this journal or from a snapshot.
    known_leases: BTreeSet<i64>,
}

impl ChangeFeed {
    /// Starts the journal at the current revision.
    pub async fn start(client: &Client, journal: &Journal) -> Result<Self, Failure> {
        let header = current_header(client).await?;
        reject_namespace(client).await?;
        let mut feed = Self {
            client: client.clone(),
            writer: journal.writer(Clock::wall),
            cluster: header.cluster_id,
            revision: 0,
            last_event: None,
            compacted: 0,
            saved_leases: BTreeSet::new(),
            known_leases: BTreeSet::new(),
        };
        feed.restart_at(header.revision);
        Ok(feed)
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
        (self.revision, self.last_event, self.compacted) = (revision, None, 0);
        self.saved_leases.clear();
        (self.writer).on_state(LogIndex::new(revision.cast_unsigned()), 0, revision);
    }

    /// Runs one watch. Returns when another one is needed, with a revision if the journal must
    /// start anew there.
    async fn watch(&mut self) -> Result<Option<i64>, Failure> {
        let create = WatchCreateRequest {
            key: b"\0"[..].into(),
            range_end: b"\0"[..].into(),
            start_revision: self.revision.max(self.compacted),
            ..Default::default()
        };
        let mut watch = ResumableWatch::new(&self.client, create, true).with_repetition();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let response = tokio::select! {
                response = watch.next() => response,
                _ = checks.tick() => match self.check().await? {
                    None => continue,
                    set_back => return Ok(set_back),
                },
            };
            let response = match response {
                Err(status) if status.message() == "etcdserver: no leader" => return Ok(None),
                response => response?,
            };
            self.check_cluster(response.header.unwrap_or_default())?;
            if response.compact_revision == self.revision + 1 {
                self.compacted = response.compact_revision;
                return Ok(None);
            }
            if response.compact_revision != 0 {
                let header = limited(current_header(&self.client)).await;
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

    /// Notes the leases that have ended. Returns the revision of the cluster if it was set back.
    async fn check(&mut self) -> Result<Option<i64>, Failure> {
        let Some(header) = limited(current_header(&self.client)).await else {
            return Ok(None);
        };
        self.check_cluster(header)?;
        if header.revision < self.revision {
            return Ok(Some(header.revision));
        }
        if let Some(list) = limited(self.client.call(LeaseLeasesRequest {})).await {
            let current = list.leases.iter().map(|lease| lease.id).collect();
            let before = mem::replace(&mut self.known_leases, current);
            for id in before.difference(&self.known_leases) {
                self.saved_leases.remove(id);
                self.writer.on_write(Bucket::Lease, &id.to_be_bytes(), None);
            }
        }
        Ok(None)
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
                self.save_lease(pair.lease).await;
            }
            (self.writer).on_write(Bucket::Key, &key, Some(&pair.encode_to_vec()));
        }
        self.revision = revision;
        (self.writer).on_entry(LogIndex::new(revision.cast_unsigned()), 0);
        Ok(())
    }

    /// Adds a lease. A restore substitutes one that has ended already, or that cannot be read.
    async fn save_lease(&mut self, id: i64) {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let Some(response) = limited(self.client.call(request)).await else {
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

/// Returns the response of a call, or `None` if it fails or takes too long.
async fn limited<T>(call: impl Future<Output = Result<T, Status>>) -> Option<T> {
    tokio::time::timeout(CALL_TIME_MAX, call).await.ok()?.ok()
}
