//! The parts of the source code that are mutated.

use std::{fs, io, path::Path};

/// Part of the source code with its own score.
#[derive(Debug)]
pub struct Module {
    /// Name on the command line and in the report.
    pub name: &'static str,
    /// Files and folders, relative to [`CORE`] and separated by spaces.
    pub paths: &'static str,
}

/// Folder of the core, relative to the repository.
pub const CORE: &str = "src/core";

/// Returns the path in the repository of a file that is given relative to the core.
pub fn path_of(file: &str) -> String {
    match file.strip_prefix("../") {
        Some(sibling) => format!("src/{sibling}"),
        None => format!("{CORE}/{file}"),
    }
}

/// Minimum share of killed mutants in each module, in percent.
pub const KILLED_PERCENT_MIN: usize = 90;

/// Modules whose results with tests and seeds are stored.
pub const MODULES: &[Module] = &[
    Module {
        name: "raft",
        paths: "raft",
    },
    Module {
        name: "journal",
        paths: "node/journal.rs wal",
    },
    Module {
        name: "snapshots",
        paths: "node/snapshots.rs node/snapshots/incoming.rs node/applier/snapshots.rs",
    },
    Module {
        name: "membership",
        paths: "membership node/reconfigure.rs",
    },
    Module {
        name: "lease",
        paths: "lease node/leases.rs apply/lease.rs",
    },
];

/// The other code that seeds run. A file belongs to the first module that lists it.
pub const SIMULATED: &[Module] = &[
    Module {
        name: "mvcc",
        paths: "mvcc backend/view.rs backend/table.rs backend/stream.rs",
    },
    Module {
        name: "watch",
        paths: "watch node/watches.rs",
    },
    Module {
        name: "apply",
        paths: "apply check",
    },
    Module {
        name: "auth",
        paths: "auth node/tokens.rs node/refusals.rs",
    },
    Module {
        name: "frontend",
        paths: "node/frontend.rs node/frontend",
    },
    Module {
        name: "node",
        paths: "node",
    },
    Module {
        name: "proxy",
        paths: "../proxy",
    },
    Module {
        name: "http2",
        paths: "../http2",
    },
    Module {
        name: "api",
        paths: "../server/api/bodies.rs ../server/api/drain.rs ../server/api/handle.rs \
                ../server/api/large.rs ../server/api/no_space.rs ../server/api/paced.rs \
                ../server/api/pacer.rs ../server/api/response_permits.rs ../server/api/shares.rs \
                ../server/api/stream_queue.rs ../server/api/streams.rs ../server/api/unsent.rs \
                ../server/api/login/mod.rs ../server/api/login/passwords.rs \
                ../server/api/grpc/election.rs ../server/api/grpc/fast.rs \
                ../server/api/grpc/keep_alive.rs ../server/api/grpc/kv.rs \
                ../server/api/grpc/lease.rs ../server/api/grpc/lock.rs \
                ../server/api/grpc/recipe.rs ../server/api/grpc/renewal_queue.rs \
                ../server/api/http/v2/expiration.rs ../server/api/http/v2/writes.rs \
                ../server/api/http/v2/claim.rs ../server/api/backlog.rs \
                ../server/startup/admission.rs",
    },
];

/// Names of files and folders that production does not run.
const TEST_CODE: &[&str] = &["tests", "tests.rs", "fuzz.rs"];

impl Module {
    /// Returns the source files of the module, relative to `core`, in a fixed order.
    pub fn files(&self, core: &Path) -> io::Result<Vec<String>> {
        let mut files = Vec::new();
        let mut pending: Vec<String> = self.paths.split_whitespace().map(str::to_owned).collect();
        while let Some(path) = pending.pop() {
            if !core.join(&path).is_dir() {
                files.push(path);
                continue;
            }
            for entry in fs::read_dir(core.join(&path))? {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if !TEST_CODE.contains(&name.as_str()) {
                    pending.push(format!("{path}/{name}"));
                }
            }
        }
        files.retain(|file| file.ends_with(".rs"));
        files.sort();
        Ok(files)
    }
}
