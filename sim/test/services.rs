//! Maps gRPC methods to calls and streams of the core.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use prost::Message;
use tonic::{Code, Status};

use crate::{
    channel::{Inbound, Outbound},
    recipes,
    rpc::MemberCaller,
};

/// Path of the watch method.
pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
/// Paths of the methods with a stream of responses.
pub(crate) const STREAMS: [&str; 3] = [WATCH, KEEP_ALIVE, OBSERVE];

/// Calls the core with one variant of `Request`, and unwraps the same variant of `Response`.
macro_rules! typed_call {
    ($caller:expr, $kind:ident, $request:expr) => {
        $caller
            .call(Request::$kind($request))
            .await
            .map(|response| {
                let Response::$kind(response) = response else {
                    unreachable!("a response has the type of its request");
                };
                response
            })
    };
}
pub(crate) use typed_call;

/// Returns the status with etcd's code and text.
pub(crate) fn to_status(error: ApiError) -> Status {
    Status::new(Code::from_i32(error.code() as i32), error.text())
}

/// Decodes a request message.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Serves one call until its end.
pub(crate) async fn serve(
    path: &str,
    caller: &MemberCaller,
    inbound: Inbound,
    outbound: &Outbound,
) -> Result<(), Status> {
    match path {
        WATCH => watch(caller, inbound, outbound).await,
        KEEP_ALIVE => until_leader_loss(caller, keep_alive(caller, inbound, outbound)).await,
        OBSERVE => {
            let request = decode(inbound.single().await?)?;
            match until_leader_loss(caller, recipes::observe(caller, request, outbound)).await {
                Err(status) if status.code() == Code::Unavailable => Err(status),
                // etcd ends this stream without an error for all other causes.
                Ok(()) | Err(_) => Ok(()),
            }
        }
        _ => {
            outbound
                .send(unary(path, caller, inbound.single().await?).await)
                .await;
            Ok(())
        }
    }
}

async fn unary(path: &str, caller: &MemberCaller, request: Bytes) -> Result<Vec<u8>, Status> {
    macro_rules! direct {
        ($kind:ident) => {{
            let response = typed_call!(caller, $kind, decode(request)?);
            Ok(response.map_err(to_status)?.encode_to_vec())
        }};
    }
    macro_rules! recipe {
        ($name:ident) => {
            Ok(recipes::$name(caller, decode(request)?)
                .await?
                .encode_to_vec())
        };
    }
    match path {
        "/etcdserverpb.KV/Range" => direct!(Range),
        "/etcdserverpb.KV/Put" => direct!(Put),
        "/etcdserverpb.KV/DeleteRange" => direct!(DeleteRange),
        "/etcdserverpb.KV/Txn" => direct!(Txn),
        "/etcdserverpb.KV/Compact" => direct!(Compact),
        "/etcdserverpb.Lease/LeaseGrant" => direct!(LeaseGrant),
        "/etcdserverpb.Lease/LeaseRevoke" => direct!(LeaseRevoke),
        "/etcdserverpb.Lease/LeaseTimeToLive" => direct!(LeaseTimeToLive),
        "/etcdserverpb.Lease/LeaseLeases" => direct!(LeaseLeases),
        "/etcdserverpb.Cluster/MemberList" => direct!(MemberList),
        "/etcdserverpb.Maintenance/Status" => direct!(Status),
        "/v3lockpb.Lock/Lock" => recipe!(lock),
        "/v3lockpb.Lock/Unlock" => recipe!(unlock),
        "/v3electionpb.Election/Campaign" => recipe!(campaign),
        "/v3electionpb.Election/Proclaim" => recipe!(proclaim),
        "/v3electionpb.Election/Leader" => recipe!(leader),
        "/v3electionpb.Election/Resign" => recipe!(resign),
        _ => Err(Status::unimplemented(format!(
            "the simulated cluster does not serve {path}; test this call with `fated chaos`"
        ))),
    }
}

async fn until_leader_loss(
    caller: &MemberCaller,
    stream: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    tokio::select! {
        biased;
        error = caller.leader_loss() => Err(to_status(error)),
        result = stream => result,
    }
}

async fn watch(
    caller: &MemberCaller,
    mut inbound: Inbound,
    outbound: &Outbound,
) -> Result<(), Status> {
    let mut stream = caller.open_stream();
    let id = stream.id;
    let requests = async {
        while let Some(request) = inbound.next().await? {
            caller.send(id, request);
        }
        // A client that has closed its sending side still receives events.
        std::future::pending().await
    };
    let responses = async {
        loop {
            let response = stream.next().await.map_err(to_status)?;
            outbound.send(Ok(response.encode_to_vec())).await;
        }
    };
    tokio::select! {
        biased;
        result = requests => result,
        result = responses => result,
    }
}

async fn keep_alive(
    caller: &MemberCaller,
    mut inbound: Inbound,
    outbound: &Outbound,
) -> Result<(), Status> {
    while let Some(request) = inbound.next::<LeaseKeepAliveRequest>().await? {
        let response = match typed_call!(caller, LeaseKeepAlive, request) {
            Err(ApiError::LeaseNotFound) => LeaseKeepAliveResponse {
                id: request.id,
                ..Default::default()
            },
            result => result.map_err(to_status)?,
        };
        outbound.send(Ok(response.encode_to_vec())).await;
    }
    Ok(())
}
