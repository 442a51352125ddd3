//! Counts of keys by prefix, for the inspect API.

use fated_proto::fated::inspect::{PrefixCount, PrefixesRequest, PrefixesResponse};

use super::{ApplyError, StateMachine, kv::header};
use crate::{backend::Backend, kernel::ApiError, mvcc::PrefixQuery};

const DELIMITER: &[u8] = b"/";
/// Maximum length of a delimiter, which is compared at each position of a key.
const DELIMITER_BYTES_MAX: usize = 256;
/// Maximum number of keys counted in one step. A step blocks other work for a fraction of a
/// millisecond.
const KEYS_PER_SLICE: usize = 2000;

impl<B: Backend> StateMachine<B> {
    /// Counts keys by prefix, up to `KEYS_PER_SLICE` for each call.
    pub fn prefixes(&self, request: &PrefixesRequest) -> Result<PrefixesResponse, ApplyError> {
        if request.delimiter.len() > DELIMITER_BYTES_MAX {
            return Err(ApiError::RequestTooLarge.into());
        }
        let delimiter = match request.delimiter.is_empty() {
            true => DELIMITER,
            false => &request.delimiter,
        };
        let query = PrefixQuery {
            prefix: &request.prefix,
            delimiter,
            from: &request.from,
            keys_max: crate::bound!("prefixes keys", KEYS_PER_SLICE),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Memory;

    /// Goal: a delimiter whose search in a long key would block the member is rejected.
    #[test]
    fn a_long_delimiter_is_rejected() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let request = |bytes: usize| PrefixesRequest {
            delimiter: vec![b'a'; bytes].into(),
            ..PrefixesRequest::default()
        };
        assert!(machine.prefixes(&request(DELIMITER_BYTES_MAX)).is_ok());
        assert!(machine.prefixes(&request(DELIMITER_BYTES_MAX + 1)).is_err());
    }
}
