//! Tests clients that do not read, temporarily or at all, and header blocks of all lengths.

use super::{super::frame::*, raw::*, *};
use crate::limits;

impl RawClient {
    /// Returns a client that has read nothing and whose calls are now deferred, and the number of
    /// its calls.
    pub async fn blocked(config: ConnectionConfig) -> (Self, usize) {
        let mut raw = Self::silent(ConnectionConfig {
            streams_max: u32::MAX,
            ..config
        });
        let begin = settings(&[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]);
        let begin = [PREFACE.to_vec(), begin, window(0, 1 << 30)].concat();
        raw.send(&begin).await;
        raw.send(&open(1, "/large", true)).await;
        // The response of 3 MB fills the pipe. After that, calls are deferred.
        let mut calls = 1;
        while raw.deferred.get() == 0 {
            raw.send(&call(1 + 2 * calls, "/short", b"x")).await;
            calls += 1;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        (raw, calls as usize)
    }

    /// Reads until this number of streams has ended.
    async fn read_stream_ends(&mut self, count: usize) {
        let mut ended = 0;
        while ended < count {
            let next = self.receive().await;
            let ends = matches!(next.kind, DATA | HEADERS) && next.flags & END_STREAM != 0;
            ended += usize::from(ends);
            assert_ne!(next.kind, GOAWAY, "{next:?}");
        }
    }

    /// Returns the text of the final GOAWAY.
    async fn read_goaway_text(&mut self) -> String {
        let mut last = None;
        while let Some(next) = self.next().await {
            last = Some(next);
        }
        let last = last.expect("a last word");
        assert_eq!((last.kind, last.payload[7]), (GOAWAY, 11), "{last:?}");
        String::from_utf8(last.payload[8..].to_vec()).unwrap()
    }
}

/// Goal: a client may send all its requests before it reads, as far as its windows permit, and then
/// receives all responses. Method: send more calls and bodies than the pipe holds.
#[tokio::test]
async fn unread_responses_are_delivered_later() {
    let (mut raw, calls) = RawClient::blocked(config()).await;
    let started = raw.echo.fast_calls.load(Ordering::Relaxed);
    let piece = vec![7; 16_000];
    for stream in [100_001, 100_003, 100_005] {
        raw.send(&open(stream, "/echo", false)).await;
        for _ in 0..8 {
            raw.send(&frame(DATA, 0, stream, &piece)).await;
        }
        raw.send(&frame(DATA, END_STREAM, stream, b"end")).await;
    }
    for at in 0..3000 {
        raw.send(&call(200_001 + at * 2, "/short", b"more")).await;
    }
    raw.wait_for_deferred_calls(|calls| calls > 3003).await;
    assert_eq!(raw.echo.fast_calls.load(Ordering::Relaxed), started);
    raw.read_stream_ends(calls + 3 + 3000).await;
    raw.expect_only_window_updates().await;
    assert_eq!(raw.deferred.get(), 0);
    raw.disconnect().await;
}

impl RawClient {
    async fn expect_only_window_updates(&mut self) {
        self.send(&frame(PING, 0, 0, b"anythin?")).await;
        loop {
            let next = self.receive().await;
            if next.kind != WINDOW_UPDATE {
                assert_eq!(next, received_frame(PING, ACK, 0, b"anythin?"));
                return;
            }
        }
    }
}

/// Goal: resets and window updates are processed while nothing can be written.
#[tokio::test]
async fn calls_can_be_cancelled_without_reading() {
    let (mut raw, _) = RawClient::blocked(config()).await;
    let before = raw.deferred.get() / limits::DEFERRED_CALL_BYTES;
    raw.send(&open(100_001, "/wait", false)).await;
    raw.send(&call(100_003, "/short/wait", b"x")).await;
    raw.wait_for_deferred_calls(|calls| calls == before + 2)
        .await;
    for stream in [100_001, 100_003] {
        raw.send(&frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])).await;
    }
    raw.wait_for_deferred_calls(|calls| calls == before).await;
    raw.send(&frame(RST_STREAM, 0, 1, &[0, 0, 0, 8])).await;
    raw.send(&window(0, 5)).await;
    raw.send(&frame(PING, 0, 0, b"anythin?")).await;
    while raw.receive().await.kind != PING {}
    raw.disconnect().await;
}

impl RawClient {
    /// Waits until the approximate number of deferred calls satisfies `enough`.
    pub async fn wait_for_deferred_calls(&self, enough: impl Fn(usize) -> bool) {
        let waiting = async {
            while !enough(self.deferred.get() / limits::DEFERRED_CALL_BYTES) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let done = tokio::time::timeout(TIMEOUT, waiting).await;
        done.expect("as many as expected");
    }
}

/// Goal: a client that keeps sending calls without reading is disconnected, can read the reason,
/// and leaves no state behind.
#[tokio::test]
async fn a_client_that_never_reads_receives_goaway() {
    let (mut raw, _) = RawClient::blocked(config()).await;
    let calls = limits::CLIENT_DEFERRED_BYTES_MAX / limits::DEFERRED_CALL_BYTES;
    for at in 0..calls as u32 + 1000 {
        raw.send(&call(100_001 + at * 2, "/short", b"x")).await;
    }
    let reported = raw.read_goaway_text().await;
    assert_eq!(reported, "too many calls with unread responses");
    assert_eq!(*raw.echo.disconnect_reasons.lock().unwrap(), [reported]);
    assert_eq!(raw.deferred.get(), 0);
    raw.disconnect().await;
}

/// Goal: the replies to invalid frames are limited too. Method: send malformed requests.
#[tokio::test]
async fn a_client_that_never_reads_is_disconnected() {
    let mut raw = RawClient::begin(&[]).await;
    let frames = (PIPE_BYTES + limits::CLIENT_UNREAD_BYTES_MAX) / 13 + 10_000;
    for at in 0..frames as u32 {
        raw.send(&frame(HEADERS, 5, at * 2 + 1, &[0x86])).await;
    }
    let reported = raw.read_goaway_text().await;
    assert_eq!(reported, "too many frames with unread responses");
    raw.disconnect().await;
}

/// Goal: a disconnected client can finish many small writes and then read the reason. Method: the
/// server reads each write separately, and the pipe rejects writes once the server has closed it.
#[tokio::test]
async fn small_writes_do_not_use_up_the_wait_for_a_disconnected_client() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&open(2, "/", true)).await; // even stream IDs are reserved for the server
    for _ in 0..5000 {
        let ping = frame(PING, 0, 0, b"anythin?");
        let written = tokio::io::AsyncWriteExt::write_all(&mut raw.socket, &ping).await;
        written.expect("the server still reads");
        tokio::task::yield_now().await;
    }
    while raw.receive().await.kind != GOAWAY {}
    raw.disconnect().await;
}

/// Goal: the server does not wait forever for a client to read the final GOAWAY, even if the client
/// keeps sending.
#[tokio::test]
async fn the_wait_for_an_unread_goaway_is_limited() {
    let brief = ConnectionConfig {
        ping_timeout: Duration::from_millis(100),
        ..config()
    };
    let (mut raw, _) = RawClient::blocked(brief).await;
    raw.send(&open(2, "/", true)).await; // even stream IDs are reserved for the server
    let data = frame(DATA, 0, 1, &[0; 16_000]);
    let conversation = async {
        while tokio::io::AsyncWriteExt::write_all(&mut raw.socket, &data)
            .await
            .is_ok()
        {}
    };
    let over = tokio::time::timeout(TIMEOUT, conversation).await;
    over.expect("the end");
    raw.server.await.unwrap();
}

/// Goal: calls whose parts are interleaved do not block each other. Method: send the first parts of
/// more calls than the connection window holds, then the remaining parts as the window permits.
#[tokio::test]
async fn interleaved_calls_do_not_block_each_other() {
    const CALLS: u32 = 90;
    let mut raw = RawClient::begin(&[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]).await;
    raw.send(&super::raw::window(0, 1 << 30)).await;
    let message = framed(&[7; 100_000]);
    let mut window = CONNECTION_WINDOW_BYTES as usize;
    for piece in message.chunks(10_000) {
        for at in 0..CALLS {
            let stream = at * 2 + 1;
            if piece.as_ptr() == message.as_ptr() {
                raw.send(&open(stream, "/short/none", false)).await;
            }
            while window < piece.len() {
                let next = raw.receive().await;
                if (next.kind, next.stream) == (WINDOW_UPDATE, 0) {
                    window += u32::from_be_bytes(next.payload[..].try_into().unwrap()) as usize;
                }
            }
            assert!(
                window <= CONNECTION_WINDOW_BYTES as usize,
                "given back once"
            );
            window -= piece.len();
            let ends = piece.len() < 10_000;
            let flags = if ends { END_STREAM } else { 0 };
            raw.send(&frame(DATA, flags, stream, piece)).await;
        }
    }
    raw.read_stream_ends(CALLS as usize).await;
    raw.expect_only_window_updates().await;
    raw.disconnect().await;
}

fn field(name: &str, value: usize) -> Vec<u8> {
    let mut out = vec![0, name.len() as u8];
    out.extend_from_slice(name.as_bytes());
    out.push(0x7f);
    let mut rest = value - 127;
    while rest >= 0x80 {
        out.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
    out.resize(out.len() + value, b'v');
    out
}

/// Splits a header block into frames of maximum size.
fn blocks(stream: u32, block: &[u8]) -> Vec<u8> {
    let mut pieces = block.chunks(FRAME_BYTES_MAX).peekable();
    let mut out = Vec::new();
    let mut kind = (HEADERS, END_STREAM);
    while let Some(piece) = pieces.next() {
        let last = if pieces.peek().is_none() {
            END_HEADERS
        } else {
            0
        };
        out.extend_from_slice(&frame(kind.0, kind.1 | last, stream, piece));
        kind = (CONTINUATION, 0);
    }
    out
}

/// Goal: long headers are accepted, headers above the limit fail only their own call, and a header
/// block above the limit closes the connection with the reason.
#[tokio::test]
async fn headers_may_be_long() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&open(1, "/wait", false)).await;
    let with = |fields: &[Vec<u8>]| [block("/early"), fields.concat()].concat();
    raw.send(&blocks(3, &with(&[field("a", 200_000)]))).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    assert_eq!(
        raw.receive().await,
        received_frame(DATA, END_STREAM, 3, b"early")
    );
    let most = limits::HEADER_FIELDS_BYTES_MAX - 1000;
    raw.send(&blocks(5, &with(&[field("a", most)]))).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    assert_eq!(raw.receive().await.stream, 5);
    let small_field = |at: usize| format!("\0\x06a{at:05}\x01v").into_bytes();
    let many: Vec<Vec<u8>> = (0..limits::HEADER_FIELDS_MAX - 3)
        .map(small_field)
        .collect();
    raw.send(&blocks(7, &with(&many))).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    assert_eq!(
        raw.receive().await,
        received_frame(DATA, END_STREAM, 7, b"early")
    );
    let more = [&many[..], &[small_field(99_999)]].concat();
    for (stream, fields) in [(9, vec![field("a", most + 1000)]), (11, more)] {
        raw.send(&blocks(stream, &with(&fields))).await;
        let rejection = raw.receive().await;
        assert_eq!((rejection.kind, rejection.stream), (HEADERS, stream));
        assert!(rejection.payload.ends_with(b"431"));
    }
    raw.wait_for_running_calls(1).await;
    let endless = with(&[field("a", limits::HEADER_BLOCK_BYTES_MAX)]);
    raw.send(&blocks(13, &endless)).await;
    assert_eq!(
        raw.read_goaway_text().await,
        "a header block is longer than 2 MiB"
    );
    raw.wait_for_running_calls(0).await;
}

/// Goal: a connection ends although its socket cannot write its own buffer, as with TLS.
#[tokio::test]
async fn a_buffered_socket_of_a_client_that_never_reads_is_closed() {
    let (near, _far) = tokio::io::duplex(1);
    let socket = tokio::io::BufWriter::new(near);
    let config = ConnectionConfig {
        ping_timeout: Duration::from_millis(50),
        ..config()
    };
    let invalid = [PREFACE.to_vec(), settings(&[]), frame(DATA, 0, 0, b"x")].concat();
    let (_stop, stopped) = watch::channel(false);
    let server = serve(socket, invalid, Echo::default(), config, stopped);
    assert!(tokio::time::timeout(TIMEOUT, server).await.is_ok());
}
