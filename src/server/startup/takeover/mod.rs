//! Implements `--from-etcd`: continues a member of etcd from its data directory.
//!
//! The member keeps its files in the folder `fated` of that directory, which is a data directory of
//! the usual form. The switched members elect one of them, see `election`. The winner converts its
//! store and its whole log, and boots with the result as a snapshot. All others boot with an empty
//! log, and receive that snapshot from it.
//!
//! Invariants:
//! - etcd's files are only read, and its store stays locked while this process runs.
//! - The member refuses connections of clients while etcd may still have a majority.

mod election;
mod pending;
mod record;

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
};

use fated_core::{
    kernel::{DiskError, DiskErrorKind, Fault, MemberId, effect::LogLevel},
    node::InitialMember,
};
use fated_lmdb::{disk_error, if_present, is_directory, sync_path};
use serde_json::json;

pub(super) use self::pending::PendingTakeover;
use self::{
    pending::TakeoverPage,
    record::{ClusterOrigin, TakeoverRecord},
};
use super::data_dir::{etcd_default_data_dir, find_etcd_data, has_member, has_segments};
use crate::{
    config::ServerConfig,
    etcd::{EtcdDirectory, EtcdLock, EtcdLog, EtcdPaths, segments},
    host::log::{Log, LogFormat},
};

/// Name of the folder with the files of fated, in etcd's `--data-dir` and in its `--wal-dir`.
pub const TAKEOVER_FOLDER: &str = "fated";
/// Path on the peer port at which a member publishes its report, and later the result.
pub(crate) const TAKEOVER_PATH: &str = "/fated/takeover";

/// Result of the examination of the data directory.
pub(super) struct Takeover<'a> {
    /// Configuration with the directories that the member uses.
    pub config: Cow<'a, ServerConfig>,
    /// Election that must precede the boot.
    pub pending: Option<PendingTakeover>,
    _lock: Option<EtcdLock>,
}

impl<'a> Takeover<'a> {
    /// Finds out whether the directory is or was etcd's. Writes nothing.
    pub fn prepare(config: &'a ServerConfig, log: &Log) -> Result<Self, Fault> {
        let (data_dir, paths) = etcd_dirs(config)?;
        let folder = data_dir.join(TAKEOVER_FOLDER);
        let record = TakeoverRecord::load(&folder)?;
        let finished = record.as_ref().filter(|record| record.origin.is_some());
        if finished.is_none() && !is_due(config, &data_dir, &paths, log)? {
            return Ok(Self {
                config: Cow::Borrowed(config),
                pending: None,
                _lock: None,
            });
        }
        reject_second_member(&data_dir)?;
        let lock = EtcdLock::acquire(&paths)?;
        let mut own = config.clone();
        own.wal_dir = match has_own_wal_dir(config) {
            // A pending takeover removes the directory of its log, so it always uses the folder.
            true if finished.is_some() && has_moved_log(&config.wal_dir)? => config.wal_dir.clone(),
            true => config.wal_dir.join(TAKEOVER_FOLDER),
            false => folder.join("member/wal"),
        };
        (own.data_dir, own.settings.data_dir_is_default) = (folder, false);
        let pending = match finished {
            Some(record) => {
                if let Some(error) = check_reuse(record, &paths, &own_dirs(&own))? {
                    let message =
                        "cannot check whether etcd has used the directory since the takeover";
                    log.warn(message, &[("error", json!(error.to_string()))]);
                }
                if config.settings.from_etcd && has_log(&paths) {
                    let message = "--from-etcd is still set; remove it, or the loss of this folder \
                                   makes the member serve etcd's outdated files";
                    log.warn(message, &[("path", json!(own.data_dir))]);
                }
                None
            }
            None => {
                let directory = EtcdDirectory::open(&paths, config.node.learners_max)?;
                if let Some(reason) = v2_conflict(config, &directory) {
                    return Err(Fault::State(reason));
                }
                sync_log(&paths.wal_dir)?;
                Some(PendingTakeover::new(directory, &own)?)
            }
        };
        Ok(Self {
            config: Cow::Owned(own),
            pending,
            _lock: Some(lock),
        })
    }
}

fn has_own_wal_dir(config: &ServerConfig) -> bool {
    config.wal_dir != config.data_dir.join("member/wal")
}

/// Returns true if the log is directly in `--wal-dir`, as after a move away from a full disk.
fn has_moved_log(wal_dir: &Path) -> Result<bool, Fault> {
    Ok(!is_directory(&wal_dir.join(TAKEOVER_FOLDER))? && has_segments(wal_dir)?)
}

/// Returns the data directory that etcd uses with the same flags, and its paths.
pub fn etcd_dirs(config: &ServerConfig) -> Result<(PathBuf, EtcdPaths), Fault> {
    let data_dir = match config.settings.data_dir_is_default && !has_member(&config.data_dir)? {
        true => etcd_default_data_dir(&config.node.name),
        false => config.data_dir.clone(),
    };
    let wal_dir = has_own_wal_dir(config).then_some(config.wal_dir.as_path());
    let paths = EtcdPaths::new(&data_dir, wal_dir);
    Ok((data_dir, paths))
}

/// Returns true if `--from-etcd` is set and has something to take over. The flag may remain set
/// when the directory of a member is replaced by an empty one.
fn is_due(
    config: &ServerConfig,
    data_dir: &Path,
    paths: &EtcdPaths,
    log: &Log,
) -> Result<bool, Fault> {
    if !config.settings.from_etcd || has_member(data_dir)? {
        return Ok(false);
    }
    let found = find_etcd_data(data_dir)?;
    if found.is_some_and(|path| path.starts_with(data_dir.join("member"))) || has_log(paths) {
        return Ok(true);
    }
    let message = "--from-etcd is set, but the data directory has no data of etcd";
    log.warn(message, &[("data-dir", json!(data_dir))]);
    Ok(false)
}

fn has_log(paths: &EtcdPaths) -> bool {
    segments(&paths.wal_dir).is_ok_and(|segments| !segments.is_empty())
}

/// Makes etcd's log durable, because the record and the vote refer to its end. If a loss of power
/// removed the last write of a killed etcd, the next start would conclude that etcd has run again.
fn sync_log(wal_dir: &Path) -> Result<(), DiskError> {
    for (path, _) in segments(wal_dir).map_err(|error| disk_error(wal_dir, &error))? {
        sync_path(&path)?;
    }
    sync_path(wal_dir)
}

/// Returns the reason if etcd serves keys over its v2 API, which a takeover would lose.
pub fn v2_conflict(config: &ServerConfig, directory: &EtcdDirectory) -> Option<String> {
    (config.api.v2 && directory.has_v2_keys()).then(|| {
        "etcd has keys of the v2 API, which are not converted, or has recently had some; move \
         their clients to the v3 API, and remove --enable-v2 for the takeover"
            .to_owned()
    })
}

/// Reads the certificates and keys of a configuration, without generating any.
pub fn check_certificates(config: &ServerConfig) -> Result<(), Fault> {
    let log = Log::open(LogLevel::Error, LogFormat::Json, &[]);
    let log = log.map_err(|error| Fault::State(error.to_string()))?;
    let mut security = config.security.clone();
    for settings in [&mut security.clients, &mut security.peers] {
        settings.take_if(|settings| settings.own_made.is_some());
    }
    security.open(&log).map(drop)
}

/// Rejects a directory that holds a member of fated beside the folder of a finished takeover, as
/// after a restore that has replaced only the folder `member`.
pub fn reject_second_member(data_dir: &Path) -> Result<(), Fault> {
    let folder = member_dir(data_dir);
    if folder == data_dir || !has_member(data_dir)? {
        return Ok(());
    }
    Err(Fault::State(format!(
        "the data directory holds two members of fated: one in {}, and the one that took over from \
         etcd in {}; move away the one that is not to be used",
        data_dir.join("member").display(),
        folder.display()
    )))
}

/// Rejects the folder of a finished takeover if etcd has logged entries beside it since. `wal_dir`
/// is etcd's `--wal-dir`.
pub fn reject_reuse(folder: &Path, wal_dir: Option<&Path>) -> Result<(), Fault> {
    let record = TakeoverRecord::load(folder).ok().flatten();
    let (Some(record), Some(data_dir)) = (record, folder.parent()) else {
        return Ok(());
    };
    let paths = EtcdPaths::new(data_dir, wal_dir);
    check_reuse(&record, &paths, &folder.display().to_string()).map(drop)
}

/// Rejects a directory in which etcd has logged entries since the takeover. Returns the error if
/// its log cannot be read. `own_dirs` names the directories of fated.
fn check_reuse(
    record: &TakeoverRecord,
    paths: &EtcdPaths,
    own_dirs: &str,
) -> Result<Option<std::io::Error>, Fault> {
    let listed = if_present(&paths.wal_dir, segments(&paths.wal_dir));
    if listed.is_ok_and(|segments| segments.unwrap_or_default().is_empty()) {
        return Ok(None);
    }
    match EtcdLog::read(&paths.wal_dir, record.last.index).map(|log| log.last()) {
        Ok(last) if last == record.last => Ok(None),
        Ok(last) => Err(Fault::State(format!(
            "etcd has used this directory again after the takeover: its log ended at index {}, and \
             now ends at {}. Each system may have writes that the other lacks. To keep those of \
             fated, move away {} and the segments in {}. To keep those of etcd, move away \
             {own_dirs} on all members, and take over again",
            record.last.index,
            last.index,
            paths.snap_dir.display(),
            paths.wal_dir.display(),
        ))),
        Err(error) => Ok(Some(error)),
    }
}

/// Returns the directories with the files of fated, for a message.
fn own_dirs(own: &ServerConfig) -> String {
    match has_own_wal_dir(own) {
        true => format!("{} and {}", own.data_dir.display(), own.wal_dir.display()),
        false => own.data_dir.display().to_string(),
    }
}

fn origin(folder: &Path) -> Option<ClusterOrigin> {
    TakeoverRecord::load(folder).ok()??.origin
}

/// Returns the folder of a finished takeover within a directory, or else that directory. A
/// folder with a damaged record counts as finished, because the files of etcd may be outdated.
pub fn member_dir(data_dir: &Path) -> PathBuf {
    let folder = data_dir.join(TAKEOVER_FOLDER);
    let is_finished = match TakeoverRecord::load(&folder) {
        Ok(record) => record.is_some_and(|record| record.origin.is_some()),
        Err(_) => is_directory(&folder).unwrap_or_else(|error| error.kind == DiskErrorKind::Io),
    };
    match is_finished {
        true => folder,
        false => data_dir.to_owned(),
    }
}

/// Returns the cluster version of the etcd from which the member in a folder has taken over.
pub fn etcd_version(folder: &Path) -> Option<String> {
    origin(folder).map(|origin| origin.version)
}

/// Returns the members at the time of the takeover. Empty if there was none.
pub(super) fn initial_members(folder: &Path) -> Result<Vec<InitialMember>, Fault> {
    let origin = TakeoverRecord::load(folder)?.and_then(|record| record.origin);
    let members = origin.into_iter().flat_map(|origin| origin.members);
    let members = members.map(|(id, peer_urls)| InitialMember {
        id: MemberId::new(id),
        name: String::new(),
        peer_urls,
    });
    Ok(members.collect())
}

/// Returns the content of [`TAKEOVER_PATH`] for a running member, if it has taken over.
pub(super) fn page(folder: &Path) -> Option<String> {
    origin(folder).map(|origin| json!(TakeoverPage::Finished(origin)).to_string())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Method: a sync of `/dev/null` fails, which shows that it was attempted.
    #[test]
    fn the_segments_of_etcd_are_synced() {
        let home = tempfile::tempdir().unwrap();
        let segment = |number: u64| home.path().join(format!("{number:016x}-{number:016x}.wal"));
        std::fs::write(segment(0), "").unwrap();
        sync_log(home.path()).unwrap();
        std::os::unix::fs::symlink("/dev/null", segment(1)).unwrap();
        assert!(sync_log(home.path()).unwrap_err().detail.contains("1.wal"));
    }
}
