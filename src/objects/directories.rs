//! Makes changes of local directories durable, and removes the remains of interrupted uploads.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, DirEntry, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

/// Age from which a temporary file belongs to no upload. Exceeds the time limit of an operation by
/// more than the clock of a file server differs.
const ABANDONED_AGE: Duration = Duration::from_secs(3600);

/// Makes the name of a file durable, unless the file system cannot sync directories. Some shared
/// folders and network file systems return `EINVAL` then.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

/// Removes the temporary files that killed uploads have left beside these files. They contain
/// stored values, and no listing shows them. Failures are ignored, so that they stop no retention.
pub(crate) fn remove_abandoned(directory: &Path, names: &[String]) {
    let folders = names.iter().filter_map(|name| Path::new(name).parent());
    for folder in folders.collect::<BTreeSet<_>>() {
        let entries = fs::read_dir(directory.join(folder)).into_iter().flatten();
        for entry in entries.flatten().filter(is_abandoned) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Returns true for an old file with the name of a backup file, followed by `#` and a number.
fn is_abandoned(entry: &DirEntry) -> bool {
    let is_numeric = |text: &str| text.split('-').all(|it| it.parse::<u64>().is_ok());
    let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
    let name = entry.file_name();
    let parts = name.to_str().and_then(|name| name.split_once('#'));
    parts.is_some_and(|(file, number)| is_numeric(file) && is_numeric(number))
        && age().is_some_and(|age| age > ABANDONED_AGE)
}

/// Makes deletions durable, which `object_store` does not. After a loss of power, a file could
/// otherwise return without the files that it refers to. Emptied folders no longer exist.
pub(crate) fn sync_deletions(directory: &Path, names: &[String]) -> io::Result<()> {
    let mut folders = BTreeSet::new();
    for path in names.iter().map(|name| directory.join(name)) {
        let folder = path.ancestors().skip(1).find(|folder| folder.is_dir());
        folders.extend(folder.map(Path::to_owned));
    }
    folders.iter().try_for_each(|folder| sync_directory(folder))
}

/// Creates a directory and its parents durably, with `mode` less the umask.
pub fn create_durable(path: &Path, mode: u32) -> io::Result<()> {
    let may_be_missing = |path: &&Path| !path.try_exists().unwrap_or(false);
    let missing = path.ancestors().take_while(may_be_missing);
    let missing: Vec<_> = missing.filter(|path| path.file_name().is_some()).collect();
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    missing.into_iter().try_for_each(sync_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Method: the directories of procfs have no sync.
    #[test]
    fn a_directory_without_syncs_is_accepted() {
        if Path::new("/proc").try_exists().unwrap() {
            sync_name(Path::new("/proc/snapshot.db")).unwrap();
            sync_deletions(Path::new("/proc"), &["snapshot.db".to_owned()]).unwrap();
        }
        assert!(sync_name(Path::new("/proc/missing/snapshot.db")).is_err());
    }
}
