//! Tests valid calls and requests.

use std::time::{Duration, Instant};

use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::duplex;

use super::{super::frame::*, raw::*, *};

#[tokio::test]
async fn plain_calls_take_the_fast_path() {
    let mut raw = RawClient::begin(&[]).await;
    for (at, message) in [&b"abc"[..], b"", &[1; 5000], b"abc"].iter().enumerate() {
        let stream = at as u32 * 2 + 1;
        raw.send(&call(stream, "/short", message)).await;
        assert_eq!(raw.expect_response(stream).await, framed(message));
    }
    assert_eq!(raw.echo.fast_calls.load(Ordering::Relaxed), 4);
    // A message that the service rejects, a truncated one, one that is too long, and a call without
    // data.
    raw.send(&call(9, "/short", b"odd")).await;
    assert_eq!(raw.expect_response(9).await, framed(b"odd"));
    raw.send(&open(11, "/short", false)).await;
    raw.send(&frame(DATA, END_STREAM, 11, &[0, 0, 0, 0, 9, 1]))
        .await;
    assert_eq!(raw.expect_response(11).await, [0, 0, 0, 0, 9, 1]);
    raw.send(&open(13, "/short", false)).await;
    let long = framed(&[3; 120_000]);
    let mut pieces = long.chunks(16_000).peekable();
    while let Some(piece) = pieces.next() {
        let end = if pieces.peek().is_none() {
            END_STREAM
        } else {
            0
        };
        raw.send(&frame(DATA, end, 13, piece)).await;
    }
    raw.send(&window(0, 1 << 20)).await;
    raw.send(&window(13, 1 << 20)).await;
    assert_eq!(raw.expect_response(13).await, long);
    raw.send(&open(15, "/short", true)).await;
    assert_eq!(raw.expect_response(15).await, b"");
    assert_eq!(raw.echo.fast_calls.load(Ordering::Relaxed), 4);
    assert_eq!(raw.echo.slow_calls.load(Ordering::Relaxed), 4);
}

/// Goal: frames are recognized however they are split. Method: the same data, split at every
/// position.
#[tokio::test]
async fn frames_are_found_in_any_pieces() {
    let padded = {
        let data = [&[3][..], &framed(b"padded"), &[0; 3]].concat();
        let priority = [&[0, 0, 0, 0, 7][..], &block("/short")].concat();
        let header = frame(HEADERS, END_HEADERS | PRIORITIZED, 3, &priority);
        [header, frame(DATA, END_STREAM | PADDED, 3, &data)].concat()
    };
    let words = [
        PREFACE.to_vec(),
        settings(&[]),
        call(1, "/short", b"one"),
        frame(77, 255, 9, b"unknown"),
        padded,
        open(5, "/short", false),
        frame(DATA, 0, 5, &[0, 0]),
        frame(DATA, 0, 5, &[0, 0, 2, 8]),
        frame(DATA, 0, 5, &[9]),
        frame(HEADERS, END_HEADERS | END_STREAM, 5, b"\x00\x01a\x01b"),
    ]
    .concat();
    for cut in 0..words.len() {
        let mut raw = RawClient::silent(config());
        raw.send(&words[..cut]).await;
        tokio::task::yield_now().await;
        raw.send(&words[cut..]).await;
        for _ in 0..3 {
            raw.receive().await;
        }
        let mut responses = [(1, &b"one"[..]), (3, b"padded"), (5, &[8, 9])].into_iter();
        for (stream, message) in responses.by_ref() {
            assert_eq!(
                raw.expect_response(stream).await,
                framed(message),
                "cut at {cut}"
            );
        }
        assert_eq!(raw.echo.fast_calls.load(Ordering::Relaxed), 3);
    }
}

#[tokio::test]
async fn answers_keep_within_the_windows() {
    let small = [(setting::INITIAL_WINDOW_SIZE, 10)];
    for (path, header) in [("/short/large", 5), ("/large", 0)] {
        let mut raw = RawClient::begin(&small).await;
        raw.send(&call(1, path, b"x")).await;
        assert_eq!(raw.receive().await.kind, HEADERS);
        assert_eq!(raw.receive().await.payload.len(), 10);
        raw.expect_no_frame().await;
        raw.send(&window(1, 5)).await;
        assert_eq!(raw.receive().await.payload.len(), 5);
        // A smaller initial window reduces the windows of open streams.
        raw.send(&settings(&[(setting::INITIAL_WINDOW_SIZE, 0)]))
            .await;
        assert_eq!(raw.receive().await.kind, SETTINGS);
        raw.send(&window(1, 9)).await;
        raw.expect_no_frame().await;
        raw.send(&window(1, 2)).await;
        assert_eq!(raw.receive().await.payload.len(), 1);
        raw.send(&window(1, 1 << 30)).await;
        let mut bytes = 16;
        while bytes < WINDOW_DEFAULT as usize {
            let next = raw.receive().await;
            assert_eq!(next.kind, DATA);
            assert!(next.payload[header..].iter().all(|byte| *byte == 7));
            bytes += next.payload.len();
        }
        assert_eq!(bytes, WINDOW_DEFAULT as usize, "{path}");
        raw.expect_no_frame().await;
        // A response without data is not blocked by the window.
        raw.send(&frame(
            HEADERS,
            5,
            3,
            &[&block("/early")[..], b"\x00\x01a\x01b"].concat(),
        ))
        .await;
        raw.send(&window(0, 3)).await;
        let mut kinds = [raw.receive().await, raw.receive().await];
        kinds.sort_by_key(|frame| frame.kind);
        assert_eq!((kinds[0].kind, kinds[0].payload.len()), (DATA, 3));
        assert_eq!((kinds[1].kind, kinds[1].stream), (HEADERS, 3));
    }
}

/// Goal: a reset cancels the call.
#[tokio::test]
async fn cancelled_calls_end() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&call(1, "/short/wait", b"x")).await;
    raw.send(&open(3, "/wait", false)).await;
    raw.wait_for_running_calls(2).await;
    raw.send(&frame(RST_STREAM, 0, 1, &[0, 0, 0, 8])).await;
    raw.wait_for_running_calls(1).await;
    raw.send(&frame(RST_STREAM, 0, 3, &[0, 0, 0, 8])).await;
    raw.wait_for_running_calls(0).await;
    raw.send(&window(1, 5)).await; // a window update that crossed the reset
    raw.send(&call(5, "/short/wait", b"x")).await;
    raw.wait_for_running_calls(1).await;
    raw.disconnect().await;
}

/// Goal: a client that receives a response early may stop sending its request, or finish it.
#[tokio::test]
async fn an_early_response_stops_the_request() {
    let mut raw = RawClient::begin(&[]).await;
    let sent_at = Instant::now();
    raw.send(&open(1, "/early", false)).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    assert_eq!(
        raw.receive().await,
        received_frame(DATA, END_STREAM, 1, b"early")
    );
    // Clients that receive the reset together with the reply can report an error.

    raw.expect_reset(1, ErrorCode::NoError).await;
    assert!(sent_at.elapsed() > Duration::from_millis(50));
    raw.send(&frame(DATA, 0, 1, b"more")).await;
    raw.send(&open(1, "/", true)).await;
    raw.expect_no_frame().await;
    raw.send(&open(3, "/broken", true)).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    raw.expect_reset(3, ErrorCode::Internal).await;
}

/// Stops the server, receives the first GOAWAY and returns the payload of the PING.
async fn announce_stop(raw: &mut RawClient) -> Vec<u8> {
    raw.stop.send_replace(true);
    let all_streams = [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    assert_eq!(
        raw.receive().await,
        received_frame(GOAWAY, 0, 0, &all_streams)
    );
    let ping = raw.receive().await;
    assert_eq!((ping.kind, ping.flags), (crate::frame::PING, 0));
    ping.payload.to_vec()
}

#[test]
fn shutdown_accepts_calls_until_the_acknowledgement() {
    run_with_idle_timers(async {
        let mut raw = RawClient::begin(&[]).await;
        let payload = announce_stop(&mut raw).await;
        raw.send(&open(1, "/echo", false)).await;
        assert_eq!(raw.receive().await.kind, HEADERS);
        let ack = frame(crate::frame::PING, crate::frame::ACK, 0, &payload);
        raw.send(&[ack, open(3, "/echo", false)].concat()).await;
        let frames = [raw.receive().await, raw.receive().await];
        assert!(frames.contains(&received_frame(GOAWAY, 0, 0, &[0, 0, 0, 3, 0, 0, 0, 0])));
    });
}

#[tokio::test]
async fn shutdown_completes_running_calls() {
    let mut raw = RawClient::begin(&[]).await;
    raw.send(&open(1, "/echo", false)).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    // The PING is not acknowledged, so the second GOAWAY follows after the time limit.
    announce_stop(&mut raw).await;
    let goaway = raw.receive().await;
    assert_eq!(
        (goaway.kind, &goaway.payload[..]),
        (GOAWAY, &[0, 0, 0, 1, 0, 0, 0, 0][..])
    );
    raw.send(&open(3, "/echo", true)).await;
    raw.expect_reset(3, ErrorCode::Refused).await;
    raw.send(&frame(DATA, END_STREAM, 1, b"rest")).await;
    assert_eq!(raw.receive().await, received_frame(DATA, 0, 1, b"rest"));
    assert_eq!(raw.receive().await.flags, END_STREAM | END_HEADERS);
    assert_eq!(raw.next().await, None);
    raw.server.await.unwrap();
}

/// Goal: hyper's client receives complete responses of any size, with many concurrent calls.
#[tokio::test]
async fn hyper_clients_receive_complete_responses() {
    let (near, far) = duplex(1 << 16);
    let (_stop, stopped) = watch::channel(false);
    tokio::spawn(serve(near, Vec::new(), Echo::default(), config(), stopped));
    let started = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(far));
    let (sender, connection) = started.await.unwrap();
    tokio::spawn(connection);
    let mut calls = tokio::task::JoinSet::new();
    for at in 0..60_usize {
        let mut sender = sender.clone();
        calls.spawn(async move {
            let sent = Bytes::from(vec![at as u8; at * at * 200]);
            let method = if at % 7 == 6 { "HEAD" } else { "POST" };
            let body = Full::new(sent.clone()).map_err(|error: Infallible| error);
            let request = Request::builder()
                .method(method)
                .uri("http://somewhere/echo")
                .header("x", "y".repeat(at * 100))
                .body(body)
                .unwrap();
            sender.ready().await.unwrap();
            let response = sender.send_request(request).await.unwrap();
            assert_eq!(response.headers()["a"], "b");
            let reply = response.into_body().collect().await.unwrap();
            if method == "POST" {
                assert_eq!(reply.trailers().unwrap()["end"], "yes");
                assert_eq!(reply.to_bytes(), sent);
            }
        });
    }
    let all = tokio::time::timeout(TIMEOUT, calls.join_all()).await;
    assert_eq!(all.expect("all are answered").len(), 60);
}
