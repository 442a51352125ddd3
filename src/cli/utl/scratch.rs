//! Creates temporary stores. They are as large as the data of a cluster and hold its secrets in
//! plain form, so an interrupted command removes them too. The next command removes those of a
//! killed one.

use std::{fs, io, path::Path, thread};

use fated_lmdb::Lmdb;
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM},
    iterator::Signals,
    low_level::emulate_default_handler,
};
use tempfile::TempDir;

/// Creates an empty store in a new folder of `parent`, which is removed on drop. From now on,
/// SIGINT, SIGTERM and SIGHUP remove the folder and end the process, so a command may create only
/// one store, and only if it does not handle these signals.
pub fn temporary_store(parent: &Path) -> Result<(TempDir, Lmdb), String> {
    let text = |error: io::Error| format!("{}: {error}", parent.display());
    // A handler of SIGHUP would undo `nohup`.
    let hangup = (!fated_platform::is_hangup_ignored()).then_some(SIGHUP);
    let mut signals = Signals::new([SIGINT, SIGTERM].into_iter().chain(hangup)).map_err(text)?;
    // A repeated restore removes what begins with `store-`. On network file systems, the lock of a
    // folder may be invisible to other hosts.
    let system = rustix::system::uname();
    let prefix = format!("store-{}-temporary-", system.nodename().to_string_lossy());
    remove_abandoned(parent, &prefix);
    let scratch = tempfile::Builder::new().prefix(&prefix).tempdir_in(parent);
    let scratch = scratch.map_err(text)?;
    // If the file system has no locks, `remove_abandoned` removes nothing.
    let lock = fs::File::open(scratch.path()).and_then(|dir| dir.lock().map(|()| dir));
    let store = Lmdb::open(scratch.path()).map_err(|error| error.to_string())?;
    let folder = scratch.path().to_owned();
    let remove = move || {
        let _lock = lock;
        for signal in &mut signals {
            let _ = fs::remove_dir_all(&folder); // it may have been dropped
            emulate_default_handler(signal).expect("these signals have a default action");
        }
    };
    thread::Builder::new().spawn(remove).map_err(text)?;
    Ok((scratch, store))
}

/// Removes the temporary stores of processes that have ended. Ignores errors.
fn remove_abandoned(parent: &Path, prefix: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        // An empty folder may be about to be locked.
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some())
            && fs::File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok())
        {
            let _ = fs::remove_dir_all(path);
        }
    }
}
