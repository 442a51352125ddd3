//! Repeats the reads that a provider throttles.
//!
//! The library repeats a request only for about a second, which suits a wrong endpoint but would
//! abort a long restore. Each request has its own repetitions here, so a listing keeps its pages.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use http::{Method, StatusCode};
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse};

/// Pauses between the attempts of a read, in milliseconds. Their sum exceeds the time within which
/// the library begins its own repetitions, and stays far below the lifetime of a signature.
const PAUSES_MS: [u64; 10] = [100, 200, 400, 800, 1600, 3200, 6400, 15_000, 15_000, 15_000];

/// An HTTP client that repeats throttled reads.
#[derive(Debug)]
pub(crate) struct RetryingClient {
    client: HttpClient,
    /// Whether a read has succeeded. A proxy may also reply with status 503 for a wrong endpoint.
    has_read: AtomicBool,
}

impl RetryingClient {
    pub fn new(client: HttpClient) -> Self {
        let has_read = AtomicBool::new(false);
        Self { client, has_read }
    }

    /// Sends a request, and returns the response to its last attempt.
    pub async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Most providers issue tokens in response to a POST. The uploader repeats its own writes.
        if ![Method::GET, Method::POST].contains(request.method()) {
            return self.client.execute(request).await;
        }
        for pause in PAUSES_MS {
            let response = self.client.execute(request.clone()).await?;
            let status = response.status();
            let has_read = (self.has_read).fetch_or(status.is_success(), Ordering::Relaxed);
            if !has_read || !is_throttled(status) {
                return Ok(response);
            }
            drop(response);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.client.execute(request).await
    }
}

fn is_throttled(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::SERVICE_UNAVAILABLE
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
        thread,
    };

    use object_store::{
        ClientOptions,
        client::{HttpConnector, HttpRequestBody, ReqwestConnector},
    };

    use super::*;

    /// Method: each case has the statuses that the server sends. The caller must get the last one.
    #[tokio::test]
    async fn a_throttled_read_is_repeated_once_the_target_has_responded() {
        let cases: [(_, &[u16]); _] = [
            (Method::GET, &[503]),
            (Method::GET, &[200]),
            (Method::GET, &[403]),
            (Method::GET, &[503, 429, 404]),
            (Method::POST, &[429, 200]),
            (Method::DELETE, &[503]),
        ];
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let statuses = cases.clone().into_iter().flat_map(|(_, sent)| sent);
        let server = thread::spawn(move || {
            for status in statuses {
                let (mut socket, _) = listener.accept().unwrap();
                let mut lines = BufReader::new(&socket).lines();
                lines.find(|line| line.as_ref().unwrap().is_empty());
                write!(socket, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n").unwrap();
            }
        });
        let options = ClientOptions::new().with_allow_http(true);
        let client = RetryingClient::new(ReqwestConnector::default().connect(&options).unwrap());
        for (method, statuses) in cases {
            let request = http::Request::builder().method(method).uri(&url);
            let request = request.body(HttpRequestBody::empty()).unwrap();
            let status = client.execute(request).await.unwrap().status().as_u16();
            assert_eq!(Some(&status), statuses.last());
        }
        server.join().unwrap();
    }
}
