//! The `view` command writes one run, or two side by side, as an HTML page.

use std::{collections::BTreeMap, fs::File, path::PathBuf};

use clap::Args;
use fated_report::{MemberStep, Timeline};
use fated_sim::{
    observe::{
        relevant::mentioned_members,
        trace::{TraceDirection, TraceEntry, TraceMode},
    },
    plan::Plan,
    run::{self, Report},
};
use serde_json::json;

use super::{
    CommandResult, file_error, plan_for_seed, read_plan,
    report::{self, BatchTotals},
};

/// Arguments of `view`.
#[derive(Args)]
pub struct ViewArgs {
    /// Seed, or plan file.
    #[arg(value_name = "SEED|PLAN")]
    run: String,
    /// Show this run next to the first one, at their first difference.
    #[arg(long, value_name = "SEED|PLAN")]
    against: Option<String>,
    /// Let the clients of seeds run only the recipes of `examples/`.
    #[arg(long)]
    recipes: bool,
    /// Write the page to this file.
    #[arg(long, value_name = "FILE", default_value = "report.html")]
    out: PathBuf,
}

/// Runs the plans and writes the page.
pub fn view(args: &ViewArgs, json: bool) -> CommandResult {
    let sources = [&args.run].into_iter().chain(&args.against);
    let plans = sources.map(|source| load_plan(source, args.recipes));
    let plans = plans.collect::<Result<Vec<_>, _>>()?;
    let file = File::create(&args.out).map_err(|error| file_error(&args.out, &error))?;
    let (mut timelines, mut totals) = (Vec::new(), BatchTotals::default());
    let (mut is_ok, mut real) = (true, std::time::Duration::ZERO);
    for (plan, title, command) in plans {
        let report = run::run(plan, TraceMode::Records);
        let mut timeline = Timeline::new(title);
        timeline.add_fact("repeat", &format!("cargo sim {command}"));
        timeline.add_fact("commit", report::commit());
        timeline.add_fact("trace hash", &format!("{:016x}", report.hash));
        add_run(&mut timeline, &report);
        timelines.push(timeline);
        println!("{}", report::line(&report));
        totals.add(&report);
        is_ok &= report.violation.is_none();
        real += report.real;
    }
    fated_report::write_html(&timelines, file).map_err(|error| file_error(&args.out, &error))?;
    println!("report: {}", args.out.display());
    if json {
        println!("{}", totals.value(real));
    }
    Ok(is_ok)
}

/// Returns the plan of a seed or file, its title and the command that runs it.
fn load_plan(source: &str, with_recipes: bool) -> Result<(Plan, String, String), String> {
    let Ok(seed) = source.parse::<u64>() else {
        let plan = read_plan(&PathBuf::from(source))?;
        return Ok((plan, source.to_owned(), format!("replay {source}")));
    };
    let flag = if with_recipes { " --recipes" } else { "" };
    let plan = plan_for_seed(seed, with_recipes);
    Ok((plan, format!("seed {seed}"), format!("run {seed}{flag}")))
}

fn add_run(timeline: &mut Timeline, report: &Report) {
    let log = &report.log;
    for fault in &log.faults {
        let member = fault.slot.map(slot_name);
        let end = (u128::from(fault.end) <= report.simulated.as_nanos()).then_some(fault.end);
        timeline.add_fault(member.as_deref(), fault.start, end, &fault.text);
    }
    for (time, slot, view) in &log.states {
        let name = slot_name(*slot);
        timeline.add_member_state(&name, *time, view.role, view.term.get(), view.revision);
    }
    let slots: BTreeMap<u64, usize> = (log.entries.iter())
        .filter_map(|entry| Some((entry.member.get(), entry.slot?)))
        .collect();
    for entry in &log.entries {
        add_entry(timeline, entry, &slots);
    }
    timeline.add_history(&report.history);

    let Some(violation) = &report.violation else {
        return;
    };
    let mut found = report.history_violations.iter();
    if let Some(found) = found.find(|found| found.to_string() == violation.message) {
        return timeline.add_violation(found);
    }
    let named = mentioned_members(&violation.message);
    let mut text = violation.message.clone();
    let mut members = Vec::new();
    for (id, slot) in &slots {
        text = text.replace(&format!("MemberId({id})"), &slot_name(*slot));
        if named.is_empty() || named.contains(id) {
            members.push(slot_name(*slot));
        }
    }
    let time = violation.at.unwrap_or(report.simulated.as_nanos() as u64);
    timeline.add_member_violation(&violation.guarantee, &text, time, &members);
}

fn add_entry(timeline: &mut Timeline, entry: &TraceEntry, slots: &BTreeMap<u64, usize>) {
    let (record, view) = (&entry.record, &entry.view);
    let mut detail = json!({ "step": entry.step });
    for (name, value) in &record.numbers {
        detail[*name] = json!(value);
    }
    if let Some(key) = &record.key {
        detail["key"] = json!(String::from_utf8_lossy(key));
    }
    if !record.text.is_empty() {
        detail["text"] = json!(record.text);
    }
    if entry.slot.is_some() {
        detail["member"] = json!({
            "id": format!("{:x}", entry.member.get()),
            "role": view.role,
            "term": view.term.get(),
            "commit": view.commit.get(),
            "applied": view.applied.get(),
            "durable": view.durable.get(),
            "revision": view.revision,
        });
    }
    let peer = record.peer.and_then(|peer| slots.get(&peer.get()));
    let peer = peer.copied().map(slot_name);
    let kind = match record.direction {
        TraceDirection::Input => format!("← {}", record.kind),
        TraceDirection::Output => format!("→ {}", record.kind),
        TraceDirection::Note => "note".to_owned(),
    };
    let step = MemberStep {
        time: entry.time,
        member: &entry.slot.map(slot_name).unwrap_or_default(),
        peer: peer.as_deref(),
        kind: &kind,
        key: record.key.as_deref(),
        is_routine: record.is_routine(),
    };
    timeline.add_step(step, &detail);
}

/// Returns the name that histories use for the member in a slot.
fn slot_name(slot: usize) -> String {
    format!("m{slot}")
}
