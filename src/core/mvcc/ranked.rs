//! Reads the first few keys of a range in another order than that of the keys.
//!
//! Locks and elections read the oldest or the newest key of a prefix, once for each waiter. The
//! index has the revisions and versions of all keys, so only the returned records are read, and
//! the memory does not depend on the size of the range.

use std::ops::ControlFlow;

use super::{
    key::KeyRange,
    key_index::KeyMeta,
    read::{RangeQuery, RangeResult, ReadError},
    read_many::{self, RecordLookup},
    store::Store,
};
use crate::backend::{Backend, View};

/// Number of candidates that are collected in addition to the limit before they are sorted.
const SPARE_CANDIDATES: usize = 64;

impl Store {
    /// Reads the `query.limit` keys with the lowest ranks, in that order. Keys with equal ranks are
    /// in key order, and keys without a rank are omitted. `rank` is called in key order. `current`
    /// is the revision that a query without a revision sees.
    pub(crate) fn range_ranked<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
        current: i64,
        mut rank: impl FnMut(KeyMeta) -> Option<i64>,
    ) -> Result<RangeResult, ReadError> {
        assert!(query.limit > 0 && !query.count_only);
        let at = self.readable(query.revision, current)?;
        let keep_best = |candidates: &mut Vec<(i64, RecordLookup<'_>)>| {
            candidates.sort_by_key(|(rank, _)| *rank);
            candidates.truncate(query.limit);
        };
        // A key is not among the first unless its rank is below `bound`.
        let (mut candidates, mut bound, mut count) = (Vec::new(), i64::MAX, 0);
        let range = KeyRange::new(query.key, query.range_end);
        self.index.visit(range, at, |key, meta| {
            count += 1;
            if let Some(rank) = rank(meta).filter(|rank| *rank < bound) {
                candidates.push((rank, RecordLookup { key, meta }));
                if candidates.len()
                    == query.limit + crate::bound!("ranked spare_candidates", SPARE_CANDIDATES)
                {
                    keep_best(&mut candidates);
                    bound = candidates[query.limit - 1].0;
                }
            }
            ControlFlow::Continue(())
        });
        keep_best(&mut candidates);
        let lookups: Vec<_> = candidates.into_iter().map(|(_, lookup)| lookup).collect();
        let kvs = match query.keys_only {
            true => read_many::read_keys(view, &lookups)?,
            false => read_many::read(view, &lookups)?,
        };
        Ok(RangeResult {
            kvs,
            count,
            revision: current,
        })
    }
}
