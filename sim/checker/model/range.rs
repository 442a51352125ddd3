//! Range reads: selection of keys, filters, sorting and limits.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use super::{Archive, Model};
use crate::history::*;

/// Range of keys with the semantics of etcd's `key` and `range_end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    first: Text,
    /// End of the range. `None` for a single key.
    end: Option<RangeEnd>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RangeEnd {
    Before(Text),
    Open,
}

impl KeyRange {
    /// Creates a range. An empty `range_end` selects one key, and a single zero byte selects all
    /// keys from `key` on.
    pub fn new(key: &Text, range_end: &Text) -> KeyRange {
        let end = match range_end.bytes() {
            [] => None,
            [0] => Some(RangeEnd::Open),
            _ => Some(RangeEnd::Before(range_end.clone())),
        };
        KeyRange {
            first: key.clone(),
            end,
        }
    }

    /// Returns true if the range contains the key.
    pub fn has(&self, key: &Text) -> bool {
        match &self.end {
            None => *key == self.first,
            Some(RangeEnd::Open) => *key >= self.first,
            Some(RangeEnd::Before(end)) => *key >= self.first && key < end,
        }
    }

    /// Returns the entries of a map within the range, in order.
    pub fn of<'m, V>(
        &self,
        map: &'m BTreeMap<Text, V>,
    ) -> impl Iterator<Item = (&'m Text, &'m V)> + use<'m, V> {
        let first = Bound::Included(self.first.clone());
        let last = match &self.end {
            None => Bound::Included(self.first.clone()),
            Some(RangeEnd::Open) => Bound::Unbounded,
            Some(RangeEnd::Before(end)) if *end > self.first => Bound::Excluded(end.clone()),
            // An end at or before the start is an empty range.
            Some(RangeEnd::Before(_)) => Bound::Excluded(self.first.clone()),
        };
        map.range((first, last))
    }
}

impl Model {
    /// Executes a range request. The caller has checked that its revision can be read.
    pub(super) fn range(&mut self, request: &RangeRequest) -> RangeReply {
        let range = KeyRange::new(&request.key, &request.range_end);
        let found: Vec<KeyValue> = if request.revision <= 0 {
            range.of(&self.kvs).map(|(_, kv)| kv.clone()).collect()
        } else if request.revision == self.revision {
            self.pairs_before_txn(&range)
        } else {
            let archive = self.archive.as_ref();
            archive.map_or(Vec::new(), |archive| {
                archive.range_at(&range, request.revision)
            })
        };
        if request.sort_target != SortTarget::Key && !request.count_only {
            let unlimited = RangeRequest {
                limit: 0,
                keys_only: false,
                ..request.clone()
            };
            let considered = scanned_pairs(found.clone(), request);
            self.sorted.push(answer_range(considered, &unlimited).kvs);
        }
        answer_range(found, request)
    }

    /// Returns the pairs of a range without the changes of the current transaction. A read at an
    /// explicit revision does not include them.
    fn pairs_before_txn(&self, range: &KeyRange) -> Vec<KeyValue> {
        let now = range.of(&self.kvs);
        let mut kvs: BTreeMap<Text, KeyValue> =
            now.map(|(k, kv)| (k.clone(), kv.clone())).collect();
        for event in self
            .events
            .iter()
            .rev()
            .filter(|event| range.has(&event.kv.key))
        {
            match &event.prev_kv {
                Some(before) => kvs.insert(event.kv.key.clone(), before.clone()),
                None => kvs.remove(&event.kv.key),
            };
        }
        kvs.into_values().collect()
    }
}

/// Returns true if the reply matches the state of the archive at a revision.
pub fn reply_matches_revision(
    archive: &Archive,
    request: &RangeRequest,
    revision: i64,
    observed: &RangeReply,
) -> bool {
    let range = KeyRange::new(&request.key, &request.range_end);
    let found = archive.range_at(&range, revision);
    let unlimited = RangeRequest {
        limit: 0,
        keys_only: false,
        ..request.clone()
    };
    let allowed = answer_range(scanned_pairs(found.clone(), request), &unlimited).kvs;
    let model = answer_range(found, request);
    (model.more, model.count) == (observed.more, observed.count)
        && pairs_agree(request, &model.kvs, &observed.kvs, &allowed)
}

/// Returns the reply to a range request. `kvs` has all pairs of the range, sorted by key.
pub(super) fn answer_range(mut kvs: Vec<KeyValue>, request: &RangeRequest) -> RangeReply {
    let count = kvs.len() as i64;
    if request.count_only {
        return RangeReply {
            count,
            ..RangeReply::default()
        };
    }
    kvs = scanned_pairs(kvs, request);
    kvs.retain(|kv| matches_filters(kv, request));
    kvs.sort_by(|a, b| compare_by_sort_target(a, b, request));
    let mut more = false;
    if request.limit > 0 && kvs.len() as i64 > request.limit {
        kvs.truncate(request.limit as usize);
        more = true;
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value = Text::default();
        }
    }
    RangeReply { kvs, more, count }
}

/// Returns the pairs that etcd reads before it sorts. With a limit and without a sort order or
/// filters, etcd reads at most one pair more than the limit, even if a sort target is set.
fn scanned_pairs(mut kvs: Vec<KeyValue>, request: &RangeRequest) -> Vec<KeyValue> {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let has_filters = filters.iter().any(|revision| *revision != 0);
    if request.limit > 0 && request.sort_order == SortOrder::None && !has_filters {
        let most = usize::try_from(request.limit).unwrap_or(usize::MAX);
        kvs.truncate(most.saturating_add(1));
    }
    kvs
}

fn matches_filters(kv: &KeyValue, request: &RangeRequest) -> bool {
    let within = |revision: i64, min: i64, max: i64| {
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    within(
        kv.mod_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        kv.create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

fn compare_by_sort_target(a: &KeyValue, b: &KeyValue, request: &RangeRequest) -> Ordering {
    let ascending = match request.sort_target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match request.sort_order {
        // With a sort target but no order, etcd sorts in ascending order.
        SortOrder::None | SortOrder::Ascend => ascending,
        SortOrder::Descend => ascending.reverse(),
    }
}

/// Returns true if two lists of pairs are equivalent replies. etcd does not specify the order of
/// pairs with equal sort fields, nor which of them remain if a limit applies. `allowed` has all
/// pairs that may be in the reply, in sorted order. etcd 3.7 omits leases with `keys_only`.
pub(super) fn pairs_agree(
    request: &RangeRequest,
    model: &[KeyValue],
    observed: &[KeyValue],
    allowed: &[KeyValue],
) -> bool {
    let fields = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
    let shows = |full: &KeyValue, kv: &KeyValue| match request.keys_only {
        true if !kv.value.is_empty() || ![0, full.lease].contains(&kv.lease) => false,
        true => full.key == kv.key && fields(full) == fields(kv),
        false => full == kv,
    };
    let is_equal = model.iter().zip(observed).all(|(full, kv)| shows(full, kv));
    if is_equal || request.sort_target == SortTarget::Key || model.len() != observed.len() {
        return is_equal && model.len() == observed.len();
    }
    let mut chosen: Vec<&KeyValue> = Vec::new();
    for kv in observed {
        let Some(full) = allowed.iter().find(|full| shows(full, kv)) else {
            return false;
        };
        if chosen.iter().any(|other| other.key == kv.key) {
            return false;
        }
        chosen.push(full);
    }
    // At each position, the sort fields must be equal.
    let mut pairs = allowed.iter().zip(chosen);
    pairs.all(|(a, b)| compare_by_sort_target(a, b, request) == Ordering::Equal)
}
