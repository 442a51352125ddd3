//! Reports the loss of the leader to streams that are served by a task.

use std::{future::pending, sync::Arc};

use fated_core::kernel::{ApiError, Credentials};
use fated_http2::StreamCloser;
use tokio::sync::watch;

use crate::api::{Handle, handle::LeaderRequirement};

/// Reports when a stream whose client requires a leader must end.
#[derive(Debug)]
pub(super) struct LeaderLoss {
    /// Present if the client requires a leader.
    requirement: Option<LeaderRequirement>,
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
        let requirement = match credentials.require_leader {
            true => handle.require_leader(Arc::new(EndSignal(sender))),
            false => None,
        };
        Self { requirement, ended }
    }

    /// Returns the error that ends the stream. Never returns if the client requires no leader.
    pub async fn error(&mut self) -> ApiError {
        if self.requirement.is_none() {
            return pending().await;
        }
        let ended = self.ended.wait_for(Option::is_some).await;
        ended
            .ok()
            .and_then(|error| *error)
            .unwrap_or(ApiError::Stopped)
    }
}
