//! Serves sorted and filtered ranges with a small limit from the index.
//!
//! Invariant: the response equals that of reading, filtering and sorting all records.

use fated_proto::etcdserverpb::{
    RangeRequest, RangeResponse,
    range_request::{SortOrder, SortTarget},
};

use super::{ApplyError, StateMachine, kv, order};
use crate::{
    backend::{Backend, View},
    kernel::reads::KeyMeta,
    mvcc::{RangeResult, ReadBudget, Store, StoreReader},
};

/// Highest limit of a ranked range. Its records are read at once, whatever their size.
const RANKED_RECORDS_MAX: i64 = 16;
/// Number of keys up to which a ranked range outside of a transaction is served in one step. Takes
/// about as long as reading `RANGE_FIRST_KEYS` records.
const RANKED_KEYS_MAX: u64 = 32 * 1024;

/// Returns true if a Range examines all its keys, returns few, and needs no values to select them.
pub(super) fn is_ranked(request: &RangeRequest) -> bool {
    (1..=RANKED_RECORDS_MAX).contains(&request.limit)
        && !request.count_only
        && request.sort_target() != SortTarget::Value
        && (order::has_filters(request) || !order::reads_by_key(request))
}

/// Reads the records of a Range for which [`is_ranked`] is true, and one beyond its limit.
/// `current` is the revision that a request without a revision sees.
fn read_ranked_range<B: Backend>(
    (store, view, current): (&Store, &View<B>, i64),
    request: &RangeRequest,
) -> Result<RangeResult, ApplyError> {
    let (target, descends) = (
        request.sort_target(),
        request.sort_order() == SortOrder::Descend,
    );
    let mut position = 0;
    let rank = |meta: KeyMeta| {
        position += 1;
        let rank = match target {
            SortTarget::Key => position,
            SortTarget::Version => meta.version,
            SortTarget::Create => meta.create,
            SortTarget::Mod => meta.modified,
            SortTarget::Value => unreachable!("the index has no values"),
        };
        let passes = order::passes_filters(request, meta.modified, meta.create);
        passes.then_some(if descends { -rank } else { rank })
    };
    // One extra record shows whether more exist.
    let query = kv::query(request, usize::try_from(request.limit).unwrap_or(0) + 1);
    Ok(store.range_ranked(view, &query, current, rank)?)
}

/// Serves such a Range within a transaction. Returns `None` if the budget is exceeded before.
pub(super) fn serve_within<B: Backend>(
    reader: &StoreReader<'_, B>,
    request: &RangeRequest,
    budget: &mut ReadBudget,
) -> Result<Option<RangeResponse>, ApplyError> {
    let query = kv::query(request, 0);
    reader.add_keys(&query, 1, budget)?;
    if budget.is_exceeded() {
        return Ok(None);
    }
    let result = read_ranked_range((reader.store, reader.view, reader.current), request)?;
    reader.add_records(&query, &result.kvs, budget)?;
    Ok(Some(kv::build_range_response(request, result)))
}

impl<B: Backend> StateMachine<B> {
    /// Serves a Range of the current revision from the index, if that takes little work. Returns
    /// `None` for any other Range.
    pub(crate) fn ranked_range(
        &self,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, ApplyError>> {
        let (store, current) = (&self.store, self.store.revision());
        let is_cheap = request.revision <= 0
            && is_ranked(request)
            && store.count_at(&request.key, &request.range_end, current)
                <= crate::bound!("ranked keys_max", RANKED_KEYS_MAX);
        let result = is_cheap.then(|| read_ranked_range((store, &self.view, current), request))?;
        Some(result.map(|result| kv::build_range_response(request, result)))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{backend::Memory, kernel::Entropy};

    /// Goal: the response equals that of sorting all records, and holds no memory for the others.
    /// Method: random requests over keys with equal revisions and versions, leases and tombstones.
    #[test]
    fn ranked_ranges_equal_sorted_ranges() {
        let mut entropy = Entropy::from_seed(3);
        let mut draw = |below: u64| entropy.below(below).cast_signed();
        let mut view = View::new(Memory::default()).unwrap();
        let mut store = Store::load(&view).unwrap();
        for _ in 0..60 {
            let mut txn = store.write(&mut view);
            let first = draw(300);
            for number in first..first + 8 {
                let key = Bytes::from(format!("k{number:03}"));
                match draw(10) {
                    0 => drop(txn.delete_range(&key, b"")),
                    lease => txn.put(key.clone(), key, lease % 2),
                }
            }
            drop(txn.finish());
        }
        let mut ranked = 0;
        for _ in 0..600 {
            let mut bound = || if draw(4) == 0 { draw(60) } else { 0 };
            let request = RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                revision: bound(),
                min_create_revision: bound(),
                max_create_revision: bound(),
                min_mod_revision: bound(),
                max_mod_revision: bound(),
                limit: draw(18),
                sort_order: i32::try_from(draw(3)).unwrap(),
                sort_target: i32::try_from(draw(5)).unwrap(),
                keys_only: draw(2) == 0,
                ..RangeRequest::default()
            };
            if !is_ranked(&request) {
                continue;
            }
            let all = store.range(&view, &kv::query(&request, 0)).unwrap();
            let found = read_ranked_range((&store, &view, store.revision()), &request).unwrap();
            let found = kv::build_range_response(&request, found);
            assert_eq!(
                found,
                kv::build_range_response(&request, all),
                "{request:?}"
            );
            assert!(found.kvs.capacity() <= 32);
            ranked += 1;
        }
        assert!(ranked > 300, "{ranked}");
    }
}
