//! The in-memory gRPC channel of a client.
//!
//! Each call selects a member and is served by a task of its own. The task ends with the call,
//! when a fault resets the call, or when the cancellation by the client has reached the member.
//!
//! Invariant: every call takes simulated time, so that a loop of retries cannot stop the clock.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use etcd_client::{Channel, Client};
use fated_core::kernel::{Credentials, limits};
use fated_sim_engine::draw;
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{
    Status, Streaming,
    body::Body,
    codec::{DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder},
};
use tower::{BoxError, service_fn, util::BoxCloneSyncService};

use crate::{
    ClientOptions, FaultKind, FaultTarget,
    rpc::MemberCaller,
    services,
    world::{ProcessId, SharedWorld, World},
};

/// Number of unread responses of a stream above which the member's flow control takes effect.
const RESPONSES_MAX: usize = 64;
/// Size limit of a request message. As in etcd, it exceeds the limit of the store by 512 KiB.
const MESSAGE_BYTES_MAX: usize = limits::REQUEST_BYTES_MAX + 512 * 1024;

/// A call in progress. Dropping it resets the call.
pub(crate) struct OpenRpc {
    pub member: usize,
    pub is_watch: bool,
    _reset: oneshot::Sender<()>,
}

impl World {
    /// Ends the selected calls with the status `Unavailable`.
    pub fn reset_rpcs(&mut self, selected: impl Fn(&OpenRpc) -> bool) {
        self.rpcs.retain(|_, rpc| !selected(rpc));
    }

    fn select_process(&mut self, only: Option<usize>) -> Option<ProcessId> {
        let ready = self
            .processes
            .iter()
            .flatten()
            .filter(|process| process.ready);
        let ids = ready.map(|process| process.id);
        let ids: Vec<_> = ids
            .filter(|id| only.is_none_or(|only| id.member == only))
            .collect();
        (!ids.is_empty()).then(|| ids[draw::index(ids.len(), &mut self.entropy)])
    }
}

/// Returns a client whose calls go to the simulated members.
pub(crate) async fn connect(world: SharedWorld, name: &str, options: ClientOptions) -> Client {
    let link = Arc::new(ClientLink {
        world,
        name: name.into(),
        options,
    });
    let service = service_fn(move |request| {
        let limit = link.options.timeout.unwrap_or(Duration::MAX);
        let response = timeout(limit, Arc::clone(&link).call(request));
        async move {
            let response = response
                .await
                .unwrap_or_else(|_| Err(Status::cancelled("Timeout expired")));
            Ok::<_, BoxError>(response.unwrap_or_else(Status::into_http))
        }
    });
    let client = Client::from_channel(Channel::Custom(BoxCloneSyncService::new(service)), None);
    client
        .await
        .expect("a client without a user makes no call when it is created")
}

/// The network between one client and the members.
struct ClientLink {
    world: SharedWorld,
    name: Arc<str>,
    options: ClientOptions,
}

impl ClientLink {
    /// Waits for the time that one message takes in either direction.
    async fn transfer(&self) {
        let latency = self.world.lock().latency();
        sleep(Duration::from_millis(latency)).await;
        let target = FaultTarget::Client(self.name.to_string());
        while self
            .world
            .lock()
            .faults
            .is_active(FaultKind::CutOff, &target)
        {
            let on_end = Arc::clone(&self.world.lock().faults.on_end);
            on_end.notified().await;
        }
    }

    async fn call(
        self: Arc<Self>,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        self.transfer().await;
        let is_stream = services::STREAMS.contains(&request.uri().path());
        let mut responses = self.accept(request)?;
        // The headers of a unary call arrive with its response, so the timeout covers both.
        let first = if is_stream {
            None
        } else {
            responses.recv().await
        };
        let messages = tokio_stream::iter(first).chain(ReceiverStream::new(responses));
        let body = EncodeBody::new_server(RawCodec, messages, None, Default::default(), None);
        Ok(http::Response::new(Body::new(body)))
    }

    /// Starts the task that serves a call, and returns its responses.
    fn accept(
        self: &Arc<Self>,
        request: http::Request<Body>,
    ) -> Result<mpsc::Receiver<Result<Bytes, Status>>, Status> {
        let path = request.uri().path().to_owned();
        let mut world = self.world.lock();
        let process = world.select_process(self.options.member);
        let process = process.ok_or_else(|| Status::unavailable("connection refused"))?;
        let (id, (_reset, reset)) = (world.next_id(), oneshot::channel());
        let (member, is_watch) = (process.member, path == services::WATCH);
        world.rpcs.insert(
            id,
            OpenRpc {
                member,
                is_watch,
                _reset,
            },
        );
        drop(world);

        let credentials = Credentials {
            require_leader: self.options.require_leader,
            origin: Some(Arc::clone(&self.name)),
            ..Credentials::default()
        };
        let caller = MemberCaller {
            world: self.world.clone(),
            process,
            credentials,
        };
        let body = request.into_body();
        let inbound = Inbound {
            link: Arc::clone(self),
            messages: Streaming::new_request(RawCodec, body, None, Some(MESSAGE_BYTES_MAX)),
        };
        let (messages, responses) = mpsc::channel(RESPONSES_MAX);
        let outbound = Outbound {
            link: Arc::clone(self),
            messages,
        };
        tokio::spawn(async move {
            let result = tokio::select! {
                biased;
                _ = reset => Err(Status::unavailable("connection reset")),
                () = outbound.cancelled() => Ok(()),
                result = Box::pin(services::serve(&path, &caller, inbound, &outbound)) => result,
            };
            caller.world.lock().rpcs.remove(&id);
            if let Err(status) = result {
                outbound.send(Err(status)).await;
            }
        });
        Ok(responses)
    }
}

/// The request messages of a call.
pub(crate) struct Inbound {
    link: Arc<ClientLink>,
    messages: Streaming<Bytes>,
}

impl Inbound {
    /// Returns the next request, or `None` after the last one.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let message = self.messages.message().await?;
        self.link.transfer().await;
        message.map(services::decode).transpose()
    }

    /// Returns the only request of a call, which has arrived with the headers.
    pub async fn single(mut self) -> Result<Bytes, Status> {
        let message = self.messages.message().await?;
        message.ok_or_else(|| Status::internal("the call has no request message"))
    }
}

/// The response messages of a call.
pub(crate) struct Outbound {
    link: Arc<ClientLink>,
    messages: mpsc::Sender<Result<Bytes, Status>>,
}

impl Outbound {
    /// Sends an encoded response or the final error. Drops it if the client has ended the call.
    pub async fn send(&self, message: Result<Vec<u8>, Status>) {
        self.link.transfer().await;
        let _ = self.messages.send(message.map(Bytes::from)).await;
    }

    async fn cancelled(&self) {
        self.messages.closed().await;
        self.link.transfer().await;
    }
}

/// Passes messages on as bytes, so that all methods share one instance of tonic's framing.
struct RawCodec;

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
