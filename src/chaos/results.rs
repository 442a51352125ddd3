//! The results of several seeds, as text, JSON and JUnit XML.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use fated_checker::{
    Guarantee,
    mistakes::{Warning, WarningKind},
};
use serde::Serialize;

use crate::{
    command::CommandEnd,
    flags::CampaignFlags,
    outcome::{NO_CALL, TrialOutcome},
    print_line, print_output,
    script::{FaultEntry, TargetedFault},
    summary::printable,
    suppressions::Suppression,
    write_error,
};

/// Version of the JSON format.
const FORMAT_VERSION: u32 = 1;
/// Number of lines of the command's output that are shown with a failure.
const OUTPUT_LINES: usize = 10;
/// Texts with which Go and Rust begin a failure. Other tests or a backtrace may follow it.
const FAILURE_MARKS: [&str; 3] = ["--- FAIL", "panic: ", " panicked at "];
/// Number of kinds of faults that the line of a seed names.
const LISTED_KINDS_MAX: usize = 4;

/// Results of all runs.
#[derive(Serialize)]
pub(crate) struct CampaignResults {
    version: u32,
    pub passed: bool,
    seconds: f64,
    /// Number of faults that were derived from the run without faults, and of those in a seed.
    aims: usize,
    covered_aims: usize,
    failures: Vec<FailureGroup>,
    /// The run without faults, then the seeds.
    runs: Vec<RunResult>,
}

/// Result of one run.
#[derive(Serialize)]
pub(crate) struct RunResult {
    /// `None` for the run without faults.
    pub seed: Option<u64>,
    /// Kind of failure. `None` if the run has passed.
    pub failure: Option<String>,
    pub exit_code: u8,
    seconds: f64,
    calls: usize,
    faults: Vec<FaultEntry>,
    warnings: Vec<Warning>,
    suppressed: Vec<Warning>,
    /// Violations of the store, and failures of members that are not part of the schedule.
    store_problems: Vec<String>,
    /// Whether the check of a history has reached its limit without a result.
    #[serde(skip)]
    is_undecided: bool,
    /// Excerpt of the output of a failed run.
    output: Vec<String>,
    pub files: Option<RunFiles>,
    #[serde(skip)]
    pub schedule: Vec<TargetedFault>,
    /// Index of the fault in `schedule` that has most probably caused the failure.
    #[serde(skip)]
    pub suspect: Option<usize>,
}

/// Files of a failed run, and the command that repeats it.
#[derive(Clone, Serialize)]
pub(crate) struct RunFiles {
    pub report: PathBuf,
    pub output: PathBuf,
    pub history: Option<PathBuf>,
    pub schedule: PathBuf,
    pub repeat: String,
}

/// Smallest schedule that was found for a failure.
#[derive(Serialize)]
pub(crate) struct ShrunkSchedule {
    pub sentence: String,
    pub faults: Vec<FaultEntry>,
    /// Number of runs with the failure, and of all runs of this schedule.
    pub failures: usize,
    pub runs: usize,
    /// Warnings of the run that `files` belong to.
    pub warnings: Vec<Warning>,
    pub files: RunFiles,
}

/// Runs with the same kind of failure.
#[derive(Serialize)]
pub(crate) struct FailureGroup {
    kind: String,
    seeds: Vec<u64>,
    /// Seed whose details are shown and whose schedule is reduced.
    example: Option<u64>,
    pub hint: Option<&'static str>,
    pub shrunk: Option<ShrunkSchedule>,
}

impl RunResult {
    pub fn new(seed: Option<u64>, failure: Option<String>, outcome: &TrialOutcome) -> Self {
        let (schedule, stores) = (outcome.schedule(), || outcome.stores.iter());
        let warnings = stores().flat_map(|store| store.warnings.iter().cloned());
        let (warnings, suppressed) = warnings.partition(|it| it.suppression.is_none());
        let violations = stores().flat_map(|store| &store.verdict.violations);
        let problems = stores().flat_map(|store| store.problems.iter().cloned());
        let output = failure.iter().flat_map(|_| excerpt(&outcome.end));
        Self {
            seed,
            exit_code: outcome.end.code,
            seconds: outcome.end.duration.as_millis() as f64 / 1000.0,
            calls: outcome.calls(),
            faults: schedule.iter().map(TargetedFault::to_entry).collect(),
            warnings,
            suppressed,
            store_problems: violations
                .map(ToString::to_string)
                .chain(problems)
                .collect(),
            is_undecided: stores().any(|store| store.verdict.breaks(Guarantee::Undecided)),
            output: output.map(printable).collect(),
            files: None,
            failure,
            schedule,
            suspect: outcome.suspect(),
        }
    }

    pub fn name(&self) -> String {
        self.seed
            .map_or("without faults".to_owned(), |seed| format!("seed {seed}"))
    }

    /// Returns true if this is the kind of the failure, or of one of its other possible causes.
    pub fn has_kind(&self, kind: &str) -> bool {
        self.failure.as_deref() == Some(kind)
            || self
                .warnings
                .iter()
                .any(|it| it.kind.name() == kind && it.kind != WarningKind::MissingFencing)
    }

    /// Returns true if the run has failed after a fault.
    pub fn is_reducible(&self) -> bool {
        self.failure.as_ref().is_some_and(|kind| kind != NO_CALL) && !self.schedule.is_empty()
    }

    /// Returns the line that is printed at the end of the run.
    pub fn line(&self) -> String {
        let verdict = match (&self.failure, self.warnings.first()) {
            (Some(kind), _) => format!("FAILED ({kind})"),
            (None, Some(warning)) => format!("passed with a warning ({})", warning.kind.name()),
            (None, None) => "passed".to_owned(),
        };
        let kinds = BTreeSet::from_iter(self.schedule.iter().map(|fault| fault.kind.name()));
        let more = if kinds.len() > LISTED_KINDS_MAX {
            ", ..."
        } else {
            ""
        };
        let kinds = Vec::from_iter(kinds.into_iter().take(LISTED_KINDS_MAX)).join(", ");
        let faults = match &self.schedule[..] {
            [] => String::new(),
            [fault] => format!("; {}", fault.clause()),
            faults => format!("; {} faults: {kinds}{more}", faults.len()),
        };
        let check = match self.is_undecided {
            true => "; the check of the store is undecided",
            false => "",
        };
        format!(
            "{}: {verdict}, {} calls in {:.1} s{faults}{check}",
            self.name(),
            self.calls,
            self.seconds
        )
    }

    /// Returns the lines that explain the failure. `group` adds what applies to all of its kind.
    fn details(&self, group: Option<&FailureGroup>) -> Vec<String> {
        let shrunk = group.and_then(|group| group.shrunk.as_ref());
        let mut lines = Vec::from_iter(group.and_then(|group| group.hint).map(String::from));
        lines.extend(match (shrunk, self.suspect) {
            (Some(it), _) => Some(format!(
                "{} (in {} of {} runs)",
                it.sentence, it.failures, it.runs
            )),
            (None, Some(at)) => Some(format!(
                "not shrunk; it failed after this fault: {}",
                self.schedule[at].clause()
            )),
            (None, None) => None,
        });
        let warnings = shrunk.map_or(&self.warnings, |shrunk| &shrunk.warnings);
        lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.extend(
            self.store_problems
                .iter()
                .map(|problem| format!("store: {problem}")),
        );
        if self.exit_code != 0 {
            lines.push(format!(
                "{} ended with exit code {}:",
                self.name(),
                self.exit_code
            ));
            lines.extend(self.output.iter().map(|line| format!("| {line}")));
        }
        if let Some(files) = shrunk.map(|shrunk| &shrunk.files).or(self.files.as_ref()) {
            lines.push(format!("report: {}", files.report.display()));
            lines.push(format!("repeat: {}", files.repeat));
        }
        lines
    }
}

impl FailureGroup {
    pub fn new(kind: &str, runs: &[&RunResult], example: &RunResult) -> Self {
        Self {
            kind: kind.to_owned(),
            seeds: runs.iter().filter_map(|run| run.seed).collect(),
            example: example.seed,
            hint: None,
            shrunk: None,
        }
    }
}

impl CampaignResults {
    pub fn new(
        runs: Vec<RunResult>,
        failures: Vec<FailureGroup>,
        (aims, covered_aims): (usize, usize),
        time: Duration,
        is_interrupted: bool,
    ) -> Self {
        Self {
            version: FORMAT_VERSION,
            passed: failures.is_empty() && runs.len() > 1 && !is_interrupted,
            seconds: time.as_millis() as f64 / 1000.0,
            aims,
            covered_aims,
            failures,
            runs,
        }
    }

    /// Prints the summary.
    pub fn print(&self, suppressions: &[Suppression]) {
        let seeds = self.runs.iter().filter(|run| run.seed.is_some());
        let (failed, all) = (
            seeds.clone().filter(|run| run.failure.is_some()).count(),
            seeds.count(),
        );
        let (seconds, covered, aims) = (self.seconds, self.covered_aims, self.aims);
        print_line(&match (failed, all) {
            (_, 0) if self.failures.is_empty() => {
                "\nfated chaos: no seed has run, so no fault occurred; raise --time".to_owned()
            }
            (_, 0) => "\nfated chaos: no seed has run".to_owned(),
            (0, _) => format!("\nfated chaos: {all} of {all} seeds passed in {seconds:.0} s"),
            _ => format!("\nfated chaos: {failed} of {all} seeds failed in {seconds:.0} s"),
        });
        if all > 0 && covered < aims {
            print_line(&format!(
                "the seeds had {covered} of {aims} aimed faults; more seeds have more"
            ));
        }
        for group in &self.failures {
            let seeds = Vec::from_iter(group.seeds.iter().map(u64::to_string));
            print_line(&match seeds.len() {
                0 => format!("\n{}: without faults", group.kind),
                1 => format!("\n{}: seed {}", group.kind, seeds[0]),
                _ => format!("\n{}: seeds {}", group.kind, seeds.join(", ")),
            });
            for run in self.runs.iter().filter(|run| run.seed == group.example) {
                run.details(Some(group))
                    .iter()
                    .for_each(|line| print_line(&format!("  {line}")));
            }
        }
        let mut shown = BTreeSet::new();
        for run in self.runs.iter().filter(|run| run.failure.is_none()) {
            for warning in run.warnings.iter().filter(|it| shown.insert(it.kind)) {
                print_line(&format!("\n{}: warning: {warning}", run.name()));
            }
            for problem in &run.store_problems {
                print_line(&format!("\n{}: store: {problem}", run.name()));
            }
        }
        for (index, rule) in suppressions.iter().enumerate() {
            let matches = |run: &&RunResult| {
                run.suppressed
                    .iter()
                    .any(|it| it.suppression == Some(index))
            };
            let (count, name) = (self.runs.iter().filter(matches).count(), rule.kind.name());
            print_line(&format!(
                "suppressed in {count} runs: {name}: {} # {}",
                rule.key, rule.reason
            ));
        }
    }

    /// Writes the requested files.
    pub fn write(&self, flags: &CampaignFlags) -> Result<(), String> {
        (self.files(flags).iter()).try_for_each(|(path, text)| write_file(path, text))
    }

    /// Returns the requested files with their contents.
    fn files<'a>(&self, flags: &'a CampaignFlags) -> Vec<(&'a Path, String)> {
        let json = || serde_json::to_string_pretty(self).expect("the results can be serialized");
        let json = flags.json.as_deref().map(|path| (path, json()));
        let junit = flags.junit.as_deref().map(|path| (path, self.junit()));
        json.into_iter().chain(junit).collect()
    }

    fn junit(&self) -> String {
        let failed = self.runs.iter().filter(|run| run.failure.is_some()).count();
        // Seeds that have not run would otherwise leave a file without a failure.
        let errors = usize::from(!self.passed && failed == 0);
        let counts = format!(
            r#"tests="{}" failures="{failed}" errors="{errors}" time="{}""#,
            self.runs.len() + errors,
            self.seconds
        );
        let mut lines = vec![
            r#"<?xml version="1.0" encoding="UTF-8"?>"#.to_owned(),
            format!("<testsuites {counts}>"),
            format!(r#"<testsuite name="fated chaos" {counts}>"#),
        ];
        for run in &self.runs {
            let (name, time) = (run.name(), run.seconds);
            lines.push(format!(
                r#"<testcase classname="fated chaos" name="{name}" time="{time}">"#
            ));
            let group = self.failures.iter().find(|group| group.example == run.seed);
            let details =
                Vec::from_iter(run.details(group).iter().map(|line| xml_text(line))).join("\n");
            let line = xml_text(&run.line());
            lines.push(match &run.failure {
                Some(kind) => {
                    format!(r#"<failure type="{kind}" message="{line}">{details}</failure>"#)
                }
                None => {
                    let warnings = run
                        .warnings
                        .iter()
                        .map(|it| xml_text(&format!("warning: {it}")));
                    let all = Vec::from_iter([line].into_iter().chain(warnings));
                    format!("<system-out>{}</system-out>", all.join("\n"))
                }
            });
            lines.push("</testcase>".to_owned());
        }
        if errors > 0 {
            let case = [
                r#"<testcase classname="fated chaos" name="remaining seeds">"#,
                r#"<error message="a signal, an error or --time has prevented their runs"/>"#,
                "</testcase>",
            ];
            lines.extend(case.map(String::from));
        }
        lines.join("\n") + "\n</testsuite>\n</testsuites>"
    }
}

/// Returns the end of the output, or the lines around the first failure of a test before it.
fn excerpt(end: &CommandEnd) -> impl Iterator<Item = &str> {
    let is_failure = |line: &str| FAILURE_MARKS.iter().any(|mark| line.contains(mark));
    let (failure, last) = (
        end.last_lines(usize::MAX).position(is_failure),
        end.output.len().saturating_sub(OUTPUT_LINES),
    );
    let start = failure.map_or(last, |at| at.saturating_sub(OUTPUT_LINES / 3).min(last));
    end.last_lines(usize::MAX).skip(start).take(OUTPUT_LINES)
}

/// Creates the requested files, so that a wrong path is reported before the first run. They have
/// the results of a campaign without runs, which remain if it ends early.
pub(crate) fn create_files(flags: &CampaignFlags) -> Result<(), String> {
    let results = CampaignResults::new(Vec::new(), Vec::new(), (0, 0), Duration::ZERO, true);
    let absolute = |path: &Path| std::path::absolute(path).ok();
    for (path, text) in results.files(flags) {
        if path == Path::new("-") {
            continue;
        }
        // The directory of the failures is the usual place.
        if path.parent().map(absolute) == Some(absolute(&flags.output)) {
            fs::create_dir_all(&flags.output).map_err(|error| write_error(path, error))?;
        }
        // A pipe would receive two documents.
        match fs::metadata(path).is_ok_and(|file| !file.is_file()) {
            true => fs::write(path, "").map_err(|error| write_error(path, error))?,
            false => write_file(path, &text)?,
        }
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<(), String> {
    if path == Path::new("-") {
        print_output(text.lines().map(String::from));
        return Ok(());
    }
    fs::write(path, format!("{text}\n")).map_err(|error| write_error(path, error))
}

fn xml_text(text: &str) -> String {
    let text = printable(text).replace('&', "&amp;").replace('"', "&quot;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}
