//! Computes the writer of each revision from the committed log: the expected prefix of its records,
//! and the expected response of a member.

use fated_core::apply::identity_of;
use fated_proto::{
    fated::{
        audit::{RevisionResponse, Writer},
        command::{Command, command::Body},
    },
    mvccpb::event::EventType,
};
use prost::{Message as _, encoding::encode_varint};
use prost_types::Timestamp;

use super::replica::Change;
use crate::check::users::Users;

/// Returns the writer of a command, or `None` if it is not recorded.
pub(super) fn writer_of(command: &Command, body: &Body, users: &Users) -> Option<Writer> {
    let millis = u64::try_from(command.written_at).ok()?;
    (millis > 0).then(|| Writer {
        time: Some(Timestamp {
            seconds: (millis / 1000).cast_signed(),
            nanos: (millis % 1000 * 1_000_000) as i32,
        }),
        user: users.name_of(&identity_of(command)),
        lease_expired: matches!(body, Body::LeaseRevoke(revoke) if revoke.expired),
    })
}

/// Returns the prefix of the records of a revision, which encodes the writer as field 15.
pub(super) fn front(writer: Option<&Writer>) -> Vec<u8> {
    let mut front = Vec::new();
    if let Some(writer) = writer {
        front.push(15 << 3 | 2);
        encode_varint(writer.encoded_len() as u64, &mut front);
        front.extend(writer.encode_to_vec());
    }
    front
}

/// Returns an error message if the response does not match the changes of its revision. `whole`
/// requires that no change is missing because of a compaction.
pub(super) fn fault_of(told: &RevisionResponse, changes: &[Change], whole: bool) -> Option<String> {
    let mut left = changes.iter();
    for change in &told.changes {
        let is_tombstone = change.r#type() == EventType::Delete;
        let same = |it: &Change| it.is_tombstone == is_tombstone && it.key == change.key;
        let Some(known) = left.find(|it| same(it)) else {
            return Some(format!(
                "{change:?} is not in its revision, or out of order"
            ));
        };
        if known.front != front(told.writer.as_ref()) {
            return Some(format!("{:?} did not write it", told.writer));
        }
    }
    let missing = changes.len() - told.changes.len();
    (whole && !told.more && missing > 0).then(|| format!("{missing} changes are missing"))
}
