//! `hashkv`: computes the hash that members compare, for a snapshot or a stopped member.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use fated_core::{
    apply::{StateMachine, import::Import},
    mvcc::HashResult,
};
use fated_lmdb::Lmdb;
use fated_server::host::wal::create_private;

use super::{
    Form,
    file::{self, Saved},
    restore::each_batch,
    stopped::{Place, Stopped},
};
use crate::table::table;

const SLICE: usize = 10_000;

/// Prints the KV history hash of a given file, or of a stopped member
#[derive(Args, Debug)]
pub struct HashKv {
    /// A snapshot, or a data directory.
    filename: Vec<PathBuf>,
    /// maximum revision to hash (default: latest revision)
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    rev: i64,
}

impl HashKv {
    /// Computes the hash and returns the text to print.
    pub fn run(&self, form: Form, patient: Duration) -> Result<String, String> {
        let [filename] = &self.filename[..] else {
            let count = self.filename.len();
            return Err(format!("accepts 1 arg(s), received {count}"));
        };
        let hash = match filename.is_dir() {
            true => {
                let place = Place {
                    data_dir: filename.clone(),
                    wal_dir: None,
                };
                let stopped = Stopped::open(&place, patient)?;
                let machine = stopped.state().map_err(|fault| fault.to_string())?;
                self.of(&machine)?
            }
            false => self.of_file(filename)?,
        };
        Ok(text(&hash, form))
    }

    fn of(&self, machine: &StateMachine<Lmdb>) -> Result<HashResult, String> {
        let told = |error: fated_core::mvcc::ReadError| format!("mvcc: {error}; see --rev");
        let mut hash = machine.store().hash_kv(self.rev).map_err(told)?;
        loop {
            let step = hash.step(machine.store(), machine.view(), SLICE);
            if let Some(result) = step.map_err(told)? {
                return Ok(result);
            }
        }
    }

    /// Computes the hash of a file. The hash depends on which revisions of each key a compaction
    /// keeps, but a file is not sorted by key. So the file is imported into a temporary store next
    /// to it, which needs as much space again.
    fn of_file(&self, filename: &Path) -> Result<HashResult, String> {
        let saved = file::open(filename, false)?;
        let mut beside = filename.as_os_str().to_owned();
        beside.push(".hashing");
        let beside = PathBuf::from(beside);
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let hash = || {
            create_private(&beside).map_err(|error| text(&error))?;
            let store = Lmdb::open(&beside).map_err(|error| text(&error))?;
            let mut import = Import::new(&store);
            match saved {
                Saved::Etcd(mut reader) => {
                    let read = import.read(&mut reader);
                    read.map_err(|error| format!("{}: {error}", filename.display()))?;
                }
                Saved::Stream(file, bytes) => each_batch(file, bytes, &mut |batch| {
                    import.add(&batch).map_err(|error| text(&error))
                })?,
            }
            import.finish(0).map_err(|error| text(&error))?;
            let machine = StateMachine::load(store, 1).map_err(|error| text(&error))?;
            self.of(&machine)
        };
        let hash = hash();
        let removed = fs::remove_dir_all(&beside);
        let hash = hash?;
        removed.map_err(|error| format!("{}: {error}", beside.display()))?;
        Ok(hash)
    }
}

fn text(result: &HashResult, form: Form) -> String {
    let HashResult {
        hash,
        compact_revision,
        hash_revision,
    } = result;
    match form {
        Form::Simple => format!("{hash}, {hash_revision}, {compact_revision}\n"),
        // The order of the fields is that of etcdutl.
        Form::Json => format!(
            "{{\"hash\":{hash},\"hashRevision\":{hash_revision},\
             \"compactRevision\":{compact_revision}}}\n"
        ),
        Form::Fields => format!(
            "\"Hash\" : {hash}\n\"Hash revision\" : {hash_revision}\n\
             \"Compact revision\" : {compact_revision}\n"
        ),
        Form::Table => {
            let cells = [i64::from(*hash), *hash_revision, *compact_revision];
            let heads = ["hash", "hash revision", "compact revision"];
            table(&heads, &[cells.iter().map(ToString::to_string).collect()])
        }
    }
}
