//! The state record, which is updated in the transaction of each commit.
//!
//! The internal database has one record with the key `state`:
//!
//! ```text
//! version u32 | term u64 | index u64 | state hash u64 | surplus u64 | filled u64 | crc32 u32
//! ```
//!
//! Numbers are big-endian. `surplus` is the number of records minus the number of LMDB entries in
//! the buckets, because one entry can contain several long keys (see `longkey`). `filled` is the
//! number of bytes that the entries of the buckets occupy in leaf pages. It exists from version 2
//! on. A store of version 1 keeps its version until it is defragmented.

use bytes::BufMut;
use fated_core::kernel::{EntryId, LogIndex, Term};

const STATE_VERSION: u32 = 2;
const STATE_BYTES: usize = 48;
/// Version without `filled`.
const STATE_VERSION_UNFILLED: u32 = 1;
const STATE_BYTES_UNFILLED: usize = 40;
/// The content of the state record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateRecord {
    pub consistent: EntryId,
    pub state_hash: u64,
    pub surplus: u64,
    pub filled: Option<u64>,
}

impl Default for StateRecord {
    fn default() -> Self {
        Self {
            consistent: EntryId::default(),
            state_hash: 0,
            surplus: 0,
            filled: Some(0),
        }
    }
}

/// Changes of `StateRecord::surplus` and `StateRecord::filled` by writes to a table.
#[derive(Clone, Copy, Default, Debug)]
pub struct CounterDelta {
    pub surplus: i64,
    pub filled: i64,
}

impl StateRecord {
    /// Returns the state after a change, or `None` if a counter would overflow.
    pub fn changed(self, change: CounterDelta) -> Option<Self> {
        let filled = match self.filled {
            Some(filled) => Some(filled.checked_add_signed(change.filled)?),
            None => None,
        };
        Some(Self {
            surplus: self.surplus.checked_add_signed(change.surplus)?,
            filled,
            ..self
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut record = Vec::with_capacity(STATE_BYTES);
        record.put_u32(match self.filled {
            Some(_) => STATE_VERSION,
            None => STATE_VERSION_UNFILLED,
        });
        record.put_u64(self.consistent.term.get());
        record.put_u64(self.consistent.index.get());
        record.put_u64(self.state_hash);
        record.put_u64(self.surplus);
        if let Some(filled) = self.filled {
            record.put_u64(filled);
        }
        record.put_u32(crc32fast::hash(&record));
        record
    }

    pub fn decode(record: &[u8]) -> Option<Self> {
        let (body, crc) = record.split_last_chunk::<4>()?;
        let (version, body_rest) = body.split_first_chunk::<4>()?;
        let is_filled = match (u32::from_be_bytes(*version), record.len()) {
            (STATE_VERSION, STATE_BYTES) => true,
            (STATE_VERSION_UNFILLED, STATE_BYTES_UNFILLED) => false,
            _ => return None,
        };
        if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
            return None;
        }
        let mut words = body_rest
            .chunks_exact(8)
            .map(|word| u64::from_be_bytes(word.try_into().expect("chunks of eight")));
        let (term, index) = (Term::new(words.next()?), LogIndex::new(words.next()?));
        Some(Self {
            consistent: EntryId::new(term, index),
            state_hash: words.next()?,
            surplus: words.next()?,
            filled: words.next().filter(|_| is_filled),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(filled: Option<u64>) -> StateRecord {
        StateRecord {
            consistent: EntryId::new(Term::new(3), LogIndex::new(77)),
            state_hash: 0xABCD_EF01_2345_6789,
            surplus: 12,
            filled,
        }
    }

    /// Goal: records of both versions are read and keep their version, and damaged ones are
    /// rejected.
    #[test]
    fn state_records_of_both_versions_decode() {
        for (state, bytes, version) in [
            (state(Some(4711)), STATE_BYTES, 2),
            (state(None), STATE_BYTES_UNFILLED, 1),
        ] {
            let record = state.encode();
            assert_eq!((record.len(), record[3]), (bytes, version));
            assert_eq!(StateRecord::decode(&record), Some(state));
            for at in 0..record.len() {
                let mut corrupted = record.clone();
                corrupted[at] ^= 0x10;
                assert_eq!(StateRecord::decode(&corrupted), None, "corrupted at {at}");
                assert_eq!(StateRecord::decode(&record[..at]), None, "cut at {at}");
            }
        }
    }
}
