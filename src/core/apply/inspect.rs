//! Counts of keys by prefix, for the inspect API.

use fated_proto::fated::inspect::{PrefixCount, PrefixesRequest, PrefixesResponse};

use super::{ApplyError, StateMachine, kv::header};
use crate::{backend::Backend, mvcc::PrefixQuery};

const DELIMITER: &[u8] = b"/";
/// Maximum number of keys counted in one step. A step blocks other work for a fraction of a
/// millisecond.
const KEYS_PER_SLICE: usize = 2000;

impl<B: Backend> StateMachine<B> {
    /// Counts keys by prefix, up to `KEYS_PER_SLICE` for each call.
    pub fn prefixes(&self, request: &PrefixesRequest) -> Result<PrefixesResponse, ApplyError> {
        let delimiter = match request.delimiter.is_empty() {
            true => DELIMITER,
            false => &request.delimiter,
        };
        let query = PrefixQuery {
            prefix: &request.prefix,
            delimiter,
            from: &request.from,
            keys_max: KEYS_PER_SLICE,
        };
        let (counts, next) = self.store.count_by_prefix(&self.view, query)?;
        let prefix_counts = counts.into_iter().map(|count| PrefixCount {
            prefix: count.prefix,
            keys: count.keys,
            writes: count.writes,
            sampled_keys: count.sampled_keys,
            sampled_bytes: count.sampled_bytes,
        });
        Ok(PrefixesResponse {
            header: header(self.store.revision()),
            prefixes: prefix_counts.collect(),
            next,
        })
    }
}
