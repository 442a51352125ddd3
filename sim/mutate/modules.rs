//! The parts of the core for which a score is published.

use std::{fs, io, path::Path};

/// Part of the core with its own score.
#[derive(Debug)]
pub struct Module {
    /// Name on the command line and in the report.
    pub name: &'static str,
    /// Files and folders, relative to [`CORE`].
    pub paths: &'static [&'static str],
}

/// Folder of the core, relative to the repository.
pub const CORE: &str = "src/core";

/// Minimum share of killed mutants in each module, in percent.
pub const KILLED_PERCENT_MIN: usize = 90;

/// All modules.
pub const MODULES: &[Module] = &[
    Module {
        name: "raft",
        paths: &["raft"],
    },
    Module {
        name: "journal",
        paths: &["node/journal.rs", "wal"],
    },
    Module {
        name: "snapshots",
        paths: &["node/snapshots.rs", "node/applier/snapshots.rs"],
    },
    Module {
        name: "membership",
        paths: &["membership", "node/reconfigure.rs"],
    },
    Module {
        name: "lease",
        paths: &["lease", "node/leases.rs", "apply/lease.rs"],
    },
];

/// Names of files and folders that production does not run.
const TEST_CODE: &[&str] = &["tests", "tests.rs", "fuzz.rs"];

impl Module {
    /// Returns the source files of the module, relative to `core`, in a fixed order.
    pub fn files(&self, core: &Path) -> io::Result<Vec<String>> {
        let mut files = Vec::new();
        let mut pending: Vec<String> = self.paths.iter().map(ToString::to_string).collect();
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
