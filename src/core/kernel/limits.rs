//! The limits of the system. Each name ends with the unit, and each comment states the effect of
//! reaching the limit.

/// Events that a host delivers in one step. Further events are delivered in the next step.
pub const EVENTS_PER_STEP_MAX: usize = 1024;
/// Messages between actors in one step. More indicate an endless loop, so the member panics.
pub const MAIL_PER_STEP_MAX: usize = 4_000_000;

/// Default of `--max-request-bytes`. Larger proposals are rejected with RequestTooLarge.
pub const REQUEST_BYTES_MAX: usize = 1_572_864;
/// Allowance for the envelope of a message, in addition to the request limit.
pub const REQUEST_OVERHEAD_BYTES: usize = 512 * 1024;
/// Default of `--max-txn-ops`. Transactions with more operations are rejected with TooManyOps.
pub const TXN_OPS_MAX: usize = 128;
/// Levels of transactions below the outermost one. Deeper ones are rejected with TooManyOps.
/// Members of earlier versions stop at a deeper entry, which they cannot decode.
pub const TXN_DEPTH_MAX: usize = 48;
/// Compares and operations of a transaction on all levels, or three times `--max-txn-ops` if that
/// is more. More are rejected with TooManyOps, before the request is decoded.
pub const TXN_PARTS_MAX: usize = 65_536;
/// Index entries that the compares and ranges of a transaction examine. More are rejected with
/// TooManyKeys.
pub const TXN_KEYS_MAX: usize = 32_000_000;
/// Bytes of the records that a transaction or a deletion reads. More are rejected with
/// ResponseTooLarge.
pub const TXN_READ_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Bytes of the records that a range reads, and of a watch response. More fail with
/// ResponseTooLarge. No client of gRPC in Go can receive more.
pub const RANGE_BYTES_MAX: usize = i32::MAX as usize;
/// Bytes of the keys in the response to LeaseTimeToLive. More fail with ResponseTooLarge.
pub const LEASE_KEYS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of the permissions of a role, of the role names of a user, and of the names of all users
/// or all roles. A request that exceeds it is rejected with RequestTooLarge.
pub const GRANTS_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes of entries in one append message to a peer, unless a single entry is larger.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// Unacknowledged append messages to one peer. Further ones wait for an acknowledgement.
pub const INFLIGHT_APPENDS_MAX: usize = 512;
/// Unacknowledged bytes to one peer. Further append messages wait for an acknowledgement.
pub const INFLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Uncommitted bytes on a leader. Further proposals are rejected.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of entries applied in one batch, unless a single entry is larger.
pub const APPLY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Entries committed but not yet applied. Beyond it, new proposals are rejected with
/// TooManyRequests.
pub const APPLY_GAP_ENTRIES_MAX: u64 = 5000;

/// Bytes of entries applied since the last snapshot record after which the log is compacted early.
/// Also the maximum that is retained for slow members, and once more per 2 GiB of the store for
/// those that catch up by a snapshot.
pub const LOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Size of one WAL segment. The next segment is created before the current one is full.
pub const SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// Bytes of one WAL write. Further batches wait for the next write.
pub const WAL_WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one write system call to the WAL. Larger WAL writes, and the zeros of a new segment,
/// are split.
pub const WAL_PIECE_BYTES_MAX: usize = 256 * 1024;

/// Default of `--backend-batch-limit`, the number of operations in one backend commit.
pub const BATCH_OPERATIONS_MAX: usize = 10_000;
/// Bytes in one backend commit.
pub const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes not yet committed to the backend, as writes or as applied entries. Beyond it, proposals
/// are rejected with TooManyRequests.
pub const OVERLAY_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Records that a compaction collects before it removes them in revision order. Further records are
/// collected in the next walk over the index. Sampling can collect up to half as many in addition.
pub const COMPACTION_GATHERED_MAX: usize = 256 * 1024;
/// Bytes copied by one part of a defragmentation, in addition to the data committed since the
/// previous part. A commit waits for at most one part.
pub const REWRITE_PART_BYTES: usize = 512 * 1024;
/// Free bytes in the backend file after which it can be defragmented automatically.
pub const REWRITE_FREE_BYTES_MIN: u64 = 4 * 1024 * 1024;

/// Revisions that one catch-up batch sends to a watcher.
pub const CATCHUP_REVISIONS_MAX: usize = 1000;
/// Bytes in flight on one watch stream. Further responses wait until the client has consumed some.
pub const STREAM_WINDOW_BYTES: u64 = 4 * 1024 * 1024;
/// Bytes in flight on all watch streams of a member. Beyond it, the window of each stream is
/// `STREAM_WINDOW_BYTES_MIN`, which limits the memory used by clients that do not read.
pub const STREAM_WINDOWS_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Bytes in flight that a watch stream may always have.
pub const STREAM_WINDOW_BYTES_MIN: u64 = 32 * 1024;
/// Watches on one stream. Further ones are rejected.
pub const WATCHES_PER_STREAM_MAX: usize = 1_000_000;

/// Concurrent responses of one connection. Further calls wait. Each `PermitClass` of the API layer
/// is counted separately.
pub const CLIENT_RESPONSES_MAX: usize = 64;
/// Replaces `CLIENT_RESPONSES_MAX` while `LARGE_READS_BYTES_MAX` or more bytes wait to be sent to
/// all clients.
pub const CLIENT_RESPONSES_MIN: usize = 4;
/// Bytes of a response that is compressed if the client supports it. Longer ones are sent
/// uncompressed and in pieces, because a compressed message must be buffered until its length is
/// known.
pub const COMPRESSED_ANSWER_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Bytes compressed or decompressed before the task yields.
pub const COMPRESSION_SLICE_BYTES: usize = 64 * 1024;

/// Calls in flight at one member. Further ones are rejected with TooManyRequests.
pub const CALLS_MAX: usize = 200_000;

/// Bytes of the keys in a response to `fated.audit.Audit/Revision`. Further keys are omitted.
pub const REVISION_BYTES_MAX: usize = 1024 * 1024;

/// Keys of a range that are read in one step at most. Workers also read shorter ranges if they can
/// run in parallel with other calls.
pub const RANGE_FIRST_KEYS: usize = 1000;
/// Bytes after which reading such a range in one step stops. Responses up to this size are also
/// sent without pacing.
pub const RANGE_FIRST_BYTES: usize = 1024 * 1024;
/// Keys in one part of a larger range. Parts of concurrent ranges are read in round-robin order.
pub const RANGE_PART_KEYS: usize = 1000;
/// Has no effect, because parts of ranges are read by workers.
#[deprecated = "ranges are paced by `RANGE_PARTS_MAX` alone"]
pub const CALLS_PER_RANGE_PART: usize = 4;
/// Operations at the read workers from which on further parts of ranges wait, except the first
/// one of a range. Two for each of at most four workers.
pub const RANGE_PARTS_MAX: usize = 8;
/// Bytes of keys and values after which a range part ends. Also the target size of a RangeStream
/// chunk. The first operation for a range of one part reads up to `RANGE_FIRST_BYTES`.
pub const RANGE_PART_BYTES: usize = 256 * 1024;
/// Memory of the records read for unfinished ranges. Beyond it, only the oldest range continues.
pub const RANGES_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Large range responses being built concurrently. Further large ranges wait.
pub const LARGE_READS_MAX: usize = 16;
/// Memory of large range responses not yet sent. At this size, no further large range starts.
pub const LARGE_READS_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Highest `limit` of a range that does not count as large.
pub const SMALL_READ_KEYS: i64 = 1000;
/// Size from which on a range response is sent in pieces.
pub const LARGE_READ_BYTES: usize = 32 * 1024;
/// Bytes of one piece of a range response.
pub const RANGE_PIECE_BYTES: usize = 16 * 1024;
/// Calls in flight in addition to `CALLS_MAX` that are reserved for lease renewals, status requests
/// and maintenance.
pub const VITAL_CALLS_MAX: usize = 50_000;
/// Size from which on a request that is not a write counts against a limit in bytes. `CALLS_MAX`
/// smaller ones need about as much memory as that limit allows.
pub const LARGE_REQUEST_BYTES: usize = 1024;
/// Bytes of proposals in flight at one member, and separately of the large requests of reads.
/// Further ones are rejected with TooManyRequests.
pub const PROPOSAL_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Bytes of one chunk of a snapshot stream between members.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Bytes of a chunk in one frame. A chunk with a larger record is divided, so that a slow link
/// delivers each frame before the sender repeats it.
pub const SNAPSHOT_FRAME_BYTES_MAX: usize = 2 * SNAPSHOT_CHUNK_BYTES;
/// Bytes read at a time for the Snapshot RPC. The API layer splits them into smaller messages.
/// Large reads reduce the number of thread switches.
pub const SNAPSHOT_READ_BYTES: usize = 1024 * 1024;
/// Unacknowledged chunks of a snapshot sent to a peer.
pub const SNAPSHOT_CHUNKS_INFLIGHT_MAX: u64 = 8;
/// Snapshots pinned concurrently for the Snapshot RPC. Further calls wait in the API layer, and
/// the core rejects them with TooManyRequests.
pub const SNAPSHOTS_OPEN_MAX: usize = 16;

/// Size of one frame between members. A larger one is not sent, and closes the link if it arrives.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Bytes of a request body that are read and discarded after the reply, for HTTP/1 clients that
/// send the whole body before they read. Beyond it, the connection is reset.
pub const UNREAD_BODY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Time for discarding the rest of a request body. Afterwards the connection is reset.
pub const UNREAD_BODY_SECONDS_MAX: u64 = 30;

/// Concurrent TLS handshakes of one listener. A further one aborts the oldest, which is logged.
pub const TLS_HANDSHAKES_MAX: usize = 4096;
/// Time for one TLS handshake. Afterwards the connection is closed.
pub const TLS_HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Rejected TLS handshakes that are logged in ten seconds. The next log line contains the number of
/// suppressed ones.
pub const TLS_REJECTIONS_LOGGED_MAX: u32 = 20;

/// Maximum TTL of a lease, in seconds. Longer ones are rejected with LeaseTtlTooLarge.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Leases in one revoke entry.
pub const LEASE_REVOKE_BATCH_MAX: usize = 1000;

/// Ranges of applied request ids that the state machine records per member. Beyond it, the ids in
/// the oldest gap count as applied, and the member proposes writes that still wait under new ids.
pub const APPLIED_ID_RANGES_MAX: usize = 64;
/// Events of calls and streams that require a leader and wait for the next one. Beyond it, the wait
/// ends and they fail with NoLeader.
pub const LEADER_WAIT_EVENTS_MAX: usize = 4096;
/// Bytes of the requests that wait in front of the frontend and the watches, for each reason: a
/// change of leader, a member without data, or the confirmation of a rejection by authorization.
/// Also the size of the requests that `PROXY_REQUESTS_MAX` counts, over all streams, and of those
/// that `V2_WRITES_MAX` counts.
pub const HELD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Events retained by the v2 API. Requests for older ones fail with EventIndexCleared.
pub const V2_EVENTS_MAX: u64 = 1000;
/// Segments of a path in the v2 API. Longer paths are rejected as an invalid form.
pub const V2_PATH_PARTS_MAX: usize = 100;
/// Bytes of a form in the v2 API. Longer forms are rejected as invalid.
pub const V2_FORM_BYTES_MAX: usize = 10 * 1024 * 1024;
/// Queued v2 writes at one member. Further ones are rejected with TooManyRequests.
pub const V2_WRITES_MAX: usize = 10_000;
/// v2 requests with `wait=true` that are pending at one member. Further ones are rejected with
/// TooManyRequests.
pub const V2_WAITS_MAX: usize = 10_000;

const _: () = assert!(APPEND_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_MAX + REQUEST_OVERHEAD_BYTES < FRAME_BYTES_MAX);
const _: () = assert!(LEASE_KEYS_BYTES_MAX + REQUEST_OVERHEAD_BYTES < FRAME_BYTES_MAX);
// The unacknowledged chunks of a transfer fit into the send queue of a link, which holds one frame.
const _: () =
    assert!(SNAPSHOT_FRAME_BYTES_MAX * (SNAPSHOT_CHUNKS_INFLIGHT_MAX as usize) < FRAME_BYTES_MAX);
// Every record, however it was written, can be read within a transaction.
const _: () = assert!(FRAME_BYTES_MAX < TXN_READ_BYTES_MAX);

/// Responses that a proxy caches for serializable reads. The oldest are evicted first.
pub const PROXY_CACHE_RESPONSES_MAX: usize = 2048;
/// Bytes of the responses cached by a proxy. A response larger than an eighth of it is not cached.
pub const PROXY_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Time for which a proxy caches a response. Serializable reads through the proxy can miss more
/// recent writes of other clients.
pub const PROXY_CACHE_MILLIS_MAX: u64 = 1000;
/// Recent writes that a proxy records in order to detect outdated responses. A response older than
/// all of them is not cached.
pub const PROXY_WRITES_MAX: usize = 256;
/// Requests of one watch stream that wait at a proxy for the creation of a watch. One more ends the
/// stream with TooManyRequests.
pub const PROXY_REQUESTS_MAX: usize = 16 * 1024;
