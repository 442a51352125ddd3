//! `fatedutl check`: checks recorded histories, and writes their report.
//!
//! A file is read once or twice for the verdict, and once more for the warnings and the report.
//! Only the report needs memory in proportion to the length of the file.

use std::{
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader, Seek, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use clap::Args;
use fated_checker::{
    CheckOptions, CheckReport, Guarantee, check_stream,
    history::{Reader, Record, Time},
    mistakes::{Mistake, MistakeFinder},
};
use fated_core::kernel::text;
use fated_report::Timeline;
use serde_json::json;

use super::ReportFormat;
use crate::{ctl::write_stdout, failure::Failure, input};

/// Exit code for a file that cannot be read or written. Equals that of `cargo sim check`.
pub(super) const FILE_ERROR_CODE: u8 = 2;
/// Number of violations that the text lists. The report and JSON contain all.
const LISTED_VIOLATIONS_MAX: usize = 20;
/// Nanoseconds by which a line may have completed before an earlier line. Recorders write in the
/// order of completion, so a larger step back shows a file in another order.
const DISORDER_MAX: Time = 1_000_000_000;

/// Checks recorded histories for linearizability and the guarantees of watches, leases and locks
///
/// The exit code is 0 if all guarantees hold, 1 if one is broken or the check has no result, and 2
/// if a file cannot be read. Warnings about mistakes of clients do not change it.
#[derive(Args, Debug)]
pub struct CheckCommand {
    /// Histories of `fatedctl record`, `fated chaos` or the simulator; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Write the timeline of one history, or of two side by side, to this HTML file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

/// Findings in one history.
struct HistoryFindings {
    verdict: CheckReport,
    /// Mistakes of clients. `None` if the lines are not in the order that their rules require.
    mistakes: Option<Vec<Mistake>>,
}

impl CheckCommand {
    /// Checks each file and prints its verdict.
    pub(super) fn run(&self, format: ReportFormat) -> Result<(), Failure> {
        let is_json = match format {
            ReportFormat::Json => true,
            ReportFormat::Simple => false,
            ReportFormat::Fields | ReportFormat::Table => {
                return Err(Failure::feature("check prints the formats simple and json"));
            }
        };
        self.validate_report()?;
        let (mut timelines, mut code) = (Vec::new(), 0);
        for path in &self.files {
            let name = path.display().to_string();
            let mut timeline = self.report.is_some().then(|| Timeline::new(&name));
            let findings = match HistoryFindings::read(path, timeline.as_mut()) {
                Ok(findings) => findings,
                Err(cause) => {
                    eprintln!("Error: cannot read {name}: {cause}");
                    code = FILE_ERROR_CODE;
                    continue;
                }
            };
            let text = match is_json {
                true => findings.json(&name),
                false => findings.text(&name),
            };
            write_stdout(text.as_bytes())?;
            code = code.max(u8::from(!findings.verdict.is_ok()));
            timelines.extend(timeline);
        }
        if let Some(path) = self.report.as_ref().filter(|_| code != FILE_ERROR_CODE) {
            let file = self.create_report(path);
            let written = file.and_then(|file| fated_report::write_html(&timelines, file));
            written.map_err(|error| Failure {
                code: FILE_ERROR_CODE,
                ..Failure::error(format!("cannot write {}: {error}", path.display()))
            })?;
            eprintln!("report: {}", path.display());
        }
        match code {
            0 => Ok(()),
            code => Err(Failure::silent(code)),
        }
    }

    /// Creates or empties the report. A new one gives group and others no more access than the
    /// histories do, because it contains their values.
    fn create_report(&self, path: &Path) -> io::Result<File> {
        // Standard input has no mode.
        let mode_of = |file: &PathBuf| file.metadata().map_or(0, |history| history.mode());
        let mode = self
            .files
            .iter()
            .fold(0o666, |mode, file| mode & mode_of(file));
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true);
        options.mode(mode | 0o600).open(path)
    }

    /// Rejects a report of more than two histories, or one that would replace a history.
    fn validate_report(&self) -> Result<(), Failure> {
        let Some(report) = &self.report else {
            return Ok(());
        };
        if self.files.len() > 2 {
            let count = self.files.len();
            return Err(Failure::arguments(format!(
                "a report shows one or two histories, not {count}"
            )));
        }
        let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        let existing = identity(report);
        let is_input = self.files.iter().any(|file| identity(file) == existing);
        // In `--report *.jsonl`, the shell makes the first history the value of the flag.
        let is_history = report.extension().is_some_and(|it| it == "jsonl");
        if existing.is_some() && (is_input || is_history) {
            return Err(Failure::arguments(format!(
                "--report {} would replace the history; choose another file",
                report.display()
            )));
        }
        Ok(())
    }
}

impl HistoryFindings {
    /// Checks a file, and adds its lines and the findings to `timeline`.
    fn read(
        path: &Path,
        mut timeline: Option<&mut Timeline>,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let mut input = to_utf8(BufReader::new(open_seekable(path)?))?;
        let verdict = check_stream(&mut input, &CheckOptions::default())?;
        input.rewind()?;
        let (mut finder, mut latest, mut is_empty) = (Some(MistakeFinder::new()), 0, true);
        for record in Reader::new(input) {
            let record = record?;
            is_empty = false;
            if let Some(time) = completion_time(&record) {
                latest = latest.max(time);
                finder = finder.filter(|_| latest - time <= DISORDER_MAX);
            }
            if let Some(finder) = &mut finder {
                finder.push(&record);
            }
            if let Some(timeline) = &mut timeline {
                timeline.add_record(&record);
            }
        }
        // A recorder always writes its first line, so an empty file must not pass as correct.
        if is_empty {
            return Err("the file is empty".into());
        }
        let mistakes = finder.map(MistakeFinder::finish);
        if let Some(timeline) = timeline {
            timeline.add_findings(&verdict.violations, mistakes.as_deref().unwrap_or_default());
        }
        Ok(Self { verdict, mistakes })
    }

    /// Returns the result as a word for programs and as a phrase for people.
    fn result(&self) -> (&'static str, &'static str) {
        let mut guarantees = self.verdict.violations.iter().map(|found| found.guarantee);
        match guarantees.find(|guarantee| *guarantee != Guarantee::Undecided) {
            _ if self.verdict.is_ok() => ("ok", "no guarantee is broken"),
            None => ("undecided", "the check reached its limit without a result"),
            Some(Guarantee::Format) => ("malformed", "the lines contradict the format"),
            Some(_) => ("violated", "A GUARANTEE IS BROKEN"),
        }
    }

    fn text(&self, name: &str) -> String {
        let Self { verdict, mistakes } = self;
        let mut text = format!(
            "{name}: {} ({} calls, {} with unknown outcome, {} watch records)\n",
            self.result().1,
            verdict.ops,
            verdict.unknown,
            verdict.watch_lines
        );
        for violation in verdict.violations.iter().take(LISTED_VIOLATIONS_MAX) {
            text += &format!("  {violation}\n");
        }
        if verdict.violations.len() > LISTED_VIOLATIONS_MAX {
            let more = verdict.violations.len() - LISTED_VIOLATIONS_MAX;
            text += &format!("  and {more} more; -w json lists all\n");
        }
        let Some(mistakes) = mistakes else {
            return text + "  clients are not examined: the lines are not in order of completion\n";
        };
        for mistake in mistakes {
            text += &format!("  warning: {mistake}\n");
        }
        text
    }

    fn json(&self, name: &str) -> String {
        let line = json!({
            "file": name,
            "result": self.result().0,
            "calls": self.verdict.ops,
            "unknown": self.verdict.unknown,
            "watch_records": self.verdict.watch_lines,
            "violations": self.verdict.violations,
            "warnings": self.mistakes,
        });
        format!("{line}\n")
    }
}

/// Opens a file that can be read repeatedly. A pipe is copied to a temporary file.
fn open_seekable(path: &Path) -> io::Result<File> {
    let mut source: Box<dyn io::Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        let file = File::open(path)?;
        if file.metadata()?.is_file() {
            return Ok(file);
        }
        Box::new(file)
    };
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut source, &mut copy)?;
    copy.rewind()?;
    Ok(copy)
}

/// Converts a history in UTF-16, as PowerShell writes it, into a temporary file. Other files are
/// not copied.
fn to_utf8(mut file: BufReader<File>) -> io::Result<BufReader<File>> {
    if !text::is_utf16(file.fill_buf()?) {
        return Ok(file);
    }
    let mut copy = tempfile::tempfile()?;
    copy.write_all(input::decode(&mut file)?.as_bytes())?;
    copy.rewind()?;
    Ok(BufReader::new(copy))
}

/// Returns the time at which a client observed the line, if it has one.
fn completion_time(record: &Record) -> Option<Time> {
    match record {
        Record::Op(op) => op.ret,
        Record::Watch(watch) => Some(watch.time),
        Record::Meta(_) | Record::Commit(_) => None,
    }
}
