//! Access to the data directory of a stopped member.
//!
//! The directory may be the only copy of the data, on a failing disk. Commands that inspect it
//! therefore change neither the store nor the log, and apply the log in memory.

use std::{
    fs::File,
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use clap::{
    Args, Command,
    builder::{PathBufValueParser, TypedValueParser},
};
use fated_core::{
    apply::{AppliedEntry, StateMachine},
    auth::AuthStore,
    backend::{Backend, Bucket, ReadSnapshot, View},
    kernel::{self, DiskError, DiskErrorKind, EntryId, Fault, limits},
    membership::Cluster,
    node::boot::{finish_recovery, is_sole_voter},
    raft::{Amnesia, Entry},
    wal::{Encoder, Format, RecoveredLog, Recovery, read_log},
};
use fated_lmdb::{Lmdb, ReadOnlyStore, is_directory};
use fated_server::{
    config::files::reject_url,
    host::{
        lock::DirLock,
        wal::{WalDir, segments},
    },
    startup::{
        data_dir::{
            check_log_owner, etcd_data_error, explain_missing_log, find_etcd_data,
            has_incomplete_restore, has_member, has_store, has_store_or_log, lost_writes,
            outdated_log, recorded_exclusion, salvage_advice,
        },
        takeover::{TAKEOVER_FOLDER, etcd_version, member_dir, reject_reuse, reject_second_member},
    },
};
use rustix::io::Errno;

/// Interval between attempts to lock a directory that another process uses.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Reason for missing writes that the log records.
const REFILL_PENDING: &str = "the member has lost entries, and is not refilled yet";
/// Reason for a torn write that a member of a cluster has dropped. The disk may have damaged it
/// after its acknowledgment.
pub(super) const LAST_WRITE_LOST: &str =
    "the member has dropped an incomplete last write, and waits for the members that may have it";
/// Error text for a directory whose store is absent or empty.
const STORE_LOST: &str = "the data directory holds a log but no store";

/// Directories of a stopped member.
#[derive(Args, Clone, Debug)]
pub struct MemberDirs {
    /// The data directory of a member that does not run.
    #[arg(long)]
    pub data_dir: PathBuf,
    /// Directory of its log, if not in the data directory.
    #[arg(long)]
    pub wal_dir: Option<PathBuf>,
}

impl MemberDirs {
    /// Makes the `--data-dir` of these flags select the folder of a takeover within a directory of
    /// etcd, in a command and all its subcommands.
    pub fn with_takeovers(command: Command) -> Command {
        let resolve = |dir: PathBuf| -> Result<PathBuf, String> {
            reject_url(&dir)?;
            reject_second_member(&dir).map_err(|fault| fault.to_string())?;
            Ok(member_dir(&dir))
        };
        command
            .mut_args(
                |arg| match arg.get_id() == "data_dir" && arg.is_required_set() {
                    true => arg.value_parser(PathBufValueParser::new().try_map(resolve)),
                    false => arg,
                },
            )
            .mut_subcommands(Self::with_takeovers)
    }

    /// Returns the directory of the log.
    pub fn log(&self) -> PathBuf {
        let Some(given) = &self.wal_dir else {
            return self.data_dir.join("member").join("wal");
        };
        let folder = given.join(TAKEOVER_FOLDER);
        match is_directory(&folder).unwrap_or(true) && etcd_version(&self.data_dir).is_some() {
            true => folder,
            false => given.clone(),
        }
    }

    /// Returns the directory that contains the store.
    pub fn store(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// Returns true if `--wal-dir` has segments, which may be all that is left of the member. As at
    /// a start, they do not turn the data of etcd into that of a member.
    pub(super) fn has_separate_log(&self) -> Result<bool, Fault> {
        let log = self.log();
        Ok(self.wal_dir.is_some()
            && is_directory(&log)?
            && !segments(&log)?.is_empty()
            && find_etcd_data(&self.data_dir)?.is_none())
    }

    /// Returns the reason why the member does not start, if files other than its store and its log
    /// show that it may lack acknowledged writes.
    pub(super) fn recorded_loss(&self) -> Option<String> {
        let reuse = || reject_reuse(&self.data_dir, self.wal_dir.as_deref()).err();
        lost_writes(&self.data_dir)
            .or_else(|| recorded_exclusion(&self.data_dir))
            .or_else(|| reuse().map(|fault| fault.to_string()))
    }

    /// Returns the text of a fault of a recovery that writes. If the disk is full or read-only,
    /// adds the ways to get the data without writing to it.
    fn explain(&self, fault: &Fault) -> String {
        // `DiskErrorKind::Refused` has other causes too, which stop `salvage` as well.
        let read_only = io::Error::from_raw_os_error(Errno::ROFS.raw_os_error()).to_string();
        let is_unwritable = matches!(
            fault,
            Fault::Disk(error)
                if error.kind == DiskErrorKind::Full || error.detail.contains(&read_only)
        );
        if !is_unwritable {
            return fault.to_string();
        }
        format!(
            "{fault}. This command writes to the files of the member; copy them to another disk \
             and use the copy, or save the data with `fatedutl salvage FILE {}`, with FILE on \
             another disk",
            self.flags()
        )
    }

    /// Returns the flags that select these directories, for a recommended command.
    pub(super) fn flags(&self) -> String {
        let data_dir = self.data_dir.display();
        match &self.wal_dir {
            Some(wal_dir) => format!("--data-dir {data_dir} --wal-dir {}", wal_dir.display()),
            None => format!("--data-dir {data_dir}"),
        }
    }

    /// Reads the log without opening the store, which contains the entries up to `applied`.
    pub fn read_log(&self, applied: EntryId) -> Result<Option<RecoveredLog>, Fault> {
        Ok(self.read_own_log(None, false)?.finish(applied)?)
    }

    /// Reads the log, and rejects it unless it belongs to this data directory and its store. With
    /// `syncs`, writes its end back, as is needed before that store is changed.
    pub(super) fn read_own_log(
        &self,
        store: Option<&Lmdb>,
        syncs: bool,
    ) -> Result<Recovery, Fault> {
        let path = self.log();
        let recovery = match syncs {
            // The path may be mistyped, so it is not created.
            _ if matches!(path.try_exists(), Ok(false)) => Recovery::new(),
            true => read_log(&mut WalDir::open(&path, true)?.files())?,
            false => read_log(&mut WalDir::open_for_reading(&path)?.files())?,
        };
        check_log_owner((&self.data_dir, store), (&path, &recovery))?;
        Ok(recovery)
    }

    /// Fails if the store is absent. Opening it for writing would create an empty one, which the
    /// next start would take for damage, so that it would not wait for absent files.
    fn require_store(&self) -> Result<(), Fault> {
        match has_store(&self.store())? {
            true => Ok(()),
            false => Err(Fault::Log(STORE_LOST.to_owned())),
        }
    }
}

/// Opened and locked data directory of a stopped member.
pub struct OfflineMember<B = ReadOnlyStore> {
    /// The store.
    pub store: B,
    /// The log. `None` if the directory has none.
    pub log: Option<RecoveredLog>,
    dirs: MemberDirs,
    _lock: DirLock,
}

impl<B: Backend> OfflineMember<B> {
    /// Completes the recovery with a log that is already read.
    fn from_recovery(
        dirs: &MemberDirs,
        lock: DirLock,
        store: B,
        recovery: Recovery,
    ) -> Result<Self, Fault> {
        let log = finish_recovery(recovery, &store);
        let log = log.map_err(|fault| explain_missing_log(&dirs.log(), fault))?;
        Ok(Self {
            store,
            log,
            dirs: dirs.clone(),
            _lock: lock,
        })
    }
}

impl OfflineMember<Lmdb> {
    /// Like [`OfflineMember::open`], but recovers the files as a start of the member does.
    pub fn open_for_writing(dirs: &MemberDirs, lock_timeout: Duration) -> Result<Self, String> {
        let lock = lock_member(dirs, lock_timeout)?;
        let recover = || -> Result<Self, Fault> {
            dirs.require_store()?;
            // Only a start removes older stores, because it has completed all checks of the log.
            let store = Lmdb::open_keeping_older(&dirs.store(), None)?;
            let recovery = dirs.read_own_log(Some(&store), true)?;
            Self::from_recovery(dirs, lock, store, recovery)
        };
        recover().map_err(|fault| dirs.explain(&fault))
    }

    /// Returns true if the store needs a later format than the log records. A member records the
    /// format of a received snapshot only after it has installed that.
    pub(super) fn lacks_format_record(&self) -> Result<bool, DiskError> {
        let Some(log) = &self.log else {
            return Ok(false);
        };
        let recorded = Encoder::resume(log, limits::SEGMENT_BYTES).format();
        Ok(required_format(&View::new(self.store.clone())?)? > recorded)
    }
}

impl OfflineMember<ReadOnlyStore> {
    /// Locks the directory, and reads the store and the log with which the member would start.
    /// Waits up to `lock_timeout` for another process to release the lock, without limit if it is
    /// zero.
    pub fn open(dirs: &MemberDirs, lock_timeout: Duration) -> Result<Self, String> {
        let lock = lock_member(dirs, lock_timeout)?;
        Self::open_locked(dirs, lock).map_err(|fault| fault.to_string())
    }

    /// Reads a directory that [`lock_member`] has locked.
    pub fn open_locked(dirs: &MemberDirs, lock: DirLock) -> Result<Self, Fault> {
        dirs.require_store()?;
        let store = ReadOnlyStore::open(&dirs.store())?;
        let recovery = dirs.read_own_log(Some(store.files()), false)?;
        Self::from_recovery(dirs, lock, store, recovery)
    }

    /// Returns the state after all committed entries of the log. Later snapshots of `store` have it
    /// too.
    pub fn state(&self) -> Result<StateMachine<ReadOnlyStore>, Fault> {
        // The store was lost. The log lacks the initial members, and the keys of a restore.
        let has_entries = self.log.as_ref().is_some_and(|log| !log.entries.is_empty());
        if has_entries && lacks_members(&self.store) {
            return Err(Fault::Log(STORE_LOST.to_owned()));
        }
        // Each commit copies all earlier ones, and frees no memory.
        replay(&self.store, self.log.as_ref(), usize::MAX, |_, _| {})
    }

    /// Returns the reason why the store may lack acknowledged writes, if there is one.
    pub fn missing_writes(&self) -> Result<Option<String>, String> {
        let applied = self.store.snapshot().and_then(|store| store.consistent());
        let applied = applied.map_err(|error| error.to_string())?;
        let missing = || missing_writes(self.log.as_ref(), applied);
        Ok(self.dirs.recorded_loss().or_else(missing))
    }

    /// Prints a warning if the store may lack acknowledged writes.
    pub fn warn_of_missing_writes(&self) -> Result<(), String> {
        let torn = || torn_write(self.log.as_ref());
        if let Some(reason) = self.missing_writes()?.or_else(torn) {
            eprintln!("Warning: the store may lack acknowledged writes: {reason}");
        }
        Ok(())
    }
}

/// Locks a directory that has a member. Waits up to `lock_timeout` for another process to release
/// the lock, without limit if it is zero. Warns if the member has a newer log elsewhere.
pub fn lock_member(dirs: &MemberDirs, lock_timeout: Duration) -> Result<DirLock, String> {
    let text = |fault: Fault| fault.to_string();
    let directory = &dirs.data_dir;
    if has_incomplete_restore(directory).map_err(text)? {
        return Err(format!(
            "a restore into {} has failed, was interrupted or still runs; run it again",
            directory.display()
        ));
    }
    if !has_store_or_log(directory).map_err(text)? && !dirs.has_separate_log().map_err(text)? {
        return Err(match find_etcd_data(directory).map_err(text)? {
            Some(found) => etcd_data_error(directory, &found, ""),
            None if has_member(directory).map_err(text)? => format!(
                "the member in {} has run before, and its store is missing; start it so that the \
                 other voters refill it, or restore a backup{}",
                directory.display(),
                salvage_advice(directory)
            ),
            None => format!("{} holds no member", directory.display()),
        });
    }
    // The path may be mistyped, and an inspection of the store would create the folder.
    if !is_directory(&dirs.store()).map_err(|error| text(error.into()))? {
        return Err(format!(
            "{} holds no member, but {} holds a log; correct --data-dir, or mount its volume. If \
             the store is lost, create the folder {} and save the log with `fatedutl salvage`",
            directory.display(),
            dirs.log().display(),
            dirs.store().display()
        ));
    }
    // The member could not open a lock file of root. An existing one may be a link to any file.
    if let Ok(metadata) = directory.metadata()
        && let Ok(created) = File::create_new(directory.join("LOCK"))
    {
        let _ = fchown(&created, Some(metadata.uid()), None);
    }
    let mut lock = lock(directory, lock_timeout).map_err(text)?;
    if is_directory(&dirs.log()).map_err(|error| text(error.into()))? {
        lock.lock_log(&dirs.log()).map_err(text)?;
    }
    if let Some(reason) = outdated_log(directory, &dirs.log()) {
        eprintln!("Warning: the log may lack acknowledged writes: {reason}");
    }
    Ok(lock)
}

/// Returns true if the member list is readable and empty, as in a store that was lost or awaits its
/// first snapshot.
pub(super) fn lacks_members(store: &impl Backend) -> bool {
    let view = View::new(store.clone()).ok();
    let cluster = view.and_then(|view| Cluster::load(&view).ok());
    cluster.is_some_and(|cluster| cluster.members().next().is_none())
}

/// Returns the log format that a version must support to serve a store.
pub(super) fn required_format<B: Backend>(view: &View<B>) -> Result<Format, DiskError> {
    let has_writers = view.find(Bucket::Meta, Bucket::WRITERS_KEY)?.is_some();
    Ok(match (has_writers, AuthStore::load(view)?.is_used()) {
        (true, _) => Format::Writers,
        (false, true) => Format::Users,
        (false, false) => Format::First,
    })
}

/// Applies all entries that the log records as committed to a store. Later entries are committed
/// too, as long as this member has been the only voter since the last entry of the store. A learner
/// may have entries that the only voter has lost before its own write was durable.
pub fn replay<B: Backend>(
    store: &B,
    log: Option<&RecoveredLog>,
    entries_per_commit: usize,
    mut on_applied: impl FnMut(&Entry, &AppliedEntry),
) -> Result<StateMachine<B>, Fault> {
    let mut machine = StateMachine::load(store.clone(), 1)?;
    let Some(log) = log else {
        return Ok(machine);
    };
    machine.check_log(&log.entries)?;
    let applied = machine.applied().index;
    let missing = log.entries.iter().filter(|entry| entry.id.index > applied);
    let mut is_alone = true;
    for (at, entry) in missing.enumerate() {
        is_alone = is_alone && is_sole_voter(log.header.1, &machine);
        if !is_alone && entry.id.index > log.hard_state.commit {
            break;
        }
        on_applied(entry, &machine.apply(entry, kernel::Instant::ZERO)?);
        if (at + 1).is_multiple_of(entries_per_commit) {
            machine.commit_now()?;
        }
    }
    machine.commit_now()?;
    Ok(machine)
}

/// Returns the reason why a store with the entries up to `applied` may lack acknowledged writes, if
/// there is one. The commit index in the log may be older than the last acknowledgment, so every
/// later entry counts.
pub fn missing_writes(log: Option<&RecoveredLog>, applied: EntryId) -> Option<String> {
    let Some(log) = log else {
        let reason = "the directory has no log (--wal-dir names a log that is elsewhere)";
        return Some(reason.to_owned());
    };
    match log.recorded_amnesia() {
        Some(Amnesia::Total | Amnesia::UpTo(_)) => return Some(REFILL_PENDING.to_owned()),
        Some(Amnesia::LastWrite) => return Some(LAST_WRITE_LOST.to_owned()),
        None => {}
    }
    let later = log
        .entries
        .iter()
        .filter(|entry| entry.id.index > applied.index);
    let count = later.filter(|entry| !entry.data.is_empty()).count();
    (count > 0)
        .then(|| format!("the log has later entries ({count}), which the running member applies"))
}

/// Returns the reason for a warning if the log ends with an incomplete write. That is no error,
/// because a power failure causes it too.
pub(super) fn torn_write(log: Option<&RecoveredLog>) -> Option<String> {
    let reason = "the last write of the log is incomplete and was left out (it was not \
                  acknowledged, unless the disk has damaged it later)";
    log?.torn.map(|_| reason.to_owned())
}

fn lock(directory: &Path, lock_timeout: Duration) -> Result<DirLock, Fault> {
    let start = Instant::now();
    loop {
        match DirLock::acquire(directory) {
            Err(Fault::State(_)) if lock_timeout.is_zero() || start.elapsed() < lock_timeout => {
                thread::sleep(LOCK_RETRY_DELAY);
            }
            result => return result,
        }
    }
}
