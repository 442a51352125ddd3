//! Evaluates the compares of a transaction.
//!
//! Every member must evaluate every compare that decides a branch, so no limit can stop this work.
//! Instead it is bounded by construction: all compares see the same state, and those over ranges
//! are evaluated together in one pass over their keys. No record is copied.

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
    mvcc::{KeyMeta, KeyRange, StoreReader},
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

/// Evaluates the compares of one transaction, including those of nested ones.
pub(super) struct Compares<'a, B: Backend> {
    reader: StoreReader<'a, B>,
    /// Conditions over ranges that at least one key violates.
    violated: BTreeSet<Condition<'a>>,
    /// Records that compares of single keys have read.
    records: BTreeMap<&'a [u8], CachedRecord<'a>>,
}

impl<'a, B: Backend> Compares<'a, B> {
    /// Evaluates the compares over ranges in all branches of a transaction.
    pub fn new(reader: StoreReader<'a, B>, txn: &'a TxnRequest) -> Result<Self, DiskError> {
        // The keys at which conditions begin (true) and end (false) to apply.
        let mut bounds = Vec::new();
        for_each_compare(txn, &mut |compare| {
            if let KeyRange::Span { from, to } = KeyRange::new(&compare.key, &compare.range_end)
                && to.is_none_or(|to| from < to)
            {
                let condition = Condition::new(compare);
                bounds.push((from, true, condition));
                bounds.extend(to.map(|to| (to, false, condition)));
            }
        });
        bounds.sort_unstable();
        let mut compares = Self {
            reader,
            violated: BTreeSet::new(),
            records: BTreeMap::new(),
        };
        let mut open = OpenConditions::new();
        for (position, &(from, begins, condition)) in bounds.iter().enumerate() {
            let group = open.entry(condition.relation).or_default();
            match begins {
                true => group.insert(condition),
                false => group.remove(&condition),
            };
            let to = bounds.get(position + 1).map(|next| next.0);
            if to != Some(from) {
                compares.check_span(KeyRange::Span { from, to }, &mut open)?;
            }
        }
        Ok(compares)
    }

    /// Returns true if every key in the range of the compare satisfies it. A missing key compares
    /// as zeros, except that a comparison with a missing value is always false.
    pub fn holds(&mut self, compare: &'a Compare) -> Result<bool, DiskError> {
        let condition = Condition::new(compare);
        let (target, _) = condition.relation;
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let mut first = None;
        self.reader.visit(range, |key, meta| {
            first = Some((key, meta));
            ControlFlow::Break(())
        });
        Ok(match (first, range) {
            (None, _) => target != Some(CompareTarget::Value) && condition.accepts(ZERO),
            (Some((key, meta)), KeyRange::One(_)) => condition.accepts(match target {
                Some(CompareTarget::Value | CompareTarget::Lease) => {
                    let record = self.records.entry(condition.key).or_default();
                    field(&self.reader, target, key, meta, record)?
                }
                Some(_) | None => field(&self.reader, target, key, meta, &mut None)?,
            }),
            (Some(_), KeyRange::Span { .. }) => !self.violated.contains(&condition),
        })
    }

    /// Moves the open conditions that a key of the span violates to `violated`.
    fn check_span(
        &mut self,
        span: KeyRange<'_>,
        open: &mut OpenConditions<'a>,
    ) -> Result<(), DiskError> {
        let (reader, mut outcome) = (&self.reader, Ok(()));
        reader.visit(span, |key, meta| {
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
                flow = ControlFlow::Continue(());
            }
            flow
        });
        outcome
    }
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

/// Returns the compared field of a key. An unknown target compares as equal, as in etcd.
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
        Some(CompareTarget::Version) => (meta.version, b""),
        Some(CompareTarget::Create) => (meta.create, b""),
        Some(CompareTarget::Mod) => (meta.modified, b""),
        Some(CompareTarget::Lease) if meta.has_lease => (read()?.0, b""),
        Some(CompareTarget::Value) => (0, read()?.1),
        Some(CompareTarget::Lease) | None => ZERO,
    })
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
