//! HTTP/2 server (RFC 9113), optimized for many small gRPC calls.
//!
//! Implement [`CallService`] and pass each accepted connection to [`serve`].
//!
//! A general HTTP/2 library spends about half of the CPU time of a read request on features that
//! such calls do not need: header maps, streaming bodies, and several tasks and buffers for each
//! call. This implementation processes the frames of a connection directly in the read buffer. A
//! header block equal to the previous one is not decoded again. A unary call (`CallService::plan`)
//! is served without an HTTP request. A stream of small messages (`CallService::stream_handler`)
//! needs no task. All responses that are ready are sent with one write. Everything else becomes a
//! `Request` with a body and takes the slow path. General libraries also reject header fields that
//! some gRPC clients send, and they hide the pings of a client, which therefore cannot be limited.
//!
//! `driver` reads frames and writes output. `reader` processes each frame. `state` is shared by the
//! driver and the response tasks. `responder` sends responses. `inbound` is the body of a request.
//! `handler` serves streams on the fast path. `deferred` stores calls of clients that do not read
//! their responses. `memory` estimates what a connection holds. `shutdown` ends a connection
//! without a failed call. `time_budget` limits the processor time of clients in a round of tasks.
//!
//! Invariants:
//! - An invalid frame ends its stream or the connection with the error code of the RFC, except the
//!   reset of an idle stream. No input causes a panic.
//! - Frames are always read. Beyond the limits `CLIENT_*` in `limits`, the stream is reset or the
//!   connection is closed with the reason. The service limits the remaining memory, which grows
//!   with the number of streams, in [`CallService::poll_memory`].
//! - Unread request data occupies only the window of its stream, so a call that waits never blocks
//!   the data of another call (RFC 9113 section 5.2.2).
//! - Small messages, such as lease renewals, are sent before large ones that wait. Each kind is
//!   sent in the order in which its streams began to wait.
//! - All other ready tasks run between two reads of one connection.

mod deferred;
mod driver;
mod frame;
pub mod framing;
mod handler;
mod hpack;
mod huffman;
mod inbound;
pub mod limits;
mod memory;
mod outbox;
mod ping_limit;
mod rapid_reset;
mod reader;
mod request_header;
mod responder;
mod service;
mod settings;
mod shutdown;
mod state;
mod time_budget;

pub use self::{
    deferred::DeferredBytes,
    driver::serve,
    frame::PREFACE,
    handler::{ResponseSink, StreamCloser, StreamHandler},
    request_header::RequestHeader,
    service::{CallPlan, CallService, ConnectionConfig, Reply},
    time_budget::throttle,
};

#[cfg(test)]
mod tests;
