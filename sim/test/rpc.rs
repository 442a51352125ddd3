//! Calls and watch streams of the core as futures. Dropping one cancels it at the member.

use fated_core::{
    check,
    kernel::{
        ApiError, CallId, Credentials, Event, Request, Response, StreamId, StreamItem,
        StreamRequest, limits,
    },
};
use fated_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tokio::sync::{mpsc, oneshot};

use crate::world::{ProcessId, SharedWorld};

/// Sends requests to one process on behalf of one client.
#[derive(Clone)]
pub(crate) struct MemberCaller {
    pub world: SharedWorld,
    pub process: ProcessId,
    pub credentials: Credentials,
}

impl MemberCaller {
    /// Sends a request and waits for its response.
    pub async fn call(&self, request: Request) -> Result<Response, ApiError> {
        let (reply, response) = oneshot::channel();
        let call = self.call_detached(request);
        self.world.lock().calls.insert(call, reply);
        let _guard = CancelGuard { caller: self, call };
        response
            .await
            .unwrap_or(Err(ApiError::Stopped))
            .map(Response::joined)
    }

    /// Sends a request without waiting for its response.
    pub fn call_detached(&self, request: Request) -> CallId {
        let call = CallId::new(self.world.lock().next_id());
        self.submit(Event::Call {
            call,
            credentials: self.credentials.clone(),
            request: checked(request),
        });
        call
    }

    /// Opens a watch stream.
    pub fn open_stream(&self) -> CoreStream {
        let stream = self.register_stream();
        self.submit(Event::StreamOpened {
            stream: stream.id,
            credentials: self.credentials.clone(),
        });
        stream
    }

    /// Sends a request on a watch stream.
    pub fn send(&self, stream: StreamId, request: WatchRequest) {
        let item = StreamRequest::Watch(request);
        self.submit(Event::StreamItem { stream, item });
    }

    /// Waits until the member has lost its leader. Never returns unless the client requires one.
    pub async fn leader_loss(&self) -> ApiError {
        if !self.credentials.require_leader {
            return std::future::pending().await;
        }
        let mut stream = self.register_stream();
        self.submit(Event::LeaderRequired { stream: stream.id });
        stream
            .next()
            .await
            .expect_err("a stream without watches has no responses")
    }

    fn register_stream(&self) -> CoreStream {
        let (sender, items) = mpsc::unbounded_channel();
        let id = StreamId::new(self.world.lock().next_id());
        self.world.lock().streams.insert(id, sender);
        CoreStream {
            id,
            caller: self.clone(),
            items,
        }
    }

    fn submit(&self, event: Event) {
        self.world.lock().submit(self.process, event);
    }
}

/// Marks a request as invalid if the API layer of the server would.
fn checked(request: Request) -> Request {
    let result = match &request {
        Request::Range(range) => check::range(range),
        Request::Put(put) => check::put(put),
        Request::DeleteRange(delete) => check::delete_range(delete),
        Request::Txn(txn) => check::txn(txn, limits::TXN_OPS_MAX),
        _ => Ok(()),
    };
    match result {
        Ok(()) => request,
        Err(error) => Request::Invalid(error, Box::new(request)),
    }
}

struct CancelGuard<'a> {
    caller: &'a MemberCaller,
    call: CallId,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if self.caller.world.lock().calls.remove(&self.call).is_some() {
            self.caller.submit(Event::Cancel { call: self.call });
        }
    }
}

/// The receiving side of a stream of the core.
pub(crate) struct CoreStream {
    pub id: StreamId,
    caller: MemberCaller,
    items: mpsc::UnboundedReceiver<StreamItem>,
}

impl CoreStream {
    /// Returns the next response, and returns its bytes to the flow-control window.
    pub async fn next(&mut self) -> Result<WatchResponse, ApiError> {
        match self.items.recv().await.ok_or(ApiError::Stopped)?.single() {
            StreamItem::Watch { response, bytes } => {
                self.caller.submit(Event::StreamCredit {
                    stream: self.id,
                    bytes,
                });
                Ok(*response)
            }
            StreamItem::End(error) => Err(error),
            StreamItem::Shared { .. } => unreachable!("`single` converts shared responses"),
        }
    }
}

impl Drop for CoreStream {
    fn drop(&mut self) {
        self.caller.world.lock().streams.remove(&self.id);
        self.caller.submit(Event::StreamClosed { stream: self.id });
    }
}
