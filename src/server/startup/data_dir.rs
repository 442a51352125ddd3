//! Decides whether a new member may be founded in a directory. An empty store next to etcd's data
//! would look like a complete loss of data, and files of another program indicate a wrong path.
//!
//! Invariants: a directory that contains a member is always accepted. Nothing is written before the
//! decision.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use fated_backup::TIMELINES;
use fated_core::{
    kernel::{DiskErrorKind, Fault},
    wal::parse_segment_name,
};
use fated_lmdb::{disk_error, if_present, is_directory, is_present, sync_path};
use serde_json::json;

pub use super::{
    aside::salvage_advice,
    duplicates::recorded_exclusion,
    identity::check_log_owner,
    log_location::{outdated_log, record_log_location},
    repair::{explain_missing_log, lost_writes, reject_lost_writes},
};
use crate::{
    config::ServerConfig,
    host::log::{Log, LogOutput},
};

/// Folder of the data directory that marks a restore, and of `member` in which it builds the store.
pub const RESTORE_FOLDER: &str = "restoring";
/// File in the directory of a log that has the path of the data directory whose restore writes that
/// log. A member removes it before it uses the directory.
pub const RESTORE_CLAIM_FILE: &str = ".restoring";
/// Files that identify the stores of other programs. Most of these have directories as well.
const FOREIGN_STORE_FILES: [&str; 8] = [
    "PG_VERSION",
    "ibdata1",
    "WiredTiger",
    "dump.rdb",
    "CURRENT",
    "data.mdb",
    "raft.db",
    "myid",
];
/// Maximum number of names in an error text.
const LISTED_FILES_MAX: usize = 5;

/// Rejects a directory with other data, in which no member may be founded.
pub(crate) fn check(config: &ServerConfig, log: &Log) -> Result<(), Fault> {
    let dir = &config.data_dir;
    if has_incomplete_restore(dir)? {
        return Err(Fault::State(format!(
            "a restore into {} has failed, was interrupted or still runs; run fatedutl snapshot \
             restore again with the same flags, or empty the directory to start without data",
            dir.display()
        )));
    }
    let etcd_segment = find_etcd_segment(&config.wal_dir)?;
    let is_member = has_member(dir)?;
    let etcd_data = match find_etcd_data(dir) {
        Err(_) if is_member => None,
        found => found?.or(etcd_segment.clone()),
    };
    // A log in a separate directory does not turn etcd's data into that of a member.
    if is_member || (etcd_data.is_none() && has_segments(&config.wal_dir)?) {
        if let Some(etcd_path) = etcd_data {
            let fields = [("path", json!(etcd_path))];
            log.warn(
                "ignoring etcd data next to the data of this member",
                &fields,
            );
        }
        return Ok(());
    }
    if let Some(etcd_path) = etcd_data {
        let hint = match etcd_segment.is_some() && config.wal_dir != dir.join("member/wal") {
            true => format!(
                "; to convert, add --etcd-wal-dir {}",
                config.wal_dir.display()
            ),
            false => String::new(),
        };
        return Err(Fault::State(etcd_data_error(dir, &etcd_path, &hint)));
    }
    reject_untrimmed_name(dir)?;
    if has_store(dir)? {
        return Err(Fault::State(format!(
            "{} is a folder within a data directory; give its parent as --data-dir",
            dir.display()
        )));
    }
    if has_segments(dir)? {
        return Err(Fault::State(format!(
            "{} is the directory of a log, not a data directory; check whether --data-dir and \
             --wal-dir are swapped",
            dir.display()
        )));
    }
    if skip_refused(has_backup(dir))? {
        return Err(Fault::State(format!(
            "{} is the folder of a continuous backup, not a data directory; restore it into \
             another directory with fatedutl snapshot restore",
            dir.display()
        )));
    }
    if config.settings.data_dir_is_default {
        // The systemd unit runs in the data directory, and a configuration file replaces the
        // variable with which the unit names it.
        if skip_refused(has_member(Path::new(".")))? {
            return Err(Fault::State(format!(
                "the working directory {} holds a member, but data-dir is not set; set it to that \
                 directory, in the configuration file if one is used, or to {} for a new member",
                std::env::current_dir().unwrap_or_default().display(),
                dir.display()
            )));
        }
        let etcd_dir = etcd_default_data_dir(&config.node.name);
        if let Some(etcd_path) = find_etcd_data(&etcd_dir)? {
            let hint = format!(
                "; to start with an empty store anyway, set --data-dir={}",
                dir.display()
            );
            return Err(Fault::State(etcd_data_error(&etcd_dir, &etcd_path, &hint)));
        }
    }
    reject_foreign_data(config, log)
}

/// Rejects a directory if etcd has data under its name with a line end. etcd keeps the line end of
/// a variable or a YAML block in the name, and fated removes it.
fn reject_untrimmed_name(dir: &Path) -> Result<(), Fault> {
    for end in ["\r", "\n", "\r\n"] {
        let mut name = dir.as_os_str().to_owned();
        name.push(end);
        if matches!(find_etcd_data(Path::new(&name)), Ok(Some(_))) {
            return Err(Fault::State(format!(
                "{name:?} holds data of etcd, and its name has a line end; stop etcd and move \
                 that data to {dir:?}"
            )));
        }
    }
    Ok(())
}

/// Syncs directories and their parents. An operator may have just created or renamed one of them,
/// and a loss of power would then remove it with all writes. Errors of parents are ignored.
pub(super) fn sync_with_parents(dirs: &[&Path]) -> Result<(), Fault> {
    dirs.iter().copied().try_for_each(sync_path)?;
    for parent in parents_on_volume(dirs) {
        // It may be unreadable, or on a read-only mount.
        let _ = sync_path(&parent);
    }
    Ok(())
}

/// Returns the directories above `dirs`, up to the roots of their file systems.
fn parents_on_volume(dirs: &[&Path]) -> BTreeSet<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|file| file.dev());
    let mut found = BTreeSet::new();
    for &dir in dirs {
        let real = fs::canonicalize(dir).unwrap_or_default();
        let parents = real.ancestors().skip(1);
        let parents = parents.take_while(|&parent| device(parent) == device(dir));
        found.extend(parents.map(Path::to_owned));
    }
    found
}

/// Warns if the store or the log still has other hard links after it was opened.
pub(super) fn warn_of_hard_links(config: &ServerConfig, log: &Log) {
    let files = linked_files(&config.data_dir.join("member"), &config.wal_dir);
    if !files.is_empty() {
        let message = "cannot copy files that have other hard links, so writes damage the other \
                       directory; free space and restart, or move that directory to another file \
                       system";
        log.warn(message, &[("files", json!(files))]);
    }
}

/// Returns the files of stores and the segments that have other hard links.
fn linked_files(member: &Path, wal_dir: &Path) -> Vec<String> {
    let mut stores = names(member).unwrap_or_default();
    stores.retain(|name| name.starts_with("store-") || name.starts_with("sealed-"));
    let mut segments = names(wal_dir).unwrap_or_default();
    segments.retain(|name| parse_segment_name(name).is_some());
    let stores = stores.iter().map(|name| member.join(name).join("data.mdb"));
    let files = stores.chain(segments.iter().map(|name| wal_dir.join(name)));
    let linked = files.filter(|path| fs::symlink_metadata(path).is_ok_and(|file| file.nlink() > 1));
    linked.map(|path| path.display().to_string()).collect()
}

/// Returns the data directory of a member without `--data-dir`.
pub fn default_data_dir(name: &str) -> PathBuf {
    PathBuf::from(format!("{name}.fated"))
}

/// Returns the directory that etcd, `etcdutl` and `fatedutl` use without `--data-dir`.
pub fn etcd_default_data_dir(name: &str) -> PathBuf {
    PathBuf::from(format!("{name}.etcd"))
}

/// Returns the directory that a restore without `--data-dir` has written, unless the default
/// directory of the server holds a member.
pub(crate) fn find_restored_default(name: &str, log: &Log) -> Option<PathBuf> {
    let (own, restored) = (default_data_dir(name), etcd_default_data_dir(name));
    // A directory that cannot be read is reported by `check`.
    if !has_member(&restored).ok()? && !has_incomplete_restore(&restored).ok()? {
        return None;
    }
    if has_member(&own).ok()? {
        let message =
            "ignoring the member in another default directory; set --data-dir to start it";
        log.warn(
            message,
            &[("data-dir", json!(own)), ("ignored", json!(restored))],
        );
        return None;
    }
    Some(restored)
}

/// Removes the file [`RESTORE_CLAIM_FILE`], so that no repeated restore replaces this log.
pub fn remove_restore_claim(wal_dir: &Path) -> Result<(), Fault> {
    let path = wal_dir.join(RESTORE_CLAIM_FILE);
    if is_present(&path)? {
        fs::remove_file(&path).map_err(|error| disk_error(&path, &error))?;
    }
    Ok(())
}

/// Returns true if a restore into the directory has begun and has not moved its store into place.
pub fn has_incomplete_restore(dir: &Path) -> Result<bool, Fault> {
    let folder = dir.join(RESTORE_FOLDER);
    // Earlier versions built the store or `member` there. Other names belong to a user's folder.
    let is_own = |name: &String| {
        name.starts_with("store-") || ["fresh", "member", "trial.tmp"].contains(&name.as_str())
    };
    Ok(is_directory(&folder)?
        && !has_store(&dir.join("member"))?
        && names(&folder)?.iter().all(is_own))
}

/// Returns true if a name in a data directory stands for no data: it belongs to the file system, to
/// generated certificates or to the lock.
pub fn is_unrelated_name(name: &str) -> bool {
    name.starts_with('.') || ["lost+found", "fixtures", "LOCK"].contains(&name)
}

/// Formats the error for a directory with etcd's data. It explains how to migrate.
pub fn etcd_data_error(dir: &Path, etcd_path: &Path, suffix: &str) -> String {
    let name = etcd_path.file_name().unwrap_or_default();
    let store = match name == "db" || etcd_path == dir {
        true => etcd_path.to_owned(),
        false => dir.join("member/snap/db"),
    };
    format!(
        "{} holds the data of etcd ({}); refusing to create an empty store in its place. Stop \
         etcd and start fated with --from-etcd to take over its member; or convert its store with \
         fatedutl snapshot restore {} --skip-hash-check --data-dir NEW; or, while etcd runs, copy \
         its keys with fatedctl make-mirror{suffix}",
        dir.display(),
        etcd_path.display(),
        store.display()
    )
}

/// Rejects files that identify other stores, and a directory whose subdirectory contains a member.
/// Other files cause only a warning, as in etcd: images and administrators store notes and backups
/// there.
fn reject_foreign_data(config: &ServerConfig, log: &Log) -> Result<(), Fault> {
    let dir = &config.data_dir;
    // `cp` and `mv` create `member/member` if their target exists.
    reject_nested_data(dir, &dir.join("member"))?;
    let mut foreign_files = Vec::new();
    for name in names(dir)? {
        let path = dir.join(&name);
        if name == "member" || is_unrelated_name(&name) || is_configured(&path, config) {
            continue;
        }
        let is_file = !skip_refused(is_directory(&path).map_err(Fault::Disk))?;
        if is_file && FOREIGN_STORE_FILES.contains(&&*name) {
            foreign_files.push(name);
            continue;
        }
        if !is_file {
            reject_nested_data(dir, &path)?;
        }
        if let Some(LogOutput::Rotated(audit, _)) = &config.settings.audit
            && is_within(Path::new(audit), &path)
        {
            continue;
        }
        let fields = [("filename", json!(name)), ("data-dir", json!(dir))];
        log.warn("found invalid file under data directory", &fields);
    }
    if foreign_files.is_empty() {
        return Ok(());
    }
    let suffix = if foreign_files.len() > LISTED_FILES_MAX {
        ", ..."
    } else {
        ""
    };
    foreign_files.truncate(LISTED_FILES_MAX);
    Err(Fault::State(format!(
        "{} holds no member, but files of another program ({}{suffix}); a member needs a \
         directory of its own: give one that is new or empty, as in --data-dir={}",
        dir.display(),
        foreign_files.join(", "),
        dir.join("fated").display()
    )))
}

/// Rejects `dir` if its subdirectory `path` is a data directory of fated or etcd.
fn reject_nested_data(dir: &Path, path: &Path) -> Result<(), Fault> {
    if let Some(etcd_path) = skip_refused(find_etcd_data(path))? {
        return Err(Fault::State(etcd_data_error(path, &etcd_path, "")));
    }
    if skip_refused(has_member(path))? {
        return Err(Fault::State(format!(
            "{} holds no member, but {} does; give --data-dir={} to start that one, or a \
             directory of its own for a new one",
            dir.display(),
            path.display(),
            path.display()
        )));
    }
    Ok(())
}

/// Treats a path that the process may not read as empty, because it belongs to another user.
fn skip_refused<T: Default>(found: Result<T, Fault>) -> Result<T, Fault> {
    match found {
        Err(Fault::Disk(error)) if error.kind == DiskErrorKind::Refused => Ok(T::default()),
        found => found,
    }
}

/// Returns true if the path is or contains something that the configuration names: the directory of
/// the log, log files, or the configuration file.
fn is_configured(path: &Path, config: &ServerConfig) -> bool {
    let files = config.settings.configured_files.iter();
    let mut configured = files.chain([&config.wal_dir]);
    configured.any(|configured| is_within(configured, path))
}

/// Returns true if `inner` is `outer` or lies below it.
fn is_within(inner: &Path, outer: &Path) -> bool {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    absolute(inner).starts_with(absolute(outer))
}

/// Returns the path of etcd's data. `dir` may be its data directory or a subdirectory of that.
pub fn find_etcd_data(dir: &Path) -> Result<Option<PathBuf>, Fault> {
    let is_snapshot = |name: &String| {
        let stem = name.strip_suffix(".snap").or(name.strip_suffix(".snap.db"));
        stem.is_some_and(|stem| stem.split('-').all(is_hex))
    };
    let mut failure = None;
    for inner in [dir.join("member"), dir.to_owned()] {
        for snap in [inner.join("snap"), inner.clone()] {
            let name = match is_bolt(&snap.join("db")) {
                Ok(true) => Some("db".to_owned()),
                unidentified => {
                    // Other files may still identify the data of an unreadable store.
                    failure = failure.or(unidentified.err());
                    names(&snap)?.into_iter().find(is_snapshot)
                }
            };
            if let Some(name) = name {
                return Ok(Some(snap.join(name)));
            }
        }
        if let Some(etcd_path) = find_etcd_segment(&inner.join("wal"))? {
            return Ok(Some(etcd_path));
        }
    }
    failure.map_or(Ok(()), Err)?;
    // The path may be that of a snapshot file.
    Ok(is_bolt(dir)?.then(|| dir.to_owned()))
}

/// Returns a segment of etcd's log.
fn find_etcd_segment(dir: &Path) -> Result<Option<PathBuf>, Fault> {
    let mut names = names(dir)?.into_iter();
    let segment = names.find(|name| etcd_segment_start(name).is_some());
    Ok(segment.map(|name| dir.join(name)))
}

/// Returns the first index of a segment of etcd's log, or `None` for another file. Its name
/// contains a number and that index, while segments of fated have only a number.
pub fn etcd_segment_start(name: &str) -> Option<u64> {
    let (number, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let start = u64::from_str_radix(index, 16).ok();
    start.filter(|_| is_hex(number) && is_hex(index))
}

/// Returns true if the text is a number of 16 digits, as in the names of segments and stores.
fn is_hex(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns true if the file is a bbolt store, which has this number after the header of its first
/// page.
fn is_bolt(path: &Path) -> Result<bool, Fault> {
    const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
    const MAGIC_OFFSET: usize = 16;
    let mut start = [0; MAGIC_OFFSET + MAGIC.len()];
    // Opening a pipe would block until its other end is opened.
    let file = if_present(path, fs::metadata(path))?;
    if file.is_some_and(|file| file.is_file() && file.len() >= start.len() as u64) {
        let read = fs::File::open(path).and_then(|file| file.read_exact_at(&mut start, 0));
        read.map_err(|error| disk_error(path, &error))?;
    }
    Ok(start[MAGIC_OFFSET..] == MAGIC)
}

/// Returns true if the directory belongs to a member. During a repair, only the identity file may
/// show that.
pub fn has_member(dir: &Path) -> Result<bool, Fault> {
    Ok(has_store_or_log(dir)? || super::identity::has_served(dir)?)
}

/// Returns true if the directory contains the store or the log of a member.
#[doc(hidden)]
pub fn has_store_or_log(dir: &Path) -> Result<bool, Fault> {
    let member = dir.join("member");
    Ok(has_store(&member)? || has_segments(&member.join("wal"))?)
}

/// Returns true if the folder `member` of a data directory contains a store.
#[doc(hidden)]
pub fn has_store(dir: &Path) -> Result<bool, Fault> {
    let is_store = |name: &String| name.strip_prefix("store-").is_some_and(is_hex);
    Ok(names(dir)?.iter().any(is_store))
}

pub(super) fn has_segments(dir: &Path) -> Result<bool, Fault> {
    Ok(names(dir)?
        .iter()
        .any(|name| parse_segment_name(name).is_some()))
}

/// Returns true if the directory contains a timeline of a continuous backup.
fn has_backup(dir: &Path) -> Result<bool, Fault> {
    let is_timeline = |name: &String| name.len() == 8 && name.parse::<u64>().is_ok();
    Ok(names(&dir.join(TIMELINES))?.iter().any(is_timeline))
}

/// Returns the sorted names in a directory. Empty if the directory does not exist.
pub(super) fn names(dir: &Path) -> Result<Vec<String>, Fault> {
    let mut names = Vec::new();
    for entry in if_present(dir, fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry.map_err(|error| Fault::Disk(disk_error(dir, &error)))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parents_of_a_linked_directory_are_synced() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().canonicalize().unwrap();
        let [real, link] = ["volume/data", "link"].map(|name| root.join(name));
        fs::create_dir_all(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let parents = parents_on_volume(&[&link]);
        assert!(parents.contains(&root.join("volume")) && parents.contains(&root));
        sync_with_parents(&[&link]).unwrap();
    }

    #[test]
    fn hard_links_of_the_store_and_the_log_are_found() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        fs::create_dir(dir.join("store-0000000000000001")).unwrap();
        let files = ["store-0000000000000001/data.mdb", "0000000000000001.wal"];
        for (linked, name) in files.into_iter().enumerate() {
            fs::write(dir.join(name), "").unwrap();
            assert_eq!(linked_files(dir, dir).len(), linked);
            fs::hard_link(dir.join(name), dir.join(format!("link-{linked}"))).unwrap();
        }
        assert_eq!(linked_files(dir, dir).len(), files.len());
    }

    #[test]
    fn data_of_etcd_under_a_name_with_a_line_end_is_found() {
        let root = tempfile::tempdir().unwrap();
        let (dir, snap) = (root.path().join("a"), root.path().join("a\r/member/snap"));
        fs::create_dir_all(&snap).unwrap();
        reject_untrimmed_name(&dir).unwrap();
        fs::write(snap.join("0000000000000002-0000000000000009.snap"), "").unwrap();
        let error = reject_untrimmed_name(&dir).unwrap_err().to_string();
        assert!(error.contains(r#"a\r" holds data of etcd"#), "{error}");
    }
}
