//! Adds the effects of each entry to the running state hash.

use fated_proto::mvccpb::{Event, KeyValue};

use super::{AppliedEntry, StateMachine, cluster};
use crate::{
    backend::Backend,
    kernel::{ApiError, Digest, EntryId},
};

/// State hash with the position, the result and the first events of an entry.
pub(super) struct EntryHash {
    hash: Digest,
    /// Revision of the last event, or zero.
    revision: i64,
}

impl EntryHash {
    /// Continues the hash of the earlier entries.
    pub fn new(mut hash: Digest, id: EntryId, error: Option<ApiError>) -> Self {
        hash.number(id.term.get());
        hash.number(id.index.get());
        hash.number(error.map_or(0, |error| u64::from(error.number())));
        Self { hash, revision: 0 }
    }

    /// Adds events. The first ones may continue the last revision.
    pub fn add(&mut self, revisions: &[(i64, Vec<Event>)]) {
        for (revision, events) in revisions {
            if std::mem::replace(&mut self.revision, *revision) != *revision {
                self.hash.number(revision.cast_unsigned());
            }
            (events.iter()).for_each(|event| fold_event(&mut self.hash, event));
        }
    }
}

impl<B: Backend> StateMachine<B> {
    /// Completes the hash of an entry with its last events and its other effects.
    pub(super) fn fold(&mut self, mut begun: EntryHash, applied: &AppliedEntry) {
        begun.add(&applied.revisions);
        self.hash = begun.hash;
        let hash = &mut self.hash;
        if !applied.notices.is_empty() {
            hash.number(self.store.compact_revision().cast_unsigned());
            self.hashed_bytes = cluster::fold(hash, &self.cluster);
            hash.number(self.alarms.fingerprint());
        }
        if let Some(written) = self.auth.take_written() {
            hash.number(written);
        }
    }
}

fn fold_event(hash: &mut Digest, event: &Event) {
    hash.number(u64::from(event.r#type.cast_unsigned()));
    if let Some(kv) = &event.kv {
        let KeyValue {
            key,
            create_revision,
            mod_revision,
            version,
            value,
            lease,
        } = kv;
        hash.bytes(key);
        hash.bytes(value);
        for number in [create_revision, mod_revision, version, lease] {
            hash.number(number.cast_unsigned());
        }
    }
}
