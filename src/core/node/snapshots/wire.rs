//! Converts the position and configuration of a snapshot to and from a protobuf message.

use fated_proto::fated::peer;

use crate::{
    kernel::{EntryId, LogIndex, Term},
    raft::SnapshotMeta,
};

pub(super) fn meta_to_wire(meta: &SnapshotMeta) -> peer::SnapshotMeta {
    peer::SnapshotMeta {
        term: meta.id.term.get(),
        index: meta.id.index.get(),
        conf_state: Some((&meta.conf_state).into()),
    }
}

pub(super) fn meta_from_wire(meta: &peer::SnapshotMeta) -> Option<SnapshotMeta> {
    Some(SnapshotMeta {
        id: EntryId::new(Term::new(meta.term), LogIndex::new(meta.index)),
        conf_state: meta.conf_state.as_ref()?.into(),
    })
}
