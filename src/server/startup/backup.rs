//! Runs the continuous backup of a member on a thread of its own.
//!
//! Every member records its writes in a journal, and the leader uploads them. A member that is
//! being refilled cannot become the leader.
//!
//! Invariant: a member that has found damage, or whose cluster has the alarm CORRUPT, uploads
//! nothing more.

mod reports;

use std::{
    cell::Cell,
    mem::ManuallyDrop,
    thread::{self, JoinHandle},
    time::Duration,
};

use fated_backup::{
    BackupError, BackupHost, BackupRole, Journal, PinnedState, UploadEvent, Uploader,
};
use fated_core::{
    backend::{Backend, ReadSnapshot},
    kernel::{ApiError, ClusterId, Credentials, Fault, Instant, Request, Response, WallTime},
    node::{Node, NodeConfig},
};
use fated_objects::{BackupKeys, BackupStore};
use fated_proto::etcdserverpb::StatusRequest;
use prometheus::Registry;
use tokio::sync::{oneshot, watch};

use self::reports::BackupReports;
use super::{
    start::thread_error,
    storage::{Store, UploadPins},
};
use crate::{
    api::Handle,
    config::ServerConfig,
    host::{clock::Clock, log::Log},
};

/// Time for which a segment waits for a linearizable read. It is uploaded without one too.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(1);
/// Time for which a member that stops waits for the upload of its last changes.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);

/// The thread of the backup. Dropping it ends the thread and waits for it.
pub(super) struct MemberBackup {
    /// Role of a member that has halted: `Stopping` or `Unfit`.
    halted: watch::Sender<Option<BackupRole>>,
    /// Ends the thread when it is dropped. Closed when the uploader has ended.
    running: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl MemberBackup {
    /// Registers the metrics, and starts the backup if it is configured. Fails for a key file or
    /// credentials that cannot be read, but not for a target that cannot be reached.
    pub(super) fn start(
        (node, node_config, pins): (&mut Node<Store>, &NodeConfig, UploadPins),
        config: &ServerConfig,
        handle: &Handle,
        registry: &Registry,
        log: &Log,
    ) -> Result<Self, Fault> {
        let settings = config.settings.backup.as_ref();
        let reports = BackupReports::new(registry, settings, log);
        let mut backup = Self {
            halted: watch::Sender::new(None),
            running: None,
            thread: None,
        };
        let Some(settings) = settings else {
            return Ok(backup);
        };
        let keys = settings.key_file.as_deref().map(BackupKeys::read);
        let store = BackupStore::open(&settings.url, keys.transpose().map_err(Fault::State)?);
        let store = store.map_err(|error| Fault::State(format!("--backup-url: {error}")))?;
        let journal = Journal::new(Journal::BYTES_MAX);
        node.observe_writes(Box::new(journal.writer(Clock::wall)));
        let host = MemberHost {
            cluster: node_config.cluster,
            member: node_config.member.get(),
            handle: handle.clone(),
            store: node.machine().view().backend().clone(),
            halted: backup.halted.subscribe(),
            is_corrupt: Cell::new(false),
            clock: Clock::start(),
            reports,
        };
        let uploader = Uploader::new(host, store, journal, settings.upload);
        let uploader = uploader
            .with_pin_limit(Box::new(pins))
            .with_retention_report(|host, error| host.reports.on_retention_error(&error));
        let failed = |error| thread_error("the backup", &error);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().map_err(failed)?;
        let (running, stopped) = oneshot::channel();
        // A failed spawn drops the closure. tokio panics if a runtime is dropped in a task.
        let runtime = ManuallyDrop::new(runtime);
        let run = move || {
            // Compressing a file takes milliseconds, for which no request should wait.
            fated_platform::lower_thread_priority();
            ManuallyDrop::into_inner(runtime).block_on(async {
                tokio::select! {
                    () = uploader.run() => {}
                    _ = stopped => {}
                }
            });
        };
        let thread = thread::Builder::new().name("backup".to_owned()).spawn(run);
        (backup.running, backup.thread) = (Some(running), Some(thread.map_err(failed)?));
        Ok(backup)
    }

    /// Starts the upload of the last changes, or ends the backup at once after damage. Must be
    /// called before the calls of the node are closed.
    pub(super) fn on_halt(&mut self, fault: &Fault) {
        let role = match fault.is_damage() {
            true => BackupRole::Unfit,
            false => BackupRole::Stopping,
        };
        self.halted.send_replace(Some(role));
        self.running.take_if(|_| role == BackupRole::Unfit);
    }

    /// Waits a limited time for the upload of the last changes. The next leader, or the next run,
    /// uploads those that remain.
    pub(super) async fn finish(mut self) {
        if let Some(running) = &mut self.running {
            let _ = tokio::time::timeout(FLUSH_TIME_MAX, running.closed()).await;
        }
    }
}

impl Drop for MemberBackup {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            // The thread has reported a panic itself.
            let _ = thread.join();
        }
    }
}

/// The member as its uploader sees it.
struct MemberHost {
    cluster: ClusterId,
    member: u64,
    handle: Handle,
    store: Store,
    halted: watch::Receiver<Option<BackupRole>>,
    /// Whether the last linearizable read was refused because states differ.
    is_corrupt: Cell<bool>,
    clock: Clock,
    reports: BackupReports,
}

impl BackupHost for MemberHost {
    type State = <Store as Backend>::Snapshot;

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    async fn role(&self) -> BackupRole {
        let request = Request::Status(StatusRequest::default());
        let response = self.handle.call(Credentials::MEMBER, request).await;
        if self.is_corrupt.get() {
            self.confirm().await;
        }
        let (is_leader, has_alarm) = match response {
            Ok(Response::Status(status)) => (
                status.leader == self.member,
                status.errors.iter().any(|text| text.ends_with("CORRUPT")),
            ),
            Ok(_) | Err(_) => (false, false),
        };
        match *self.halted.borrow() {
            _ if has_alarm || self.is_corrupt.get() => BackupRole::Unfit,
            Some(role) => role,
            None if is_leader => BackupRole::Active,
            None => BackupRole::Standby,
        }
    }

    async fn confirm(&self) -> bool {
        let read = self.handle.call(Credentials::MEMBER, Request::Health);
        match tokio::time::timeout(CONFIRM_TIME_MAX, read).await {
            Ok(result @ (Ok(_) | Err(ApiError::Corrupt))) => {
                self.is_corrupt.set(result.is_err());
                result.is_ok()
            }
            Ok(Err(_)) | Err(_) => false,
        }
    }

    async fn pin(&self) -> Result<PinnedState<Self::State>, BackupError> {
        let state = self.store.snapshot()?;
        Ok(PinnedState {
            index: state.consistent()?.index.get(),
            state_hash: state.state_hash()?,
            state,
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
        // An upload, also a failed one, may have been the last reader of a store that a
        // defragmentation has replaced. The next start removes one that remains.
        let _ = self.store.remove_replaced();
        self.reports.on_event(event, self.clock.now());
    }
}
