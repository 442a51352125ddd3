//! File of results: one line of JSON for each cell, appended when the cell is complete.
//!
//! Invariant: a line is valid only for the binary that it was measured with, so a rebuilt server is
//! measured again. The cells of a pair were measured in sequence and are used only together.

use std::{
    collections::{BTreeMap, hash_map::DefaultHasher},
    fs::{self, File},
    hash::{Hash, Hasher},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::{client::text, record::Measurements, rows::ServerKind, server::Launch};

/// Binary of a server, identified by its content and its settings.
pub struct Binary {
    pub launch: Launch,
    pub version: String,
    /// Hash of the content and of the conditions that differ from the defaults.
    pub hash: String,
}

impl Binary {
    /// Reads the hash and the version of a binary. Results are reused only with the same flags,
    /// CPUs and `conditions`.
    pub fn inspect(launch: Launch, conditions: Option<&String>) -> Result<Self, String> {
        let path = &launch.binary;
        let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let mut hasher = DefaultHasher::new();
        hasher.write(&bytes);
        for setting in launch.flags.iter().chain(&launch.cpus).chain(conditions) {
            setting.hash(&mut hasher);
        }
        let reported = Command::new(path).arg("--version").output().map_err(text)?;
        let reported = String::from_utf8_lossy(&reported.stdout).into_owned();
        // fated first prints the version of etcd that it is compatible with.
        let own = reported
            .lines()
            .find_map(|line| line.strip_prefix("fated Version: "));
        let first = reported.lines().next().unwrap_or("unknown");
        let first = first.strip_prefix("etcd Version: ").unwrap_or(first);
        Ok(Self {
            launch,
            version: own.unwrap_or(first).to_owned(),
            hash: format!("{:016x}", hasher.finish()),
        })
    }
}

/// Binaries of the compared servers.
pub type Binaries = BTreeMap<ServerKind, Binary>;

/// Results so far and the path of their file.
pub struct Results {
    path: PathBuf,
    lines: Vec<Measurements>,
}

/// Cells of a pair, by server.
pub type CellPair = BTreeMap<ServerKind, Measurements>;

impl Results {
    /// Loads earlier results.
    pub fn open(path: &Path) -> Result<Self, String> {
        let before = fs::read_to_string(path).unwrap_or_default();
        let mut lines = Vec::new();
        for line in before.lines() {
            match serde_json::from_str(line) {
                Ok(Value::Object(measurements)) => lines.push(measurements),
                // A run was interrupted while it wrote this line.
                Ok(_) | Err(_) => eprintln!("a line of {} is left out", path.display()),
            }
        }
        Ok(Self {
            path: path.to_owned(),
            lines,
        })
    }

    /// Appends the cell of a server.
    pub fn add(
        &mut self,
        (row, pair): (&str, u64),
        (side, binary): (ServerKind, &Binary),
        mut measurements: Measurements,
    ) -> Result<(), String> {
        measurements.insert("row".into(), row.into());
        measurements.insert("pair".into(), pair.into());
        measurements.insert("server".into(), side.name().into());
        measurements.insert("version".into(), binary.version.clone().into());
        measurements.insert("binary".into(), binary.hash.clone().into());
        if let Some(parent) = self.path.parent() {
            fs::create_dir_all(parent).map_err(text)?;
        }
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(&self.path)
            .map_err(text)?;
        writeln!(file, "{}", Value::from(measurements.clone())).map_err(text)?;
        self.lines.push(measurements);
        Ok(())
    }

    /// Returns the complete pairs of a row: those with results of all these servers with these
    /// binaries.
    pub fn pairs(&self, row: &str, sides: &[ServerKind], binaries: &Binaries) -> Vec<CellPair> {
        let mut by_number: BTreeMap<u64, CellPair> = BTreeMap::new();
        for line in &self.lines {
            let field = |name: &str| line.get(name).and_then(Value::as_str).unwrap_or("");
            let number = line.get("pair").and_then(Value::as_u64);
            for (side, binary) in binaries {
                if field("row") == row
                    && field("server") == side.name()
                    && field("binary") == binary.hash
                    && let Some(number) = number
                {
                    by_number
                        .entry(number)
                        .or_default()
                        .insert(*side, line.clone());
                }
            }
        }
        let whole = |pair: &CellPair| sides.iter().all(|side| pair.contains_key(side));
        by_number.into_values().filter(whole).collect()
    }

    /// Returns the next unused pair number of a row.
    pub fn next_pair(&self, row: &str) -> u64 {
        let pair_number =
            |line: &Measurements| match line.get("row").and_then(Value::as_str) == Some(row) {
                true => line.get("pair").and_then(Value::as_u64),
                false => None,
            };
        self.lines
            .iter()
            .filter_map(pair_number)
            .max()
            .map_or(1, |last| last + 1)
    }
}

/// Returns a measurement of a cell.
pub fn measurement(measurements: &Measurements, name: &str) -> Option<f64> {
    measurements.get(name).and_then(Value::as_f64)
}
