//! Checks the history of a finished run, prints the summary and writes the report.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use fated_checker::{
    CheckOptions, CheckReport, Guarantee, check_stream,
    history::{Reader, Record},
    mistakes::MistakeFinder,
};
use fated_core::kernel::Instant;

use crate::{
    member::REPORT_MESSAGES_MAX,
    print_line,
    run::{ChaosRun, InjectedFault},
    write_error,
};

/// Number of faults that are listed with their calls. The last ones are closest to a failure.
const LISTED_FAULTS_MAX: usize = 40;
/// Number of violations that are printed. The report has all.
const LISTED_VIOLATIONS_MAX: usize = 10;

/// Prints the faults and the findings, and writes the report if one is requested.
pub(crate) fn summarize(
    mut run: ChaosRun,
    history: &Path,
    report: Option<(PathBuf, File)>,
) -> Result<(), String> {
    run.end_outage();
    print_faults(&run);
    let finished = run.recorder.finish();
    finished.map_err(|error| write_error(history, error))?;
    let read_error = |error: String| format!("cannot read {}: {error}", history.display());
    let open = || File::open(history).map_err(|error| read_error(error.to_string()));
    let verdict = check_stream(BufReader::new(open()?), &CheckOptions::default());
    let verdict = verdict.map_err(|error| read_error(error.to_string()))?;
    print_verdict(&verdict);
    let mut finder = MistakeFinder::new();
    for record in Reader::new(BufReader::new(open()?)) {
        let record: Record = record.map_err(|error| read_error(error.to_string()))?;
        finder.push(&record);
        if let Some(timeline) = &mut run.timeline {
            timeline.add_record(&record);
        }
    }
    let mistakes = finder.finish();
    for mistake in &mistakes {
        print_line(&format!("warning: {mistake}"));
    }
    let Some((mut timeline, (path, file))) = run.timeline.zip(report) else {
        return Ok(());
    };
    for fault in &run.faults {
        let (start, end) = (fault.start.as_nanos(), fault.end.as_nanos());
        timeline.add_fault(fault.member, start, Some(end), fault.scheduled.kind.name());
    }
    timeline.add_findings(&verdict.violations, &mistakes);
    if run.messages > REPORT_MESSAGES_MAX {
        let shown = format!("the first {REPORT_MESSAGES_MAX} of {}", run.messages);
        timeline.add_fact("Raft messages", &shown);
    }
    let mut output = BufWriter::new(file);
    let written = fated_report::write_html(&[timeline], &mut output).and_then(|()| output.flush());
    written.map_err(|error| write_error(&path, error))?;
    print_line(&format!("report: {}", path.display()));
    Ok(())
}

fn print_faults(run: &ChaosRun) {
    let mut counts = BTreeMap::new();
    for fault in &run.faults {
        *counts.entry(fault.scheduled.kind).or_insert(0) += 1;
    }
    let counts = counts.iter();
    let counts = Vec::from_iter(counts.map(|(kind, count)| format!("{count} {}", kind.name())));
    match counts.is_empty() {
        true => print_line("faults: none"),
        false => print_line(&format!("faults: {}", counts.join(", "))),
    }
    let omitted = run.faults.len().saturating_sub(LISTED_FAULTS_MAX);
    if omitted > 0 {
        print_line(&format!("  {omitted} earlier ones are shown by --report"));
    }
    run.faults[omitted..].iter().for_each(print_fault);
    if run.skipped > 0 {
        let reason = "too close to another fault, or not applicable to the call";
        print_line(&format!("  {} skipped: {reason}", run.skipped));
    }
    for problem in &run.problems {
        print_line(&format!("unplanned failure: {problem}"));
    }
}

fn print_fault(fault: &InjectedFault) {
    let time = fault.start.since(Instant::ZERO).as_secs_f64();
    let member = fault.member.unwrap_or("all");
    print_line(&format!("{time:8.3}s {member:<3} {}", fault.scheduled));
    for example in &fault.examples {
        print_line(&format!("{:16}{example}", ""));
    }
    let more = fault.affected - fault.examples.len();
    if more > 0 {
        print_line(&format!("{:16}and {more} more", ""));
    }
}

fn print_verdict(verdict: &CheckReport) {
    if verdict.ops + verdict.watch_lines == 0 {
        return print_line("store: no calls; clients must use ETCD_ENDPOINTS, --env or --port");
    }
    let mut guarantees = verdict.violations.iter().map(|found| found.guarantee);
    let result = if verdict.is_ok() {
        "no guarantee is broken"
    } else if guarantees.all(|guarantee| guarantee == Guarantee::Undecided) {
        "the check has reached its limit without a result"
    } else {
        "A GUARANTEE IS BROKEN; report this bug of fated with the file from --history"
    };
    print_line(&format!(
        "store: {result} ({} calls, {} with unknown outcome, {} watch records)",
        verdict.ops, verdict.unknown, verdict.watch_lines
    ));
    for violation in verdict.violations.iter().take(LISTED_VIOLATIONS_MAX) {
        print_line(&format!("  {violation}"));
    }
}
