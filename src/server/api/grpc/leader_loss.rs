//! Reports the loss of the leader and the stop of the member to streams and queued calls.

use std::sync::Arc;

use fated_core::kernel::{ApiError, Credentials};
use fated_http2::StreamCloser;
use tokio::sync::watch;

use crate::api::{Handle, handle::StreamRegistration};

/// Reports when a stream must end because the member stops or has lost a required leader.
#[derive(Debug)]
pub(super) struct LeaderLoss {
    _registration: Option<StreamRegistration>,
    ended: watch::Receiver<Option<ApiError>>,
}

#[derive(Debug)]
struct EndSignal(watch::Sender<Option<ApiError>>);

impl StreamCloser<ApiError> for EndSignal {
    fn end(&self, error: ApiError) {
        self.0.send_replace(Some(error));
    }
}

impl LeaderLoss {
    /// Starts to watch the leader if the client requires one.
    pub fn new(handle: &Handle, credentials: &Credentials) -> Self {
        let (sender, ended) = watch::channel(None);
        let end = Arc::new(EndSignal(sender));
        let _registration = handle.register_stream(end, credentials.require_leader);
        Self {
            _registration,
            ended,
        }
    }

    /// Returns the error that ends the stream.
    pub async fn error(&mut self) -> ApiError {
        let ended = self.ended.wait_for(Option::is_some).await;
        ended
            .ok()
            .and_then(|error| *error)
            .unwrap_or(ApiError::Stopped)
    }
}
