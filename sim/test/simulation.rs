//! Runs a test once for each seed, each time on a new runtime with a new cluster.

use std::{
    env,
    fmt::Debug,
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Runtime},
    time::sleep,
};

use crate::{Cluster, Outcome, panics, world::SharedWorld};

/// Return type of a test: `()` or a `Result`.
pub trait TestResult {
    /// Returns the description of the failure, if this is one.
    fn failure(self) -> Option<String>;
}

impl TestResult for () {
    fn failure(self) -> Option<String> {
        None
    }
}

impl<E: Debug> TestResult for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err()
            .map(|error| format!("the test returned an error: {error:?}"))
    }
}

/// Options of a simulated test.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Simulation {
    seeds: u64,
    members: usize,
    time_limit: Duration,
}

impl Default for Simulation {
    fn default() -> Self {
        Self {
            seeds: 20,
            members: 3,
            time_limit: Duration::from_secs(600),
        }
    }
}

impl Simulation {
    /// Sets the number of seeds, which count from 1. The default is 20. Panics for 0.
    #[track_caller]
    pub fn seeds(self, seeds: u64) -> Self {
        assert!(seeds > 0, "`seeds` is 0; use at least 1");
        Self { seeds, ..self }
    }

    /// Sets the number of members. The default is 3. Panics unless it is from 1 to 9.
    #[track_caller]
    pub fn members(self, members: usize) -> Self {
        assert!(
            (1..=9).contains(&members),
            "`members` is {members}; use 1 to 9"
        );
        Self { members, ..self }
    }

    /// Sets the simulated time after which a run fails. The default is ten minutes.
    pub fn time_limit(self, time_limit: Duration) -> Self {
        Self { time_limit, ..self }
    }

    /// Runs all seeds, or those that `FATED_SEED` and `FATED_SEEDS` select. `path` is the path of
    /// the test function, beginning with its crate.
    ///
    /// # Panics
    ///
    /// Panics at the first seed that fails, after writing its report.
    #[track_caller]
    pub fn run<R: TestResult>(self, package: &str, path: &str, test: impl AsyncFn(Cluster) -> R) {
        let name = path.split_once("::").map_or(path, |(_, name)| name);
        let seeds = self.selected_seeds();
        let is_repetition = env::var_os("FATED_SEED").is_some() && seeds.start() == seeds.end();
        for seed in seeds {
            let outcome = self.run_seed(seed, &test);
            if outcome.is_ok() && !is_repetition {
                continue;
            }
            let file = report_directory().join(format!("{}-{seed}.html", path.replace("::", "-")));
            let report = match outcome.write_report(&file) {
                Ok(()) => file.display().to_string(),
                Err(error) => format!(
                    "cannot write {}: {error}; set FATED_REPORT_DIR",
                    file.display()
                ),
            };
            let note = match cfg!(tokio_unstable) {
                true => "",
                false => "\nnote: `tokio::select!` is not seeded; build with --cfg tokio_unstable",
            };
            let repeat = format!("FATED_SEED={seed} cargo test -p {package} -- --exact {name}");
            let text = format!("{outcome}report: {report}\nrepeat: {repeat}{note}");
            assert!(outcome.is_ok(), "{text}");
            println!("{text}");
        }
    }

    /// Runs one seed and checks its history. Must not be called within a tokio runtime.
    pub fn run_seed<R: TestResult>(
        self,
        seed: u64,
        test: impl AsyncFnOnce(Cluster) -> R,
    ) -> Outcome {
        let runtime = runtime(seed);
        let _context = runtime.enter();
        let world = SharedWorld::new(seed, self.members);
        let mut panic = panics::subscribe();
        runtime.spawn(world.clone().drive());
        let cluster = Cluster {
            world: world.clone(),
        };
        let test = async {
            cluster.ready().await;
            test(cluster).await.failure()
        };
        let limit = self.time_limit;
        let run = async {
            tokio::select! {
                biased;
                Ok(message) = &mut panic => Some(message),
                failure = test => failure,
                () = sleep(limit) => Some(format!(
                    "the test has not ended after {limit:?} of simulated time; \
                     raise `time_limit` unless it hangs"
                )),
            }
        };
        let failure = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
        let failure = failure.unwrap_or_else(|_| Some("the test panicked".to_owned()));
        // The runtime drops the remaining tasks in no fixed order, so the recording ends first.
        Outcome::new(&mut world.lock(), panic.try_recv().ok().or(failure))
    }

    #[track_caller]
    fn selected_seeds(self) -> RangeInclusive<u64> {
        let first = number_from_env("FATED_SEED");
        let count = number_from_env("FATED_SEEDS")
            .or(first.map(|_| 1))
            .unwrap_or(self.seeds);
        assert!(count > 0, "FATED_SEEDS is 0; use at least 1");
        let first = first.unwrap_or(1);
        first..=first.saturating_add(count - 1)
    }
}

#[track_caller]
fn number_from_env(name: &str) -> Option<u64> {
    let value = env::var_os(name)?;
    let number = value.to_str().and_then(|text| text.parse().ok());
    assert!(number.is_some(), "{name} is {value:?}; use a whole number");
    number
}

/// Returns `FATED_REPORT_DIR`, or a directory in that of Cargo's profile, such as `target/debug`.
fn report_directory() -> PathBuf {
    if let Some(directory) = env::var_os("FATED_REPORT_DIR") {
        return directory.into();
    }
    let program = env::current_exe().unwrap_or_default();
    // The program is `build/PACKAGE/HASH/out/NAME` in that directory.
    let profile = program.ancestors().nth(5).map(PathBuf::from);
    profile.unwrap_or_default().join("fated-reports")
}

#[cfg_attr(not(tokio_unstable), expect(unused_variables))]
fn runtime(seed: u64) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder
        .build()
        .expect("a runtime without I/O needs no resources of the system")
}
