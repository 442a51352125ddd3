//! Checks the recording of a run, and presents it as text and as an HTML report.

use std::{error::Error, fmt, fs, io, path::Path, time::Duration};

use fated_checker::{
    CheckOptions, Violation,
    history::{Reader, Time},
    mistakes::{Mistake, MistakeFinder},
};
use fated_report::Timeline;

use crate::{
    FaultTarget, InjectedFault,
    recording::MemberState,
    world::{World, member_name},
};

/// Number of faults that the text lists. The report shows all.
const LISTED_FAULTS_MAX: usize = 30;

/// Result of one seed.
#[derive(Debug)]
#[must_use = "a failed run does not panic; check `is_ok`"]
pub struct Outcome {
    /// Seed of the run.
    pub seed: u64,
    /// The panic, error or time limit that ended the test.
    pub failure: Option<String>,
    /// Violated guarantees of the store. They are not caused by the tested program.
    pub violations: Vec<Violation>,
    /// Probable mistakes of the tested program. They do not fail the run.
    pub warnings: Vec<Mistake>,
    /// Faults in the order of their start.
    pub faults: Vec<InjectedFault>,
    /// Simulated duration, including the start of the cluster.
    pub elapsed: Duration,
    /// Hash of all calls, responses, steps and messages between members, with their times.
    pub trace_hash: u64,
    /// Calls and responses in the format that `fatedutl check` reads.
    pub history: Vec<u8>,
    /// Names of the clients with their numbers in the history.
    clients: String,
    states: Vec<Vec<(Time, MemberState)>>,
}

impl Outcome {
    /// Ends the recording of a run and checks it.
    pub(crate) fn new(world: &mut World, failure: Option<String>) -> Self {
        let (history, trace_hash) = world.recording.finish();
        let clients = world.recording.clients.iter().zip(1..);
        let clients: Vec<_> = clients
            .map(|(name, number)| format!("{number} = {name}"))
            .collect();
        let mut outcome = Self {
            seed: world.seed,
            failure,
            violations: Vec::new(),
            warnings: Vec::new(),
            faults: world.faults.all(),
            elapsed: Duration::from_millis(world.now()),
            trace_hash,
            history: Vec::new(),
            clients: clients.join(", "),
            states: world.recording.states.clone(),
        };
        if let Err(error) = outcome.check(history) {
            outcome
                .failure
                .get_or_insert(format!("cannot check the history: {error}"));
        }
        outcome
    }

    /// Returns true if the test has passed and the store has kept its guarantees.
    pub fn is_ok(&self) -> bool {
        self.failure.is_none() && self.violations.is_empty()
    }

    /// Writes the run as one HTML file, and creates the directory if necessary.
    pub fn write_report(&self, file: &Path) -> io::Result<()> {
        let nanos = |time: Duration| time.as_nanos() as Time;
        let mut timeline = Timeline::new(format!("seed {}", self.seed));
        timeline.add_fact("clients", &self.clients);
        timeline.add_fact("test", self.failure.as_deref().unwrap_or("passed"));
        for (member, states) in self.states.iter().enumerate() {
            for &(time, (role, term, revision)) in states {
                timeline.add_member_state(&member_name(member), time, role, term, revision);
            }
        }
        for record in Reader::new(&self.history[..]) {
            timeline.add_record(&record.map_err(io::Error::other)?);
        }
        for fault in &self.faults {
            let (member, text) = match &fault.target {
                FaultTarget::Member(member) => (Some(member_name(*member)), fault.kind.to_string()),
                FaultTarget::Client(name) => (None, format!("{name} {}", fault.kind)),
                FaultTarget::Cluster => (None, fault.kind.to_string()),
            };
            timeline.add_fault(
                member.as_deref(),
                nanos(fault.start),
                fault.end.map(nanos),
                &text,
            );
        }
        for violation in &self.violations {
            timeline.add_violation(violation);
        }
        for warning in &self.warnings {
            timeline.add_warning(
                warning.kind.name(),
                &warning.text,
                warning.time,
                &warning.ops,
            );
        }
        let mut page = Vec::new();
        fated_report::write_html(&[timeline], &mut page)?;
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(file, page)
    }

    fn check(&mut self, history: io::Result<Vec<u8>>) -> Result<(), Box<dyn Error>> {
        self.history = history?;
        let input = io::Cursor::new(&self.history);
        self.violations = fated_checker::check_stream(input, &CheckOptions::default())?.violations;
        let mut finder = MistakeFinder::new();
        for record in Reader::new(&self.history[..]) {
            finder.push(&record?);
        }
        self.warnings = finder.finish();
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_ok() { "passed" } else { "failed" };
        let (seed, seconds) = (self.seed, self.elapsed.as_secs_f64());
        writeln!(
            f,
            "seed {seed} {verdict} after {seconds:.3} s of simulated time"
        )?;
        if let Some(failure) = &self.failure {
            writeln!(f, "{failure}")?;
        }
        let omitted = self.faults.len().saturating_sub(LISTED_FAULTS_MAX);
        if omitted > 0 {
            writeln!(f, "{omitted} earlier faults are only in the report")?;
        }
        for fault in &self.faults[omitted..] {
            writeln!(f, "fault: {fault}")?;
        }
        for warning in &self.warnings {
            writeln!(f, "warning: {warning}")?;
        }
        for violation in &self.violations {
            writeln!(f, "store: {violation}; report this as a bug of fated")?;
        }
        if self.violations.is_empty() {
            writeln!(f, "store: no violation found")?;
        }
        if !self.clients.is_empty() {
            writeln!(f, "clients: {}", self.clients)?;
        }
        writeln!(f, "trace hash: {:016x}", self.trace_hash)
    }
}
