//! Goal: the check in segments agrees with the check of the whole file. Method: generated
//! histories, correct and damaged, in segments of a few lines. The final check of the
//! whole file is disabled, because it would hide every wrong violation.

use std::io::Cursor;

use super::*;
use crate::broken::generate::{HistoryParams, HistoryRng, history};
use crate::broken::recording::SECOND;

fn options() -> CheckOptions {
    CheckOptions {
        plain_ops_max: 0,
        steps_max: 100_000,
        ..CheckOptions::default()
    }
}

fn limits(block_lines: usize) -> SegmentLimits {
    SegmentLimits {
        block_lines,
        short_lines_max: 0,
        whole_lines_max: 0,
        segment_lines_max: 2_000,
    }
}

/// Writes the lines in order of completion. Some unknown outcomes are written much later.
fn file_of(history: &History) -> Cursor<Vec<u8>> {
    let end = |op: &Operation| op.ret.unwrap_or(op.call + (op.id % 3).pow(5) * SECOND / 4);
    let ops = history
        .ops
        .iter()
        .map(|op| (end(op), Record::Op(op.clone())));
    let watches = history
        .watches
        .iter()
        .map(|line| (line.time, Record::Watch(line.clone())));
    let mut lines = vec![(0, Record::Meta(history.meta.clone()))];
    lines.extend(ops.chain(watches));
    lines.sort_by_key(|(time, _)| *time);
    let mut bytes = Vec::new();
    for (_, record) in lines {
        Writer::new(&mut bytes).write(&record).unwrap();
    }
    Cursor::new(bytes)
}

fn segmented(history: &History, limits: SegmentLimits) -> CheckReport {
    check_in_segments(file_of(history), &options(), limits).unwrap()
}

/// Returns whether the history is correct, or `None` if that is undecided.
fn verdict(report: &CheckReport) -> Option<bool> {
    (!report.breaks(Guarantee::Undecided)).then_some(report.is_ok())
}

/// Returns the number of histories per test. `FATED_HISTORIES` sets it for longer runs.
fn cases() -> u64 {
    std::env::var("FATED_HISTORIES").map_or(60, |count| count.parse().unwrap())
}

fn generate(rng: &mut HistoryRng) -> (History, SegmentLimits) {
    let mut history = history(&HistoryParams {
        seed: rng.next_random(),
        ops: 300,
        clients: 1 + rng.below(6) as usize,
        unknown: *rng.pick(&[0, 1, 2, 4]),
        keys: 1 + rng.below(8),
        unique: rng.percent(70),
        leases: rng.percent(60),
        compactions: rng.percent(70),
        watches: rng.below(4) as usize,
        commits: false,
    });
    if rng.percent(30) {
        history.meta.auto_compaction = true;
        history
            .ops
            .retain(|op| !matches!(op.request, Request::Compact(_)));
    }
    (history, limits(3 + rng.below(6) as usize))
}

/// Changes or removes one line. The result may still be correct.
fn damage(history: &mut History, rng: &mut HistoryRng) {
    if !history.watches.is_empty() && rng.percent(30) {
        let at = rng.below(history.watches.len() as u64) as usize;
        let line = history.watches.remove(at);
        if rng.percent(30) {
            history.watches.splice(at..at, [line.clone(), line]);
        }
        return;
    }
    let at = rng.below(history.ops.len() as u64) as usize;
    let Outcome::Ok(response) = &mut history.ops[at].outcome else {
        history.ops.remove(at);
        return;
    };
    match &mut response.reply {
        _ if rng.percent(20) => response.header.revision += *rng.pick(&[-2, -1, 1]),
        Reply::Range(reply) if !reply.kvs.is_empty() => reply.kvs[0].version += 1,
        Reply::Range(reply) => reply.count += 1,
        Reply::LeaseKeepAlive(reply) => reply.ttl = if reply.ttl == 0 { 2 } else { 0 },
        Reply::LeaseTimeToLive(reply) => reply.ttl += 30,
        _ => drop(history.ops.remove(at)),
    }
}

/// Compares both checks, and returns the number of histories in which both find a violation.
fn compare(change: impl Fn(&mut History, &mut HistoryRng)) -> u64 {
    let (mut undecided, mut violated, mut different) = (0, 0, Vec::new());
    for seed in 0..cases() {
        let rng = &mut HistoryRng::new(seed);
        let (mut history, limits) = generate(rng);
        change(&mut history, rng);
        let (whole, parts) = (
            crate::check(&history, &options()),
            segmented(&history, limits),
        );
        assert_eq!((whole.ops, whole.unknown), (parts.ops, parts.unknown));
        match (verdict(&whole), verdict(&parts)) {
            (None, _) => (),
            (_, None) => undecided += 1,
            (one, other) if one == other => violated += u64::from(!whole.is_ok()),
            (_, _) => different.push(format!(
                "seed {seed}: {:?} or {:?}",
                whole.violations.first(),
                parts.violations.first()
            )),
        }
    }
    println!("{undecided} undecided, {violated} violated");
    assert!(different.is_empty(), "{}", different.join("\n"));
    assert!(undecided <= cases() / 10);
    violated
}

#[test]
fn correct_histories_have_the_same_verdict() {
    assert_eq!(compare(|_, _| ()), 0);
}

#[test]
fn damaged_histories_have_the_same_verdict() {
    assert!(compare(damage) > cases() / 2);
}
