//! Moves the store and the log of a member to `damaged-TIME`, reads their end there, and limits
//! these directories.
//!
//! Invariant: the newest directory is never removed.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use fated_core::{
    kernel::{EntryId, Fault},
    wal::{last_readable_entry, parse_segment_name},
};
use fated_lmdb::{disk_error, inspect_applied, is_present, sync_path};
use serde_json::json;

use super::data_dir::names;
use crate::{
    config::ServerConfig,
    host::{
        log::Log,
        wal::{WalDir, create_private},
    },
};

/// Start of the names of the directories with damaged files.
const ASIDE_PREFIX: &str = "damaged-";
/// Times in those names: milliseconds with 13 digits. Other numbers, such as a counter or a date,
/// belong to directories of the operator.
const ASIDE_TIMES: Range<u128> = 1_000_000_000_000..10_000_000_000_000;
/// Maximum number of those directories.
const ASIDE_MAX: usize = 3;
/// Maximum size of those directories together, apart from those that `remove_excess` keeps.
const ASIDE_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Returns the remedy for a full disk on which earlier repairs have left files, or an empty text.
pub(super) fn space_advice(data_dir: &Path, wal_dir: &Path) -> String {
    let newest = |dir: &Path| Some(aside_dirs(dir).ok()?.first()?.1.display().to_string());
    let dirs = [newest(&data_dir.join("member")), newest(wal_dir)];
    let dirs = Vec::from_iter(dirs.into_iter().flatten());
    match dirs.is_empty() {
        true => String::new(),
        false => format!(
            ". A repair has left its files in {}; delete them if the other members are healthy",
            dirs.join(" and ")
        ),
    }
}

/// Returns the remedy for a member without data whose files were moved aside, or an empty text.
pub fn salvage_advice(data_dir: &Path) -> String {
    let member = data_dir.join("member");
    match aside_dirs(&member).unwrap_or_default().is_empty() {
        true => String::new(),
        false => format!(
            ". Its earlier files are in {}/{ASIDE_PREFIX}*; if no other copy exists, first run \
             `fatedutl salvage` on each, and restore the file with the highest revision",
            member.display()
        ),
    }
}

/// Moves store and log to a directory that has the layout of a data directory, and returns it.
/// A log on another file system stays in its own directory.
pub(super) fn move_aside(config: &ServerConfig, name: &str) -> Result<PathBuf, Fault> {
    let member = config.data_dir.join("member");
    let aside = member.join(name);
    move_files(&member, &aside.join("member"), is_store)?;
    move_files(&config.wal_dir, &aside.join("member/wal"), is_segment)
        .or_else(|_| move_files(&config.wal_dir, &config.wal_dir.join(name), is_segment))?;
    Ok(aside)
}

/// Returns the last entry that the files of these repairs show. Unreadable pages are skipped.
pub(super) fn last_discarded_entry(dirs: &[(u128, PathBuf)], wal_dir: &Path, log: &Log) -> EntryId {
    // Other directories in `wal_dir` may be from before a restore.
    let entries = dirs.iter().flat_map(|(at, dir)| {
        [
            last_entry_of_store(&dir.join("member"), log),
            last_entry_of_log(&dir.join("member/wal"), log),
            last_entry_of_log(&wal_dir.join(format!("{ASIDE_PREFIX}{at}")), log),
        ]
    });
    entries.flatten().max().unwrap_or_default()
}

fn last_entry_of_store(dir: &Path, log: &Log) -> Option<EntryId> {
    let entry = inspect_applied(dir);
    let is_absent = || names(dir).is_ok_and(|names| !names.iter().any(|name| is_store(name)));
    if entry.is_none() && !is_absent() {
        let message = "a discarded store shows no last entry, so its writes may be unknown";
        log.warn(message, &[("dir", json!(dir.display().to_string()))]);
    }
    entry
}

fn last_entry_of_log(dir: &Path, log: &Log) -> Option<EntryId> {
    let warn = |fault: Fault| {
        let message = "a discarded log has unreadable parts, so its last entries may be unknown";
        log.warn(message, &[("error", json!(fault.to_string()))]);
    };
    if matches!(is_present(dir), Ok(false)) {
        return None;
    }
    let wal = WalDir::open_for_reading(dir).map_err(warn).ok()?;
    let entries = wal
        .segments()
        .map_err(|error| warn(error.into()))
        .ok()?
        .into_iter()
        .filter_map(|id| last_readable_entry(id, &wal.read_damaged(id, warn)));
    // If the header of the last segment is damaged, its other writes may refer only to old entries.
    entries.rev().take(2).max()
}

pub(super) fn is_store(name: &str) -> bool {
    name.starts_with("store-") || name.starts_with("sealed-")
}

pub(super) fn is_segment(name: &str) -> bool {
    parse_segment_name(name).is_some()
}

pub(super) fn move_files(
    from: &Path,
    to: &Path,
    is_moved: impl Fn(&str) -> bool,
) -> Result<(), Fault> {
    create_private(to)?;
    for name in names(from)?.iter().filter(|name| is_moved(name)) {
        let moved = fs::rename(from.join(name), to.join(name));
        moved.map_err(|error| disk_error(&from.join(name), &error))?;
        sync_path(to)?;
        sync_path(from)?;
    }
    Ok(())
}

/// Returns the directories with damaged files by their times in milliseconds, the newest first.
pub(super) fn aside_dirs(dir: &Path) -> Result<Vec<(u128, PathBuf)>, Fault> {
    let parse = |name: &String| {
        let at: u128 = name.strip_prefix(ASIDE_PREFIX)?.parse().ok()?;
        ASIDE_TIMES.contains(&at).then(|| (at, dir.join(name)))
    };
    let mut dirs: Vec<_> = names(dir)?.iter().filter_map(parse).collect();
    dirs.sort_unstable_by(|one, other| other.cmp(one));
    Ok(dirs)
}

/// Returns the name of a new directory with damaged files. It is the newest one, also after the
/// clock was set back.
pub(super) fn aside_name(dir: &Path, now: Duration) -> Result<String, Fault> {
    let next = aside_dirs(dir)?
        .first()
        .map_or(ASIDE_TIMES.start, |(at, _)| at + 1);
    Ok(format!("{ASIDE_PREFIX}{}", now.as_millis().max(next)))
}

/// Returns the times of the directories with damaged files whose store has more than twice the size
/// of each newer one in the result. A repair that is repeated before the refill moves aside an
/// empty store or none. Segments do not count, because an empty log has them at their full size.
/// A directory of unknown size is included.
pub(super) fn whole_stores(member: &Path) -> Result<Vec<u128>, Fault> {
    let (mut times, mut largest) = (Vec::new(), 0);
    for (at, dir) in aside_dirs(member)? {
        let bytes = tree_bytes(&dir, |file| file.ends_with("data.mdb"));
        if bytes.is_none_or(|bytes| bytes / 2 > largest) {
            times.push(at);
            largest = bytes.unwrap_or(largest);
        }
    }
    Ok(times)
}

/// Removes the oldest directories with damaged files that exceed the limits. Keeps the newest one,
/// and those with the times in `whole`.
pub(super) fn remove_excess(dir: &Path, whole: &[u128]) -> Result<(), Fault> {
    let mut bytes = 0;
    for (newer, (at, path)) in aside_dirs(dir)?.iter().enumerate() {
        bytes += tree_bytes(path, |_| true).unwrap_or(0);
        if newer > 0 && !whole.contains(at) && (newer >= ASIDE_MAX || bytes > ASIDE_BYTES_MAX) {
            fs::remove_dir_all(path).map_err(|error| disk_error(path, &error))?;
        }
    }
    Ok(())
}

/// Returns the size of the counted files below a path, or `None` if the disk cannot report it.
fn tree_bytes(path: &Path, is_counted: fn(&Path) -> bool) -> Option<u64> {
    let file = fs::metadata(path).ok()?;
    if !file.is_dir() {
        return Some(if is_counted(path) { file.len() } else { 0 });
    }
    let entries = fs::read_dir(path).ok()?;
    entries
        .map(|entry| tree_bytes(&entry.ok()?.path(), is_counted))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aside(at: u128) -> String {
        format!("{ASIDE_PREFIX}{}", ASIDE_TIMES.start + at)
    }

    #[test]
    fn the_advice_for_a_full_disk_names_the_files_on_the_volume_of_the_log() {
        let home = tempfile::tempdir().unwrap();
        let wal_dir = home.path().join("log");
        assert_eq!(space_advice(home.path(), &wal_dir), "");
        fs::create_dir_all(wal_dir.join(aside(1))).unwrap();
        assert!(space_advice(home.path(), &wal_dir).contains(&format!("log/{}", aside(1))));
    }

    #[test]
    fn empty_logs_do_not_displace_a_small_store_or_its_log() {
        let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [member, wal_dir] = homes.each_ref().map(|home| home.path());
        for (at, store_bytes) in [(1, 60_000), (2, 16_384), (3, 16_384), (4, 16_384)] {
            for (dir, name, bytes) in [
                (member, "data.mdb", store_bytes),
                (member, "1.wal", 1 << 23),
                (wal_dir, "1.wal", 1 << 23),
            ] {
                let aside = dir.join(aside(at));
                fs::create_dir_all(&aside).unwrap();
                let file = fs::File::create(aside.join(name)).unwrap();
                file.set_len(bytes).unwrap();
            }
        }
        for dir in [member, wal_dir] {
            remove_excess(dir, &whole_stores(member).unwrap()).unwrap();
            assert!(dir.join(aside(1)).exists());
        }
    }

    #[test]
    fn damaged_files_are_limited_in_number_and_size() {
        let home = tempfile::tempdir().unwrap();
        let others = ["damaged-1", "damaged-20260131120000", "store-1"];
        for name in others {
            fs::create_dir(home.path().join(name)).unwrap();
        }
        let add = |at: u128, bytes: u64| {
            let dir = home.path().join(aside(at));
            fs::create_dir(&dir).unwrap();
            let file = fs::File::create(dir.join("data.mdb")).unwrap();
            file.set_len(bytes).unwrap();
            remove_excess(home.path(), &whole_stores(home.path()).unwrap()).unwrap();
            assert!(others.iter().all(|name| home.path().join(name).exists()));
            Vec::from_iter((1..=at).filter(|at| home.path().join(aside(*at)).exists()))
        };
        for at in 1..=3 {
            add(at, 1);
        }
        assert_eq!(add(4, 1), [2, 3, 4]);
        assert_eq!(add(5, ASIDE_BYTES_MAX + 1), [5]);
        // Repairs before the refill must not remove the only real store.
        assert_eq!(add(6, 0), [5, 6]);
        assert_eq!(add(7, 9), [5, 6, 7]);
        assert_eq!(add(8, 0), [5, 6, 7, 8]);
        assert_eq!(add(10, ASIDE_BYTES_MAX + 1), [10]);
        assert_eq!(aside_name(home.path(), Duration::ZERO).unwrap(), aside(11));
        // Nor does the larger store of an earlier repair displace it.
        for (at, bytes) in [(11, 100), (12, 9), (13, 9)] {
            add(at, bytes);
        }
        assert_eq!(add(14, 9), [10, 11, 12, 13, 14]);
        // A symbolic link to itself has no readable size.
        let unreadable = home.path().join(aside(12)).join("link");
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        assert_eq!(add(15, 9), [10, 11, 12, 13, 14, 15]);
    }
}
