//! Writes the page: markup, style, data blocks and script.
//!
//! Each block is compressed and encoded in base64, so no key or value is ever parsed as markup.
//! A block is a comment in a hidden element. Numbers are little-endian, and `R` is the
//! number of the run.
//!
//! | id | content |
//! |---|---|
//! | `index` | JSON: titles, verdicts on programs, rows, labels, findings, first difference |
//! | `R-time` | `f64` for each event: nanoseconds since the previous event |
//! | `R-duration` | `f64` for each event: nanoseconds until its end, or -1 |
//! | `R-class` | `u8` for each event |
//! | `R-row`, `R-peer`, `R-label`, `R-subject` | `u32` for each event: index into the table |
//! | `R-detail` | `i32` for each event: number of its detail minus its position |
//! | `R-states` | four `f64` for each member state: time, role, term, revision |
//! | `R-subjects` | JSON: table of keys and leases |
//! | `R-details-N` | JSON lines, after the script, so that they do not delay its start |

use std::io::{self, BufWriter, Write};
use std::mem;

use fated_checker::history::Time;
use serde_json::{Value, json};

use crate::findings::SortedEvents;
use crate::subjects::Subject;
use crate::tables::{BLOCK_DETAILS, pack};
use crate::{StateSample, Timeline, TimelineEvent, TimelineRow};

const MARKUP: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = concat!(
    include_str!("page/data.js"),
    include_str!("page/chart.js"),
    include_str!("page/list.js"),
    include_str!("page/main.js"),
);

/// A run that begins within this time keeps the origin of its clock, so that the page shows the
/// same times as the trace. Other times are counted from the first event.
const ORIGIN_NANOS_MAX: Time = 60_000_000_000;

/// Writes one timeline as an HTML page, or two side by side at their first difference.
///
/// # Errors
///
/// Fails if `output` fails or the number of timelines is neither one nor two.
pub fn write_html(timelines: &[Timeline], output: impl Write) -> io::Result<()> {
    if !(1..=2).contains(&timelines.len()) {
        let text = format!("a report shows one or two runs, not {}", timelines.len());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let out = &mut BufWriter::new(output);
    out.write_all(MARKUP.replace("/* page.css */", STYLE).as_bytes())?;
    let sorted: Vec<_> = timelines.iter().map(SortedEvents::new).collect();
    let mut runs = Vec::new();
    for (run, timeline) in timelines.iter().enumerate() {
        runs.push(write_run(out, run, timeline, &sorted[run])?);
    }
    let difference = (sorted.get(1)).and_then(|other| sorted[0].first_difference(other));
    let index = json!({ "runs": runs, "difference": difference, "blockDetails": BLOCK_DETAILS });
    write_block(out, "index", &pack(index.to_string().as_bytes()))?;
    writeln!(out, "<script>\n{SCRIPT}</script>")?;
    for (run, timeline) in timelines.iter().enumerate() {
        for (number, block) in timeline.details.blocks().enumerate() {
            write_block(out, &format!("{run}-details-{number}"), &block)?;
        }
    }
    out.flush()
}

/// Writes the columns of a run and returns its part of the index.
fn write_run(
    out: &mut dyn Write,
    run: usize,
    timeline: &Timeline,
    sorted: &SortedEvents<'_>,
) -> io::Result<Value> {
    let mut block =
        |name: &str, bytes: Vec<u8>| write_block(out, &format!("{run}-{name}"), &pack(&bytes));
    let first = sorted.events.first().map(|(_, event)| event.time);
    let origin = first.filter(|time| *time > ORIGIN_NANOS_MAX).unwrap_or(0);
    let mut previous = origin;
    let times = column(sorted, |event| {
        ((event.time - mem::replace(&mut previous, event.time)) as f64).to_le_bytes()
    });
    block("time", times)?;
    let durations = column(sorted, |event| {
        let duration = event.end.map(|end| (end - event.time) as f64);
        duration.unwrap_or(-1.0).to_le_bytes()
    });
    block("duration", durations)?;
    block("class", column(sorted, |event| [event.class as u8]))?;
    block("row", column(sorted, |event| event.row.to_le_bytes()))?;
    block("peer", column(sorted, |event| event.peer.to_le_bytes()))?;
    block("label", column(sorted, |event| event.label.to_le_bytes()))?;
    let subjects = column(sorted, |event| event.subjects.to_le_bytes());
    block("subject", subjects)?;
    let details = (sorted.events.iter().enumerate())
        .flat_map(|(at, (detail, _))| (detail.wrapping_sub(at) as i32).to_le_bytes());
    block("detail", details.collect())?;
    let subjects: Vec<Vec<_>> = (timeline.subjects.values().iter())
        .map(|list| list.iter().map(Subject::to_texts).collect())
        .collect();
    block("subjects", serde_json::to_vec(&subjects)?)?;

    let (mut rows, mut states) = (Vec::new(), Vec::new());
    for (number, row) in (0..).zip(timeline.rows.values()) {
        let samples = state_changes(timeline, number);
        for state in &samples {
            let time = state.time.saturating_sub(origin) as f64;
            let (term, revision) = (state.term as f64, state.revision as f64);
            for value in [time, state.role.into(), term, revision] {
                states.extend_from_slice(&value.to_le_bytes());
            }
        }
        let (kind, name) = match row {
            TimelineRow::Cluster => ("cluster", "cluster".to_owned()),
            TimelineRow::Member(name) => ("member", name.clone()),
            TimelineRow::Client(name) => ("client", name.clone()),
            TimelineRow::Program => ("program", "program".to_owned()),
        };
        rows.push(json!({ "kind": kind, "name": name, "stateCount": samples.len() }));
    }
    block("states", states)?;

    let findings = timeline.findings.iter().map(|finding| {
        let evidence = sorted.evidence(finding);
        json!({
            "kind": if finding.is_violation { "violation" } else { "warning" },
            "name": finding.name,
            "text": finding.text,
            "time": finding.time.saturating_sub(origin),
            "context": sorted.context(finding, &evidence),
            "evidence": evidence,
        })
    });
    Ok(json!({
        "title": timeline.title,
        "facts": timeline.facts,
        "program": program_index(timeline, origin),
        "labels": timeline.labels.values(),
        "rows": rows,
        "findings": findings.collect::<Vec<_>>(),
    }))
}

/// Returns the verdict on the program under test, if the run has one.
fn program_index(timeline: &Timeline, origin: Time) -> Option<Value> {
    let program = &timeline.program;
    let (has_passed, end) = program.end.as_ref()?;
    let fault = program.fault.as_ref();
    Some(json!({
        "hasPassed": has_passed,
        "end": end,
        "fault": fault.map(|(time, text)| (time.saturating_sub(origin), text)),
        "lines": program.last_lines,
    }))
}

fn column<const N: usize>(
    sorted: &SortedEvents<'_>,
    mut encode: impl FnMut(&TimelineEvent) -> [u8; N],
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(N * sorted.events.len());
    for (_, event) in &sorted.events {
        bytes.extend_from_slice(&encode(event));
    }
    bytes
}

/// Returns the states of a row in the order of time, without repetitions.
fn state_changes(timeline: &Timeline, row: u32) -> Vec<StateSample> {
    let reported = timeline.states.get(&row);
    let samples = reported.or(timeline.header_states.get(&row));
    let mut samples = samples.cloned().unwrap_or_default();
    samples.sort_by_key(|sample| sample.time);
    if reported.is_none() {
        // Responses overtake each other, and some have no header.
        for at in 1..samples.len() {
            samples[at].term = samples[at].term.max(samples[at - 1].term);
            samples[at].revision = samples[at].revision.max(samples[at - 1].revision);
        }
    }
    samples.dedup_by_key(|sample| (sample.role, sample.term, sample.revision));
    samples
}

fn write_block(out: &mut dyn Write, id: &str, packed: &str) -> io::Result<()> {
    writeln!(out, "<div hidden id=\"{id}\"><!--{packed}--></div>")
}
