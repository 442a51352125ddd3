//! Election service. The candidate with the oldest key is the leader, and the value of its key is
//! its proclamation.

use bytes::Bytes;
use fated_core::mutant;
use fated_proto::{
    etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse, range_request::SortOrder},
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
        ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
        election_server::Election,
    },
};
use tonic::{Code, Request as Incoming, Response as Outgoing, Status};

use super::{
    CoreService, GrpcResult, MessageSender, Stream,
    leader_loss::LeaderLoss,
    recipe::{self, RecipeClient},
    stream,
};
use crate::api::status;

const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER_GIVEN: &str = "\"leader\" field must be provided";

type LeaderSender = MessageSender<LeaderResponse>;

#[tonic::async_trait]
impl Election for CoreService {
    type ObserveStream = Stream<LeaderResponse>;

    async fn campaign(&self, incoming: Incoming<CampaignRequest>) -> GrpcResult<CampaignResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        campaign(&client, incoming.into_inner())
            .await
            .map(Outgoing::new)
    }

    async fn proclaim(&self, incoming: Incoming<ProclaimRequest>) -> GrpcResult<ProclaimResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        let ProclaimRequest { leader, value } = incoming.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER_GIVEN))?;
        let session = client.session(leader.lease).await?;
        let response = proclaim(&client, &leader.key, leader.rev, &value, session.lease).await?;
        session.keep();
        Ok(Outgoing::new(ProclaimResponse {
            header: response.header,
        }))
    }

    async fn leader(&self, incoming: Incoming<LeaderRequest>) -> GrpcResult<LeaderResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        let (header, leader) = leader(&client, &incoming.into_inner().name).await?;
        let kv = leader.ok_or_else(|| Status::unknown(NO_LEADER))?;
        Ok(Outgoing::new(LeaderResponse {
            header,
            kv: Some(kv),
        }))
    }

    async fn observe(&self, incoming: Incoming<LeaderRequest>) -> GrpcResult<Self::ObserveStream> {
        let credentials = self.cached_credentials(&incoming)?;
        let mut leader_loss = LeaderLoss::new(&self.handle, &credentials.current());
        let client = RecipeClient::new(self.handle.clone(), credentials);
        let name = incoming.into_inner().name;
        Ok(stream(move |leaders| async move {
            let observed = tokio::select! {
                error = leader_loss.error() => Err(status::from_error(error)),
                observed = observe(&client, &name, leaders) => observed,
            };
            match observed {
                // Reports only that this member cannot serve. etcd ends the stream without an error
                // for all other causes.
                Err(status)
                    if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition) =>
                {
                    Err(status)
                }
                Ok(()) | Err(_) => Ok(()),
            }
        }))
    }

    async fn resign(&self, incoming: Incoming<ResignRequest>) -> GrpcResult<ResignResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        let leader = incoming.into_inner().leader;
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER_GIVEN))?;
        // etcd grants a lease here if the request has none. The lease would never be used.
        let delete_txn = recipe::delete_txn(&leader.key, leader.rev);
        let response = client.txn(delete_txn).await?;
        Ok(Outgoing::new(ResignResponse {
            header: response.header,
        }))
    }
}

/// Waits until the key of the caller's lease is the oldest.
async fn campaign(
    client: &RecipeClient,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let session = client.session(lease).await?;
    let lease = session.lease;
    let prefix = recipe::prefix(&name);
    let key = recipe::lease_key(&prefix, lease);
    let _charge = recipe::charge(prefix.len() + key.len());
    let response = client
        .txn(TxnRequest {
            compare: vec![recipe::created_at(&key, 0)],
            success: vec![recipe::put(&key, &value, lease)],
            failure: vec![recipe::read(recipe::get(&key))],
        })
        .await?;
    let rev = recipe::create_revision(&response)?;
    let mut leads = false;
    if !response.succeeded {
        // The key is that of an earlier call. A failure must not end its leadership.
        let (_, oldest) = leader(client, &name).await?;
        leads = oldest.is_some_and(|kv| kv.create_revision == rev);
    }
    let cleanup = (!leads).then(|| client.delete_on_drop(&session, &key, rev));
    let before = recipe::first_read(&response.responses, 0);
    let has_other_value = before.is_some_and(|before| before.value != value);
    let header = response.header;
    // No limit counts the earlier value during the wait.
    drop(response);
    let wait = async {
        if has_other_value {
            proclaim(client, &key, rev, &value, lease).await?;
        }
        client.wait_for_predecessors(&prefix, rev - 1).await?;
        client.range(recipe::get(&key)).await
    };
    let waited = wait.await;
    let own = match cleanup {
        Some(cleanup) => cleanup.finish(waited).await?,
        None => waited?,
    };
    // The lease may have ended during the wait. etcd would report a leader without a key.
    // A key that was deleted and created again has a later position in the queue.
    let has_key = own.kvs.iter().any(|kv| kv.create_revision == rev);
    if !has_key && !mutant!("campaign-without-its-key") {
        return Err(Status::unknown(NOT_LEADER));
    }
    session.keep();
    Ok(CampaignResponse {
        header,
        leader: Some(LeaderKey {
            name,
            key,
            rev,
            lease,
        }),
    })
}

/// Sets a new value for the leader's key. Fails if the key no longer belongs to the leader.
async fn proclaim(
    client: &RecipeClient,
    key: &Bytes,
    rev: i64,
    value: &Bytes,
    lease: i64,
) -> Result<TxnResponse, Status> {
    let response = client
        .txn(TxnRequest {
            compare: vec![recipe::created_at(key, rev)],
            success: vec![recipe::put(key, value, lease)],
            failure: Vec::new(),
        })
        .await?;
    match response.succeeded {
        true => Ok(response),
        false => Err(Status::unknown(NOT_LEADER)),
    }
}

/// Returns the oldest key, if there is one, and the header of the response.
async fn leader(
    client: &RecipeClient,
    name: &Bytes,
) -> Result<(Option<ResponseHeader>, Option<KeyValue>), Status> {
    let prefix = recipe::prefix(name);
    let _charge = recipe::charge(2 * prefix.len());
    let request = recipe::by_creation(&prefix, SortOrder::Ascend);
    let response = client.scan(request).await?;
    Ok((response.header, response.kvs.into_iter().next()))
}

/// Sends the current leader and all later proclamations. Intermediate values may be skipped when
/// the leader changes, but never the latest one.
async fn observe(client: &RecipeClient, name: &Bytes, leaders: LeaderSender) -> Result<(), Status> {
    loop {
        let (mut header, kv) = leader(client, name).await?;
        let read_at = header.as_ref().map_or(0, |header| header.revision);
        let kv = match kv {
            Some(kv) => kv,
            None => match first_put(client, name, read_at).await? {
                Some((at, kv)) => {
                    header = at;
                    kv
                }
                None => continue,
            },
        };
        let key = kv.key.clone();
        let sent_revision = header.as_ref().map_or(0, |header| header.revision);
        let leader = LeaderResponse {
            header,
            kv: Some(kv),
        };
        if leaders.send(leader).await.is_err() {
            return Ok(());
        }
        let mut watch = client.watch(key, Bytes::new(), sent_revision + 1)?;
        'led: while let Some(response) = watch.next().await? {
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    break 'led;
                }
                let leader = LeaderResponse {
                    header: response.header,
                    kv: event.kv,
                };
                if leaders.send(leader).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

/// Waits for the first candidate. Returns `None` if the history was compacted and the state must be
/// read again.
async fn first_put(
    client: &RecipeClient,
    name: &Bytes,
    from: i64,
) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Status> {
    let prefix = recipe::prefix(name);
    let _charge = recipe::charge(2 * prefix.len());
    let mut watch = client.watch(prefix.clone(), recipe::prefix_end(&prefix), from)?;
    while let Some(response) = watch.next().await? {
        let is_put = |event: &fated_proto::mvccpb::Event| event.r#type() == EventType::Put;
        let put = response.events.into_iter().find(is_put);
        if let Some(kv) = put.and_then(|event| event.kv) {
            // The response may contain later events too. The watch that follows delivers them
            // again.
            let header = response.header.map(|header| ResponseHeader {
                revision: kv.mod_revision,
                ..header
            });
            return Ok(Some((header, kv)));
        }
    }
    Ok(None)
}
