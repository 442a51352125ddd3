//! Copies the leases of the old cluster to the new one under the same ids, and keeps them alive
//! while clients use the old cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use fated_client::Client;
use fated_core::kernel::ApiError;
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use crate::failure::Failure;

/// TTL in seconds for a lease that has expired before its TTL could be read. Its keys will be
/// deleted soon.
const EXPIRED_LEASE_TTL: i64 = 60;

/// Leases of both clusters.
pub struct LeaseMirror {
    from: Client,
    to: Client,
    /// Leases of the new cluster, with their TTL in seconds and the time of their last renewal.
    mirrored: BTreeMap<i64, (i64, Instant)>,
}

async fn list(client: &Client) -> Result<BTreeSet<i64>, Failure> {
    let response = client.call(LeaseLeasesRequest {}).await?;
    Ok(response.leases.into_iter().map(|lease| lease.id).collect())
}

async fn time_to_live(client: &Client, id: i64) -> Result<LeaseTimeToLiveResponse, Failure> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    Ok(client.call(request).await?)
}

impl LeaseMirror {
    /// Renews the leases of the new cluster, which may be about to expire.
    pub async fn load(from: &Client, to: &Client) -> Result<Self, Failure> {
        let mut leases = Self {
            from: from.clone(),
            to: to.clone(),
            mirrored: BTreeMap::new(),
        };
        leases
            .renew_leases(&Vec::from_iter(list(to).await?))
            .await?;
        Ok(leases)
    }

    /// Creates the lease of a key in the new cluster if it does not exist there.
    pub async fn ensure(&mut self, id: i64) -> Result<(), Failure> {
        if id == 0 || self.mirrored.contains_key(&id) {
            return Ok(());
        }
        let ttl = match time_to_live(&self.from, id).await?.granted_ttl {
            ttl if ttl <= 0 => EXPIRED_LEASE_TTL,
            ttl => ttl,
        };
        let request = LeaseGrantRequest { id, ttl };
        // The cutover cancels the replay, possibly between an earlier grant and its response.
        if let Err(status) = self.to.call(request).await
            && status.message() != ApiError::LeaseExist.text()
        {
            return Err(status.into());
        }
        self.mirrored.insert(id, (ttl, Instant::now()));
        Ok(())
    }

    /// Renews leases of which a third of the TTL has passed, so that leases expire only in the old
    /// cluster.
    pub async fn renew(&mut self) -> Result<(), Failure> {
        let is_due = |(ttl, at): &(i64, Instant)| {
            at.elapsed() >= Duration::from_secs(ttl.unsigned_abs()) / 3
        };
        let due: Vec<i64> = self
            .mirrored
            .iter()
            .filter(|(_, lease)| is_due(lease))
            .map(|(id, _)| *id)
            .collect();
        self.renew_leases(&due).await
    }

    async fn renew_leases(&mut self, due: &[i64]) -> Result<(), Failure> {
        if due.is_empty() {
            return Ok(());
        }
        loop {
            let token = self.to.token_number();
            match self.renew_once(due).await {
                Err(status) if self.to.reauthenticate(token, status.message()).await? => {}
                renewed => return Ok(renewed?),
            }
        }
    }

    async fn renew_once(&mut self, due: &[i64]) -> Result<(), Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        for id in due {
            let _ = requests.send(LeaseKeepAliveRequest { id: *id }); // the receiver is used below
        }
        drop(requests);
        let queue = UnboundedReceiverStream::new(queue);
        let mut responses = self.to.streaming(queue, false).await?;
        while let Some(LeaseKeepAliveResponse { id, ttl, .. }) = responses.message().await? {
            match ttl {
                ttl if ttl <= 0 => drop(self.mirrored.remove(&id)),
                ttl => drop(self.mirrored.insert(id, (ttl, Instant::now()))),
            }
        }
        Ok(())
    }

    /// Creates the remaining leases in the new cluster, revokes those that the old one no longer
    /// has, and renews all others.
    pub async fn reconcile(mut self) -> Result<(), Failure> {
        let old = list(&self.from).await?;
        for id in &old {
            self.ensure(*id).await?;
        }
        for id in list(&self.to).await?.difference(&old) {
            // An expired lease has no keys left. One with keys was not created by this command.
            if time_to_live(&self.to, *id).await?.keys.is_empty() {
                let request = LeaseRevokeRequest { id: *id };
                self.to.call(request).await?;
                self.mirrored.remove(id);
            }
        }
        let all: Vec<i64> = self.mirrored.keys().copied().collect();
        self.renew_leases(&all).await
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
            let mut leases = LeaseMirror::load(&client, &client).await.unwrap();
            leases.ensure(7).await.unwrap();
            assert!(leases.mirrored.contains_key(&7));
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
