//! Tests that the calls of one connection do not block each other.

use super::{super::frame::*, raw::*, *};
use crate::{limits, reader::FrameReader, state::SharedConnection, time_budget::FIXED_POLL_TIME};

/// Number of full frames in the window of a new stream.
const WINDOW_FRAMES: usize = STREAM_WINDOW_BYTES_MIN as usize / FRAME_BYTES_MAX;

/// Returns the frames of a call that fills its window and is never read.
fn unread_call(stream: u32) -> Vec<u8> {
    let data = frame(DATA, 0, stream, &[0; FRAME_BYTES_MAX]);
    [open(stream, "/wait", false), data.repeat(WINDOW_FRAMES)].concat()
}

/// Goal: unread requests leave the connection window open. Beyond the limit of their memory, large
/// calls are reset and small ones are still served.
#[tokio::test]
async fn unread_requests_block_no_other_call() {
    let calls = (limits::CLIENT_REQUEST_BYTES_MAX / STREAM_WINDOW_BYTES_MIN as usize) as u32;
    let mut raw = RawClient::silent(ConnectionConfig {
        streams_max: u32::MAX,
        ..config()
    });
    raw.send(&[PREFACE.to_vec(), settings(&[])].concat()).await;
    let mut window = WINDOW_DEFAULT;
    for at in 0..calls {
        while window < i64::from(STREAM_WINDOW_BYTES_MIN) {
            let next = raw.receive().await;
            assert_eq!(next.stream, 0, "{next:?}");
            if next.kind == WINDOW_UPDATE {
                window += i64::from(u32::from_be_bytes(next.payload[..].try_into().unwrap()));
            }
        }
        raw.send(&unread_call(at * 2 + 1)).await;
        window -= i64::from(STREAM_WINDOW_BYTES_MIN);
    }
    let (large, small) = (calls * 2 + 1, calls * 2 + 3);
    raw.send(&unread_call(large)).await;
    let mut next = raw.receive().await;
    while next.stream == 0 {
        next = raw.receive().await;
    }
    let reason = (ErrorCode::EnhanceYourCalm as u32).to_be_bytes();
    assert_eq!(next, received_frame(RST_STREAM, 0, large, &reason));
    raw.send(&call(small, "/short", b"x")).await;
    assert_eq!(raw.expect_response(small).await, framed(b"x"));
    raw.disconnect().await;
}

/// Goal: a client that uploads 100 kB/s receives a frame within 3 s, even if no stream is credited.
#[tokio::test]
async fn uploads_are_acknowledged_before_pings_time_out() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&[unread_call(1), unread_call(3)].concat()).await;
    let credit = (2 * STREAM_WINDOW_BYTES_MIN).to_be_bytes();
    let update = received_frame(WINDOW_UPDATE, 0, 0, &credit);
    assert_eq!(raw.receive().await, update);
    raw.disconnect().await;
}

/// Goal: when the connection window opens, a small response is sent first, and large responses
/// alternate.
#[tokio::test]
async fn large_responses_share_the_connection_window() {
    let mut raw = RawClient::begin(&[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]).await;
    raw.send(&[open(1, "/large", true), open(3, "/large", true)].concat())
        .await;
    let (mut bytes, mut headers) = (0, 0);
    while bytes < WINDOW_DEFAULT as usize || headers < 3 {
        let next = raw.receive().await;
        headers += usize::from(next.kind == HEADERS);
        if next.kind == DATA {
            bytes += next.payload.len();
            if bytes == WINDOW_DEFAULT as usize {
                raw.send(&call(5, "/short", b"x")).await;
            }
        }
    }
    raw.send(&window(0, 6)).await;
    let small = received_frame(DATA, 0, 5, &framed(b"x"));
    assert_eq!(raw.receive().await, small);
    assert_eq!(raw.receive().await.kind, HEADERS);
    let mut streams = Vec::new();
    for _ in 0..4 {
        raw.send(&window(0, 100)).await;
        streams.push(raw.receive().await.stream);
    }
    assert!(streams.contains(&1) && streams.contains(&3), "{streams:?}");
    raw.disconnect().await;
}

/// Goal: a read that has used up the time budget pauses after each decoded header block.
#[tokio::test]
async fn slow_reads_pause() {
    let shared = SharedConnection::new(DeferredBytes::default());
    let mut reader = FrameReader::new(Echo::default(), config(), shared);
    let started = tokio::time::Instant::now() - Duration::from_secs(1);
    let (first, second) = (open(1, "/short/a", false), open(3, "/short/b", false));
    let read = [PREFACE.to_vec(), settings(&[]), first, second.clone()].concat();
    assert_eq!(reader.process(&read, started), Ok(&second[..]));
    assert!(reader.is_paused);
    assert!(reader.process(&second, started).unwrap().is_empty());
    assert_eq!((reader.is_paused, reader.last_stream()), (false, 3));
}

/// Goal: paused reads and throttled calls continue without further data from the client. Method:
/// each poll uses up the time budget.
#[tokio::test]
async fn paused_reads_continue() {
    let mut raw = RawClient::begin(&[]).await;
    FIXED_POLL_TIME.set(Some(Duration::from_secs(1)));
    let calls = [call(1, "/short/a", b"a"), call(3, "/short/b", b"b")];
    raw.send(&calls.concat()).await;
    assert_eq!(raw.expect_response(1).await, framed(b"a"));
    assert_eq!(raw.expect_response(3).await, framed(b"b"));
    raw.send(&call(5, "/echo", b"c")).await;
    assert_eq!(raw.expect_response(5).await, framed(b"c"));
    raw.disconnect().await;
}

/// Goal: an urgent call starts although the client does not read.
#[tokio::test]
async fn urgent_calls_are_not_deferred() {
    let (mut raw, _) = RawClient::blocked(config()).await;
    let deferred = raw.deferred.get() / limits::DEFERRED_CALL_BYTES;
    let started = raw.echo.slow_calls.load(Ordering::Relaxed);
    let calls = [open(100_001, "/urgent", true), open(100_003, "/wait", true)];
    raw.send(&calls.concat()).await;
    raw.wait_for_deferred_calls(|calls| calls > deferred).await;
    tokio::task::yield_now().await;
    assert_eq!(raw.echo.slow_calls.load(Ordering::Relaxed), started + 1);
    raw.disconnect().await;
}

/// Goal: a frozen client keeps its deferred calls until their memory is needed, and is then
/// disconnected without a further frame from it.
#[tokio::test]
async fn frozen_clients_lose_deferred_calls_when_memory_is_short() {
    let timeout = Duration::from_millis(50);
    let (mut raw, _) = RawClient::blocked(ConnectionConfig {
        ping_timeout: timeout,
        ..config()
    })
    .await;
    let calls = limits::CLIENT_DEFERRED_BYTES_MIN / limits::DEFERRED_CALL_BYTES + 1;
    for at in 0..calls as u32 {
        raw.send(&call(100_001 + at * 2, "/short", b"x")).await;
    }
    raw.wait_for_deferred_calls(|count| count > calls).await;
    tokio::time::sleep(3 * timeout).await;
    assert!(raw.echo.disconnect_reasons.lock().unwrap().is_empty());
    raw.deferred.add(limits::DEFERRED_BYTES_MAX / 2);
    let closed = tokio::time::timeout(TIMEOUT, raw.server).await;
    closed.expect("the connection ends").unwrap();
    let reasons = raw.echo.disconnect_reasons.lock().unwrap();
    assert_eq!(*reasons, ["too many calls with unread responses"]);
}
