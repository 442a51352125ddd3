//! The `run` and `replay` commands run a single plan.

use std::{fs, io::BufWriter};

use fated_sim::check::history::{Record, validate};
use fated_sim::{observe::trace::TraceMode, plan::Plan, run};

use super::{
    CommandResult, OutputArgs, file_error, plan_text,
    report::{self, BatchTotals},
};

/// Runs a plan. `command` is the command line that reproduces the run.
pub fn run_plan(plan: Plan, command: &str, files: &OutputArgs, json: bool) -> CommandResult {
    if let Some(file) = &files.plan {
        fs::write(file, plan_text(&plan)).map_err(|error| file_error(file, &error))?;
    }
    let keep = match &files.trace {
        Some(file) => TraceMode::File(file.display().to_string()),
        None => TraceMode::Hash,
    };
    let mut report = run::run(plan.clone(), keep);
    if let Some(file) = &files.history {
        // The reads that test the limit of nesting are too deep for the format.
        let fits = |record| !validate(&record).is_err_and(|text| text.starts_with("txns nest"));
        let history = &mut report.history;
        (history.ops).retain(|op| fits(Record::Op(op.clone())));
        (history.commits).retain(|it| fits(Record::Commit(it.clone())));
        let written = fs::File::create(file);
        let written = written.and_then(|file| history.write(BufWriter::new(file)));
        written.map_err(|error| file_error(file, &error))?;
    }
    if report.violation.is_some() {
        eprintln!("{}", report::failure(&plan, &report, command));
    }
    if json {
        let mut totals = BatchTotals::default();
        totals.add(&report);
        println!("{}", totals.value(report.real));
    } else {
        println!("{}", report::line(&report));
        if command.starts_with("run ") {
            print!("{}", report::table(&report.counters));
        }
    }
    Ok(report.violation.is_none())
}
