//! Reduces the faults of a failed run to those that the failure needs.
//!
//! Most failures need one fault, so the single faults are tried first. Otherwise ever smaller parts
//! of the schedule are removed. A program is not deterministic, so a candidate runs several times.
//! If it does not always fail, the neighboring occurrences of its moment are tried.

use tokio::task::JoinSet;

use crate::{
    campaign::Campaign,
    outcome::TrialOutcome,
    print_line,
    results::{RunResult, ShrunkSchedule},
    script::{self, TargetedFault},
    source::FaultSource,
    trial::TrialError,
};

/// Number of runs that a schedule must fail in a row to count as reliable.
const CONFIRMATIONS: usize = 5;

/// A schedule that has failed, with one of its failed runs.
struct FailingSchedule {
    faults: Vec<TargetedFault>,
    failures: usize,
    runs: usize,
    outcome: TrialOutcome,
}

struct ScheduleReducer<'a> {
    campaign: &'a Campaign,
    original: &'a RunResult,
    runs_left: usize,
    best: Option<FailingSchedule>,
}

/// Returns the smallest schedule that repeats a failure, or `None` if no run has repeated it.
pub(crate) async fn reduce(
    campaign: &Campaign,
    original: &RunResult,
) -> Result<Option<ShrunkSchedule>, TrialError> {
    let runs_left = campaign.runner.flags.campaign.shrink_runs;
    let mut reducer = ScheduleReducer {
        campaign,
        original,
        runs_left,
        best: None,
    };
    if !reducer.may_run() {
        return Ok(None);
    }
    print_line(&format!("shrinking {}", original.name()));
    reducer.search().await?;
    let Some(FailingSchedule {
        faults,
        failures,
        runs,
        outcome,
    }) = reducer.best
    else {
        return Ok(None);
    };
    let name = format!("{}-shrunk", original.name().replace(' ', "-"));
    Ok(Some(ShrunkSchedule {
        sentence: script::sentence(&faults),
        faults: faults.iter().map(TargetedFault::to_entry).collect(),
        failures,
        runs,
        warnings: outcome.warnings().into_iter().cloned().collect(),
        files: campaign.keep(&name, outcome, faults).await?,
    }))
}

impl ScheduleReducer<'_> {
    async fn search(&mut self) -> Result<(), TrialError> {
        let mut faults = self.original.schedule.clone();
        let mut singles = Vec::from_iter(faults.iter().rev().map(|fault| vec![fault.clone()]));
        if let Some(suspect) = self.original.suspect {
            singles[..faults.len() - suspect].rotate_right(1);
        }
        singles.truncate(self.runs_left.div_ceil(3));
        for batch in singles.chunks(self.campaign.runner.flags.campaign.jobs.into()) {
            for (index, outcome) in self.run_all(batch).await? {
                if self.confirm(&batch[index], Some(outcome)).await? {
                    return Ok(());
                }
            }
        }
        if self.best.is_none() {
            let mut part = faults.len() / 2;
            while part > 0
                && faults.len() > 1
                && self.runs_left > 2 * CONFIRMATIONS
                && self.may_run()
            {
                let rests = (0..faults.len()).step_by(part).map(|start| {
                    [&faults[..start], &faults[faults.len().min(start + part)..]].concat()
                });
                let rests = Vec::from_iter(rests.take(self.runs_left - 2 * CONFIRMATIONS));
                match self.run_all(&rests).await?.first() {
                    Some((index, _)) => faults = rests[*index].clone(),
                    None => part /= 2,
                }
                part = part.min(faults.len() / 2);
            }
            if self.confirm(&faults, None).await? {
                return Ok(());
            }
        }
        let faults = self
            .best
            .as_ref()
            .map_or(faults, |best| best.faults.clone());
        if let [fault] = &faults[..] {
            let nth = fault.target.nth;
            let at = |nth| {
                let mut moved = fault.clone();
                moved.target.nth = nth;
                moved
            };
            let others = [1, nth + 1, nth - 1]
                .into_iter()
                .filter(|other| ![0, nth].contains(other));
            let others = std::collections::BTreeSet::from_iter(others).into_iter();
            let repeated = Vec::from_iter((nth..nth + 3).map(at));
            for candidate in others.map(|nth| vec![at(nth)]).chain([repeated]) {
                if self.confirm(&candidate, None).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs a schedule several times, and keeps it if it is the most reliable so far. `first` is a
    /// failed run of it. Returns true if all runs have failed.
    async fn confirm(
        &mut self,
        faults: &[TargetedFault],
        first: Option<TrialOutcome>,
    ) -> Result<bool, TrialError> {
        let (known, before) = (usize::from(first.is_some()), self.runs_left);
        let failed = self
            .run_all(&vec![faults.to_vec(); CONFIRMATIONS - known])
            .await?;
        let (failures, runs) = (known + failed.len(), known + before - self.runs_left);
        let outcome = first.or(failed.into_iter().next().map(|(_, outcome)| outcome));
        if let Some(outcome) = outcome
            && self
                .best
                .as_ref()
                .is_none_or(|best| failures > best.failures)
        {
            let faults = faults.to_vec();
            self.best = Some(FailingSchedule {
                faults,
                failures,
                runs,
                outcome,
            });
        }
        Ok(failures == CONFIRMATIONS)
    }

    /// Runs each schedule once, as far as runs are left. Returns those with the same failure.
    async fn run_all(
        &mut self,
        schedules: &[Vec<TargetedFault>],
    ) -> Result<Vec<(usize, TrialOutcome)>, TrialError> {
        let flags = &self.campaign.runner.flags;
        let (mut failed, mut error) = (Vec::new(), None);
        let (mut tasks, mut schedules) = (JoinSet::new(), schedules.iter().enumerate());
        loop {
            while tasks.len() < flags.campaign.jobs.into()
                && (error.is_none() && self.may_run())
                && let Some((index, faults)) = schedules.next()
            {
                self.runs_left -= 1;
                let (runner, source) = (self.campaign.runner.clone(), FaultSource::aimed(faults));
                tasks.spawn(async move { Ok((index, runner.run(source, "").await?)) });
            }
            match tasks
                .join_next()
                .await
                .map(|it| it.unwrap_or_else(|error| Err(error.to_string().into())))
            {
                Some(Ok((index, outcome))) => {
                    if outcome
                        .failure(flags.deny_warnings)
                        .is_some_and(|kind| self.original.has_kind(&kind))
                        && (outcome.end.code == 0) == (self.original.exit_code == 0)
                        && !outcome.faults().is_empty()
                    {
                        failed.push((index, outcome));
                    }
                }
                Some(Err(reason)) => error = error.or(Some(reason)),
                None => break,
            }
        }
        failed.sort_by_key(|(index, _)| *index);
        error.map_or(Ok(failed), Err)
    }

    fn may_run(&self) -> bool {
        self.runs_left > 0 && self.campaign.has_time(1.0)
    }
}
