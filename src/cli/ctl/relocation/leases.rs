//! Copies the leases of the old cluster to the new one under the same ids, and keeps them alive
//! while clients use the old cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use fated_client::{Client, normalize_status};
use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        RangeRequest,
    },
    mvccpb::Event,
};
use futures_util::{TryFutureExt, TryStreamExt, stream};
use tonic::Status;

use super::{
    operations::{are_ordered_deletions, key},
    outage::retry,
};
use crate::failure::Failure;

/// TTL in seconds for a lease that has expired before its TTL could be read. Its keys will be
/// deleted soon.
const EXPIRED_LEASE_TTL: i64 = 60;
/// Interval at which leases are checked for a due renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of leases that are created or revoked at a time, so that they share writes of the log.
const CONCURRENT_LEASES: usize = 64;

/// Leases of the new cluster, with their TTL in seconds and the time of their last renewal.
type MirroredLeases = BTreeMap<i64, (i64, Instant)>;

/// Leases of both clusters. Clones share them.
#[derive(Clone)]
pub struct LeaseMirror {
    from: Client,
    to: Client,
    mirrored: Arc<Mutex<MirroredLeases>>,
}

/// Ids of the leases of both clusters. The new one was listed first.
pub struct LeaseLists {
    new: BTreeSet<i64>,
    old: BTreeSet<i64>,
}

async fn list(client: &Client) -> Result<BTreeSet<i64>, Failure> {
    let response = retry(|| client.call(LeaseLeasesRequest {})).await?;
    Ok(response.leases.into_iter().map(|lease| lease.id).collect())
}

async fn time_to_live(client: &Client, id: i64) -> Result<LeaseTimeToLiveResponse, Status> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    retry(|| client.call(request)).await
}

impl LeaseMirror {
    /// Renews the leases of the new cluster, which may be about to expire.
    pub async fn load(from: &Client, to: &Client) -> Result<Self, Failure> {
        let leases = Self {
            from: from.clone(),
            to: to.clone(),
            mirrored: Arc::default(),
        };
        leases
            .renew_leases(&Vec::from_iter(list(to).await?))
            .await?;
        Ok(leases)
    }

    /// Creates the lease of a key in the new cluster if it does not exist there.
    pub async fn ensure(&self, id: i64) -> Result<(), Failure> {
        if id == 0 || self.mirrored().contains_key(&id) {
            return Ok(());
        }
        let ttl = match time_to_live(&self.from, id).await?.granted_ttl {
            ttl if ttl <= 0 => EXPIRED_LEASE_TTL,
            ttl => ttl,
        };
        let request = LeaseGrantRequest { id, ttl };
        // An earlier grant may have taken effect without a response.
        if let Err(status) = retry(|| self.to.call(request)).await
            && status.message() != ApiError::LeaseExist.text()
        {
            return Err(status.into());
        }
        self.mirrored().insert(id, (ttl, Instant::now()));
        Ok(())
    }

    /// Revokes a lease in the new cluster if it has ended in the old one, and if that causes
    /// exactly these events. Otherwise returns `None`.
    pub async fn revoke_ended(
        &self,
        events: &[Event],
    ) -> Result<Option<LeaseRevokeResponse>, Status> {
        if events.len() < 2 || !events.is_sorted_by(are_ordered_deletions) {
            return Ok(None);
        }
        // An event lacks the previous state of its key if that is compacted.
        let first = RangeRequest {
            key: key(&events[0]).to_vec().into(),
            ..Default::default()
        };
        let id = self
            .to
            .call(first)
            .await?
            .kvs
            .pop()
            .map_or(0, |pair| pair.lease);
        if id == 0 || time_to_live(&self.from, id).await?.granted_ttl > 0 {
            return Ok(None);
        }
        let mut keys = time_to_live(&self.to, id).await?.keys;
        keys.sort_unstable();
        if !keys.iter().eq(events.iter().map(key)) {
            return Ok(None);
        }
        // If the keys were deleted before the lease ended, a later put may need it again.
        self.mirrored().remove(&id);
        self.to.call(LeaseRevokeRequest { id }).await.map(Some)
    }

    /// Renews leases until an error occurs, so that they expire only in the old cluster.
    pub async fn keep_alive(&self) -> Failure {
        loop {
            if let Err(failure) = self.renew().await {
                return failure;
            }
            tokio::time::sleep(RENEWAL_INTERVAL).await;
        }
    }

    /// Renews leases of which a third of the TTL has passed.
    async fn renew(&self) -> Result<(), Failure> {
        let is_due = |(ttl, at): &(i64, Instant)| {
            at.elapsed() >= Duration::from_secs(ttl.unsigned_abs()) / 3
        };
        let due: Vec<i64> = self
            .mirrored()
            .iter()
            .filter(|(_, lease)| is_due(lease))
            .map(|(id, _)| *id)
            .collect();
        self.renew_leases(&due).await
    }

    async fn renew_leases(&self, due: &[i64]) -> Result<(), Failure> {
        if due.is_empty() {
            return Ok(());
        }
        loop {
            let token = self.to.token_number();
            match retry(|| self.renew_once(due).map_err(normalize_status)).await {
                Err(status) if self.to.reauthenticate(token, status.message()).await? => {}
                renewed => return Ok(renewed?),
            }
        }
    }

    async fn renew_once(&self, due: &[i64]) -> Result<(), Status> {
        let requests = Vec::from_iter(due.iter().map(|id| LeaseKeepAliveRequest { id: *id }));
        let mut responses = self.to.streaming(stream::iter(requests), false).await?;
        while let Some(LeaseKeepAliveResponse { id, ttl, .. }) = responses.message().await? {
            match ttl {
                ttl if ttl <= 0 => drop(self.mirrored().remove(&id)),
                ttl => drop(self.mirrored().insert(id, (ttl, Instant::now()))),
            }
        }
        Ok(())
    }

    /// Lists the leases of both clusters.
    pub async fn lists(&self) -> Result<LeaseLists, Failure> {
        let new = list(&self.to).await?;
        let old = list(&self.from).await?;
        Ok(LeaseLists { new, old })
    }

    /// Creates the remaining leases in the new cluster, revokes those that the old one no longer
    /// has, and renews all others. No revision from before the lists may be replayed afterwards.
    pub async fn reconcile(&self, LeaseLists { new, old }: LeaseLists) -> Result<(), Failure> {
        stream::iter(old.difference(&new).map(Ok))
            .try_for_each_concurrent(CONCURRENT_LEASES, |id| self.ensure(*id))
            .await?;
        stream::iter(new.difference(&old).map(Ok))
            .try_for_each_concurrent(CONCURRENT_LEASES, |id| self.revoke_unused(*id))
            .await?;
        self.renew_leases(&Vec::from_iter(old)).await
    }

    async fn revoke_unused(&self, id: i64) -> Result<(), Failure> {
        // An expired lease has no keys left. One with keys was not created by this command.
        if time_to_live(&self.to, id).await?.keys.is_empty() {
            if let Err(status) = retry(|| self.to.call(LeaseRevokeRequest { id })).await
                && status.message() != ApiError::LeaseNotFound.text()
            {
                return Err(status.into());
            }
            self.mirrored().remove(&id);
        }
        Ok(())
    }

    fn mirrored(&self) -> MutexGuard<'_, MirroredLeases> {
        self.mirrored.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use fated_client::ClientOptions;

    use super::*;
    use crate::ctl::mock::with_server;

    #[tokio::test]
    async fn the_lease_of_a_cancelled_grant_is_mirrored() {
        let respond = |path: &str| match path.ends_with("/LeaseGrant") {
            true => Err(Status::failed_precondition(ApiError::LeaseExist.text())),
            false => Ok(Vec::new()),
        };
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let leases = LeaseMirror::load(&client, &client).await.unwrap();
            leases.ensure(7).await.unwrap();
            assert!(leases.mirrored().contains_key(&7));
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
