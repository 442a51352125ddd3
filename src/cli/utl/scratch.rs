//! Creates temporary stores. They are as large as the data of a cluster and hold its secrets in
//! plain form, so an interrupted command removes them too.

use std::{fs, io, path::Path, thread};

use fated_lmdb::Lmdb;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
    low_level::emulate_default_handler,
};
use tempfile::TempDir;

/// Creates an empty store in a new folder of `parent`, which is removed on drop. From now on,
/// SIGINT and SIGTERM remove the folder and end the process, so a command may call this only once,
/// and only if it does not handle these signals.
pub fn temporary_store(parent: &Path) -> Result<(TempDir, Lmdb), String> {
    let text = |error: io::Error| format!("{}: {error}", parent.display());
    // A handler of SIGHUP would undo `nohup`.
    let mut signals = Signals::new([SIGINT, SIGTERM]).map_err(text)?;
    // A repeated restore removes what has this prefix.
    let scratch = tempfile::Builder::new().prefix("store-").tempdir_in(parent);
    let scratch = scratch.map_err(text)?;
    let store = Lmdb::open(scratch.path()).map_err(|error| error.to_string())?;
    let folder = scratch.path().to_owned();
    let remove = move || {
        for signal in &mut signals {
            let _ = fs::remove_dir_all(&folder); // it may have been dropped
            emulate_default_handler(signal).expect("both signals have a default action");
        }
    };
    thread::Builder::new().spawn(remove).map_err(text)?;
    Ok((scratch, store))
}
