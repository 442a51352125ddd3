//! Keeps the file `member/identity.json`, from which a member whose store and log are unreadable
//! takes its id and the addresses of the other voters.
//!
//! Invariant: the file exists only after the member has run in its cluster.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use fated_core::{
    backend::{Backend, View},
    kernel::{
        Credentials, DiskError, Fault, Request, Response,
        metric::{Metric, MetricValue},
    },
    membership::Cluster,
    node::{NodeConfig, PEER_APPLIED_METRIC},
    wal::Recovery,
};
use fated_lmdb::{Lmdb, disk_error, is_present, read_with_retry, sync_path};
use fated_proto::etcdserverpb::MemberListRequest;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::{data_dir::has_segments, displacement::OpenDirectories, repair::missing_log};
use crate::{api::Handle, config::ServerConfig, host::log::Log};

/// Interval at which the file is compared with the member list.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of those intervals after which the progress of the other members is recorded again.
const PROGRESS_INTERVALS: u64 = 10;

/// Content of the file.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    pub cluster: u64,
    pub member: u64,
    /// Ids and peer URLs of the other voters.
    pub voters: Vec<(u64, Vec<String>)>,
    /// Highest index that each other member has reported as applied. It reveals a member whose
    /// directory is rolled back later.
    pub applied: BTreeMap<u64, u64>,
    /// Unix times of the repairs of this member, in seconds.
    pub repairs: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    identity: MemberIdentity,
    crc32: u32,
}

impl MemberIdentity {
    /// Returns the stored identity, or `None` if the file is missing, unreadable or damaged.
    pub fn load(data_dir: &Path) -> Option<Self> {
        let content = read_with_retry(|| fs::read(path(data_dir))).ok()?;
        let file: IdentityFile = serde_json::from_slice(&content).ok()?;
        (file.identity.checksum() == file.crc32).then_some(file.identity)
    }

    /// Replaces the file durably.
    pub fn store(&self, data_dir: &Path) -> Result<(), DiskError> {
        let (identity, crc32) = (self.clone(), self.checksum());
        let text = json!(IdentityFile { identity, crc32 }).to_string();
        replace_file(&path(data_dir), &text)
    }

    fn checksum(&self) -> u32 {
        let text = serde_json::to_vec(self).expect("numbers and strings have a JSON form");
        crc32fast::hash(&text)
    }
}

/// Rejects the log of another member, or of the cluster before a restore. Its entries would be
/// applied to the store. This is no damage, because a repair would move that log away.
///
/// Also rejects a missing log while the store has a sealed snapshot. The recovery would drop that
/// snapshot, although the log may have acknowledged it.
pub fn check_log_owner(
    (data_dir, store): (&Path, Option<&Lmdb>),
    (wal_dir, log): (&Path, &Recovery),
) -> Result<(), Fault> {
    let Some((cluster, member)) = log.owner().map(|ids| (ids.0.get(), ids.1.get())) else {
        let has_sealed = store.map(Lmdb::sealed).transpose()?.flatten().is_some();
        if has_sealed && has_served(data_dir)? && !has_segments(wal_dir)? {
            return Err(missing_log(wal_dir));
        }
        return Ok(());
    };
    // An empty store has no cluster id, and other checks report a damaged one.
    let stored = store.and_then(|store| Cluster::load(&View::new(store.clone()).ok()?).ok());
    let stored = stored.map_or(0, |stored| stored.id().get());
    let own = match MemberIdentity::load(data_dir) {
        Some(own) if (cluster, member) != (own.cluster, own.member) => {
            format!("member {:x} of cluster {:x}", own.member, own.cluster)
        }
        Some(_) | None if stored != 0 && stored != cluster => format!("cluster {stored:x}"),
        Some(_) | None => return Ok(()),
    };
    Err(Fault::State(format!(
        "the log in {} belongs to member {member:x} of cluster {cluster:x}, but {} belongs to \
         {own}; correct --wal-dir or --data-dir",
        wal_dir.display(),
        data_dir.display()
    )))
}

pub(super) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/identity.json")
}

/// Returns true if the member has run in its cluster. A damaged file shows that too.
pub(super) fn has_served(data_dir: &Path) -> Result<bool, DiskError> {
    is_present(&path(data_dir))
}

/// Text of a marker file that exists. One with an unreadable text still counts.
pub(super) type MarkerText = Result<String, DiskError>;

/// Reads a marker file. Returns `None` if it is missing, and an error if that is unknown.
pub(super) fn read_marker(path: &Path) -> Result<Option<MarkerText>, DiskError> {
    Ok(match fs::read(path) {
        // Zeros remain of a lost write, or of a marker on a full disk.
        Ok(text) if text.starts_with(&[0]) => {
            Some(Err(disk_error(path, &io::Error::other("no text"))))
        }
        Ok(text) => Some(Ok(String::from_utf8_lossy(&text).into_owned())),
        Err(error) => is_present(path)?.then(|| Err(disk_error(path, &error))),
    })
}

/// Writes a marker file. If that fails, tries to leave one that needs no block of a full disk: a
/// hole of one byte, which counts as unreadable.
pub(super) fn write_marker(path: &Path, text: &str) -> Result<(), DiskError> {
    replace_file(path, text).or_else(|error| {
        let created = File::create_new(path).and_then(|file| {
            file.set_len(1)?;
            file.sync_all()
        });
        created.map_err(|_| error)?;
        sync_path(path.parent().expect("a marker is in a directory"))
    })
}

/// Writes a file atomically and durably.
pub(super) fn replace_file(path: &Path, text: &str) -> Result<(), DiskError> {
    // The quarantine and the periodic update may write the same file at the same time.
    static WRITER: Mutex<()> = Mutex::new(());
    let _writer = WRITER.lock().expect("the lock is not poisoned");
    let temporary = path.with_extension("tmp");
    let directory = path
        .parent()
        .expect("the file is in the member's directory");
    let write = || {
        // The directory is missing if the volume was emptied under the running member.
        if !directory.try_exists()? {
            fs::DirBuilder::new().mode(0o700).create(directory)?;
        }
        let mut file = File::create(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(|error| disk_error(path, &error))?;
    sync_path(directory)
}

/// Starts a task that updates the file while the member serves. It also replaces a damaged file.
/// Returns the latest content, which is `None` until the member serves.
pub(super) fn maintain(
    handle: &Handle,
    (config, dirs): (&ServerConfig, &OpenDirectories),
    node: &NodeConfig,
    repairs: Vec<u64>,
    log: &Log,
) -> watch::Receiver<Option<MemberIdentity>> {
    let (latest, receiver) = watch::channel(None);
    let identity = MemberIdentity {
        cluster: node.cluster.get(),
        member: node.member.get(),
        repairs,
        ..MemberIdentity::default()
    };
    let place = (config.data_dir.clone(), dirs.clone());
    tokio::spawn(update(handle.clone(), place, identity, latest, log.clone()));
    receiver
}

async fn update(
    handle: Handle,
    (data_dir, dirs): (PathBuf, OpenDirectories),
    mut identity: MemberIdentity,
    latest: watch::Sender<Option<MemberIdentity>>,
    log: Log,
) {
    if handle.readiness().wait_for(|ready| *ready).await.is_err() {
        return;
    }
    let mut has_failed = false;
    for round in 0..=u64::MAX {
        if round.is_multiple_of(PROGRESS_INTERVALS)
            && let Ok(Response::Metrics(metrics)) =
                handle.call(Credentials::MEMBER, Request::Metrics).await
        {
            identity.applied = metrics.iter().filter_map(peer_progress).collect();
        }
        let request = Request::MemberList(MemberListRequest::default());
        if let Ok(Response::MemberList(list)) = handle.call(Credentials::MEMBER, request).await {
            let others = list.members.into_iter();
            let others = others.filter(|other| other.id != identity.member && !other.is_learner);
            identity.voters = others.map(|other| (other.id, other.peer_ur_ls)).collect();
            latest.send_replace(Some(identity.clone()));
            let (identity, data_dir, dirs) = (identity.clone(), data_dir.clone(), dirs.clone());
            let write = move || match MemberIdentity::load(&data_dir) {
                Some(stored) if stored == identity => Ok(()),
                Some(_) | None if dirs.check().is_err() => Ok(()),
                Some(_) | None => identity.store(&data_dir),
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await
                && !std::mem::replace(&mut has_failed, true)
            {
                let message = "cannot record the other members, which a repair needs";
                log.warn(message, &[("error", json!(error.to_string()))]);
            }
        }
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}

fn peer_progress(metric: &Metric) -> Option<(u64, u64)> {
    match (metric.name, &metric.labels[..], &metric.value) {
        (PEER_APPLIED_METRIC, [(_, id)], MetricValue::Gauge(index)) => {
            Some((u64::from_str_radix(id, 16).ok()?, *index))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_file_is_not_used() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("member")).unwrap();
        let identity = MemberIdentity {
            cluster: u64::MAX,
            member: 77,
            voters: vec![(2, vec!["http://b:2380".to_owned()])],
            applied: BTreeMap::from([(2, 9)]),
            repairs: vec![5],
        };
        identity.store(home.path()).unwrap();
        assert_eq!(MemberIdentity::load(home.path()), Some(identity));
        let text = fs::read_to_string(path(home.path())).unwrap();
        fs::write(path(home.path()), text.replace(":77", ":76")).unwrap();
        assert_eq!(MemberIdentity::load(home.path()), None);
    }
}
