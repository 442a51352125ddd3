//! Grants leases with an id chosen by this member, because the client sent id 0.
//!
//! Invariants:
//! - The client never gets a "lease already exists" error. A chosen id can be in use, because wall
//!   clocks can go back and members may share the upper bits. The grant is then proposed again with
//!   another id.
//! - Ids rise within a run, and the step doubles with each collision, so any range of used ids is
//!   soon skipped. The deadline of the call limits the attempts in any case.

use fated_proto::{etcdserverpb::LeaseGrantRequest, fated::command::command::Body};

use super::Frontend;
use crate::{
    kernel::{ApiError, CallId, Context, Response, WallTime},
    mutant,
    node::{
        mail::{ConsensusInput, Mail, encode_request},
        pending::{Chosen, ResponseRecipient},
    },
    raft::EntryKind,
};

/// Exponent of the largest step over used ids: 2^32 ids, which cover about 4.7 hours.
const STEP_SHIFT_MAX: u32 = 32;

impl Frontend {
    /// Proposes a grant with an id chosen by this member.
    pub(super) fn grant_with_chosen_id(
        &mut self,
        call: CallId,
        ttl: i64,
        cx: &mut Context<'_, Mail>,
    ) {
        let id = self.fresh_lease_id(cx.wall);
        let body = Body::LeaseGrant(LeaseGrantRequest { ttl, id });
        self.propose(call, ResponseRecipient::Client, body, cx);
        if let Some(waiting) = self.pending.get_mut(call) {
            waiting.chosen = Some(Chosen { ttl, taken: 0 });
        }
    }

    /// Proposes a grant again if its chosen id was in use. Returns true if the current result must
    /// not be sent to the client.
    pub(super) fn retry_grant_with_chosen_id(
        &mut self,
        call: CallId,
        result: &Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        if *result != Err(ApiError::LeaseExist) || mutant!("taken-lease-id-told") {
            return false;
        }
        let Some(waiting) = self.pending.get_mut(call) else {
            return false;
        };
        let Some(chosen) = &mut waiting.chosen else {
            return false;
        };
        if self.leaving.is_some() {
            // A removed member proposes nothing. The call fails when the member stops.
            return true;
        }
        let ttl = chosen.ttl;
        self.last_lease_id += 1 << chosen.taken;
        chosen.taken = (chosen.taken + 1).min(STEP_SHIFT_MAX);
        let id = self.fresh_lease_id(cx.wall);
        let request = self.next_request;
        self.next_request = request.next();
        let body = Body::LeaseGrant(LeaseGrantRequest { ttl, id });
        let identity = self.pending.identity(call);
        let data = encode_request(request, self.member, &identity, 0, body);
        self.pending.reassign(call, request, data.len());
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data,
            kind: EntryKind::Normal,
        }));
        true
    }

    /// Returns a lease id that rises with time, as in etcd, because clients sort keys that end in a
    /// lease id. The upper bits separate members, and the lower ones separate the grants of one
    /// millisecond.
    fn fresh_lease_id(&mut self, wall: WallTime) -> i64 {
        let millis = (wall.as_nanos() / 1_000_000) & 0xff_ffff_ffff;
        self.last_lease_id = (millis << 8).max(self.last_lease_id + 1);
        let member = (self.member.get() & 0x7fff) << 48;
        (member | (self.last_lease_id & 0xffff_ffff_ffff))
            .cast_signed()
            .max(1)
    }
}
