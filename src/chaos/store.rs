//! One cluster of a run, from its start to the check of its history.

use std::{
    fs::{File, Permissions},
    io::{self, BufWriter},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use fated_checker::history::Meta;
use fated_record::Recorder;
use fated_report::Timeline;
use tempfile::TempDir;
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
};

use crate::{
    cluster::ChaosCluster,
    flags::ChaosFlags,
    layout::ClusterLayout,
    run::{ChaosRun, SharedRun},
    source::SharedSource,
    write_error,
};

/// File system in memory, on which members start without waiting for a disk.
const MEMORY_PATH: &str = "/dev/shm";
/// Free space that it must have: far more than tests store. That of a container is usually smaller.
const MEMORY_BYTES_MIN: u64 = 1 << 30;

/// Settings that the clusters of one run share.
#[derive(Clone)]
pub(crate) struct StoreFactory {
    pub flags: Arc<ChaosFlags>,
    pub source: SharedSource,
    /// Origin of all times of the run.
    pub start: Instant,
    /// Directory of the run.
    pub directory: PathBuf,
}

/// A cluster whose members start or serve.
pub(crate) struct RunningStore {
    pub layout: Arc<ClusterLayout>,
    pub run: SharedRun,
    history: PathBuf,
    ready: Option<oneshot::Receiver<()>>,
    supervisor: JoinHandle<Result<(), String>>,
    _data: TempDir,
}

/// A cluster whose members have ended.
pub(crate) struct StoppedStore {
    pub run: ChaosRun,
    pub history: PathBuf,
}

impl StoreFactory {
    /// Starts the cluster with this number, counted from 1. `settings` are flags of its members.
    pub fn start(
        &self,
        number: usize,
        settings: Vec<(String, String)>,
    ) -> Result<RunningStore, String> {
        let data = memory_directory().or_else(|_| TempDir::new_in(&self.directory));
        let data = data.map_err(|error| write_error(&self.directory, error))?;
        let mut meta = Meta::default();
        let limit = settings.iter().find(|(flag, _)| flag == "max-txn-ops");
        meta.txn_ops_max = limit
            .and_then(|(_, it)| it.parse().ok())
            .unwrap_or(meta.txn_ops_max);
        let layout = Arc::new(ClusterLayout::new(&self.flags, data.path(), settings)?);
        let history = self.flags.history.clone();
        let mut history = history.unwrap_or_else(|| self.directory.join("history.jsonl"));
        if number > 1 {
            history.as_mut_os_string().push(format!(".{number}"));
        }
        if history.metadata().is_ok_and(|found| !found.is_file()) {
            let path = history.display();
            return Err(format!("{path} is not a regular file; change --history"));
        }
        let recorder =
            File::create(&history).and_then(|file| Recorder::new(BufWriter::new(file), meta));
        let recorder = recorder.map_err(|error| write_error(&history, error))?;
        let has_report = self.flags.report.is_some() || self.flags.campaign.is_enabled();
        let timeline = has_report.then(Timeline::default);
        let run = SharedRun::new(self.start, self.source.clone(), recorder, timeline);
        let login = self
            .flags
            .login()
            .map(|(name, password)| [name, password].map(String::from));
        let ((started, ready), shared) = (oneshot::channel(), (layout.clone(), run.clone()));
        let supervisor = spawn_blocking(move || {
            let cluster = ChaosCluster::start(shared.0, shared.1)?;
            if let Some([name, password]) = login {
                cluster.require_user(&name, &password)?;
            }
            // Fails after a signal.
            let _ = started.send(());
            cluster.supervise();
            Ok(())
        });
        Ok(RunningStore {
            layout,
            run,
            history,
            ready: Some(ready),
            supervisor,
            _data: data,
        })
    }
}

impl RunningStore {
    /// Returns true once the members serve. If it returns false, [`Self::stop`] has the reason.
    pub async fn wait_ready(&mut self) -> bool {
        match self.ready.take() {
            Some(ready) => ready.await.is_ok(),
            None => true,
        }
    }

    /// Stops the members and deletes their data. Returns an error if they have never served.
    pub async fn stop(self) -> Result<StoppedStore, String> {
        self.run.lock().request_stop();
        let result = self.supervisor.await.map_err(|error| error.to_string())?;
        let mut run = self.run.into_inner().ok_or("a member has panicked")?;
        result.map_err(|reason| run.problems.pop().unwrap_or(reason))?;
        run.end_outage();
        Ok(StoppedStore {
            run,
            history: self.history,
        })
    }
}

/// Creates a directory in memory, unless the user has chosen a place or the space is scarce.
fn memory_directory() -> io::Result<TempDir> {
    let space = rustix::fs::statvfs(MEMORY_PATH)?;
    if std::env::var_os("TMPDIR").is_some()
        || space.f_bavail.saturating_mul(space.f_frsize) < MEMORY_BYTES_MIN
    {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let mut builder = tempfile::Builder::new();
    builder
        .prefix("fated-chaos-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(MEMORY_PATH)
}
