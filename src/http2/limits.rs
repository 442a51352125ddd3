//! Limits on the memory of a connection, each with the effect of reaching it.

/// Flow-control window of a new stream in bytes. A call that waits buffers no more than this.
pub const STREAM_WINDOW_BYTES_MIN: u32 = 128 * 1024;
/// Flow-control window of a stream in bytes, once the service has read half of its first window.
pub const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Flow-control window of one connection in bytes. It limits only the data in transit, because
/// received data is credited at once.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Received bytes after which the window of the connection is updated. During an upload, the pings
/// of a client wait behind its data, so only these updates show that the server is running. They
/// are 2.6 s apart at 100 kB/s.
pub(crate) const CONNECTION_CREDIT_BYTES: u32 = 256 * 1024;
/// Bytes of the requests of one client that the service has not read yet. Beyond it, a stream with
/// more than `SMALL_REQUEST_BYTES` of unread data is reset with ENHANCE_YOUR_CALM, which gRPC
/// clients report as RESOURCE_EXHAUSTED.
pub const CLIENT_REQUEST_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Bytes of a request that is accepted beyond that limit, so that small calls are still served.
pub const SMALL_REQUEST_BYTES: usize = 4 * 1024;
/// Bytes of responses buffered for writing to one client. Beyond it, responses are not copied to
/// the buffer, and new calls are deferred.
pub const CLIENT_UNSENT_BYTES_MAX: usize = 128 * 1024;
/// Unary responses that may wait for the flow-control window of one client. Beyond it, new calls
/// are deferred.
pub const CLIENT_STALLED_RESPONSES_MAX: usize = 32;
/// Calls that one connection starts before its task yields. Further calls are deferred to the next
/// run of the task, when it is known whether the client reads the responses.
pub const CALLS_PER_POLL_MAX: usize = 256;
/// Calls that all connections with a burst start between two runs of another task, but at least one
/// each. Equals the events that the core takes in one step.
pub const CALLS_PER_ROUND_MAX: usize = 1024;
/// Bytes buffered for writing to one client, including replies to control frames. Beyond it, the
/// connection is closed with GOAWAY.
pub const CLIENT_UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Memory of the deferred calls of one client. Beyond it, the connection is closed with GOAWAY.
pub const CLIENT_DEFERRED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory of the deferred calls of all clients. Beyond it, the limit of each client is
/// `CLIENT_DEFERRED_BYTES_MIN`, which limits the memory used by clients that do not read. Beyond
/// half of it, a client above that minimum is disconnected after a ping timeout without a read.
pub const DEFERRED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Memory of deferred calls that each client may always use.
pub const CLIENT_DEFERRED_BYTES_MIN: usize = 256 * 1024;
/// Estimated memory of a deferred call without its headers.
pub const DEFERRED_CALL_BYTES: usize = 512;
/// Bytes of the header fields of one request, as counted by HTTP/2. Requests with more receive
/// status 431.
pub const HEADER_FIELDS_BYTES_MAX: usize = 1024 * 1024;
/// Number of header fields of one request. Requests with more receive status 431.
pub const HEADER_FIELDS_MAX: usize = 6 * 1024;
// After colliding names, a `HeaderMap` that is a fifth full doubles its table, and panics if that
// already has 32,768 slots. hyper has no way to return this as an error.
const _: () = assert!(5 * HEADER_FIELDS_MAX < 32 * 1024);
/// Estimated memory of one decoded header field, without its name and value.
pub const HEADER_FIELD_BYTES: usize = 160;
/// Encoded bytes of a header block. A longer one closes the connection, because later blocks cannot
/// be decoded without it.
pub const HEADER_BLOCK_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Time for which a stopping server still accepts calls on a connection whose client has not
/// acknowledged the stop. Exceeds the round trip between continents.
pub const STOP_NOTICE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(250);
