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

use super::replica::ReplicaChange;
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
pub(super) fn writer_prefix(writer: Option<&Writer>) -> Vec<u8> {
    let mut writer_prefix = Vec::new();
    if let Some(writer) = writer {
        writer_prefix.push(15 << 3 | 2);
        encode_varint(writer.encoded_len() as u64, &mut writer_prefix);
        writer_prefix.extend(writer.encode_to_vec());
    }
    writer_prefix
}

/// Returns an error message if the response does not match the changes of its revision.
/// `is_complete` requires that no change is missing because of a compaction.
pub(super) fn revision_mismatch(
    response: &RevisionResponse,
    changes: &[ReplicaChange],
    is_complete: bool,
) -> Option<String> {
    let mut left = changes.iter();
    for change in &response.changes {
        let is_tombstone = change.r#type() == EventType::Delete;
        let same = |message: &ReplicaChange| {
            message.is_tombstone == is_tombstone && message.key == change.key
        };
        let Some(known) = left.find(|message| same(message)) else {
            return Some(format!(
                "{change:?} is not in its revision, or out of order"
            ));
        };
        if known.writer_prefix != writer_prefix(response.writer.as_ref()) {
            return Some(format!("{:?} did not write it", response.writer));
        }
    }
    let missing = changes.len() - response.changes.len();
    (is_complete && !response.more && missing > 0).then(|| format!("{missing} changes are missing"))
}
