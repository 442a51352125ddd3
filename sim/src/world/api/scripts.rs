//! Carries the calls of scripted clients and the streams of watchers over gRPC. Their own checks
//! then cover the API layer from end to end.

use std::{collections::BTreeMap, sync::Arc};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Event, Identity, Request, Response, StreamId, StreamItem,
    StreamRequest,
};
use fated_proto::etcdserverpb::{LeaseKeepAliveResponse, WatchResponse};
use tokio::sync::mpsc;

use super::{
    connection::{
        CallError, CallResult, ClientOutput, ClientSide, ConnectOptions, Connection, SLOW_PATH,
        TaskGuard, framed,
    },
    process::RECORDING_PORT,
};
use crate::{
    plan::{Plan, api::ApiPlan, draw},
    world::event::ClientReply,
};

/// Number of responses that a watcher takes from its stream before it has processed the first.
const UNPROCESSED_MAX: u64 = 4;

/// Returns true if the call of a scripted client passes through the API layer. The checks of the
/// other calls need the moment at which the core answers, or tokens that no client could present.
pub fn carries_call(plan: &Plan, client: usize, identity: &Identity, request: &Request) -> bool {
    (plan.api.as_ref()).is_some_and(|api| ApiPlan::contains(api.clients, client))
        && matches!(identity, Identity::Anonymous | Identity::Certificate(_))
        && matches!(request, fated_core::requests!(Kv | Lease))
        && !matches!(request, Request::RangeChunk(_))
}

/// Returns true if the streams of a watcher without a proxy pass through the API layer.
pub fn carries_watcher(plan: &Plan, watcher: usize) -> bool {
    (plan.api.as_ref()).is_some_and(|api| ApiPlan::contains(api.watchers, watcher))
}

/// Connections, calls and streams of the scripts.
#[derive(Default)]
pub(super) struct ScriptConnections {
    /// Shared connections by member, number and user.
    pool: BTreeMap<(usize, usize, Option<String>), Connection>,
    calls: BTreeMap<CallId, TaskGuard>,
    /// Dropping a sender closes its stream.
    streams: BTreeMap<StreamId, mpsc::UnboundedSender<Event>>,
}

impl ScriptConnections {
    /// Turns an event of a client into traffic. Must be called inside the runtime of the clients.
    pub fn on_event(
        &mut self,
        (clients, plan): (&Arc<ClientSide>, &Plan),
        (at, from): (usize, usize),
        event: Event,
    ) {
        let api = plan.api.as_ref().expect("the plan has an API layer");
        let side = Arc::clone(clients);
        match event {
            Event::Call {
                call,
                credentials,
                request,
            } => {
                let connection = self.connection(clients, api, (at, from), &credentials);
                let timeout = format!("{}m", plan.timeout_ms);
                let task = tokio::spawn(async move {
                    let mut headers = match call.get() % 4 {
                        0 => vec![SLOW_PATH],
                        1 => vec![("grpc-timeout", &*timeout)],
                        _ => Vec::new(),
                    };
                    headers.extend(credentials.require_leader.then_some(("hasleader", "true")));
                    let reply = match connection {
                        Ok(it) => to_reply(&it, send_call(&it, &headers, &request).await),
                        Err(_) => ClientReply::Refused,
                    };
                    side.emit(ClientOutput::Reply(call, reply));
                });
                self.calls.retain(|_, task| !task.0.is_finished());
                self.calls.insert(call, TaskGuard(task.abort_handle()));
            }
            Event::Cancel { call } => drop(self.calls.remove(&call)),
            Event::StreamOpened {
                stream,
                credentials,
            } => {
                let connection = self.connection(clients, api, (at, from), &credentials);
                let (sender, events) = mpsc::unbounded_channel();
                self.streams.retain(|_, sender| !sender.is_closed());
                self.streams.insert(stream, sender);
                tokio::spawn(async move {
                    // A watcher reacts to each end in the same way.
                    let _ = watch(&side, connection, stream, &credentials, events).await;
                    side.emit(ClientOutput::Stream(
                        stream,
                        StreamItem::End(ApiError::Stopped),
                    ));
                });
            }
            Event::StreamClosed { stream } => drop(self.streams.remove(&stream)),
            Event::StreamItem { stream, .. } | Event::StreamCredit { stream, .. } => {
                if let Some(sender) = self.streams.get(&stream) {
                    // The watcher may not yet have seen the end of its stream.
                    let _ = sender.send(event);
                }
            }
            other => unreachable!("no client sends {other:?}"),
        }
    }

    fn connection(
        &mut self,
        clients: &Arc<ClientSide>,
        plan: &ApiPlan,
        (member, number): (usize, usize),
        credentials: &Credentials,
    ) -> CallResult<Connection> {
        let user = match &credentials.identity {
            Identity::Certificate(name) => Some(&**name),
            Identity::Member => Some("root"),
            _ => None,
        };
        let key = (member, number % plan.connections, user.map(str::to_owned));
        let is_usable = |it: &&Connection| it.is_open() && !it.status().is_stopping;
        if let Some(connection) = self.pool.get(&key).filter(is_usable) {
            return Ok(connection.clone());
        }
        let options = ConnectOptions {
            member,
            window_bytes: u32::try_from(plan.window_bytes).expect("windows are small"),
            socket_bytes: draw::usize(plan.window_bytes),
            port: RECORDING_PORT,
            user,
        };
        let connection = Connection::open(clients, options)?;
        self.pool.insert(key, connection.clone());
        Ok(connection)
    }
}

async fn send_call(
    connection: &Connection,
    headers: &[(&str, &str)],
    request: &Request,
) -> CallResult<Response> {
    macro_rules! methods {
        ($($kind:ident $path:literal,)*) => {
            match request {
                $(Request::$kind(request) => {
                    let method = concat!("etcdserverpb.", $path);
                    connection.unary(method, headers, request).await.map(Response::$kind)
                })*
                other => unreachable!("the API layer does not carry {other:?}"),
            }
        };
    }
    methods! {
        Range "KV/Range",
        Put "KV/Put",
        DeleteRange "KV/DeleteRange",
        Txn "KV/Txn",
        Compact "KV/Compact",
        LeaseGrant "Lease/LeaseGrant",
        LeaseRevoke "Lease/LeaseRevoke",
        LeaseKeepAlive "Lease/LeaseKeepAlive",
        LeaseTimeToLive "Lease/LeaseTimeToLive",
        LeaseLeases "Lease/LeaseLeases",
    }
}

fn to_reply(connection: &Connection, result: CallResult<Response>) -> ClientReply {
    connection.count("api: call of a script ended");
    match result {
        Ok(Response::LeaseKeepAlive(LeaseKeepAliveResponse { ttl: 0, .. })) => {
            ClientReply::Reply(Err(ApiError::LeaseNotFound))
        }
        Ok(response) => ClientReply::Reply(Ok(response)),
        Err(CallError::Refused) => ClientReply::Refused,
        Err(CallError::Broken) => ClientReply::Lost,
        Err(CallError::Status(code, text)) => {
            let is_meant = |it: &&ApiError| it.text() == text && it.code() as i32 == code as i32;
            if let Some(error) = ApiError::ALL.iter().find(is_meant) {
                return ClientReply::Reply(Err(*error));
            }
            // A slow connection may lose its responses.
            if !text.contains("stopped reading") {
                connection.malformed(format!("an unknown error: {code:?} {text}"));
            }
            ClientReply::Lost
        }
    }
}

/// Runs one watch stream until either side ends it.
async fn watch(
    clients: &ClientSide,
    connection: CallResult<Connection>,
    stream: StreamId,
    credentials: &Credentials,
    mut events: mpsc::UnboundedReceiver<Event>,
) -> CallResult {
    let headers = [("hasleader", credentials.require_leader.to_string())];
    let headers = headers.each_ref().map(|(name, value)| (*name, &**value));
    let mut call = connection?.begin("etcdserverpb.Watch/Watch", &headers)?;
    let mut unprocessed = 0;
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Some(Event::StreamItem { item: StreamRequest::Watch(request), .. }) => {
                    call.send(framed(&request), false);
                }
                Some(_) => unprocessed -= 1,
                None => return Ok(()),
            },
            response = call.next::<WatchResponse>(), if unprocessed < UNPROCESSED_MAX => {
                let response = Box::new(response?.ok_or(CallError::Broken)?);
                unprocessed += 1;
                clients.emit(ClientOutput::Counter("api: response of a watch"));
                clients.emit(ClientOutput::Stream(stream, StreamItem::Watch { response, bytes: 1 }));
            }
        }
    }
}
