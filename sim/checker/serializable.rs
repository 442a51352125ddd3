//! Checks serializable reads and reads at an explicit revision. They must show exactly the state of
//! one revision, which must exist at the time of the response.

use super::prepare::{Op, PreparedHistory, is_serializable, op_violation};
use super::times::RevisionTimes;
use super::{CheckOptions, Guarantee, Timeline, Violation, Weakness};
use crate::history::*;
use crate::model::{Model, Refusal, compare_outcome, reply_matches_revision};

/// Compares each of these reads with the archive.
pub fn check(
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    options: &CheckOptions,
) -> Vec<Violation> {
    if options.is_weak(Weakness::NoSerializable) {
        return Vec::new();
    }
    let times = RevisionTimes::new(prepared, timeline);
    let mut violations = Vec::new();
    for op in &prepared.ops {
        let verdict = match &op.source.outcome {
            Outcome::Ok(response) => check_answer(op, response, timeline, &times, prepared),
            Outcome::Failed(failure) => check_failure(op, failure, &times),
            Outcome::Unknown => Ok(()),
        };
        if let Err(text) = verdict {
            violations.push(op_violation(Guarantee::Serializable, op, text));
        }
    }
    violations
}

fn check_answer(
    op: &Op<'_>,
    response: &Response,
    timeline: &Timeline,
    times: &RevisionTimes,
    prepared: &PreparedHistory<'_>,
) -> Result<(), String> {
    let revision = response.header.revision;
    let ret = op.source.ret.expect("a response has a return time");
    if is_serializable(&op.request) {
        let (first, last) = (timeline.archive.first(), timeline.archive.last());
        if !(1..=last).contains(&revision) {
            return Err(format!("returned revision {revision}, which never existed"));
        }
        if times.born(revision) > ret {
            return Err(format!(
                "returned revision {revision}, which did not exist yet"
            ));
        }
        if revision >= first && matches!(&*op.request, Request::Txn(_)) {
            let mut model = Model::at(&timeline.archive, revision, &prepared.history.meta);
            let answer = model.step(&op.request);
            compare_outcome(&model, &op.request, &answer, &op.source.outcome)?;
        }
    }
    check_ranges(op.source, revision, timeline)
}

/// Checks each range in the response whose content depends only on one known revision.
fn check_ranges(op: &Operation, revision: i64, timeline: &Timeline) -> Result<(), String> {
    for part in op.executed() {
        let (Request::Range(range), Reply::Range(observed)) = part else {
            continue;
        };
        let at = match &op.request {
            _ if range.revision > 0 => range.revision,
            Request::Range(_) if range.serializable => revision,
            // The archive lacks the states within a transaction. The search checks these ranges.
            _ => continue,
        };
        if at < timeline.archive.first() {
            continue;
        } else if at > revision {
            return Err(format!("read revision {at} at revision {revision}"));
        } else if !reply_matches_revision(&timeline.archive, range, at, observed) {
            return Err(format!("does not show the state at revision {at}"));
        }
    }
    Ok(())
}

fn check_failure(op: &Op<'_>, failure: &Failure, times: &RevisionTimes) -> Result<(), String> {
    let Request::Range(range) = &*op.request else {
        return Ok(());
    };
    let ret = op.source.ret.expect("a failure has a time");
    let claims_compaction = Refusal::of(failure) == Some(Refusal::Compacted);
    if range.serializable && claims_compaction && !times.may_be_compacted(range.revision, ret) {
        return Err(format!("reports revision {} as compacted", range.revision));
    }
    Ok(())
}
