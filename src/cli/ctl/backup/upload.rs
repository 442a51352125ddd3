//! `snapshot backup URL`: runs a member's uploader in a client, for any server with etcd's API.
//!
//! A state comes from the call Snapshot, and changes from a watch. Both count revisions in place of
//! log entries.

use std::{
    cell::{Cell, RefCell},
    path::Path,
    pin::pin,
    time::Duration,
};

use fated_backup::{
    BackupError, BackupHost, BackupRole, Journal, PinnedState, UploadEvent, UploadSettings,
    Uploader,
};
use fated_client::{Client, ClientError};
use fated_core::{
    apply::import::Import,
    backend::{Backend, View, WriteObserver},
    kernel::{ClusterId, Instant, LogIndex, WallTime},
    mvcc::Store,
};
use fated_lmdb::{Lmdb, LmdbSnapshot};
use fated_objects::BackupStore;
use fated_proto::etcdserverpb::ResponseHeader;
use fated_server::host::clock::Clock;
use tokio::sync::{Notify, watch};

use super::changes::{ChangeFeed, current_header};
use crate::{
    ctl::{
        print::print_line,
        snapshot::{reject_corrupt, save},
    },
    failure::Failure,
    signals::listen_for_termination,
    utl::{file, restore::import_file},
};

/// Times for which the watch may be behind a read, and behind a snapshot.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(2);
const WATCH_DELAY_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for the upload of the last changes after a signal.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(10);
/// Minimum time between two warnings about failed attempts.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Error of a stop that leaves known changes out of the backup.
const INCOMPLETE_TEXT: &str = "the last changes could not be uploaded";

/// Uploads one snapshot, and the changes since the last run if the history still has them.
pub(super) async fn upload_once(
    client: &Client,
    store: BackupStore,
    settings: UploadSettings,
    command_timeout: Duration,
) -> Result<(), Failure> {
    let header = current_header(client).await?;
    let mut host = ClientHost::new(client, header, settings.interval, command_timeout);
    let (state, revision) = download(client).await?;
    let index = LogIndex::new(revision.cast_unsigned());
    (host.journal.writer(Clock::wall)).on_state(index, 0, revision);
    host.only_state = Some((state, revision));
    let uploader = Uploader::new(&host, store, host.journal.clone(), settings);
    let uploader = uploader.with_retention_report(warn_of_retention);
    uploader.run_once().await.map_err(Failure::error)
}

fn warn_of_retention(_: &&ClientHost, error: BackupError) {
    eprintln!("Warning: expired files remain: {error}");
}

/// Passes a signal to the running attempt of [`upload_continuously`]. Returns an error if none is
/// running, or if it does not end in time.
pub(super) async fn stop_on_signal(stop: &watch::Sender<()>) -> Result<(), Failure> {
    listen_for_termination()?.await;
    stop.send_replace(());
    let _ = tokio::time::timeout(FLUSH_TIME_MAX, stop.closed()).await;
    Err(Failure::interrupted(INCOMPLETE_TEXT))
}

/// Uploads every change until `stop` changes, or an error occurs that only an operator resolves.
/// Fails if the backup may lack a revision from before the stop, unless the cluster has stopped.
pub(super) async fn upload_continuously(
    client: &Client,
    open_store: impl Fn() -> Result<BackupStore, Failure>,
    settings: UploadSettings,
    command_timeout: Duration,
    mut stop: watch::Receiver<()>,
) -> Result<(), Failure> {
    let header = current_header(client).await?;
    let host = ClientHost::new(client, header, settings.interval, command_timeout);
    let mut feed = ChangeFeed::start(client, &host.journal).await?;
    let mut stopping = pin!(async {
        // The sender outlives the attempt.
        let _ = stop.changed().await;
        host.begin_stop().await;
        std::future::pending::<()>().await;
    });
    loop {
        // A new uploader compares the history of the cluster with the backup.
        let uploader = Uploader::new(&host, open_store()?, host.journal.clone(), settings)
            .with_retention_report(warn_of_retention);
        host.restorable_index.set(0);
        tokio::select! {
            () = uploader.run() => break,
            restarted = feed.run() => restarted?,
            () = &mut stopping => unreachable!("the future remains pending"),
            () = host.failed.notified() => break,
        }
    }
    match (host.last_error.take(), host.required_index.get()) {
        (Some(error), _) => Err(Failure::error(error)),
        (None, Some(index)) if index <= host.restorable_index.get() => Ok(()),
        (None, Some(_)) => Err(Failure::interrupted(INCOMPLETE_TEXT)),
        (None, None) => Err(Failure::interrupted(
            "the last changes could not be read from the cluster, so the backup may lack them; \
             `fatedutl backup list` shows its end",
        )),
    }
}

/// Downloads a snapshot into a store whose files are already deleted. Returns it with its revision.
async fn download(client: &Client) -> Result<(Lmdb, i64), Failure> {
    reject_corrupt(client).await?;
    let scratch = tempfile::tempdir()?;
    let path = scratch.path().join("snapshot.db");
    save(client, &path).await?;
    // The thread neither owns nor creates a directory, because a signal cancels only this future.
    let store = Lmdb::open(&scratch.path().join("store")).map_err(Failure::error)?;
    let import = move || import(&path, store);
    let imported = tokio::task::spawn_blocking(import).await;
    imported.map_err(Failure::error)?.map_err(Failure::error)
}

fn import(path: &Path, store: Lmdb) -> Result<(Lmdb, i64), String> {
    let mut import = Import::new(&store);
    import_file(&mut import, file::open(path, true)?, path)?;
    let loaded = import
        .finish(0)
        .and_then(|_| Store::load(&View::new(store.clone())?));
    let revision = loaded.map_err(|error| error.to_string())?.revision();
    Ok((store, revision))
}

/// A cluster as a client sees it.
struct ClientHost {
    client: Client,
    cluster: ClusterId,
    journal: Journal,
    /// The state of a single run, with its revision.
    only_state: Option<(Lmdb, i64)>,
    /// Last revision of the backup when this command began to continue it.
    continued_at: Cell<i64>,
    clock: Clock,
    command_timeout: Duration,
    is_stopping: Cell<bool>,
    /// Revision of the cluster at the stop, or the last received one if the cluster has stopped.
    required_index: Cell<Option<u64>>,
    /// Last entry that the running uploader has reported as restorable.
    restorable_index: Cell<u64>,
    /// Whether a file was uploaded. An error before that is one of the settings.
    has_uploaded: Cell<bool>,
    /// Latest error, until an upload succeeds.
    last_error: RefCell<Option<BackupError>>,
    warned_at: Cell<Option<Instant>>,
    snapshot_interval: Duration,
    /// Time of the last reported snapshot, in milliseconds since 1970.
    snapshot_ms: Cell<u64>,
    /// Notified of an error that ends the command.
    failed: Notify,
}

impl ClientHost {
    fn new(
        client: &Client,
        header: ResponseHeader,
        snapshot_interval: Duration,
        command_timeout: Duration,
    ) -> Self {
        Self {
            client: client.clone(),
            cluster: ClusterId::new(header.cluster_id),
            journal: Journal::new(Journal::BYTES_MAX),
            only_state: None,
            continued_at: Cell::new(0),
            clock: Clock::start(),
            command_timeout,
            is_stopping: Cell::new(false),
            required_index: Cell::new(None),
            restorable_index: Cell::new(0),
            has_uploaded: Cell::new(false),
            last_error: RefCell::new(None),
            warned_at: Cell::new(None),
            snapshot_interval,
            snapshot_ms: Cell::new(0),
            failed: Notify::new(),
        }
    }

    /// Returns the time for each step of a confirmation. The uploader needs one at its start and
    /// after an error. Otherwise, a long wait would only hold back the changes that were received.
    fn confirm_time_max(&self) -> Duration {
        let is_required = !self.has_uploaded.get() || self.last_error.borrow().is_some();
        match is_required && !self.is_stopping.get() {
            true => self.command_timeout.max(CONFIRM_TIME_MAX),
            false => CONFIRM_TIME_MAX,
        }
    }

    /// Waits a limited time for the watch to catch up, and then lets the uploader end.
    async fn begin_stop(&self) {
        let read = async {
            loop {
                match current_header(&self.client).await {
                    Ok(header) => return header.revision,
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        if let Ok(revision) = tokio::time::timeout(CONFIRM_TIME_MAX, read).await {
            self.required_index.set(Some(revision.cast_unsigned()));
            self.reaches(revision, CONFIRM_TIME_MAX).await;
        } else if let ClientError::Unreachable(error) = self.client.timeout_error()
            && error.is_every_member_down()
        {
            // The shutdown of a machine often stops the cluster first, which is no failure.
            eprintln!(
                "Warning: no endpoint accepts a connection, so the backup may lack its last \
                 changes; `fatedutl backup list` shows the end of the backup"
            );
            self.required_index.set(Some(self.journal.last_index()));
        }
        self.is_stopping.set(true);
    }

    /// Returns true if the journal reaches a revision in time.
    async fn reaches(&self, revision: i64, limit: Duration) -> bool {
        let reached = async {
            while self.journal.last_index() < revision.cast_unsigned() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(limit, reached).await.is_ok()
    }

    /// Fails if another job has uploaded later changes since the state of a single run was
    /// downloaded. The state would otherwise count as the newest one of another history.
    async fn reject_overtaken(&self, revision: i64) -> Result<(), BackupError> {
        let uploaded = self.continued_at.get();
        if uploaded <= revision {
            return Ok(());
        }
        match current_header(&self.client).await {
            Ok(header) if header.revision < uploaded => Ok(()),
            Ok(_) => Err(BackupError::Local(format!(
                "another job has uploaded revision {uploaded} to this URL while the snapshot of \
                 revision {revision} was downloaded; nothing was written"
            ))),
            Err(status) => Err(BackupError::Local(status.message().to_owned())),
        }
    }

    /// Ends the last warning if a file was uploaded since the last error.
    fn on_recovery(&self) {
        if self.last_error.borrow().is_none() && self.warned_at.take().is_some() {
            eprintln!("The target accepts files again");
        }
    }

    fn on_failure(&self, error: BackupError) {
        let is_final = matches!(
            error,
            BackupError::Key(_) | BackupError::Format { .. } | BackupError::OtherCluster { .. }
        );
        let (now, warned_at) = (self.clock.now(), self.warned_at.get());
        if is_final || !self.has_uploaded.get() {
            self.failed.notify_one();
        } else if warned_at.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            self.warned_at.set(Some(now));
            eprintln!("Warning: {error}; retrying");
        }
        self.last_error.replace(Some(error));
    }
}

impl BackupHost for &ClientHost {
    type State = LmdbSnapshot;

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    async fn role(&self) -> BackupRole {
        match self.is_stopping.get() {
            true => BackupRole::Stopping,
            false => BackupRole::Active,
        }
    }

    async fn confirm(&self) -> bool {
        if self.only_state.is_some() {
            // The state was downloaded after a linearizable read.
            return true;
        }
        let limit = self.confirm_time_max();
        match tokio::time::timeout(limit, current_header(&self.client)).await {
            Ok(Ok(header)) => self.reaches(header.revision, limit).await,
            Ok(Err(_)) | Err(_) => false,
        }
    }

    async fn pin(&self) -> Result<PinnedState<LmdbSnapshot>, BackupError> {
        let (store, revision) = match self.only_state.clone() {
            Some(state) => self.reject_overtaken(state.1).await.map(|()| state)?,
            None => (download(&self.client).await)
                .map_err(|failure| BackupError::Local(failure.reason()))?,
        };
        if !self.reaches(revision, WATCH_DELAY_MAX).await {
            let reason = format!("the watch has not reached revision {revision}");
            return Err(BackupError::Local(reason));
        }
        Ok(PinnedState {
            state: store.snapshot()?,
            index: revision.cast_unsigned(),
            state_hash: 0,
        })
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        Clock::wall()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the system provides random numbers")
    }

    fn report(&self, event: UploadEvent) {
        let line = match event {
            UploadEvent::Continued { timeline, end } if !self.has_uploaded.get() => {
                self.continued_at.set(end.revision);
                format!("Continuing timeline {timeline} after {end}")
            }
            UploadEvent::Began {
                timeline,
                start,
                gap,
            } => {
                if let Some((end, reason)) = gap {
                    eprintln!("Warning: the backup has a gap after {end}: {reason}");
                }
                format!("Began timeline {timeline} with {start}")
            }
            UploadEvent::CaughtUp { to, .. } => format!("Caught up to {to}"),
            // The maintenance of a timeline begins with a report of its newest snapshot.
            UploadEvent::Snapshot(at) if at.time_ms == self.snapshot_ms.get() => return,
            UploadEvent::Snapshot(at) => {
                self.snapshot_ms.set(at.time_ms);
                self.on_recovery();
                format!("Snapshot of {at}")
            }
            UploadEvent::Deleted(files) => format!("Deleted {files} expired files"),
            UploadEvent::Failed(error) => return self.on_failure(error),
            UploadEvent::Uploaded(_) => {
                self.has_uploaded.set(true);
                return drop(self.last_error.take());
            }
            UploadEvent::Restorable(at) => {
                // While a snapshot is overdue, a segment does not show that the failure has ended.
                let age_ms = Clock::wall()
                    .as_millis()
                    .saturating_sub(self.snapshot_ms.get());
                if Duration::from_millis(age_ms) < self.snapshot_interval {
                    self.on_recovery();
                }
                return self.restorable_index.set(at.index);
            }
            UploadEvent::Continued { .. } | UploadEvent::Active(_) | UploadEvent::Verified(_) => {
                return;
            }
        };
        // A closed output is no reason to end the backup.
        let _ = print_line(&line);
    }
}

#[cfg(test)]
mod tests {
    use fated_client::ClientOptions;

    use super::*;

    /// Goal: `--command-timeout` applies at the start and after an error, but delays neither a
    /// running upload nor the stop. The client never connects.
    #[tokio::test]
    async fn a_required_confirmation_has_the_command_timeout() {
        let client = Client::connect_lazy(&ClientOptions::new(["http://127.0.0.1:1"])).unwrap();
        let timeout = Duration::from_secs(60);
        let host = &ClientHost::new(&client, ResponseHeader::default(), Duration::ZERO, timeout);
        assert_eq!(host.confirm_time_max(), host.command_timeout);
        host.report(UploadEvent::Uploaded(1));
        assert_eq!(host.confirm_time_max(), CONFIRM_TIME_MAX);
        host.report(UploadEvent::Failed(BackupError::Storage("down".to_owned())));
        assert_eq!(host.confirm_time_max(), host.command_timeout);
        host.is_stopping.set(true);
        assert_eq!(host.confirm_time_max(), CONFIRM_TIME_MAX);
    }
}
