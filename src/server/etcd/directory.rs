//! Finds the state of a member of etcd: its store, the entries that follow, and its members.
//!
//! Invariant: store and entries together contain every entry that the member has acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::{self, File, TryLockError},
    io,
    ops::ControlFlow,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use fated_core::{
    bolt::{Reader, Source},
    kernel::{ClusterId, MemberId},
    membership::{Member, Version},
};
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
};

use super::{
    EtcdError,
    log::{CHANGE_ENTRY, EntryRecord, EtcdLog, EtcdPosition, read_file, segments},
    members::{EtcdMember, EtcdMembers, parse_id},
};

/// Newest version whose files are known.
const VERSION_MAX: Version = Version::new(3, 7, 0);
/// First version that takes the members from the store, and not from the v2 store.
pub(super) const STORED_MEMBERS_VERSION: Version = Version::new(3, 6, 0);

/// Directories of a member of etcd.
#[derive(Clone, Debug)]
pub struct EtcdPaths {
    /// Directory of the store and the snapshot files.
    pub snap_dir: PathBuf,
    /// Directory of the log.
    pub wal_dir: PathBuf,
}

impl EtcdPaths {
    /// Returns the paths for etcd's `--data-dir` and `--wal-dir`.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        Self {
            snap_dir: data_dir.join("member/snap"),
            wal_dir: wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned),
        }
    }

    /// Returns the path of the store.
    pub fn store(&self) -> PathBuf {
        self.snap_dir.join("db")
    }

    /// Returns the newest snapshot file up to an index, with its own index.
    fn snapshot_file(&self, index_max: u64) -> Result<Option<(u64, PathBuf)>, EtcdError> {
        let files: io::Result<Vec<_>> = fs::read_dir(&self.snap_dir).and_then(Iterator::collect);
        let files = files.map_err(|error| EtcdError::unreadable(&self.snap_dir, error))?;
        let files = files.iter().filter_map(|file| {
            let name = file.file_name().into_string().ok()?;
            let (_, index) = name.strip_suffix(".snap")?.split_once('-')?;
            Some((u64::from_str_radix(index, 16).ok()?, file.path()))
        });
        Ok(files.filter(|(index, _)| *index <= index_max).max())
    }
}

/// A shared lock of etcd's store. etcd does not start while it is held.
#[derive(Debug)]
pub struct EtcdLock {
    _store: Option<File>,
}

impl EtcdLock {
    /// Acquires the lock. Fails if etcd runs. Missing files are left to the readers.
    pub fn acquire(paths: &EtcdPaths) -> Result<Self, EtcdError> {
        let open = |path: &Path| path.is_file().then(|| File::open(path).ok()).flatten();
        let store = open(&paths.store());
        if let Some(Err(TryLockError::WouldBlock)) = store.as_ref().map(File::try_lock_shared) {
            return Err(EtcdError::Running(paths.store()));
        }
        // etcd replaces its store in a defragmentation, but always holds the last segment.
        if let Some((path, _)) = segments(&paths.wal_dir).unwrap_or_default().pop()
            && let Some(segment) = open(&path)
            && let Err(Errno::AGAIN | Errno::ACCESS) =
                fcntl_lock(&segment, FlockOperation::NonBlockingLockShared)
        {
            return Err(EtcdError::Running(path));
        }
        Ok(Self { _store: store })
    }
}

/// The file of etcd's store.
#[derive(Debug)]
pub struct StoreFile(File);

impl Source for StoreFile {
    type Error = io::Error;

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

/// State of a member of etcd, as if its whole log were committed.
#[derive(Debug)]
pub struct EtcdDirectory<S = StoreFile> {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Id of the member.
    pub member: MemberId,
    /// Latest term that the member has seen.
    pub term: u64,
    /// Highest index that is known to be committed.
    pub commit: u64,
    /// Position of the last entry.
    pub last: EtcdPosition,
    /// Whether a crash has interrupted the last write of the log.
    pub is_torn: bool,
    /// Voters as of `commit`, and after each later change of the members.
    pub voters: Vec<BTreeSet<u64>>,
    pub(super) members: EtcdMembers,
    pub(super) store: Reader<S>,
    pub(super) store_path: PathBuf,
    /// The last entries that the store has, from the start of their segment on.
    pub(super) stored_entries: Vec<EntryRecord>,
    /// Entries that the store lacks.
    pub(super) tail: Vec<EntryRecord>,
    pub(super) wal_dir: PathBuf,
}

/// A store with the records that describe it.
pub(super) struct EtcdStore<S> {
    reader: Reader<S>,
    path: PathBuf,
    applied: u64,
    /// Whether its list of members is authoritative.
    has_members: bool,
    members: EtcdMembers,
}

impl EtcdDirectory {
    /// Reads the log and the members. `learners_max` is etcd's `--max-learners`.
    pub fn open(paths: &EtcdPaths, learners_max: usize) -> Result<Self, EtcdError> {
        let mut store = open_store(paths.store())?;
        let from = match store.has_members {
            true => store.applied,
            false => paths.snapshot_file(store.applied)?.map_or(0, |file| file.0),
        };
        let log = EtcdLog::read(&paths.wal_dir, from);
        let log = log.map_err(|error| EtcdError::unreadable(&paths.wal_dir, error))?;
        let received = log.snapshot().index;
        if received > store.applied {
            let path = paths.snap_dir.join(format!("{received:016x}.snap.db"));
            if path.try_exists().unwrap_or(true) {
                store = open_store(path)?;
            }
        }
        let v2 = match paths.snapshot_file(store.applied)? {
            Some((index, path)) if !store.has_members => {
                let file = read_file(&path).map_err(|error| EtcdError::unreadable(&path, error))?;
                let members = EtcdMembers::from_snapshot(file.into());
                let members = members.ok_or_else(|| EtcdError::unreadable(&path, "it is damaged"));
                (index, members?)
            }
            Some(_) | None => Default::default(),
        };
        Self::assemble(store, &log, &paths.wal_dir, v2, learners_max)
    }
}

impl<S: Source<Error: fmt::Display>> EtcdDirectory<S> {
    /// Combines the files. `v2` has the members of the newest snapshot file, and its index.
    pub(super) fn assemble(
        store: EtcdStore<S>,
        log: &EtcdLog,
        wal_dir: &Path,
        v2: (u64, EtcdMembers),
        learners_max: usize,
    ) -> Result<Self, EtcdError> {
        let log_error = |cause: &dyn fmt::Display| EtcdError::unreadable(wal_dir, cause);
        let ids = log.ids.filter(|ids| ids.cluster != 0 && ids.member != 0);
        let ids = ids.ok_or_else(|| log_error(&"it has no ids"))?;
        let (applied, last) = (store.applied, log.last());
        if log.snapshot().index > applied {
            let cause = format!("it ends at index {applied}, before the last snapshot of the log");
            return Err(EtcdError::unreadable(&store.path, cause));
        }
        let commit = log.state.commit.max(applied);
        if last.index < commit {
            let cause = format!("it ends at index {}, but {commit} is committed", last.index);
            return Err(log_error(&cause));
        }
        let (from, mut members) = match store.has_members {
            true => (applied, store.members.clone()),
            false => v2,
        };
        // The limit may have been higher when etcd admitted a learner that the store has.
        let admits_learner = |id, learners| {
            let stored = &store.members;
            learners < learners_max
                || stored.members.contains_key(&id)
                || stored.removed.contains(&id)
        };
        let mut voters = Vec::new();
        for entry in log.entries_after(from).map_err(|error| log_error(&error))? {
            if entry.kind == CHANGE_ENTRY && entry.index > commit {
                voters.push(members.roles().voters.into_iter().collect());
            }
            let is_needed = entry.index > applied || entry.kind == CHANGE_ENTRY;
            if members.apply(entry, &admits_learner).is_none() && is_needed {
                return Err(log_error(&format!("entry {} is unknown", entry.index)));
            }
        }
        voters.push(members.roles().voters.into_iter().collect());
        check_version(&members.version).map_err(|cause| log_error(&cause))?;
        let tail = log.entries_after(applied);
        Ok(Self {
            cluster: ClusterId::new(ids.cluster),
            member: MemberId::new(ids.member),
            term: log.state.term.max(last.term),
            commit,
            last,
            is_torn: log.is_torn,
            voters,
            members,
            store: store.reader,
            store_path: store.path,
            stored_entries: log.entries_up_to(applied).to_vec(),
            tail: tail.map_err(|error| log_error(&error))?.to_vec(),
            wal_dir: wal_dir.to_owned(),
        })
    }

    /// Returns the members after the last entry.
    pub fn members(&self) -> Vec<Member> {
        let members = self.members.members.values();
        members.map(EtcdMember::to_member).collect()
    }

    /// Returns the cluster version. Empty if it was never set.
    pub fn version(&self) -> &str {
        &self.members.version
    }

    /// Returns true if clients have written to etcd's v2 store, which is not converted.
    pub fn has_v2_keys(&self) -> bool {
        self.members.has_v2_keys
    }

    /// Returns the size of the store in bytes, with its free pages.
    pub fn store_bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// Returns the number of entries that are only in the log.
    pub fn tail_entries(&self) -> usize {
        self.tail.len()
    }
}

fn open_store(path: PathBuf) -> Result<EtcdStore<StoreFile>, EtcdError> {
    let error = |cause: &dyn fmt::Display| EtcdError::unreadable(&path, cause);
    let metadata = fs::metadata(&path).map_err(|cause| error(&cause))?;
    if !metadata.is_file() {
        return Err(error(&"it is no file"));
    }
    let file = File::open(&path).map_err(|cause| error(&cause))?;
    let reader = Reader::open(StoreFile(file), metadata.len()).map_err(|cause| error(&cause))?;
    EtcdStore::new(reader, &path).map_err(|cause| error(&cause))
}

impl<S: Source<Error: fmt::Display>> EtcdStore<S> {
    pub(super) fn new(mut reader: Reader<S>, path: &Path) -> Result<Self, String> {
        let text = |mut records: EtcdBucket, key: &[u8]| {
            String::from_utf8_lossy(&records.remove(key).unwrap_or_default()).into_owned()
        };
        let version = check_version(&text(bucket(&mut reader, "meta")?, b"storageVersion"))?;
        let mut members = EtcdMembers {
            version: text(bucket(&mut reader, "cluster")?, b"clusterVersion"),
            ..EtcdMembers::default()
        };
        let damaged = || "a record of a member is damaged".to_owned();
        for (id, json) in bucket(&mut reader, "members")? {
            let member = EtcdMember::decode(&json).filter(|own| Some(own.id) == parse_id(&id));
            let member = member.ok_or_else(damaged)?;
            members.members.insert(member.id, member);
        }
        for id in bucket(&mut reader, "members_removed")?.keys() {
            members.removed.insert(parse_id(id).ok_or_else(damaged)?);
        }
        Ok(Self {
            applied: consistent_index(&mut reader)?,
            has_members: version.is_some_and(|version| version >= STORED_MEMBERS_VERSION),
            members,
            reader,
            path: path.to_owned(),
        })
    }
}

/// Parses a version, which may be empty. Rejects one whose files may differ from the known ones.
fn check_version(text: &str) -> Result<Option<Version>, String> {
    match text.parse::<Version>() {
        _ if text.is_empty() => Ok(None),
        Ok(version) if version.major == 3 && version.cluster() <= VERSION_MAX => Ok(Some(version)),
        Ok(_) | Err(_) => Err(format!(
            "it has the version {text:?}, and the newest known one is {}",
            VERSION_MAX.short()
        )),
    }
}

/// Records of a bucket.
pub(super) type EtcdBucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// Reads a small bucket.
pub(super) fn bucket<S: Source<Error: fmt::Display>>(
    reader: &mut Reader<S>,
    name: &str,
) -> Result<EtcdBucket, String> {
    let mut records = EtcdBucket::new();
    let visited = reader.visit(name.as_bytes(), &mut |key, value| {
        records.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    });
    visited.map_err(|error| error.to_string())?;
    Ok(records)
}

/// Returns the index of the last entry that a store contains.
pub fn consistent_index<S: Source<Error: fmt::Display>>(
    reader: &mut Reader<S>,
) -> Result<u64, String> {
    let index = bucket(reader, "meta")?.remove(&b"consistent_index"[..]);
    let index = index.map_or(Ok([0; 8]), TryInto::try_into);
    let index = index.map_err(|_| "the consistent index is damaged".to_owned())?;
    Ok(u64::from_be_bytes(index))
}
