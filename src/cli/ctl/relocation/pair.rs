//! Verifies that the new cluster of a move is a copy of the old one.
//!
//! Invariant: the keys and the history of an unrelated cluster are not changed.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use fated_client::Client;
use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{
        AlarmMember, AlarmRequest, CompactionRequest, HashKvRequest, HashKvResponse, RangeRequest,
    },
    mvccpb::KeyValue,
};

use super::{RESTART_ADVICE, leases::LeaseMirror, position::ReplayProgress, revision};
use crate::{ctl::mirror::is_one_cluster, failure::Failure};

/// Number of keys that are compared before the new cluster is compacted.
const SAMPLE_KEYS: i64 = 500;
/// Number of keys in one response if values are compared. A value may have megabytes.
const PAGE_KEYS: i64 = 100;
/// Interval at which the old cluster is checked for a new compaction.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Clients of the old and the new cluster.
pub(super) struct ClusterPair {
    pub from: Client,
    pub to: Client,
}

/// Returns the alarms of the cluster. It rejects puts while it has one.
pub(super) async fn alarms(client: &Client) -> Result<Vec<AlarmMember>, Failure> {
    Ok(client.call(AlarmRequest::default()).await?.alarms)
}

async fn hash(client: &Client, revision: i64) -> Result<HashKvResponse, Failure> {
    Ok(client.call(HashKvRequest { revision }).await?)
}

/// Returns the first keys at a revision, with their revisions and versions.
async fn first_keys(client: &Client, revision: i64) -> Result<Vec<KeyValue>, Failure> {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        limit: SAMPLE_KEYS,
        revision,
        keys_only: true,
        ..Default::default()
    };
    let mut keys = client.call(request).await?.kvs;
    // Versions of etcd differ in whether they return the lease without the value.
    keys.iter_mut().for_each(|key| key.lease = 0);
    Ok(keys)
}

/// Returns true if the history before a revision is compacted.
async fn is_compacted_up_to(client: &Client, revision: i64) -> Result<bool, Failure> {
    let request = RangeRequest {
        key: "\0".into(),
        revision: revision - 1,
        count_only: true,
        ..Default::default()
    };
    match client.call(request).await {
        Ok(_) => Ok(false),
        Err(status) if status.message() == ApiError::Compacted.text() => Ok(true),
        Err(status) => Err(status.into()),
    }
}

impl ClusterPair {
    /// Verifies that the new cluster has the history of the old one. Returns its revision.
    pub async fn check_start(&self) -> Result<i64, Failure> {
        let start_revision = match revision(&self.to).await {
            Err(failure) if failure.reason() == ApiError::UserEmpty.text() => {
                return Err(failure.with_advice("log in to the new cluster with --dest-user"));
            }
            result => result?,
        };
        let newest = revision(&self.from).await?;
        let revisions =
            format!("the new cluster is at revision {start_revision} and the old one at {newest}");
        if start_revision > newest {
            return Err(Failure::error(format!(
                "{revisions}: it has writes that the old one lacks. The move is complete already, \
                 or --from and --to are exchanged, or it is another cluster"
            )));
        }
        if start_revision <= 1 && newest > 1 {
            let text = format!("{revisions}: it did not begin with a snapshot of the old one");
            return Err(Failure::error(text).with_advice(
                "stop it, remove its data, and run this command again for instructions",
            ));
        }
        if !alarms(&self.to).await?.is_empty() {
            return Err(Failure::error(
                "the new cluster has an alarm and rejects puts, as the old cluster of an earlier \
                 move does; check --from and --to, or clear it with fatedctl alarm disarm",
            ));
        }
        if is_one_cluster(&self.from, &self.to).await? {
            return Err(Failure::error("--from and --to are the same cluster"));
        }
        // The hashes may take longer than the TTL of a lease.
        let leases = LeaseMirror::load(&self.from, &self.to).await?;
        tokio::select! {
            failure = leases.keep_alive() => Err(failure),
            compared = self.compare(start_revision) => match compared {
                Err(failure) if failure.reason() == ApiError::Compacted.text() => {
                    let text = format!("{revisions}, which has compacted the history between them");
                    Err(Failure::error(text).with_advice(RESTART_ADVICE))
                }
                compared => compared.map(|_| start_revision),
            },
        }
    }

    /// Repeats the compactions of the old cluster. The history of the new one would otherwise grow
    /// until it exceeds the quota. A failed attempt is repeated after the interval.
    pub async fn follow_compactions(&self, progress: &ReplayProgress) -> Infallible {
        let mut repeated = 1;
        loop {
            tokio::time::sleep(COMPACTION_POLL_INTERVAL).await;
            let attempt = self.repeat_compaction(repeated, progress.written());
            repeated = attempt.await.unwrap_or(repeated);
        }
    }

    /// Compacts the new cluster at the compact revision of the old one, if that is above `repeated`
    /// and below `written`. Returns that revision, or else `repeated`.
    ///
    /// A compaction at `written` would store a hash that [`Self::compare`] cannot always use.
    async fn repeat_compaction(&self, repeated: i64, written: i64) -> Result<i64, Failure> {
        if !is_compacted_up_to(&self.from, repeated + 1).await? {
            return Ok(repeated);
        }
        let (mut low, mut high) = (repeated + 1, written);
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            match is_compacted_up_to(&self.from, middle).await? {
                true => low = middle,
                false => high = middle,
            }
        }
        // The old cluster may be compacted beyond the range, also since the search has begun.
        if low >= written || is_compacted_up_to(&self.from, low + 1).await? {
            return Ok(repeated);
        }
        if !is_compacted_up_to(&self.to, low).await? {
            let request = CompactionRequest {
                revision: low,
                physical: true,
            };
            self.to.call(request).await?;
        }
        Ok(low)
    }

    /// Verifies that the new cluster has no revision after the last one that was replayed.
    pub async fn check_end(&self, last: i64) -> Result<(), Failure> {
        match revision(&self.to).await? {
            found if found == last => Ok(()),
            found => Err(Failure::error(format!(
                "the new cluster is at revision {found} instead of {last}: a lease has expired \
                 there, or another client writes to it"
            ))),
        }
    }

    /// Compares both histories up to a revision. Returns the name of what was found equal.
    pub async fn compare(&self, revision: i64) -> Result<&'static str, Failure> {
        let old = hash(&self.from, revision).await?;
        let mut new = hash(&self.to, revision).await?;
        if new.compact_revision < old.compact_revision
            && first_keys(&self.from, revision).await? == first_keys(&self.to, revision).await?
        {
            let request = CompactionRequest {
                revision: old.compact_revision,
                physical: true,
            };
            self.to.call(request).await?;
            new = hash(&self.to, revision).await?;
        }
        if old.hash == new.hash {
            return Ok("hashes");
        }
        let compacted = new.compact_revision;
        // For the revision of a compaction, a member returns the hash that it has stored before
        // that compaction. A restored member lacks that hash.
        if compacted == revision
            && is_compacted_up_to(&self.from, revision).await?
            && self.have_equal_keys(revision).await?
        {
            return Ok("keys and values");
        }
        if compacted > old.compact_revision
            && first_keys(&self.from, revision).await? == first_keys(&self.to, revision).await?
        {
            return Err(Failure::error(format!(
                "the hashes cannot be compared, because only the new cluster is compacted up to \
                 revision {compacted}; start its members without automatic compaction, compact \
                 the old cluster up to that revision, and run this command again"
            )));
        }
        let text = format!(
            "the clusters differ at revision {revision}: hash {} of the old one, {} of the new one",
            old.hash, new.hash
        );
        Err(Failure::error(text).with_advice(RESTART_ADVICE))
    }

    /// Returns true if both clusters have the same keys, values and metadata at a revision.
    async fn have_equal_keys(&self, revision: i64) -> Result<bool, Failure> {
        let mut key = Bytes::from_static(b"\0");
        loop {
            let request = RangeRequest {
                key,
                range_end: "\0".into(),
                limit: PAGE_KEYS,
                revision,
                ..Default::default()
            };
            let old = self.from.call(request.clone()).await?.kvs;
            if old != self.to.call(request).await?.kvs {
                return Ok(false);
            }
            let Some(last) = old.last() else {
                return Ok(true);
            };
            key = [&last.key[..], b"\0"].concat().into();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use fated_client::ClientOptions;
    use fated_proto::etcdserverpb::{LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseStatus};
    use prost::Message;
    use tonic::Status;

    use super::*;
    use crate::ctl::mock::with_server;

    #[tokio::test]
    async fn leases_are_renewed_during_the_first_comparison() {
        let renewals = Arc::new(AtomicUsize::new(0));
        let respond = move |path: &str| match path.rsplit('/').next().unwrap() {
            "HashKV" if renewals.load(Relaxed) < 2 => Err(Status::unavailable("busy")),
            "LeaseLeases" => {
                let (header, leases) = (None, vec![LeaseStatus { id: 7 }]);
                Ok(LeaseLeasesResponse { header, leases }.encode_to_vec())
            }
            "LeaseKeepAlive" => {
                renewals.fetch_add(1, Relaxed);
                let (header, id, ttl) = (None, 7, 1);
                Ok(LeaseKeepAliveResponse { header, id, ttl }.encode_to_vec())
            }
            _ => Ok(Vec::new()),
        };
        let test = async |options: ClientOptions| {
            let [from, to] = [(); 2].map(|()| Client::connect_lazy(&options).unwrap());
            ClusterPair { from, to }.check_start().await.unwrap();
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
