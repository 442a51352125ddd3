//! Runs a command with several seeds, keeps the files of failed runs and reduces their schedules.
//!
//! Invariant: a run that has started is awaited, so that no member or command outlasts the process.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use tokio::task::{JoinSet, spawn_blocking};

use crate::{
    aim::{SeedPlan, SeedPlanner},
    command::{StopSignals, signal_code},
    outcome::{NO_CALL, NO_FAULT, TrialOutcome},
    print_line,
    results::{self, CampaignResults, FailureGroup, RunFiles, RunResult},
    schedule::FaultSchedule,
    script::{self, TargetedFault},
    shrink,
    source::{FaultSource, SharedSource},
    summary::no_call_hint,
    trial::{TrialError, TrialRunner},
    write_error,
};

/// Part of the default timeout that does not depend on the command. It covers a pause and outages.
const TIMEOUT_BASE: Duration = Duration::from_secs(120);
/// Factor by which faults may prolong the command within the default timeout.
const TIMEOUT_FACTOR: u32 = 10;

/// Starts runs until the time is over or a signal arrives.
#[derive(Clone)]
pub(crate) struct Campaign {
    pub runner: TrialRunner,
    start: Instant,
    /// Exit code for the first signal.
    signal: Arc<OnceLock<u8>>,
    /// Moments of the run without faults.
    baseline: SharedSource,
}

/// Runs all seeds, and returns the exit code.
pub(crate) async fn run(runner: TrialRunner) -> Result<u8, TrialError> {
    let (flags, signal) = (runner.flags.clone(), Arc::new(OnceLock::new()));
    let (mut signals, received) = (StopSignals::install()?, signal.clone());
    tokio::spawn(async move { received.set(signal_code(signals.next().await.as_raw())) });
    results::create_files(&flags.campaign)?;
    let start = Instant::now();
    let baseline = runner.run(FaultSource::default(), "").await?;
    let mut campaign = Campaign {
        runner,
        start,
        signal,
        baseline: baseline.source.clone(),
    };
    let (duration, seeds) = (
        baseline.end.duration,
        flags.campaign.seeds.unwrap_or(u32::MAX) as usize,
    );
    let planner = SeedPlanner::new(
        &baseline.source.lock(),
        duration,
        &flags.faults,
        flags.rate,
        seeds,
    );
    let is_usable = baseline.end.code == 0 && baseline.calls() > 0;
    let mut runs = Vec::from_iter(campaign.finish_run(None, baseline).await?);
    let (aims, planner) = (planner.aims(), Arc::new(planner));
    if is_usable {
        campaign
            .runner
            .timeout
            .get_or_insert(TIMEOUT_BASE + TIMEOUT_FACTOR * duration);
        campaign.run_seeds(&planner, seeds, &mut runs).await?;
    }
    runs.sort_by_key(|run| run.seed);
    let covered_aims = planner.covered(runs.len().saturating_sub(1));
    let failures = campaign.group_failures(&runs).await?;
    let results = CampaignResults::new(
        runs,
        failures,
        (aims, covered_aims),
        campaign.start.elapsed(),
        campaign.signal.get().is_some(),
    );
    results.print(&campaign.runner.suppressions);
    results.write(&flags.campaign)?;
    Ok(campaign
        .signal
        .get()
        .copied()
        .unwrap_or((!results.passed).into()))
}

impl Campaign {
    /// Returns true if a run may start before this share of `--time` has passed.
    pub fn has_time(&self, share: f64) -> bool {
        let limit = self.runner.flags.campaign.time;
        self.signal.get().is_none()
            && limit.is_none_or(|it| self.start.elapsed() < it.mul_f64(share))
    }

    async fn run_seeds(
        &self,
        planner: &Arc<SeedPlanner>,
        seeds: usize,
        runs: &mut Vec<RunResult>,
    ) -> Result<(), TrialError> {
        let flags = &self.runner.flags;
        let (mut tasks, mut next, mut error) = (JoinSet::new(), 0, None);
        loop {
            // A failure needs time for its reduction.
            let is_reduced =
                flags.campaign.shrink_runs > 0 && runs.iter().any(RunResult::is_reducible);
            let may_start = error.is_none() && self.has_time(if is_reduced { 0.67 } else { 1.0 });
            while may_start && next < seeds && tasks.len() < flags.campaign.jobs.into() {
                tasks.spawn(self.clone().run_seed(planner.clone(), next));
                next += 1;
            }
            match tasks
                .join_next()
                .await
                .map(|it| it.unwrap_or_else(|error| Err(error.to_string().into())))
            {
                Some(Ok(run)) => runs.extend(run),
                Some(Err(TrialError::Exit(_))) if self.signal.get().is_some() => {}
                Some(Err(reason)) => error = error.or(Some(reason)),
                None => return error.map_or(Ok(()), Err),
            }
        }
    }

    async fn run_seed(
        self,
        planner: Arc<SeedPlanner>,
        index: usize,
    ) -> Result<Option<RunResult>, TrialError> {
        let flags = &self.runner.flags;
        let seed = flags.seed.unwrap_or(1).wrapping_add(index as u64);
        let plan = planner.plan(index, seed);
        let random = |rate| {
            FaultSource::random(FaultSchedule::new(seed, &flags.faults, rate))
                .with_baseline(self.baseline.clone())
        };
        let source = match &plan {
            SeedPlan::Aimed(faults) => FaultSource::aimed(faults),
            SeedPlan::Random(rate) => random(*rate),
        };
        let mut outcome = self.runner.run(source, "").await?;
        // The calls of a concurrent program vary, so a plan may miss them.
        let fallback = planner.fallback(&plan, index, &outcome.source.lock());
        for source in [FaultSource::aimed(&fallback), random(100.0)] {
            let is_idle = outcome.is_idle(flags.deny_warnings);
            if is_idle && !flags.faults.is_empty() && self.signal.get().is_none() {
                outcome = self.runner.run(source, "").await?;
            }
        }
        self.finish_run(Some(seed), outcome).await
    }

    /// Prints the line of a run, and keeps its files if it has failed. Returns `None` for a run
    /// that a signal has ended.
    async fn finish_run(
        &self,
        seed: Option<u64>,
        outcome: TrialOutcome,
    ) -> Result<Option<RunResult>, TrialError> {
        if self.signal.get().is_some() {
            return Ok(None);
        }
        let failure = outcome
            .failure(self.runner.flags.deny_warnings)
            .or_else(|| {
                let has_no_fault = seed.is_some() && outcome.faults().is_empty();
                let kind = (outcome.calls() == 0)
                    .then_some(NO_CALL)
                    .or(has_no_fault.then_some(NO_FAULT));
                kind.map(String::from)
            });
        let mut result = RunResult::new(seed, failure, &outcome);
        if result.failure.is_some() {
            let name = seed.map_or("no-faults".to_owned(), |seed| format!("seed-{seed}"));
            let schedule = outcome.schedule();
            result.files = Some(self.keep(&name, outcome, schedule).await?);
        }
        print_line(&result.line());
        Ok(Some(result))
    }

    /// Writes the report, output, history and schedule of a run.
    pub async fn keep(
        &self,
        name: &str,
        mut outcome: TrialOutcome,
        faults: Vec<TargetedFault>,
    ) -> Result<RunFiles, String> {
        let (flags, name) = (self.runner.flags.clone(), name.to_owned());
        // The limit is needed to end the replay of a hang.
        let default_timeout = self.runner.timeout.filter(|_| outcome.end.is_timed_out);
        let timeout = flags.timeout.or(default_timeout);
        let write = spawn_blocking(move || {
            let directory = &flags.campaign.output;
            fs::create_dir_all(directory).map_err(|error| write_error(directory, error))?;
            let path = |suffix: &str| directory.join(format!("{name}.{suffix}"));
            let write = |path: PathBuf, text: String| match fs::write(&path, text) {
                Ok(()) => Ok(path),
                Err(error) => Err(write_error(&path, error)),
            };
            let schedule = write(path("json"), script::encode(&faults))?;
            let lines = outcome
                .end
                .last_lines(usize::MAX)
                .map(|line| format!("{line}\n"));
            let output = write(path("log"), lines.collect())?;
            let (report, repeat) = (path("html"), flags.replay_line(&schedule, timeout));
            outcome.write_report(&report, &name.replace('-', " "), &repeat)?;
            let history = outcome.main_store().map(|index| (index, path("jsonl")));
            if let Some((index, to)) = &history {
                fs::copy(&outcome.stores[*index].history, to)
                    .map_err(|error| write_error(to, error))?;
            }
            let history = history.map(|(_, path)| path);
            Ok(RunFiles {
                report,
                output,
                history,
                schedule,
                repeat,
            })
        });
        write.await.map_err(|error| error.to_string())?
    }

    /// Groups the failed runs by kind, and reduces the shortest schedule of each kind.
    async fn group_failures(&self, runs: &[RunResult]) -> Result<Vec<FailureGroup>, TrialError> {
        let mut kinds = BTreeMap::<_, Vec<_>>::new();
        for run in runs {
            if let Some(kind) = &run.failure {
                kinds.entry(kind.as_str()).or_default().push(run);
            }
        }
        let mut kinds = Vec::from_iter(kinds);
        kinds.sort_by_key(|(_, runs)| runs[0].seed);
        let mut groups = Vec::new();
        for (kind, runs) in kinds {
            let example = runs
                .iter()
                .min_by_key(|run| (run.exit_code == 0, run.schedule.len()));
            let example = *example.expect("a kind has a run");
            let mut group = FailureGroup::new(kind, &runs, example);
            group.hint = match kind {
                NO_CALL => Some(no_call_hint(&self.runner)),
                NO_FAULT => Some("no enabled fault applies to the calls; change --faults"),
                _ if example.seed.is_none() => Some("the run fails even without faults"),
                _ => None,
            };
            if example.is_reducible() {
                match shrink::reduce(self, example).await {
                    Ok(reduced) => group.shrunk = reduced,
                    Err(TrialError::Exit(_)) if self.signal.get().is_some() => {}
                    Err(error) => return Err(error),
                }
            }
            groups.push(group);
        }
        Ok(groups)
    }
}
