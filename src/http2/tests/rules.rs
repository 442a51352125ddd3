//! Tests the errors for invalid frames.

use std::{future::poll_fn, pin::pin};

use tokio::io::{AsyncWriteExt, duplex};

use super::{
    super::{driver::PING_GRACE, frame::*, time_budget::FIXED_POLL_TIME},
    raw::*,
    *,
};

/// Goal: each invalid frame closes the connection with the error code of the RFC.
#[tokio::test]
async fn connections_end_for_the_right_reason() {
    let huge = [0, 0, 0x40, 0, 0xff];
    let setting = |name: u16, value: u32| settings(&[(name, value)]);
    let cases: Vec<(&str, Vec<u8>, ErrorCode)> = vec![
        (
            "data on no stream",
            frame(DATA, 0, 0, b"x"),
            ErrorCode::Protocol,
        ),
        (
            "data on an idle stream",
            frame(DATA, 0, 1, b"x"),
            ErrorCode::Protocol,
        ),
        (
            "more padding than data",
            { [open(1, "/wait", false), frame(DATA, PADDED, 1, b"\x05abc")].concat() },
            ErrorCode::Protocol,
        ),
        ("a stream of ours", open(2, "/", true), ErrorCode::Protocol),
        ("no stream", open(0, "/", true), ErrorCode::Protocol),
        (
            "a stream of before",
            { [open(5, "/wait", true), open(3, "/", true)].concat() },
            ErrorCode::StreamClosed,
        ),
        (
            "an unreadable block",
            frame(HEADERS, END_HEADERS, 1, &[0x80]),
            ErrorCode::Compression,
        ),
        (
            "something within a block",
            { [frame(HEADERS, 0, 1, &[0x83]), frame(PING, 0, 0, &[0; 8])].concat() },
            ErrorCode::Protocol,
        ),
        (
            "the rest of another block",
            {
                [
                    frame(HEADERS, 0, 1, &[0x83]),
                    frame(CONTINUATION, 4, 3, &[]),
                ]
                .concat()
            },
            ErrorCode::Protocol,
        ),
        (
            "the rest of no block",
            frame(CONTINUATION, 4, 1, &[]),
            ErrorCode::Protocol,
        ),
        (
            "empty rests",
            {
                [
                    frame(HEADERS, 0, 1, &[0x83]),
                    frame(CONTINUATION, 0, 1, &[]),
                ]
                .concat()
            },
            ErrorCode::EnhanceYourCalm,
        ),
        (
            "an endless block",
            {
                let rest = frame(CONTINUATION, 0, 1, &[0; 16_000]);
                [frame(HEADERS, 0, 1, &[0x83]), rest.repeat(135)].concat()
            },
            ErrorCode::EnhanceYourCalm,
        ),
        (
            "a priority of no stream",
            frame(PRIORITY, 0, 0, &[0; 5]),
            ErrorCode::Protocol,
        ),
        (
            "a stream that depends on itself",
            {
                let block = [&[0, 0, 0, 1, 0][..], &block("/")].concat();
                frame(HEADERS, END_HEADERS | PRIORITIZED, 1, &block)
            },
            ErrorCode::Protocol,
        ),
        (
            "a reset of no stream",
            frame(RST_STREAM, 0, 0, &[0; 4]),
            ErrorCode::Protocol,
        ),
        (
            "a short reset",
            { [open(1, "/wait", true), frame(RST_STREAM, 0, 1, &[0; 3])].concat() },
            ErrorCode::FrameSize,
        ),
        (
            "settings of a stream",
            frame(SETTINGS, 0, 1, &[]),
            ErrorCode::Protocol,
        ),
        (
            "odd settings",
            frame(SETTINGS, 0, 0, &[0; 5]),
            ErrorCode::FrameSize,
        ),
        (
            "taken settings",
            frame(SETTINGS, ACK, 0, &[0; 6]),
            ErrorCode::FrameSize,
        ),
        (
            "a push",
            setting(setting::ENABLE_PUSH, 2),
            ErrorCode::Protocol,
        ),
        (
            "short frames",
            setting(setting::MAX_FRAME_SIZE, 16_383),
            ErrorCode::Protocol,
        ),
        (
            "long frames",
            setting(setting::MAX_FRAME_SIZE, 1 << 24),
            ErrorCode::Protocol,
        ),
        (
            "a wide window",
            { setting(setting::INITIAL_WINDOW_SIZE, 1 << 31) },
            ErrorCode::FlowControl,
        ),
        (
            "a flood of settings",
            settings(&[]).repeat(1000),
            ErrorCode::EnhanceYourCalm,
        ),
        (
            "a promise",
            frame(PUSH_PROMISE, 4, 1, &[0; 4]),
            ErrorCode::Protocol,
        ),
        (
            "a ping of a stream",
            frame(PING, 0, 1, &[0; 8]),
            ErrorCode::Protocol,
        ),
        (
            "a short ping",
            frame(PING, 0, 0, &[0; 7]),
            ErrorCode::FrameSize,
        ),
        (
            "a short farewell",
            frame(GOAWAY, 0, 0, &[0; 7]),
            ErrorCode::FrameSize,
        ),
        (
            "a farewell of a stream",
            frame(GOAWAY, 0, 1, &[0; 8]),
            ErrorCode::Protocol,
        ),
        ("no more window", window(0, 0), ErrorCode::Protocol),
        (
            "too much window",
            window(0, 0x7fff_ffff),
            ErrorCode::FlowControl,
        ),
        (
            "window of an idle stream",
            window(1, 1),
            ErrorCode::Protocol,
        ),
        (
            "a short window",
            frame(WINDOW_UPDATE, 0, 0, &[0; 3]),
            ErrorCode::FrameSize,
        ),
        (
            "a frame that is too long",
            [&huge[2..], &[0; 20]].concat(),
            ErrorCode::FrameSize,
        ),
    ];
    for (what, bytes, reason) in cases {
        let mut raw = RawClient::begin(&[]).await;
        let bytes = match what {
            "a frame that is too long" => frame(DATA, 0, 1, &[0; 16_385]),
            _ => bytes,
        };
        println!("{what}");
        raw.send(&bytes).await;
        raw.expect_goaway(reason).await;
        raw.disconnect().await;
    }
}

/// Goal: an error on one stream does not affect other streams.
#[tokio::test]
async fn streams_end_for_the_right_reason() {
    let pseudo = [&block("/")[..], &[0x84]].concat();
    let long = [&block("/wait")[..], b"\x00\x0econtent-length\x014"].concat();
    let with_length = |data: &[u8]| {
        let header = frame(HEADERS, END_HEADERS, 1, &long);
        [header, frame(DATA, END_STREAM, 1, data)].concat()
    };
    let cases: Vec<(&str, Vec<u8>, ErrorCode)> = vec![
        (
            "no method",
            frame(HEADERS, 5, 1, &[0x86, 0x84]),
            ErrorCode::Protocol,
        ),
        (
            "two paths",
            frame(HEADERS, 5, 1, &pseudo),
            ErrorCode::Protocol,
        ),
        (
            "less than was said",
            with_length(b"abc"),
            ErrorCode::Protocol,
        ),
        (
            "more than was said",
            with_length(b"abcde"),
            ErrorCode::Protocol,
        ),
        (
            "a short priority",
            { [open(1, "/wait", true), frame(PRIORITY, 0, 1, &[0; 4])].concat() },
            ErrorCode::FrameSize,
        ),
        (
            "no more window",
            [open(1, "/wait", true), window(1, 0)].concat(),
            ErrorCode::Protocol,
        ),
        (
            "too much window",
            { [open(1, "/wait", true), window(1, 0x7fff_ffff)].concat() },
            ErrorCode::FlowControl,
        ),
        (
            "data behind the end",
            { [open(1, "/wait", true), frame(DATA, 0, 1, b"x")].concat() },
            ErrorCode::StreamClosed,
        ),
        (
            "trailers behind the end",
            { [open(1, "/wait", true), open(1, "/", true)].concat() },
            ErrorCode::StreamClosed,
        ),
        (
            "trailers that do not end",
            { [open(1, "/wait", false), frame(HEADERS, 4, 1, &[])].concat() },
            ErrorCode::Protocol,
        ),
        (
            "trailers of a request",
            { [open(1, "/wait", false), open(1, "/", true)].concat() },
            ErrorCode::Protocol,
        ),
    ];
    for (what, bytes, reason) in cases {
        let mut raw = RawClient::begin(&[]).await;
        println!("{what}");
        raw.send(&bytes).await;
        raw.expect_reset(1, reason).await;
        raw.wait_for_running_calls(0).await;
        raw.send(&call(3, "/short", b"more")).await;
        assert_eq!(raw.expect_response(3).await, framed(b"more"));
    }
}

/// Goal: calls that a client cancels before it has written their headers affect no other call, and
/// are no rapid resets.
#[tokio::test]
async fn resets_of_idle_streams_are_ignored() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&open(1, "/wait", true)).await;
    raw.wait_for_running_calls(1).await;
    let cancel = |stream: u32| frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
    let resets: Vec<u8> = (5..21_000).step_by(2).flat_map(cancel).collect();
    raw.send(&resets).await;
    raw.expect_no_frame().await;
    // A reset may overtake the headers of an earlier call.
    raw.send(&call(3, "/short", b"x")).await;
    assert_eq!(raw.expect_response(3).await, framed(b"x"));
    raw.wait_for_running_calls(1).await;
}

#[tokio::test]
async fn an_invalid_preface_closes_the_connection() {
    for bytes in [
        &b"PRI * HTTP/2.0\r\n\r\nXX"[..],
        &[PREFACE, &frame(PING, 0, 0, &[0; 8])].concat(),
    ] {
        let mut raw = RawClient::silent(config());
        raw.send(bytes).await;
        raw.expect_goaway(ErrorCode::Protocol).await;
    }
}

#[tokio::test]
async fn fields_beyond_the_limit_are_answered() {
    let mut raw = RawClient::begin(&[]).await;
    // A table entry of 4,000 bytes that is referenced 300 times: more than 1 MiB.
    let name = [&[0x40, 1, b'a', 0x7f, 0xa1, 0x1e][..], &[b'v'; 4000]].concat();
    let bomb = [&block("/")[..], &name, &[0xbe; 300]].concat();
    raw.send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &bomb))
        .await;
    let response = raw.receive().await;
    assert_eq!(
        (response.kind, response.flags),
        (HEADERS, END_HEADERS | END_STREAM)
    );
    assert!(response.payload.ends_with(b"431"));
    raw.send(&call(3, "/short", b"")).await;
    raw.expect_response(3).await;
}

#[tokio::test]
async fn no_more_calls_than_allowed_are_open() {
    let mut raw = RawClient::begin(&[]).await;
    for at in 0..config().streams_max {
        raw.send(&open(at * 2 + 1, "/wait", true)).await;
    }
    raw.wait_for_running_calls(100).await;
    raw.send(&open(201, "/wait", true)).await;
    raw.expect_reset(201, ErrorCode::Refused).await;
    raw.send(&frame(RST_STREAM, 0, 7, &[0, 0, 0, 8])).await;
    raw.send(&call(203, "/short", b"x")).await;
    raw.expect_response(203).await;
    raw.wait_for_running_calls(99).await;
    raw.disconnect().await;
}

#[tokio::test]
async fn data_beyond_the_window_is_rejected() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&open(1, "/wait", false)).await;
    for _ in 0..STREAM_WINDOW_BYTES_MIN / 16_384 {
        raw.send(&frame(DATA, 0, 1, &[0; 16_384])).await;
    }
    raw.expect_no_frame().await;
    raw.send(&frame(DATA, 0, 1, &[0; 1])).await;
    raw.expect_reset(1, ErrorCode::FlowControl).await;
}

/// Goal: a client that pings too often is disconnected with the reason, unless it receives data in
/// between.
#[tokio::test]
async fn too_many_pings_close_the_connection() {
    let mut raw = RawClient::begin(&[]).await;
    let ping = frame(PING, 0, 0, b"12345678");
    for round in 0..10 {
        raw.send(&call(round * 2 + 1, "/short", b"x")).await;
        raw.expect_response(round * 2 + 1).await;
        for _ in 0..3 {
            raw.send(&ping).await;
            assert_eq!(raw.receive().await.flags, ACK);
        }
    }
    raw.send(&ping).await;
    let last = raw.receive().await;
    assert_eq!(last.kind, GOAWAY);
    assert_eq!(last.payload[4..], *b"\0\0\0\x0btoo_many_pings");
    assert_eq!(raw.next().await, None);
}

#[test]
fn an_unresponsive_client_is_disconnected() {
    run_with_idle_timers(async {
        let brief = ConnectionConfig {
            keepalive_interval: Some(Duration::from_millis(100)),
            ping_timeout: Duration::from_millis(100),
            ..config()
        };
        let mut raw = RawClient::silent(brief);
        raw.send(&[PREFACE.to_vec(), settings(&[])].concat()).await;
        for _ in 0..3 {
            raw.receive().await;
        }
        for _ in 0..3 {
            let ping = raw.receive().await;
            assert_eq!((ping.kind, ping.flags), (PING, 0));
            raw.send(&frame(PING, ACK, 0, &ping.payload)).await;
        }
        assert_eq!(raw.receive().await.kind, PING);
        assert_eq!(raw.next().await, None, "nobody answered");
        raw.server.await.unwrap();
    });
}

#[tokio::test]
async fn a_long_timeout_does_not_delay_the_ping_after_a_reply() {
    let mut raw = RawClient::silent(ConnectionConfig {
        keepalive_interval: Some(Duration::from_millis(100)),
        ping_timeout: Duration::from_hours(1),
        ..config()
    });
    raw.send(&[PREFACE.to_vec(), settings(&[])].concat()).await;
    for _ in 0..3 {
        raw.receive().await;
    }
    for _ in 0..2 {
        let ping = raw.receive().await;
        assert_eq!((ping.kind, ping.flags), (PING, 0));
        raw.send(&frame(PING, ACK, 0, &ping.payload)).await;
    }
}

/// Goal: a stall of the server does not disconnect a client that has replied to its ping. Method:
/// polls the connection only after its timer has fired. The reply becomes readable one poll late,
/// like that on a socket which the runtime has not reported yet.
#[tokio::test]
async fn a_reply_during_a_stall_keeps_the_connection() {
    FIXED_POLL_TIME.set(Some(Duration::ZERO));
    let brief = ConnectionConfig {
        keepalive_interval: Some(PING_GRACE),
        ping_timeout: PING_GRACE,
        ..config()
    };
    let (near, mut far) = duplex(PIPE_BYTES);
    let (_stop, stopped) = watch::channel(false);
    let preface = [PREFACE.to_vec(), settings(&[])].concat();
    let mut server = pin!(serve(near, preface, Echo::default(), brief, stopped));
    for stage in ["start", "ping", "timeout", "reply"] {
        if stage == "reply" {
            far.write_all(&frame(PING, ACK, 0, b"thereyet"))
                .await
                .unwrap();
        }
        tokio::time::sleep(2 * PING_GRACE).await;
        let polled = poll_fn(|cx| Poll::Ready(server.as_mut().poll(cx))).await;
        assert!(polled.is_pending(), "closed at the {stage}");
    }
}
