//! Takes the lease ids that a member is about to generate, and then lets it generate one.
//!
//! A generated id contains the member's wall time in milliseconds above its lowest byte. One
//! generated id therefore shows which ids the member generates a little later.

use fated_core::kernel::Response;

use super::{Job, JobAction, JobContext, leases, ok_response};
use crate::world::operation::CallOutcome;

/// Number of consecutive milliseconds whose first id is taken.
const TAKEN: i64 = 8;
/// Time between the first generated id and the middle of the taken ones, in milliseconds.
const LEAD_MS: i64 = 700;

/// Creates the job, whose leases have a TTL of `ttl` seconds.
pub(super) fn job(ttl: i64) -> Box<dyn Job> {
    Box::new(CollisionJob {
        ttl,
        first: None,
        steps: 0,
    })
}

#[derive(Debug)]
struct CollisionJob {
    ttl: i64,
    /// First generated id, and the time at which its request was sent.
    first: Option<(i64, u64)>,
    steps: i64,
}

/// Returns the first id of the millisecond that is `ms` after that of `id`.
fn later_id(id: i64, ms: i64) -> i64 {
    ((id >> 8) + ms) << 8
}

impl Job for CollisionJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        leases::mark_leases_used(context);
        self.steps += 1;
        let id = match (self.steps - 2, self.first) {
            (-1, _) => 0,
            (taken @ 0..TAKEN, Some((id, _))) => later_id(id, LEAD_MS - TAKEN / 2 + taken),
            (TAKEN, Some((_, sent_at))) => {
                let due = sent_at + LEAD_MS.cast_unsigned() * 1_000_000;
                return JobAction::Pause(due.saturating_sub(context.now));
            }
            (step, Some(_)) if step == TAKEN + 1 => 0,
            (_, _) => return JobAction::Done,
        };
        JobAction::Send(leases::grant(id, self.ttl))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let Some(Response::LeaseGrant(grant)) = ok_response(outcome) else {
            // After a failure, the client may be connected to another member.
            self.first = None;
            return;
        };
        let (first, _) = *self.first.get_or_insert((grant.id, context.sent_at));
        let taken = later_id(first, LEAD_MS - TAKEN / 2)..later_id(first, LEAD_MS + TAKEN);
        let has_collided = self.steps == TAKEN + 3 && taken.contains(&grant.id);
        let name = "untidy: lease id generated among those that a client took";
        context.counters.add(name, u64::from(has_collided));
    }
}
