//! Records the author of each revision, taken from the header of the command.

use fated_proto::fated::{
    audit::{RevisionRequest, RevisionResponse, Writer},
    command::{Command, command::Body},
};
use prost_types::Timestamp;

use super::{ApplyError, StateMachine, identity::identity_of, kv::header};
use crate::{backend::Backend, kernel::Identity};

/// Maximum length of the stored name in bytes. Each record of a revision has a copy of it, and
/// neither the quota nor the size of a step limits those of a deletion.
const WRITER_NAME_BYTES_MAX: usize = 256;

impl<B: Backend> StateMachine<B> {
    /// Returns the author of a revision and the keys that it changed.
    pub fn written(&self, request: &RevisionRequest) -> Result<RevisionResponse, ApplyError> {
        let found = self.store.written(&self.view, request.revision)?;
        Ok(RevisionResponse {
            header: header(self.store.revision()),
            ..found
        })
    }

    /// Sets the author for the revisions of this command.
    pub(super) fn record_writer(&mut self, command: &Command, body: &Body) {
        let writer = (command.written_at != 0).then(|| Writer {
            time: Some(to_timestamp(command.written_at)),
            user: self.writer_name(&identity_of(command)),
            lease_expired: matches!(body, Body::LeaseRevoke(revoke) if revoke.expired),
        });
        self.store.written_by(writer.as_ref());
    }

    fn writer_name(&self, identity: &Identity) -> String {
        let name = match identity {
            Identity::Anonymous | Identity::Forged | Identity::Member => "",
            Identity::Token(token) => self.auth.holder(token).unwrap_or_default(),
            Identity::Signed { user, .. } | Identity::Certificate(user) => user,
        };
        name[..name.floor_char_boundary(WRITER_NAME_BYTES_MAX)].to_owned()
    }
}

fn to_timestamp(millis: i64) -> Timestamp {
    let nanos = millis.rem_euclid(1000) * 1_000_000;
    Timestamp {
        seconds: millis.div_euclid(1000),
        nanos: i32::try_from(nanos).expect("less than a second"),
    }
}
