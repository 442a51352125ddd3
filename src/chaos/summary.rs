//! Prints the summary of a single run.

use std::collections::{BTreeMap, BTreeSet};

use fated_checker::{CheckReport, Guarantee};
use fated_core::kernel::Instant;

use crate::{
    outcome::{StoreOutcome, TrialOutcome},
    print_line,
    run::InjectedFault,
    trial::TrialRunner,
};

/// Number of faults that are listed with their calls. The last ones are closest to a failure.
const LISTED_FAULTS_MAX: usize = 40;
/// Number of violations that are printed. The report has all.
const LISTED_VIOLATIONS_MAX: usize = 10;
/// Number of clients that are named.
const LISTED_CLIENTS_MAX: usize = 6;

/// Remedy for a run without calls.
pub(crate) fn no_call_hint(runner: &TrialRunner) -> &'static str {
    match runner.flags.provide_etcd {
        true => "the tests must start the etcd in PATH or TEST_ASSET_ETCD, and must not be cached",
        false => {
            "clients must use ETCD_ENDPOINTS, --env or --port, and tests must not be cached; for \
             tests that start their own etcd, add --provide-etcd"
        }
    }
}

/// Prints the faults and the findings.
pub(crate) fn print(outcome: &TrialOutcome, runner: &TrialRunner) {
    for (number, store) in (1..).zip(&outcome.stores) {
        if outcome.stores.len() > 1 {
            print_line(&format!("cluster {number} of {}:", outcome.stores.len()));
        }
        print_faults(store);
        print_clients(store);
        print_verdict(&store.verdict);
        for warning in &store.warnings {
            print_line(&match warning.suppression {
                None => format!("warning: {warning}"),
                Some(index) => {
                    let (name, reason) = (warning.kind.name(), &runner.suppressions[index].reason);
                    format!("suppressed: {name} of \"{}\": {reason}", warning.key)
                }
            });
        }
    }
    if outcome.calls() == 0 {
        print_line(&format!("store: no calls; {}", no_call_hint(runner)));
    } else if outcome.faults().is_empty() && !runner.flags.faults.is_empty() {
        print_line(match runner.flags.schedule {
            Some(_) if outcome.stores.iter().any(|store| store.skipped > 0) => {
                "no fault occurred: the matching faults were skipped"
            }
            Some(_) => "no fault occurred: no call matches the schedule",
            None => {
                "no fault occurred, so this run shows nothing; --seeds aims faults at the calls"
            }
        });
    }
}

fn print_clients(store: &StoreOutcome) {
    let names = BTreeSet::from_iter(store.clients.values().map(|name| printable(name)));
    let mut listed = Vec::from_iter(names.iter().take(LISTED_CLIENTS_MAX).cloned());
    if names.len() > listed.len() {
        listed.push(format!("and {} more", names.len() - listed.len()));
    }
    if !listed.is_empty() {
        print_line(&format!("clients: {}", listed.join(", ")));
    }
}

/// Returns a text with escapes for control, direction and other invisible characters.
pub(crate) fn printable(text: &str) -> String {
    let letters = text.chars().map(|letter| match letter {
        '\t' | '"' | '\'' | '\\' => letter.to_string(),
        _ => letter.escape_debug().to_string(),
    });
    letters.collect()
}

fn print_faults(run: &StoreOutcome) {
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
        return;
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
