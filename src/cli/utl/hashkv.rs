//! `hashkv`: computes the hash that members compare, for a snapshot or a stopped member.

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use fated_core::{
    apply::{StateMachine, import::Import},
    backend::Backend,
    mvcc::HashResult,
};

use super::{
    ReportFormat,
    etcd_log::{EtcdLogFlags, FileUse},
    export::directory_of,
    file,
    offline::{MemberDirs, OfflineMember},
    restore::import_file,
    scratch::temporary_store,
};
use crate::table::table;

const RECORDS_PER_STEP: usize = 10_000;

/// Prints the KV history hash of a given file, or of a stopped member
#[derive(Args, Debug)]
pub struct HashKv {
    /// A snapshot, or a data directory.
    filename: Vec<PathBuf>,
    /// maximum revision to hash (default: latest revision)
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    rev: i64,
    /// Directory of the member's log, if not in the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    etcd_log: EtcdLogFlags,
}

impl HashKv {
    /// Computes the hash and returns the text to print.
    pub fn run(&self, format: ReportFormat, lock_timeout: Duration) -> Result<String, String> {
        let [filename] = &self.filename[..] else {
            let count = self.filename.len();
            return Err(format!("accepts 1 arg(s), received {count}"));
        };
        let hash = match filename.is_dir() {
            true => {
                let dirs = MemberDirs {
                    data_dir: fated_server::startup::takeover::member_dir(filename),
                    wal_dir: self.wal_dir.clone(),
                };
                let member = OfflineMember::open(&dirs, lock_timeout)?;
                let machine = member.state().map_err(|fault| fault.to_string())?;
                member.warn_of_missing_writes()?;
                self.hash_store(&machine)?
            }
            false => self.hash_file(filename)?,
        };
        Ok(text(&hash, format))
    }

    fn hash_store<B: Backend>(&self, machine: &StateMachine<B>) -> Result<HashResult, String> {
        let error_text = |error: fated_core::mvcc::ReadError| format!("mvcc: {error}; see --rev");
        let mut hash = machine.store().hash_kv(self.rev).map_err(error_text)?;
        loop {
            let step = hash.step(machine.store(), machine.view(), RECORDS_PER_STEP);
            if let Some(result) = step.map_err(error_text)? {
                return Ok(result);
            }
        }
    }

    /// Computes the hash of a file. The hash depends on which revisions of each key a compaction
    /// keeps, but a file is not sorted by key. So the file is imported into a temporary store next
    /// to it, which needs as much space again, or in `TMPDIR` if none can be created there.
    fn hash_file(&self, filename: &Path) -> Result<HashResult, String> {
        let snapshot = file::open(filename, false)?;
        self.etcd_log.check(filename, FileUse::Inspect)?;
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (_scratch, store) = temporary_store(directory_of(filename)).or_else(|first| {
            temporary_store(&env::temp_dir()).map_err(|second| {
                format!("{first}; {second}; set TMPDIR to a directory for a temporary store")
            })
        })?;
        let mut import = Import::new(&store);
        import_file(&mut import, snapshot, filename)?;
        import.finish(0).map_err(|error| text(&error))?;
        let machine = StateMachine::load(store, 1).map_err(|error| text(&error))?;
        self.hash_store(&machine)
    }
}

fn text(result: &HashResult, format: ReportFormat) -> String {
    let HashResult {
        hash,
        compact_revision,
        hash_revision,
    } = result;
    match format {
        ReportFormat::Simple => format!("{hash}, {hash_revision}, {compact_revision}\n"),
        // The order of the fields is that of etcdutl.
        ReportFormat::Json => format!(
            "{{\"hash\":{hash},\"hashRevision\":{hash_revision},\
             \"compactRevision\":{compact_revision}}}\n"
        ),
        ReportFormat::Fields => format!(
            "\"Hash\" : {hash}\n\"Hash revision\" : {hash_revision}\n\
             \"Compact revision\" : {compact_revision}\n"
        ),
        ReportFormat::Table => {
            let cells = [i64::from(*hash), *hash_revision, *compact_revision];
            let headers = ["hash", "hash revision", "compact revision"];
            table(&headers, &[cells.iter().map(ToString::to_string).collect()])
        }
    }
}
