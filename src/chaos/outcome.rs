//! Checks the histories of a finished run, classifies its failure and writes its report.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use fated_checker::{
    CheckOptions, CheckReport, Guarantee, check_stream,
    history::{Reader, Record},
    mistakes::{Confidence, MistakeFinder, RunFacts, Warning},
};
use fated_report::Timeline;
use tempfile::TempDir;

use crate::{
    command::CommandEnd, member::REPORT_MESSAGES_MAX, run::InjectedFault, script::TargetedFault,
    source::SharedSource, store::StoppedStore, trial::TrialRunner, write_error,
};

/// Kind of failure of a run in which no client has reached a member.
pub(crate) const NO_CALL: &str = "no call";
/// Kind of failure of a seed in which no fault has started.
pub(crate) const NO_FAULT: &str = "no fault";

/// Result of one run of the command.
pub(crate) struct TrialOutcome {
    pub end: CommandEnd,
    /// Clusters in the order of their starts. There may be none with `--provide-etcd`.
    pub stores: Vec<StoreOutcome>,
    pub source: SharedSource,
    /// Holds the histories.
    _directory: TempDir,
}

/// Faults and findings of one cluster.
pub(crate) struct StoreOutcome {
    pub faults: Vec<InjectedFault>,
    pub skipped: usize,
    pub problems: Vec<String>,
    pub verdict: CheckReport,
    /// Warnings, including suppressed ones. The most probable cause of a failure comes first.
    pub warnings: Vec<Warning>,
    /// Name of the client for each `client` of the history.
    pub clients: BTreeMap<u64, String>,
    pub history: PathBuf,
    timeline: Option<Timeline>,
    messages: usize,
}

impl TrialOutcome {
    pub fn check(
        runner: &TrialRunner,
        end: CommandEnd,
        stores: Vec<StoppedStore>,
        source: SharedSource,
        _directory: TempDir,
    ) -> Result<Self, String> {
        let flags = &runner.flags;
        let least = match flags.warnings {
            _ if end.code != 0 => Confidence::Low,
            Some(least) => least,
            None if flags.campaign.is_enabled() || flags.schedule.is_some() => Confidence::High,
            None => Confidence::Medium,
        };
        let mut facts = RunFacts::default();
        facts.end = end.time.as_nanos() as u64;
        facts.suppressions = runner
            .suppressions
            .iter()
            .map(|it| (it.kind, it.key.clone()))
            .collect();
        let stores = stores
            .into_iter()
            .map(|store| StoreOutcome::check(store, facts.clone(), least));
        let stores = stores.collect::<Result<_, _>>()?;
        Ok(Self {
            end,
            stores,
            source,
            _directory,
        })
    }

    /// Returns the number of calls and watch responses.
    pub fn calls(&self) -> usize {
        self.stores
            .iter()
            .map(|it| it.verdict.ops + it.verdict.watch_lines)
            .sum()
    }

    /// Returns the faults that have started, in the order of time.
    pub fn faults(&self) -> Vec<&InjectedFault> {
        let mut faults = Vec::from_iter(self.stores.iter().flat_map(|store| &store.faults));
        faults.sort_by_key(|fault| fault.start);
        faults
    }

    /// Returns the faults that have started, as a schedule.
    pub fn schedule(&self) -> Vec<TargetedFault> {
        let faults = self
            .faults()
            .into_iter()
            .map(|fault| fault.scheduled.clone());
        faults
            .map(|fault| TargetedFault {
                drawn: None,
                ..fault
            })
            .collect()
    }

    /// Returns the warnings that are not suppressed. The most probable cause comes first.
    pub fn warnings(&self) -> Vec<&Warning> {
        let all = self.stores.iter().flat_map(|store| &store.warnings);
        all.filter(|warning| warning.suppression.is_none())
            .collect()
    }

    /// Returns the index in [`Self::faults`] of the last fault before the first warning, or else
    /// before the end.
    pub fn suspect(&self) -> Option<usize> {
        let (faults, time) = (self.faults(), self.warnings().first().map(|it| it.time));
        let before = faults
            .iter()
            .rposition(|fault| Some(fault.start.as_nanos()) <= time);
        before.or(faults.len().checked_sub(1))
    }

    /// Returns the kind of failure, or `None` if the run has passed.
    pub fn failure(&self, denies_warnings: bool) -> Option<String> {
        let warning = self
            .warnings()
            .first()
            .map(|warning| warning.kind.name().to_owned());
        let mut violations = self
            .stores
            .iter()
            .flat_map(|store| &store.verdict.violations);
        if violations.any(|violation| violation.guarantee != Guarantee::Undecided) {
            Some("broken guarantee of the store".to_owned())
        } else if self.end.code != 0 {
            warning.or_else(|| Some(self.end.describe()))
        } else {
            warning.filter(|_| denies_warnings)
        }
    }

    /// Returns true if the run has passed without a fault, so that another run may replace it.
    pub fn is_idle(&self, denies_warnings: bool) -> bool {
        self.faults().is_empty() && self.failure(denies_warnings).is_none()
    }

    /// Returns the exit code of the command, or 1 if the run has failed although that is 0.
    pub fn exit_code(&self, denies_warnings: bool) -> u8 {
        match self.end.code {
            0 => self.failure(denies_warnings).is_some().into(),
            code => code,
        }
    }

    /// Returns the cluster that a report shows: the first with a finding, or the last with a fault.
    pub fn main_store(&self) -> Option<usize> {
        let has_finding = |it: &StoreOutcome| {
            !it.verdict.is_ok() || it.warnings.iter().any(|it| it.suppression.is_none())
        };
        let index = self.stores.iter().position(has_finding);
        let index = index.or_else(|| self.stores.iter().rposition(|it| !it.faults.is_empty()));
        index.or(self.stores.len().checked_sub(1))
    }

    /// Writes the page of the run. `repeat` is the command that repeats it.
    pub fn write_report(&mut self, path: &Path, title: &str, repeat: &str) -> Result<(), String> {
        let cause = self.suspect().map(|index| self.faults()[index]);
        let cause = cause.map(|fault| (fault.start.as_nanos(), fault.scheduled.clause()));
        let mut timeline = match self.main_store() {
            Some(index) => self.stores[index].take_timeline()?,
            None => Timeline::default(),
        };
        timeline.set_title(format!("fated chaos, {title}"));
        timeline.add_fact("repeat", repeat);
        if let Some(index) = self.main_store().filter(|_| self.stores.len() > 1) {
            timeline.add_fact(
                "cluster",
                &format!("{} of {}", index + 1, self.stores.len()),
            );
        }
        for (time, line) in &self.end.output {
            timeline.add_output(time.as_nanos() as u64, line);
        }
        let time = self.end.time.as_nanos() as u64;
        timeline.set_program_end(time, self.end.code == 0, &self.end.describe());
        if let Some((time, text)) = cause.filter(|_| self.end.code != 0) {
            timeline.set_fault_before_failure(time, &text);
        }
        let write = || {
            let mut output = BufWriter::new(File::create(path)?);
            fated_report::write_html(&[timeline], &mut output)?;
            output.flush()
        };
        write().map_err(|error| write_error(path, error))
    }
}

impl StoreOutcome {
    fn check(store: StoppedStore, mut facts: RunFacts, least: Confidence) -> Result<Self, String> {
        let StoppedStore { run, history } = store;
        // The clients of a process are numbered in the order of their first connections.
        let (mut clients, mut numbers) = (BTreeMap::new(), BTreeMap::<u32, BTreeMap<_, _>>::new());
        for owner in run.connections.lock().owners() {
            let Some(connection) = run.recorder.client_number(&owner.origin) else {
                continue;
            };
            let numbers = numbers.entry(owner.pid).or_default();
            let next = numbers.len() + 1;
            let number = *numbers.entry(owner.client).or_insert(next);
            let name = match owner.pid {
                0 => format!("client {number}"),
                pid => format!("{} {pid} #{number}", owner.program),
            };
            clients.insert(connection, name);
            facts
                .owners
                .insert(connection, (owner.pid.into(), owner.client as u64));
        }
        (facts.failed_ops, facts.late_ops) = (run.failed_ops, run.late_ops);
        facts.broken_streams = run.broken_streams;
        run.recorder
            .finish()
            .map_err(|error| write_error(&history, error))?;
        // The plain search only confirms the main one, and takes minutes for some short histories.
        let options = CheckOptions {
            plain_ops_max: 0,
            ..CheckOptions::default()
        };
        let verdict = check_stream(open(&history)?, &options);
        let verdict = verdict.map_err(|error| read_error(&history, error))?;
        let mut finder = MistakeFinder::with_facts(facts);
        for_each_record(&history, |record| finder.push(record))?;
        Ok(Self {
            faults: run.faults,
            skipped: run.skipped,
            problems: run.problems,
            verdict,
            warnings: finder.warnings(least),
            clients,
            history,
            timeline: run.timeline,
            messages: run.messages,
        })
    }

    fn take_timeline(&mut self) -> Result<Timeline, String> {
        let mut timeline = self.timeline.take().unwrap_or_default();
        timeline.set_client_name(0, "fated chaos");
        for (client, name) in &self.clients {
            timeline.set_client_name(*client, name);
        }
        for_each_record(&self.history, |record| timeline.add_record(record))?;
        for fault in &self.faults {
            let (start, end) = (fault.start.as_nanos(), fault.end.as_nanos());
            timeline.add_fault(fault.member, start, Some(end), fault.scheduled.kind.name());
        }
        timeline.add_findings(&self.verdict.violations, &[]);
        for warning in self.warnings.iter().filter(|it| it.suppression.is_none()) {
            timeline.add_warning(
                warning.kind.name(),
                &warning.text,
                warning.time,
                &warning.ops,
            );
        }
        if self.messages > REPORT_MESSAGES_MAX {
            let shown = format!("the first {REPORT_MESSAGES_MAX} of {}", self.messages);
            timeline.add_fact("Raft messages", &shown);
        }
        Ok(timeline)
    }
}

fn for_each_record(history: &Path, mut visit: impl FnMut(&Record)) -> Result<(), String> {
    for record in Reader::new(open(history)?) {
        visit(&record.map_err(|error| read_error(history, error))?);
    }
    Ok(())
}

fn open(history: &Path) -> Result<BufReader<File>, String> {
    let file = File::open(history).map_err(|error| read_error(history, error))?;
    Ok(BufReader::new(file))
}

fn read_error(path: &Path, error: impl std::fmt::Display) -> String {
    format!("cannot read {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use fated_checker::Violation;

    use super::*;
    use crate::{results::RunResult, source::FaultSource};

    /// Goal: a broken guarantee fails a run whose command has passed. A check without a result
    /// does not, but the line of the run reports it.
    #[test]
    fn the_verdict_on_the_store_is_reported() {
        for (guarantee, code) in [(Guarantee::Linearizable, 1), (Guarantee::Undecided, 0)] {
            let verdict = CheckReport {
                violations: vec![Violation {
                    guarantee,
                    ops: Vec::new(),
                    time: 0,
                    text: String::new(),
                }],
                ..CheckReport::default()
            };
            let outcome = TrialOutcome {
                end: CommandEnd::default(),
                stores: vec![StoreOutcome {
                    faults: Vec::new(),
                    skipped: 0,
                    problems: Vec::new(),
                    verdict,
                    warnings: Vec::new(),
                    clients: BTreeMap::new(),
                    history: PathBuf::new(),
                    timeline: None,
                    messages: 0,
                }],
                source: SharedSource::new(FaultSource::aimed(&[])),
                _directory: TempDir::new().unwrap(),
            };
            assert_eq!(outcome.exit_code(false), code);
            assert_eq!(outcome.is_idle(false), code == 0);
            let line = RunResult::new(None, outcome.failure(false), &outcome).line();
            assert_eq!(line.contains("undecided"), code == 0, "{line}");
        }
    }
}
