//! Test client that writes single frames.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::watch,
    task::JoinHandle,
};

use super::{
    super::{
        frame::{FrameHeader, *},
        hpack::HeaderDecoder,
        time_budget::FIXED_POLL_TIME,
    },
    *,
};

pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Capacity of the pipe in bytes, for each direction.
pub const PIPE_BYTES: usize = 1 << 20;

/// A received frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceivedFrame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

pub struct RawClient {
    pub socket: DuplexStream,
    pub echo: Echo,
    pub stop: watch::Sender<bool>,
    pub server: JoinHandle<()>,
    pub decoder: HeaderDecoder,
    pub deferred: DeferredBytes,
}

/// Runs a test whose timers fire only while no task is ready. A stall of the machine then cannot
/// expire a timer of the server between a frame and the immediate reply of the client.
pub fn run_with_idle_timers(test: impl Future<Output = ()> + Send + 'static) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().event_interval(10_000);
    let runtime = builder.build().unwrap();
    // The runtime fires timers before each poll of the main future, so the test is a task.
    runtime.block_on(runtime.spawn(test)).unwrap();
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let header = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&header[..], payload].concat()
}

pub fn settings(settings: &[(u16, u32)]) -> Vec<u8> {
    let one = |(name, value): &(u16, u32)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat();
    frame(
        SETTINGS,
        0,
        0,
        &settings.iter().flat_map(one).collect::<Vec<_>>(),
    )
}

pub fn window(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

/// Returns the header block of a POST without the dynamic table.
pub fn block(path: &str) -> Vec<u8> {
    let string = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    [&[0x83, 0x86, 0x04][..], &string(path)].concat()
}

pub fn open(stream: u32, path: &str, ends: bool) -> Vec<u8> {
    let end = if ends { END_STREAM } else { 0 };
    frame(HEADERS, END_HEADERS | end, stream, &block(path))
}

/// Returns the frames of a call with one message.
pub fn call(stream: u32, path: &str, message: &[u8]) -> Vec<u8> {
    let data = frame(DATA, END_STREAM, stream, &super::framed(message));
    [open(stream, path, false), data].concat()
}

impl RawClient {
    /// Creates a client that has sent nothing. Polls on this thread then use no time budget, so the
    /// order of frames is the same in every run.
    pub fn silent(config: ConnectionConfig) -> Self {
        FIXED_POLL_TIME.set(Some(Duration::ZERO));
        let (near, far) = duplex(PIPE_BYTES);
        let (stop, stopped) = watch::channel(false);
        let echo = Echo::default();
        let deferred = config.deferred.clone();
        let server = serve(near, Vec::new(), echo.clone(), config, stopped);
        Self {
            socket: far,
            echo,
            stop,
            server: tokio::spawn(server),
            decoder: HeaderDecoder::new(),
            deferred,
        }
    }

    /// Creates a client that has sent these settings and received those of the server.
    pub async fn begin(text: &[(u16, u32)]) -> Self {
        let mut raw = Self::silent(config());
        raw.send(&[PREFACE.to_vec(), settings(text)].concat()).await;
        assert_eq!(raw.receive().await.kind, SETTINGS);
        let more = raw.receive().await;
        assert_eq!((more.kind, more.stream), (WINDOW_UPDATE, 0));
        assert_eq!(raw.receive().await, received_frame(SETTINGS, ACK, 0, &[]));
        raw
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        let wrote = tokio::time::timeout(TIMEOUT, self.socket.write_all(bytes)).await;
        wrote.expect("it is read").unwrap();
    }

    /// Returns the next frame, or `None` at the end of the connection.
    pub async fn next(&mut self) -> Option<ReceivedFrame> {
        let read = async {
            let mut header = [0; HEADER_BYTES];
            self.socket.read_exact(&mut header).await.ok()?;
            let header = FrameHeader::read(&header).unwrap();
            let mut payload = vec![0; header.length];
            self.socket.read_exact(&mut payload).await.unwrap();
            Some(received_frame(
                header.kind,
                header.flags,
                header.stream,
                &payload,
            ))
        };
        let read = tokio::time::timeout(TIMEOUT, read).await;
        read.expect("a frame or the end")
    }

    pub async fn receive(&mut self) -> ReceivedFrame {
        self.next().await.expect("not the end yet")
    }

    /// Returns the next frame that is not an update of the connection window.
    pub async fn receive_without_connection_credit(&mut self) -> ReceivedFrame {
        loop {
            let next = self.receive().await;
            if (next.kind, next.stream) != (WINDOW_UPDATE, 0) {
                return next;
            }
        }
    }

    /// Returns the next frame that is not a window update.
    async fn receive_response_frame(&mut self) -> ReceivedFrame {
        loop {
            let next = self.receive().await;
            if next.kind != WINDOW_UPDATE {
                return next;
            }
        }
    }

    /// Verifies that no frame but the reply to a ping arrives.
    pub async fn expect_no_frame(&mut self) {
        self.send(&frame(PING, 0, 0, b"anythin?")).await;
        assert_eq!(
            self.receive().await,
            received_frame(PING, ACK, 0, b"anythin?")
        );
    }

    /// Returns the data of a response, and verifies its headers and trailers.
    pub async fn expect_response(&mut self, stream: u32) -> Vec<u8> {
        let header = self.receive_response_frame().await;
        assert_eq!(
            (header.kind, header.flags, header.stream),
            (HEADERS, END_HEADERS, stream)
        );
        self.decoder.read(&header.payload, 1 << 16).unwrap();
        let mut data = Vec::new();
        loop {
            let next = self.receive_response_frame().await;
            assert_eq!(next.stream, stream);
            if next.kind == HEADERS {
                assert_eq!(next.flags, END_HEADERS | END_STREAM);
                let fields = self.decoder.read(&next.payload, 1 << 16).unwrap();
                assert_eq!(fields.list.len(), 1);
                return data;
            }
            assert_eq!((next.kind, next.flags), (DATA, 0));
            data.extend_from_slice(&next.payload);
        }
    }

    /// Verifies that the connection is closed with this error code.
    pub async fn expect_goaway(&mut self, reason: ErrorCode) {
        let mut last = None;
        while let Some(next) = self.next().await {
            last = Some(next);
        }
        let last = last.expect("a last word");
        assert_eq!(last.kind, GOAWAY, "{last:?}");
        assert_eq!(
            last.payload[4..8],
            (reason as u32).to_be_bytes(),
            "{last:?}"
        );
    }

    /// Verifies that a stream is reset with this error code.
    pub async fn expect_reset(&mut self, stream: u32, reason: ErrorCode) {
        let expected = received_frame(RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
        assert_eq!(self.receive().await, expected);
    }

    /// Disconnects and verifies that all calls end.
    pub async fn disconnect(self) {
        drop(self.socket);
        self.server.await.unwrap();
        let waiting = async {
            while self.echo.waiting.load(Ordering::Relaxed) > 0 {
                tokio::task::yield_now().await;
            }
        };
        let done = tokio::time::timeout(TIMEOUT, waiting).await;
        done.expect("nothing is left");
    }

    /// Waits until this number of calls is running.
    pub async fn wait_for_running_calls(&self, count: usize) {
        let waiting = async {
            while self.echo.waiting.load(Ordering::Relaxed) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let done = tokio::time::timeout(TIMEOUT, waiting).await;
        done.expect("as many as expected");
    }
}

pub fn received_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> ReceivedFrame {
    ReceivedFrame {
        kind,
        flags,
        stream,
        payload: payload.to_vec(),
    }
}
