//! Grants leases with an id chosen by this member, because the client sent id 0.
//!
//! Invariants:
//! - The client never gets a "lease already exists" error. A chosen id can be in use, because wall
//!   clocks can go back and members may share the upper bits. The grant is then proposed again with
//!   another id.
//! - Ids rise within a run, and the step doubles with each collision, so any range of used ids is
//!   soon skipped. The deadline of the call limits the attempts in any case.

use fated_proto::{etcdserverpb::LeaseGrantRequest, fated::command::command::Body};

use crate::{
    kernel::{MemberId, WallTime},
    node::{NodeConfig, pending::AutoIdGrant},
};

/// Exponent of the largest step over used ids: 2^32 ids, which cover about 4.7 hours.
const STEP_SHIFT_MAX: u32 = 32;

/// Chooses the ids of leases, and holds the lower limit of their TTL.
#[derive(Debug)]
pub(super) struct LeaseGrants {
    member: MemberId,
    min_ttl_seconds: i64,
    /// Last chosen id, without the bits of the member.
    last_lease_id: u64,
}

impl LeaseGrants {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            member: config.member,
            min_ttl_seconds: config.min_lease_ttl_seconds(),
            last_lease_id: 0,
        }
    }

    pub fn min_ttl_seconds(&self) -> i64 {
        self.min_ttl_seconds
    }

    /// Returns the command that grants a lease with a new id.
    pub fn command(&mut self, ttl: i64, wall: WallTime) -> Body {
        let id = self.next_lease_id(wall);
        Body::LeaseGrant(LeaseGrantRequest { ttl, id })
    }

    /// Returns the command that repeats a grant whose id was in use.
    pub fn retry_command(&mut self, grant: &mut AutoIdGrant, wall: WallTime) -> Body {
        self.last_lease_id += 1 << grant.collisions;
        grant.collisions = (grant.collisions + 1).min(STEP_SHIFT_MAX);
        self.command(grant.ttl, wall)
    }

    /// Returns a lease id that rises with time, as in etcd, because clients sort keys that end in a
    /// lease id. The upper bits separate members, and the lower ones separate the grants of one
    /// millisecond.
    fn next_lease_id(&mut self, wall: WallTime) -> i64 {
        let millis = (wall.as_nanos() / 1_000_000) & 0xff_ffff_ffff;
        self.last_lease_id = (millis << 8).max(self.last_lease_id + 1);
        let member = (self.member.get() & 0x7fff) << 48;
        (member | (self.last_lease_id & 0xffff_ffff_ffff))
            .cast_signed()
            .max(1)
    }
}
