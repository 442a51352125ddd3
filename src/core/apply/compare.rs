//! Evaluates the compares of a transaction.
//!
//! Every member must evaluate every compare that decides a branch, so no limit can stop this work.
//! Instead it is bounded by construction: all compares see the same state, and those over ranges
//! or records are evaluated together in one pass over their keys. The pass can take several slices.
//! No record is copied.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use fated_proto::etcdserverpb::{
    Compare, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use crate::{
    backend::Backend,
    kernel::DiskError,
    mvcc::{KeyMeta, KeyRange, StoreReader, bytes_per_key, visits_per_key},
};

/// One side of a comparison: a number or a value. The other part is zero or empty.
type Operand<'a> = (i64, &'a [u8]);

const ZERO: Operand<'static> = (0, b"");

/// Lease and value of a key, once its record is read. Each read verifies the whole record.
type CachedRecord<'a> = Option<(i64, &'a [u8])>;

/// Compared field and relation. `None` stands for a number that the API does not define.
type Relation = (Option<CompareTarget>, Option<CompareResult>);

/// A compare in a form that is ordered by its operand.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Condition<'a> {
    operand: Operand<'a>,
    key: &'a [u8],
    range_end: &'a [u8],
    relation: Relation,
}

/// Role of a key in a condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ConditionEdge {
    /// First key after its range.
    End,
    /// First key of its range.
    Start,
    /// Its only key.
    Single,
}

/// State of the pass between two slices.
#[derive(Debug, Default)]
pub(super) struct CompareProgress {
    /// Lowest key that may not be checked yet.
    next: Vec<u8>,
    /// Whether each compare is violated, in the order of `for_each_compare`.
    violated: Vec<bool>,
    /// Work of the latest slice, as a number of index entries.
    pub visits: usize,
}

/// Evaluates the compares of one transaction, including those of nested ones.
pub(super) struct Compares<'a, B: Backend> {
    reader: StoreReader<'a, B>,
    /// Conditions of the pass that at least one key violates.
    violated: BTreeSet<Condition<'a>>,
    /// Work after which the slice ends, as a number of index entries.
    visits_max: usize,
}

impl<'a, B: Backend> Compares<'a, B> {
    /// Runs a slice of the pass for all branches of a transaction. Returns `None` unless it is the
    /// last one. All slices must see the same state.
    pub fn evaluate(
        reader: StoreReader<'a, B>,
        txn: &'a TxnRequest,
        progress: &mut CompareProgress,
        visits_max: usize,
    ) -> Result<Option<Self>, DiskError> {
        let (mut edges, mut violated) = (Vec::new(), BTreeSet::new());
        let mut known = std::mem::take(&mut progress.violated).into_iter();
        for_each_compare(txn, &mut |compare| {
            let edge = |key, edge| (key, edge, Condition::new(compare));
            match KeyRange::new(&compare.key, &compare.range_end) {
                _ if known.next() == Some(true) => violated.extend([Condition::new(compare)]),
                KeyRange::Span { from, to } if to.is_none_or(|to| from < to) => {
                    edges.push(edge(from, ConditionEdge::Start));
                    edges.extend(to.map(|to| edge(to, ConditionEdge::End)));
                }
                KeyRange::One(key) if reads_record(compare) => {
                    edges.push(edge(key, ConditionEdge::Single));
                }
                KeyRange::Span { .. } | KeyRange::One(_) => {}
            }
        });
        edges.sort_unstable();
        // Each slice sorts the conditions again, which must not take most of its time.
        let visits_max = visits_max.max((edges.len() + violated.len()) * visits_per_key());
        let mut compares = Self {
            reader,
            violated,
            visits_max,
        };
        progress.visits = 0;
        let Some(next) = compares.check_edges(&edges, progress)? else {
            return Ok(Some(compares));
        };
        progress.next = next.to_vec();
        for_each_compare(txn, &mut |compare| {
            let is_violated = compares.violated.contains(&Condition::new(compare));
            progress.violated.push(is_violated);
        });
        Ok(None)
    }

    /// Returns true if every key in the range of the compare satisfies it. A missing key compares
    /// as zeros, except that a comparison with a missing value is always false.
    pub fn holds(&self, compare: &'a Compare) -> bool {
        let condition = Condition::new(compare);
        let (target, _) = condition.relation;
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let mut first = None;
        self.reader.visit(range, |_, meta| {
            first = meta;
            meta.map_or(ControlFlow::Continue(()), |_| ControlFlow::Break(()))
        });
        match (first, range) {
            (None, _) => target != Some(CompareTarget::Value) && condition.accepts(ZERO),
            (Some(meta), KeyRange::One(_)) if !reads_record(compare) => {
                condition.accepts(indexed_field(target, meta))
            }
            (Some(_), _) => !self.violated.contains(&condition),
        }
    }

    /// Checks the keys from `progress.next` on. Returns the key at which the slice has ended.
    fn check_edges(
        &mut self,
        edges: &[(&'a [u8], ConditionEdge, Condition<'a>)],
        progress: &mut CompareProgress,
    ) -> Result<Option<&'a [u8]>, DiskError> {
        let (mut spans, mut singles) = (OpenConditions::new(), OpenConditions::new());
        let (start, visits) = (&progress.next[..], &mut progress.visits);
        for (position, &(key, edge, condition)) in edges.iter().enumerate() {
            let relation = condition.relation;
            match edge {
                ConditionEdge::End => spans.entry(relation).or_default().remove(&condition),
                ConditionEdge::Start => spans.entry(relation).or_default().insert(condition),
                ConditionEdge::Single if key < start => false,
                ConditionEdge::Single => singles.entry(relation).or_default().insert(condition),
            };
            let (from, to) = (key.max(start), edges.get(position + 1).map(|next| next.0));
            if to.is_some_and(|to| to <= from) {
                continue;
            }
            for (range, open) in [
                (KeyRange::One(key), &mut singles),
                (KeyRange::Span { from, to }, &mut spans),
            ] {
                if let Some(next) = self.check_range(range, open, start, visits)? {
                    return Ok(Some(next));
                }
            }
            singles.clear();
        }
        Ok(None)
    }

    /// Moves the open conditions that a key of the range violates to `violated`. Returns the key at
    /// which the slice has ended, which is after its `start`.
    fn check_range(
        &mut self,
        range: KeyRange<'_>,
        open: &mut OpenConditions<'a>,
        start: &[u8],
        visits: &mut usize,
    ) -> Result<Option<&'a [u8]>, DiskError> {
        let (reader, mut outcome) = (&self.reader, Ok(None));
        if open.values().all(BTreeSet::is_empty) {
            return outcome;
        }
        reader.visit(range, |key, meta| {
            if *visits >= self.visits_max && key > start {
                outcome = Ok(Some(key));
                return ControlFlow::Break(());
            }
            let Some(meta) = meta else {
                *visits += 1;
                return ControlFlow::Continue(());
            };
            let (mut flow, mut record) = (ControlFlow::Break(()), None);
            for ((target, _), group) in open.iter_mut().filter(|(_, group)| !group.is_empty()) {
                match field(reader, *target, key, meta, &mut record) {
                    Ok(actual) => {
                        while let Some(condition) = find_violated(group, actual) {
                            group.remove(&condition);
                            self.violated.insert(condition);
                        }
                    }
                    Err(error) => {
                        outcome = Err(error);
                        return ControlFlow::Break(());
                    }
                }
                *visits += 1;
                flow = ControlFlow::Continue(());
            }
            if let Some((_, value)) = record {
                *visits += (1 + (key.len() + value.len()) / bytes_per_key()) * visits_per_key();
            }
            flow
        });
        outcome
    }
}

/// Returns true if the index alone cannot decide a compare.
pub(super) fn reads_record(compare: &Compare) -> bool {
    matches!(
        compare.target(),
        CompareTarget::Value | CompareTarget::Lease
    )
}

/// Conditions that apply to the current key and that all keys so far have satisfied.
type OpenConditions<'a> = BTreeMap<Relation, BTreeSet<Condition<'a>>>;

/// Returns a violated condition among some with the same relation, if there is any. It has the
/// lowest operand, the highest one, or for `NotEqual` the one that equals the field.
fn find_violated<'a>(
    group: &BTreeSet<Condition<'a>>,
    actual: Operand<'a>,
) -> Option<Condition<'a>> {
    let first = group.first()?;
    let probe = Condition {
        operand: actual,
        key: b"",
        range_end: b"",
        relation: first.relation,
    };
    let candidates = match first.relation.1 {
        Some(CompareResult::NotEqual) => [group.range(probe..).next(), None],
        Some(_) | None => [Some(first), group.last()],
    };
    let mut candidates = candidates.into_iter().flatten().copied();
    candidates.find(|condition| !condition.accepts(actual))
}

/// Returns the compared field of a key.
fn field<'a, B: Backend>(
    reader: &StoreReader<'a, B>,
    target: Option<CompareTarget>,
    key: &[u8],
    meta: KeyMeta,
    record: &mut CachedRecord<'a>,
) -> Result<Operand<'a>, DiskError> {
    let mut read = || -> Result<(i64, &'a [u8]), DiskError> {
        if let Some(known) = *record {
            return Ok(known);
        }
        Ok(*record.insert(reader.lease_and_value(key, meta)?))
    };
    Ok(match target {
        Some(CompareTarget::Lease) if meta.has_lease => (read()?.0, b""),
        Some(CompareTarget::Value) => (0, read()?.1),
        Some(_) | None => indexed_field(target, meta),
    })
}

/// Returns a field that needs no record. An unknown target compares as equal, as in etcd.
fn indexed_field(target: Option<CompareTarget>, meta: KeyMeta) -> Operand<'static> {
    match target {
        Some(CompareTarget::Version) => (meta.version, b""),
        Some(CompareTarget::Create) => (meta.create, b""),
        Some(CompareTarget::Mod) => (meta.modified, b""),
        Some(CompareTarget::Lease | CompareTarget::Value) | None => ZERO,
    }
}

impl<'a> Condition<'a> {
    /// Converts a compare. An operand of another kind than the target counts as zero.
    fn new(compare: &'a Compare) -> Self {
        let target = CompareTarget::try_from(compare.target).ok();
        let operand: Operand<'a> = match (target, &compare.target_union) {
            (Some(CompareTarget::Version), Some(TargetUnion::Version(number)))
            | (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
            | (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
            | (Some(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => (*number, b""),
            (Some(CompareTarget::Value), Some(TargetUnion::Value(value))) => (0, value),
            _ => ZERO,
        };
        Self {
            operand,
            key: &compare.key,
            range_end: &compare.range_end,
            relation: (target, CompareResult::try_from(compare.result).ok()),
        }
    }

    /// Returns true if a key with this field satisfies the condition.
    fn accepts(&self, actual: Operand<'_>) -> bool {
        let order = actual.cmp(&self.operand);
        match self.relation.1 {
            Some(CompareResult::Equal) => order == Ordering::Equal,
            Some(CompareResult::NotEqual) => order != Ordering::Equal,
            Some(CompareResult::Greater) => order == Ordering::Greater,
            Some(CompareResult::Less) => order == Ordering::Less,
            // An unknown comparison is true, as in etcd.
            None => true,
        }
    }
}

/// Visits the compares of a transaction and of all transactions nested in it.
pub(super) fn for_each_compare<'a>(txn: &'a TxnRequest, visit: &mut impl FnMut(&'a Compare)) {
    txn.compare.iter().for_each(&mut *visit);
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            for_each_compare(nested, visit);
        }
    }
}
