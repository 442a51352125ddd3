//! Classifies operations by their possible effect on the linearization, called the order below.
//!
//! An operation that changed the revision claims the revision in its response: no other operation
//! can be the step to it. An operation with unknown outcome may fill an unclaimed revision. All
//! other known operations must be placed while their revision is current.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{CheckOptions, Guarantee, Violation, Weakness};
use crate::history::*;
use crate::model::{Archive, Model, Refusal, compare_outcome, leases_of, with_generated_lease};

/// Possible effect of an operation on the order of all operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpEffect {
    /// No effect. The operation does not constrain the order, or is checked elsewhere.
    Aside,
    /// Known operation without effect, at this revision if the response has one.
    Read(Option<i64>),
    /// Known step to this revision.
    Write(i64),
    /// Known lease grant at this revision.
    Grant(i64),
    /// Known lease revocation. Either the step to this revision, or no step if the lease had no
    /// keys.
    Revoke(i64),
    /// Known compaction.
    Compact,
    /// Write with unknown outcome.
    MaybeWrite,
    /// Lease grant with unknown outcome.
    MaybeGrant,
    /// Compaction with unknown outcome.
    MaybeCompact,
}

impl OpEffect {
    /// Returns the revision that the state must not pass before the operation is placed.
    pub fn revision(self) -> Option<i64> {
        match self {
            OpEffect::Read(revision) => revision,
            OpEffect::Write(revision) | OpEffect::Grant(revision) | OpEffect::Revoke(revision) => {
                Some(revision)
            }
            OpEffect::Aside
            | OpEffect::Compact
            | OpEffect::MaybeWrite
            | OpEffect::MaybeGrant
            | OpEffect::MaybeCompact => None,
        }
    }
}

/// Classified operation.
#[derive(Clone, Debug)]
pub struct Op<'h> {
    /// Operation as recorded in the history.
    pub source: &'h Operation,
    /// Request, with the lease id that the cluster generated.
    pub request: Cow<'h, Request>,
    /// Possible effect on the order.
    pub kind: OpEffect,
    /// Leases that the request refers to.
    pub leases: BTreeSet<i64>,
}

/// History whose lines are consistent.
#[derive(Debug)]
pub struct PreparedHistory<'h> {
    /// Recorded history.
    pub history: &'h History,
    /// Operations, in the order of the file.
    pub ops: Vec<Op<'h>>,
    /// Index in `ops` of each operation id.
    pub by_id: BTreeMap<u64, usize>,
}

/// One step of an order that explains a history.
#[derive(Clone, Debug)]
pub struct TimelineEntry {
    /// Index of the operation. `None` for the expiry of a lease.
    pub op: Option<usize>,
    /// Executed request.
    pub request: Request,
    /// Revision after the step.
    pub revision: i64,
    /// Time at which the entry was applied, if the log has it.
    pub time: Option<Time>,
}

/// Order that explains a history, with the resulting versions of all keys.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// All operations that change or may change the state, in order.
    pub entries: Vec<TimelineEntry>,
    /// All versions of all keys.
    pub archive: Archive,
    /// Writes with unknown outcome that may have taken effect elsewhere in the order, or not at
    /// all.
    pub unresolved: Vec<usize>,
    /// Whether this is the order of the committed log. Otherwise it is one of several possible
    /// orders, and leases without keys may expire anywhere in it.
    pub is_log: bool,
}

impl<'h> PreparedHistory<'h> {
    /// Classifies the operations. Returns an error if the lines of the history contradict each
    /// other.
    pub fn new(
        history: &'h History,
        options: &CheckOptions,
    ) -> Result<PreparedHistory<'h>, Violation> {
        let mut by_id = BTreeMap::new();
        for (op_index, op) in history.ops.iter().enumerate() {
            if by_id.insert(op.id, op_index).is_some() {
                return Err(format_violation(op, "its id is used twice".into()));
            }
        }
        check_processes(history)?;
        check_commits(history, &by_id)?;
        let mut ops = Vec::with_capacity(history.ops.len());
        for source in &history.ops {
            let chosen = with_generated_lease(&source.request, &source.outcome);
            let request = chosen.map_or(Cow::Borrowed(&source.request), Cow::Owned);
            let mut leases = BTreeSet::new();
            leases_of(&request, &mut leases);
            ops.push(Op {
                source,
                kind: kind_of(source, options)?,
                request,
                leases,
            });
        }
        Ok(PreparedHistory {
            history,
            ops,
            by_id,
        })
    }

    /// Appends operations that are not lines of the history but follow from them.
    pub(crate) fn add_implied(&mut self, ops: &'h [Operation], kind: OpEffect) {
        self.ops.extend(ops.iter().map(|source| Op {
            source,
            request: Cow::Borrowed(&source.request),
            kind,
            leases: match &source.request {
                Request::LeaseGrant(grant) => BTreeSet::from([grant.id]),
                _ => BTreeSet::new(),
            },
        }));
    }

    /// Returns a violation for each refusal that depends only on the request, but does not follow
    /// from it.
    pub fn unjustified_refusals(&self) -> Vec<Violation> {
        let mut model = Model::new(&self.history.meta);
        let mut violations = Vec::new();
        for op in &self.ops {
            let Outcome::Failed(failure) = &op.source.outcome else {
                continue;
            };
            if !Refusal::of(failure).is_some_and(Refusal::depends_only_on_request) {
                continue;
            }
            let savepoint = model.savepoint();
            let answer = model.step(&op.request);
            let verdict = compare_outcome(&model, &op.request, &answer, &op.source.outcome);
            model.take_back(savepoint);
            if let Err(text) = verdict {
                violations.push(op_violation(Guarantee::Linearizable, op, text));
            }
        }
        violations
    }
}

/// Returns, with unknown outcome, the grants that can have created the listed leases whose ids no
/// grant has returned. Returns none if the history has a log, which contains all grants.
pub(crate) fn implied_grants(history: &History) -> Vec<Operation> {
    let (mut listed, mut lost, mut implied) = (BTreeSet::<i64>::new(), Vec::new(), Vec::new());
    let mut known = BTreeSet::from_iter(history.meta.leases.iter().map(|lease| lease.0));
    for op in history.ops.iter().filter(|_| history.commits.is_empty()) {
        match (&op.request, op.executed().next().map(|part| part.1)) {
            (_, Some(Reply::LeaseLeases(reply))) => listed.extend(&reply.leases),
            (_, Some(Reply::LeaseGrant(reply))) => known.extend([reply.id]),
            (Request::LeaseGrant(it), _) if it.id == 0 && op.ret.is_none() => lost.push((op, it)),
            (_, _) => (),
        }
    }
    for &id in listed.difference(&known) {
        implied.extend(lost.iter().map(|&(op, grant)| Operation {
            request: Request::LeaseGrant(LeaseGrantRequest { id, ttl: grant.ttl }),
            ..op.clone()
        }));
    }
    implied
}

/// Returns a violation that refers to one operation.
pub fn op_violation(guarantee: Guarantee, op: &Op<'_>, text: String) -> Violation {
    let Operation { id, request, .. } = op.source;
    Violation {
        guarantee,
        ops: vec![*id],
        time: op.source.ret.unwrap_or(op.source.call),
        text: format!("{} {id} {text}", name_of(request)),
    }
}

pub(crate) fn format_violation(op: &Operation, text: String) -> Violation {
    Violation {
        guarantee: Guarantee::Format,
        ops: vec![op.id],
        time: op.call,
        text: format!("operation {}: {text}", op.id),
    }
}

/// Checks that the operations of a process do not overlap. A process may continue after an unknown
/// outcome.
fn check_processes(history: &History) -> Result<(), Violation> {
    let mut order: Vec<&Operation> = history.ops.iter().collect();
    order.sort_by_key(|op| (op.client, op.process, op.call));
    for [before, after] in order.array_windows() {
        let same = (before.client, before.process) == (after.client, after.process);
        if same && before.ret.is_some_and(|ret| ret > after.call) {
            let text = format!(
                "called while operation {} of its process was open",
                before.id
            );
            return Err(format_violation(after, text));
        }
    }
    Ok(())
}

fn check_commits(history: &History, by_id: &BTreeMap<u64, usize>) -> Result<(), Violation> {
    let mut last: Option<&Commit> = None;
    for commit in &history.commits {
        let is_revoke = |commit: &Commit| matches!(commit.request, Request::LeaseRevoke(_));
        let is_out_of_order = |last: &Commit| match is_revoke(last) && is_revoke(commit) {
            true => commit.index < last.index,
            false => commit.index <= last.index,
        };
        let text = if last.is_some_and(is_out_of_order) {
            "the log is out of order"
        } else if commit.op.is_some_and(|id| !by_id.contains_key(&id)) {
            "refers to an operation that is not in the history"
        } else {
            last = Some(commit);
            continue;
        };
        return Err(Violation {
            guarantee: Guarantee::Format,
            ops: commit.op.into_iter().collect(),
            time: commit.time.unwrap_or(0),
            text: format!("log entry {}: {text}", commit.index),
        });
    }
    Ok(())
}

pub(crate) fn kind_of(op: &Operation, options: &CheckOptions) -> Result<OpEffect, Violation> {
    if is_serializable(&op.request) {
        return Ok(OpEffect::Aside);
    }
    match &op.outcome {
        Outcome::Unknown if options.is_weak(Weakness::UnknownNeverApplied) => Ok(OpEffect::Aside),
        Outcome::Unknown => Ok(kind_of_unknown(&op.request)),
        Outcome::Failed(_) if options.is_weak(Weakness::NoErrors) => Ok(OpEffect::Aside),
        Outcome::Failed(failure) => match Refusal::of(failure) {
            // Refusals that depend only on the request are checked without an order. Other errors
            // do not constrain the order.
            Some(refusal) if !refusal.depends_only_on_request() => Ok(OpEffect::Read(None)),
            Some(_) | None => Ok(OpEffect::Aside),
        },
        Outcome::Ok(response) => match kind_of_known(op, response)? {
            OpEffect::Read(_) if options.is_weak(Weakness::NoHeaders) => Ok(OpEffect::Read(None)),
            kind => Ok(kind),
        },
    }
}

fn kind_of_unknown(request: &Request) -> OpEffect {
    let writes = |part: &Request| matches!(part, Request::Put(_) | Request::DeleteRange(_));
    match request {
        Request::Put(_) | Request::DeleteRange(_) => OpEffect::MaybeWrite,
        Request::Txn(_) if request.parts().any(writes) => OpEffect::MaybeWrite,
        Request::Compact(_) => OpEffect::MaybeCompact,
        // No client received the generated id. `implied_grants` covers ids that a list reveals.
        Request::LeaseGrant(grant) if grant.id == 0 => OpEffect::Aside,
        Request::LeaseGrant(_) => OpEffect::MaybeGrant,
        // A lease may expire at any time, so a revocation with unknown outcome adds no possibility.
        Request::LeaseRevoke(_) => OpEffect::Aside,
        Request::Range(_)
        | Request::Txn(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases => OpEffect::Aside,
    }
}

fn kind_of_known(op: &Operation, response: &Response) -> Result<OpEffect, Violation> {
    let revision = response.header.revision;
    let kind = match &op.request {
        Request::Compact(_) => return Ok(OpEffect::Compact),
        // Members answer these requests from local state. The lease checks cover them.
        Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases => {
            return Ok(OpEffect::Aside);
        }
        Request::Range(_) => OpEffect::Read(Some(revision)),
        Request::Put(_) => OpEffect::Write(revision),
        Request::DeleteRange(_) | Request::Txn(_) if has_written(op) => OpEffect::Write(revision),
        Request::DeleteRange(_) | Request::Txn(_) => OpEffect::Read(Some(revision)),
        Request::LeaseGrant(_) => OpEffect::Grant(revision),
        Request::LeaseRevoke(_) => OpEffect::Revoke(revision),
    };
    if revision < 1 {
        return Err(format_violation(
            op,
            "its response has no header revision".into(),
        ));
    }
    Ok(kind)
}

/// Returns true if the response may come from a stale state.
pub fn is_serializable(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure).peekable();
            ops.peek().is_some()
                && ops.all(|op| matches!(op, Request::Range(range) if range.serializable))
        }
        _ => false,
    }
}

/// Returns true if the response shows that something was written.
fn has_written(op: &Operation) -> bool {
    op.executed().any(|part| match part {
        (Request::Put(_), _) => true,
        (_, Reply::DeleteRange(delete)) => delete.deleted > 0,
        (_, _) => false,
    })
}

/// Returns calls and returns in the order of time. At equal times, calls come first, so that the
/// operations overlap.
pub fn events_by_time<'p>(
    ops: impl Iterator<Item = (usize, &'p Operation)>,
    options: &CheckOptions,
) -> Vec<(Time, OpBoundary, usize)> {
    let mut events = Vec::new();
    for (op_index, op) in ops {
        let call = if options.is_weak(Weakness::NoRealTime) {
            0
        } else {
            op.call
        };
        events.push((call, OpBoundary::Call, op_index));
        events.extend(op.ret.map(|ret| (ret, OpBoundary::Return, op_index)));
    }
    events.sort_unstable();
    events
}

/// Start or end of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpBoundary {
    /// Start of the operation.
    Call,
    /// End of the operation.
    Return,
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{
    OpBoundary as Moment, OpEffect as Kind, PreparedHistory as Prepared, op_violation as broken,
};
