//! Runs one test or one seed in a process of its own, with some mutants enabled.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use crate::Result;

/// Maximum memory of a process in KiB. Mutants can allocate without end.
const MEMORY_KIB_MAX: u64 = 2 << 20;
/// A mutant that needs this many times the time of the original does not terminate.
const SLOWDOWN_MAX: u32 = 6;
/// Processor time of a process without mutants.
const BASELINE_SECONDS_MAX: u64 = 600;

/// A test or a seed.
#[derive(Debug)]
pub struct Trial {
    /// Name in the files of results: `test NAME` or `seed NUMBER`.
    pub name: String,
    program: PathBuf,
    arguments: Vec<String>,
}

/// Result of a trial without mutants.
#[derive(Debug)]
pub struct Baseline {
    /// Real time of the run.
    pub time: Duration,
    /// Mutants that would have changed the run, each with the first such step of a seed.
    pub hits: BTreeMap<usize, u64>,
}

/// Returns the trials of the tests in a test program.
pub fn tests(target: &str, program: &Path) -> Result<Vec<Trial>> {
    let list = Command::new(program).arg("--list").output()?.stdout;
    let prefix = match target {
        "fated_core" => String::new(),
        _ => format!("{target}::"),
    };
    let list = String::from_utf8(list)?;
    let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
    let trial = |name: &str| Trial {
        name: format!("test {prefix}{name}"),
        program: program.to_owned(),
        arguments: vec!["--exact".to_owned(), name.to_owned()],
    };
    Ok(names.map(trial).collect())
}

/// Returns the trial of a plain seed.
pub fn seed(simulator: &Path, seed: u64) -> Trial {
    Trial {
        name: format!("seed {seed}"),
        program: simulator.to_owned(),
        arguments: ["hashes", "1", "--jobs", "1", "--from", &seed.to_string()]
            .map(str::to_owned)
            .to_vec(),
    }
}

impl Trial {
    /// Runs the trial without mutants. Fails if it does not pass.
    pub fn baseline(&self, folder: &Path) -> Result<Baseline> {
        let path = folder.join(format!("hits {}", self.name));
        fs::write(&path, "")?;
        let started = Instant::now();
        let mut command = self.command(BASELINE_SECONDS_MAX, folder);
        let status = command.env("FATED_MUTANT_HITS", &path).status()?;
        let time = started.elapsed();
        let mut hits = BTreeMap::new();
        for line in fs::read_to_string(&path)?.lines() {
            let (id, step) = line.split_once(' ').ok_or("a hit lacks its step")?;
            hits.insert(id.parse()?, step.parse()?);
        }
        fs::remove_file(path)?;
        match status.success() {
            true => Ok(Baseline { time, hits }),
            false => Err(format!("{} fails without a mutant", self.name).into()),
        }
    }

    /// Returns true if the trial fails while the mutants are enabled.
    pub fn fails(&self, mutants: &[usize], baseline: &Baseline, folder: &Path) -> Result<bool> {
        let seconds = (baseline.time * SLOWDOWN_MAX).as_secs() + 1;
        let list: Vec<_> = mutants.iter().map(usize::to_string).collect();
        let mut command = self.command(seconds, folder);
        let status = command.env("FATED_MUTANTS", list.join(",")).status()?;
        Ok(!status.success())
    }

    /// Returns the command. Its limit is processor time, which does not depend on other load.
    fn command(&self, seconds: u64, folder: &Path) -> Command {
        let limits = format!("ulimit -c 0; ulimit -t {seconds}; ulimit -d {MEMORY_KIB_MAX}");
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("{limits}; exec \"$@\""), "sh"])
            .arg(&self.program)
            .args(&self.arguments)
            .current_dir(folder)
            .env("TMPDIR", folder)
            // Property tests get the same cases in each run, and do not reduce or save a failure.
            .env("PROPTEST_RNG_SEED", "1")
            .env("PROPTEST_MAX_SHRINK_ITERS", "0")
            .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
            .env_remove("UPDATE_EXPECT")
            .env_remove("RUST_BACKTRACE")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    }
}
