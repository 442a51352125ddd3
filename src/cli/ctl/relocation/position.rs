//! Shares the position of a replay with the cutover, which runs beside it in the same task.

use std::{cell::Cell, time::Duration};

use fated_client::Client;
use fated_proto::mvccpb::{Event, event::EventType};

use super::{replay::WINDOW_MAX, revision};
use crate::failure::Failure;

/// Time without changes by clients before the clusters are compared.
pub const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// Progress of a replay.
#[derive(Debug)]
pub struct ReplayProgress {
    /// Last revision that the new cluster has. Never exceeds `admitted`.
    written: Cell<i64>,
    /// Last revision that was read from the old cluster and is to be written.
    admitted: Cell<i64>,
    /// Last admitted revision that cannot be the expiry of a lease.
    last_client_change: Cell<i64>,
    /// Whether later revisions are dropped.
    is_closed: Cell<bool>,
}

impl ReplayProgress {
    /// Creates the progress at a revision that both clusters have.
    pub fn new(written: i64) -> Self {
        Self {
            written: Cell::new(written),
            admitted: Cell::new(written),
            last_client_change: Cell::new(written),
            is_closed: Cell::new(false),
        }
    }

    /// Returns the last revision that the new cluster has.
    pub fn written(&self) -> i64 {
        self.written.get()
    }

    /// Returns true if the new cluster lacks no more revisions than are usually in flight.
    pub fn is_current(&self, newest: i64) -> bool {
        newest - self.written() <= 2 * WINDOW_MAX as i64
    }

    /// Records an event of the old cluster. Returns false if it must not be written.
    pub fn admit(&self, event: &Event) -> bool {
        if self.is_closed.get() {
            return false;
        }
        let revision = event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
        self.admitted.set(revision);
        let had_lease = event.prev_kv.as_ref().is_some_and(|pair| pair.lease != 0);
        if event.r#type() == EventType::Put || !had_lease {
            self.last_client_change.set(revision);
        }
        true
    }

    /// Records that the new cluster has a revision.
    pub fn on_written(&self, revision: i64) {
        assert!(revision <= self.admitted.get());
        self.written.set(revision);
    }

    /// Waits until the new cluster has the current revision of the old one, and returns that.
    pub async fn catch_up(&self, from: &Client) -> Result<i64, Failure> {
        Ok(self.wait_for(revision(from).await?).await)
    }

    /// Catches up until clients have changed nothing for [`QUIET_PERIOD`]. Deletions of keys with a
    /// lease do not count, because leases may expire without a pause for as long as their TTL.
    pub async fn wait_until_quiet(&self, from: &Client) -> Result<i64, Failure> {
        let mut before = self.catch_up(from).await?;
        loop {
            tokio::time::sleep(QUIET_PERIOD).await;
            let now = self.catch_up(from).await?;
            if self.last_client_change.get() <= before {
                return Ok(now);
            }
            before = now;
        }
    }

    /// Admits no further revision, and returns the last one once the new cluster has it.
    pub async fn close(&self) -> i64 {
        self.is_closed.set(true);
        self.wait_for(self.admitted.get()).await
    }

    async fn wait_for(&self, revision: i64) -> i64 {
        while self.written() < revision {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        revision
    }
}
