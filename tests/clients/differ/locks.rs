//! Generates Lock and Election calls.
//!
//! Every call uses a lease granted by the episode, because a lease created by the server would
//! expire. A call that waits for another holder ends at its deadline.

use bytes::Bytes;
use fated::pb::{
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};

use crate::{ask::ApiRequest, world::GeneratorState};

/// Returns the next Lock or Election call.
pub fn next(world: &mut GeneratorState) -> ApiRequest {
    let name = Bytes::from_static(world.random.choose(&[b"l1", b"l2", b"a/", b""]));
    match world.random.below(12) {
        0 | 1 => ApiRequest::Lock(LockRequest {
            name,
            lease: nonzero_lease(world),
        }),
        2 | 3 => {
            let locks = world.locks.clone();
            let key = match locks.is_empty() || world.random.one_in(5) {
                true => world.key(),
                false => world.random.choose(&locks),
            };
            ApiRequest::Unlock(UnlockRequest { key })
        }
        4 | 5 => ApiRequest::Campaign(CampaignRequest {
            name,
            lease: nonzero_lease(world),
            value: world.value(),
        }),
        6 | 7 => ApiRequest::Proclaim(ProclaimRequest {
            leader: leader(world),
            value: world.value(),
        }),
        8 => ApiRequest::Leader(LeaderRequest { name }),
        9 => ApiRequest::Observe(LeaderRequest { name }),
        _ => ApiRequest::Resign(ResignRequest {
            leader: leader(world),
        }),
    }
}

/// Returns a nonzero lease id, which may not exist.
fn nonzero_lease(world: &mut GeneratorState) -> i64 {
    match world.lease() {
        0 => 4711,
        lease => lease,
    }
}

fn leader(world: &mut GeneratorState) -> Option<LeaderKey> {
    let leaders = world.leaders.clone();
    match world.random.below(8) {
        0 => None,
        1 => Some(LeaderKey {
            name: world.key(),
            key: world.key(),
            rev: world.any_revision(),
            // With lease 0 the server would create one.
            lease: nonzero_lease(world),
        }),
        _ if leaders.is_empty() => None,
        _ => Some(world.random.choose(&leaders)),
    }
}
