//! Tests streams whose messages a handler processes.

use std::{collections::VecDeque, sync::Mutex};

use bytes::BytesMut;

use super::{super::frame::*, raw::*, *};

/// Messages that wait for a response.
pub type PendingMessages = Arc<Mutex<Vec<(Vec<u8>, Arc<dyn ResponseSink<(), ()>>)>>>;

/// Callbacks that end the open streams.
pub type Closers = Arc<Mutex<Vec<Arc<dyn StreamCloser<()>>>>>;

/// Handler that echoes each message when the test delivers the response. Messages that begin with
/// `+` do not wait for earlier ones.
#[derive(Debug)]
pub struct EchoHandler {
    _counted: CallGuard,
    pending: PendingMessages,
    ends: Closers,
    unanswered: VecDeque<Vec<u8>>,
}

impl EchoHandler {
    pub fn new(waiting: &Arc<AtomicUsize>, pending: &PendingMessages, ends: &Closers) -> Self {
        Self {
            _counted: CallGuard::new(waiting),
            pending: Arc::clone(pending),
            ends: Arc::clone(ends),
            unanswered: VecDeque::new(),
        }
    }
}

fn trailers(text: &'static str, rest: &[u8]) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("end", http::HeaderValue::from_static(text));
    trailers.insert("rest", rest.len().into());
    trailers
}

impl StreamHandler<String> for EchoHandler {
    fn bytes_max(&self) -> usize {
        2_000_000
    }

    fn begin(&mut self, end: Arc<dyn StreamCloser<()>>) {
        self.ends.lock().unwrap().push(end);
    }

    fn fail(&mut self, _: ()) -> HeaderMap {
        trailers("ended", b"")
    }

    fn try_reserve(&mut self, message: &[u8]) -> bool {
        message.starts_with(b"+")
    }

    fn on_message(
        &mut self,
        message: &[u8],
        listener: &Arc<dyn ResponseSink<(), ()>>,
    ) -> Result<(), HeaderMap> {
        if message == b"refused" {
            return Err(trailers("refused", b""));
        }
        self.unanswered.push_back(message.to_vec());
        let mut pending = self.pending.lock().unwrap();
        pending.push((message.to_vec(), Arc::clone(listener)));
        Ok(())
    }

    fn encode_response(
        &mut self,
        response: Result<(), ()>,
        out: &mut BytesMut,
    ) -> Result<(), HeaderMap> {
        out.extend_from_slice(b"what a failure leaves");
        response.map_err(|_| trailers("failed", b""))?;
        out.truncate(out.len() - b"what a failure leaves".len());
        out.extend_from_slice(&super::framed(&self.unanswered.pop_front().unwrap()));
        Ok(())
    }

    fn end(&mut self, rest: &[u8]) -> HeaderMap {
        trailers("over", rest)
    }
}

impl RawClient {
    /// Waits for the only message being processed.
    async fn pending(&self) -> (Vec<u8>, Arc<dyn ResponseSink<(), ()>>) {
        let pending = async {
            loop {
                if let Some(pending) = self.echo.pending.lock().unwrap().pop() {
                    return pending;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let pending = tokio::time::timeout(TIMEOUT, pending).await;
        let pending = pending.expect("a question");
        assert!(
            self.echo.pending.lock().unwrap().is_empty(),
            "one at a time"
        );
        pending
    }

    /// Waits for this message and responds to it.
    async fn respond_to(&self, message: &[u8]) {
        let (pending, listener) = self.pending().await;
        assert_eq!(pending, message);
        listener.on_response(Ok(()));
    }

    async fn open_stream(text: &[(u16, u32)]) -> Self {
        let mut raw = Self::begin(text).await;
        raw.send(&open(1, "/stream", false)).await;
        let header = raw.receive().await;
        assert_eq!((header.kind, header.flags), (HEADERS, END_HEADERS));
        raw.decoder.read(&header.payload, 1 << 16).unwrap();
        raw
    }

    async fn expect_trailers(&mut self, text: &str, rest: usize) {
        let end = self.receive().await;
        assert_eq!((end.kind, end.flags), (HEADERS, END_HEADERS | END_STREAM));
        let fields = self.decoder.read(&end.payload, 1 << 16).unwrap().list;
        let values = fields.into_iter().map(|field| field.value.unwrap());
        let expected: Vec<http::HeaderValue> = vec![text.parse().unwrap(), rest.into()];
        assert_eq!(values.collect::<Vec<_>>(), expected);
    }
}

/// Goal: messages are recognized however they are split, and each is processed after the response
/// to the previous one. Method: three messages and the end of the stream, split at every position,
/// some in padded frames.
#[tokio::test]
async fn messages_are_answered_in_turn() {
    let messages = [&b"one"[..], b"", b"three"];
    let words = messages.map(framed).concat();
    for cut in 0..=words.len() {
        let mut raw = RawClient::open_stream(&[]).await;
        raw.send(&frame(DATA, 0, 1, &words[..cut])).await;
        if cut > framed(b"one").len() {
            raw.respond_to(b"one").await;
            assert_eq!(
                raw.receive().await,
                received_frame(DATA, 0, 1, &framed(b"one"))
            );
        }
        let padded = [&[2][..], &words[cut..], &[0; 2]].concat();
        raw.send(&frame(DATA, END_STREAM | PADDED, 1, &padded))
            .await;
        let answered = usize::from(cut > framed(b"one").len());
        for message in &messages[answered..] {
            raw.respond_to(message).await;
            assert_eq!(
                raw.receive().await,
                received_frame(DATA, 0, 1, &framed(message))
            );
        }
        raw.expect_trailers("over", 0).await;
        raw.expect_no_frame().await;
        raw.wait_for_running_calls(0).await;
    }
}

#[tokio::test]
async fn responses_wait_for_the_send_window() {
    let mut raw = RawClient::open_stream(&[(setting::INITIAL_WINDOW_SIZE, 10)]).await;
    let words = [framed(b"first"), framed(b"second")].concat();
    raw.send(&frame(DATA, END_STREAM, 1, &words)).await;
    raw.respond_to(b"first").await;
    assert_eq!(
        raw.receive().await,
        received_frame(DATA, 0, 1, &framed(b"first"))
    );
    raw.respond_to(b"second").await;
    raw.expect_no_frame().await;
    raw.send(&window(1, 4)).await;
    assert_eq!(raw.receive().await.payload, framed(b"second")[..4]);
    raw.send(&window(1, 100)).await;
    assert_eq!(raw.receive().await.payload, framed(b"second")[4..]);
    raw.expect_trailers("over", 0).await;
}

/// Goal: responses to concurrent messages keep their order, also while one of them waits for the
/// window, and no further message starts meanwhile.
#[tokio::test]
async fn concurrent_messages_are_answered_in_order() {
    let mut raw = RawClient::open_stream(&[(setting::INITIAL_WINDOW_SIZE, 1)]).await;
    let messages = [&b"one"[..], b"+two", b"+three"].map(framed);
    raw.send(&frame(DATA, 0, 1, &messages.concat())).await;
    raw.expect_no_frame().await;
    let pending = std::mem::take(&mut *raw.echo.pending.lock().unwrap());
    pending[2].1.on_response(Ok(()));
    pending[0].1.on_response(Ok(()));
    assert_eq!(raw.receive().await.payload, messages[0][..1]);
    pending[1].1.on_response(Ok(()));
    raw.send(&frame(DATA, END_STREAM, 1, &framed(b"+four")))
        .await;
    raw.expect_no_frame().await;
    assert!(raw.echo.pending.lock().unwrap().is_empty());
    raw.send(&window(1, 100)).await;
    for expected in [&messages[0][1..], &messages[1][..], &messages[2][..]] {
        assert_eq!(raw.receive().await.payload, expected[..]);
    }
    raw.respond_to(b"+four").await;
    assert_eq!(raw.receive().await.payload, framed(b"+four")[..]);
    raw.expect_trailers("over", 0).await;
}

/// Goal: unprocessed messages are limited by the window. A single message may exceed it.
#[tokio::test]
async fn unprocessed_messages_occupy_the_window() {
    let mut raw = RawClient::open_stream(&[]).await;
    raw.send(&window(1, 1 << 24)).await;
    raw.send(&window(0, 1 << 24)).await;
    let long = framed(&[7; 1_500_000]);
    let mut provided = STREAM_WINDOW_BYTES_MIN as usize;
    let mut updates = 0;
    for piece in long.chunks(16_000) {
        while provided < piece.len() {
            let more = raw.receive_without_connection_credit().await;
            assert_eq!((more.kind, more.stream), (WINDOW_UPDATE, 1));
            provided += u32::from_be_bytes(more.payload[..].try_into().unwrap()) as usize;
            updates += 1;
        }
        provided -= piece.len();
        raw.send(&frame(DATA, 0, 1, piece)).await;
    }
    assert!(updates > 0);
    let (_, listener) = raw.pending().await;
    // The stream is now processing that message.
    while provided >= 16_000 {
        provided -= 16_000;
        raw.send(&frame(DATA, 0, 1, &[0; 16_000])).await;
    }
    let mut before = 0;
    loop {
        raw.send(&frame(PING, 0, 0, b"anythin?")).await;
        let next = raw.receive_without_connection_credit().await;
        if next.kind == PING {
            break;
        }
        assert_eq!(next.kind, WINDOW_UPDATE);
        before += 1;
    }
    assert!(before <= 1, "only what belongs to the long message");
    listener.on_response(Ok(()));
    let mut received = 0;
    while received < long.len() {
        let next = raw.receive().await;
        received += if next.kind == DATA {
            next.payload.len()
        } else {
            0
        };
    }
    raw.pending().await; // The next message, which is empty.
    raw.disconnect().await;
}

/// Goal: a stream ends exactly once, whatever the reason, and its running call is cancelled.
#[tokio::test]
async fn streams_end_by_errors_and_by_their_clients() {
    let mut raw = RawClient::open_stream(&[]).await;
    let words = [&framed(b"one")[..], &[1, 0, 0, 0, 1, 9]].concat();
    raw.send(&frame(DATA, 0, 1, &words)).await;
    raw.respond_to(b"one").await;
    assert_eq!(raw.receive().await.kind, DATA);
    raw.expect_trailers("over", 6).await; // a compressed message
    raw.expect_reset(1, ErrorCode::NoError).await;

    for (at, (sent, text, rest)) in [
        (framed(b"refused"), "refused", 0),
        (Bytes::from_static(&[0, 0, 0, 0, 3, 1]), "over", 6), // truncated
        (Bytes::from_static(&[0, 9, 0, 0, 0, 1]), "over", 6), // too long
    ]
    .into_iter()
    .enumerate()
    {
        let stream = at as u32 * 2 + 3;
        raw.send(&open(stream, "/stream", false)).await;
        let header = raw.receive().await;
        raw.decoder.read(&header.payload, 1 << 16).unwrap();
        raw.send(&frame(DATA, END_STREAM, stream, &sent)).await;
        raw.expect_trailers(text, rest).await;
    }
    raw.wait_for_running_calls(0).await;

    raw.send(&open(9, "/stream", false)).await;
    let header = raw.receive().await;
    raw.decoder.read(&header.payload, 1 << 16).unwrap();
    let words = [framed(b"one"), framed(b"two")].concat();
    raw.send(&frame(DATA, 0, 9, &words)).await;
    let (_, listener) = raw.pending().await;
    listener.on_response(Err(()));
    raw.expect_trailers("failed", 0).await;
    raw.expect_reset(9, ErrorCode::NoError).await;

    raw.send(&open(11, "/stream", false)).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    raw.send(&frame(DATA, 0, 11, &framed(b"one"))).await;
    let (_, listener) = raw.pending().await;
    raw.send(&frame(RST_STREAM, 0, 11, &[0, 0, 0, 8])).await;
    raw.wait_for_running_calls(0).await;
    listener.on_response(Ok(()));
    raw.expect_no_frame().await;
    // Trailers end a stream like its last data. A stream without data is not a stream of messages.
    raw.send(&open(13, "/stream", false)).await;
    assert_eq!(raw.receive().await.kind, HEADERS);
    raw.send(&frame(HEADERS, 5, 13, b"\x00\x01a\x01b")).await;
    assert_eq!(raw.receive().await.flags, END_HEADERS | END_STREAM);
    raw.send(&open(15, "/stream", true)).await;
    assert_eq!(raw.expect_response(15).await, b"");
    raw.disconnect().await;
}

/// Goal: a stream ends when the member ends it, also while a message is being processed.
#[tokio::test]
async fn streams_end_from_outside() {
    let mut raw = RawClient::begin(&[]).await;
    for (stream, asks) in [(1, false), (3, true)] {
        raw.send(&open(stream, "/stream", false)).await;
        let header = raw.receive().await;
        raw.decoder.read(&header.payload, 1 << 16).unwrap();
        if asks {
            raw.send(&frame(DATA, 0, stream, &framed(b"one"))).await;
            raw.pending().await;
        }
        let end = raw.echo.ends.lock().unwrap().pop().unwrap();
        end.end(());
        raw.expect_trailers("ended", 0).await;
        raw.expect_reset(stream, ErrorCode::NoError).await;
        end.end(()); // no effect on an ended stream
    }
    raw.wait_for_running_calls(0).await;
    raw.disconnect().await;
}

/// Goal: trailers never cut a message, which clients would report instead of their status.
#[tokio::test]
async fn an_error_follows_the_whole_response() {
    let mut raw = RawClient::open_stream(&[(setting::INITIAL_WINDOW_SIZE, 1)]).await;
    let words = [framed(b"one"), framed(b"two")].concat();
    raw.send(&frame(DATA, 0, 1, &words)).await;
    raw.respond_to(b"one").await;
    assert_eq!(raw.receive().await.payload, framed(b"one")[..1]);
    let end = raw.echo.ends.lock().unwrap().pop().unwrap();
    end.end(());
    raw.expect_no_frame().await;
    raw.send(&window(1, 100)).await;
    assert_eq!(raw.receive().await.payload, framed(b"one")[1..]);
    raw.expect_trailers("ended", 0).await;
    raw.wait_for_running_calls(0).await;
}
