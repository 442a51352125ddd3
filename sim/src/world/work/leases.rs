//! Grants, renews, queries and revokes leases, including expired ones, and attaches keys to them.
//! Clients share the list of known leases, so that several clients use the same lease.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb as rpc;

use super::{
    Job, JobAction, JobContext, ok_response,
    requests::{self, WriteId},
};
use crate::{
    plan::script::{LeaseIdSource, LeaseStep},
    world::operation::CallOutcome,
};

const LEASE_ALREADY_EXPIRED: &str = "work: lease was over when it was to be changed";
/// Number of leases that clients remember. The older a lease, the more likely it has expired.
const KNOWN_MAX: usize = 8;
/// Maximum remaining TTL of a lease whose expiry a client waits for, in nanoseconds.
const EXPIRY_WAIT_NANOS_MAX: u64 = 4_000_000_000;
/// Times for reusing the ID of an expiring lease, in nanoseconds: start of the attempts before the
/// expected expiry, end of the attempts after it, and the interval between them.
const REUSE_LEAD_NANOS: u64 = 20_000_000;
const REUSE_WINDOW_NANOS: u64 = 150_000_000;
const REUSE_INTERVAL_NANOS: u64 = 4_000_000;

/// Leases that clients have used.
///
/// Invariant: an ID with a grant or revocation of unknown outcome is never granted again, and no ID
/// is granted while another grant or revocation of it is pending. Each log entry that grants or
/// revokes a lease can therefore be assigned to one operation.
#[derive(Debug, Default)]
pub(super) struct LeaseRegistry {
    known: Vec<i64>,
    /// Number of pending grants and revocations by lease ID.
    busy: BTreeMap<i64, u32>,
    /// Expected expiry of leases without further renewal.
    expiries: BTreeMap<i64, u64>,
    used: bool,
}

impl LeaseRegistry {
    /// Returns a remembered lease.
    pub(super) fn pick(&self, number: u64) -> Option<i64> {
        let count = self.known.len() as u64;
        (count > 0).then(|| self.known[crate::plan::draw::usize(number % count)])
    }

    pub(super) fn is_used(&self) -> bool {
        self.used
    }

    fn is_busy(&self, id: i64) -> bool {
        self.busy.contains_key(&id)
    }

    fn begin(&mut self, id: i64) {
        self.used = true;
        *self.busy.entry(id).or_default() += 1;
    }

    /// Records the outcome of a grant or revocation.
    fn end(&mut self, id: i64, outcome: &CallOutcome) {
        if matches!(outcome, CallOutcome::Unknown | CallOutcome::Open) {
            self.known.retain(|known| *known != id);
            // The ID stays busy permanently, because the pending request may still take effect.
            return;
        }
        if let Some(open) = self.busy.get_mut(&id) {
            *open -= 1;
            if *open == 0 {
                self.busy.remove(&id);
            }
        }
    }

    /// Records the TTL of a granted or renewed lease.
    fn record_ttl(&mut self, id: i64, now: u64, seconds: i64) {
        self.expiries
            .insert(id, now + seconds.unsigned_abs() * 1_000_000_000);
    }

    /// Returns a lease that expires soon, and the expected time.
    fn expiring(&self, pick: u64, now: u64) -> Option<(i64, u64)> {
        let soon = now..now + EXPIRY_WAIT_NANOS_MAX;
        let known = self.known.iter().filter(|id| !self.is_busy(**id));
        let expiries = known.filter_map(|id| Some((*id, *self.expiries.get(id)?)));
        let expiries: Vec<_> = expiries.filter(|(_, end)| soon.contains(end)).collect();
        let count = expiries.len() as u64;
        (count > 0).then(|| expiries[crate::plan::draw::usize(pick % count)])
    }

    fn add(&mut self, id: i64) {
        if !self.known.contains(&id) {
            self.known.push(id);
        }
        if self.known.len() > KNOWN_MAX {
            self.known.remove(0);
        }
    }
}

/// Creates the job of a step.
pub(super) fn job(step: &LeaseStep) -> Box<dyn Job> {
    if let LeaseStep::Grant {
        ttl,
        naming: LeaseIdSource::Predicted,
    } = step
    {
        return super::collisions::job(*ttl);
    }
    Box::new(LeaseJob {
        step: Some(step.clone()),
        ..LeaseJob::default()
    })
}

#[derive(Default, Debug)]
struct LeaseJob {
    step: Option<LeaseStep>,
    /// Lease with a pending grant or revocation.
    pending_lease: Option<i64>,
    success_counter: Option<&'static str>,
    /// Expiring lease whose ID is to be reused, the end of the attempts, and the TTL of the new
    /// lease in seconds.
    expiring: Option<(i64, u64, i64)>,
    waits: bool,
}

/// Returns a unique lease ID.
pub(super) fn fresh_id(write_id: WriteId) -> i64 {
    let client = i64::try_from(write_id.client).expect("clients are few");
    let serial = i64::try_from(write_id.serial).expect("requests are few");
    (client + 1) * 1_000_000 + serial
}

/// Returns a request to grant a lease.
pub(super) fn grant(id: i64, ttl: i64) -> Request {
    Request::LeaseGrant(rpc::LeaseGrantRequest { ttl, id })
}

/// Returns a request to revoke a lease.
pub(super) fn revoke(id: i64) -> Request {
    Request::LeaseRevoke(rpc::LeaseRevokeRequest { id })
}

/// Returns a request to renew a lease.
pub(super) fn keep_alive(id: i64) -> Request {
    Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id })
}

impl LeaseJob {
    fn grant(&mut self, ttl: i64, naming: LeaseIdSource, context: &mut JobContext<'_>) -> Request {
        let fresh = fresh_id(context.write_id);
        let id = match naming {
            LeaseIdSource::Cluster | LeaseIdSource::Predicted => 0,
            LeaseIdSource::Fresh | LeaseIdSource::Ending { .. } => fresh,
            LeaseIdSource::Again { pick } => {
                let known = context.shared.leases.pick(pick);
                known
                    .filter(|id| !context.shared.leases.is_busy(*id))
                    .unwrap_or(fresh)
            }
        };
        if id != 0 {
            context.shared.leases.begin(id);
            self.pending_lease = Some(id);
        }
        context.counters.hit("work: lease asked for");
        grant(id, ttl)
    }

    /// Returns the request of a step, or a grant if the step needs a lease and none is known.
    fn build_request(&mut self, step: LeaseStep, context: &mut JobContext<'_>) -> Request {
        let known = |context: &JobContext<'_>, pick: u64| context.shared.leases.pick(pick);
        match step {
            LeaseStep::Grant { ttl, naming } => self.grant(ttl, naming, context),
            LeaseStep::KeepAlive { pick } => match known(context, pick) {
                Some(id) => {
                    self.success_counter = Some("work: lease renewed");
                    keep_alive(id)
                }
                None => self.grant(3, LeaseIdSource::Fresh, context),
            },
            LeaseStep::Revoke { pick } => {
                let id = known(context, pick).filter(|id| !context.shared.leases.is_busy(*id));
                match id {
                    Some(id) => {
                        context.shared.leases.begin(id);
                        self.pending_lease = Some(id);
                        self.success_counter = Some("work: lease revoked");
                        revoke(id)
                    }
                    None => self.grant(3, LeaseIdSource::Fresh, context),
                }
            }
            LeaseStep::TimeToLive { pick, keys } => {
                let id = known(context, pick).unwrap_or(7);
                Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id, keys })
            }
            LeaseStep::List => Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
            LeaseStep::Put { key, pick, bytes } => {
                let mut put = requests::put(requests::name(key), context.write_id, bytes);
                put.lease = known(context, pick).unwrap_or(0);
                (put.prev_kv, put.ignore_lease) = (pick & 8 == 0, pick >= 32);
                put.lease *= i64::from(!put.ignore_lease);
                Request::Put(put)
            }
        }
    }
}

impl Job for LeaseJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if let Some((id, until, ttl)) = self.expiring {
            self.waits = !self.waits;
            if self.waits {
                return JobAction::Pause(REUSE_INTERVAL_NANOS);
            }
            // Another client may be using the ID by now.
            if context.now > until || context.shared.leases.is_busy(id) {
                return JobAction::Done;
            }
            context.shared.leases.begin(id);
            self.pending_lease = Some(id);
            return JobAction::Send(grant(id, ttl));
        }
        let Some(step) = self.step.take() else {
            return JobAction::Done;
        };
        if let LeaseStep::Grant {
            ttl,
            naming: LeaseIdSource::Ending { pick },
        } = step
            && let Some((id, end)) = context.shared.leases.expiring(pick, context.now)
        {
            self.expiring = Some((id, end + REUSE_WINDOW_NANOS, ttl));
            return JobAction::Pause(end.saturating_sub(context.now + REUSE_LEAD_NANOS));
        }
        JobAction::Send(self.build_request(step, context))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        if let Some(id) = self.pending_lease {
            context.shared.leases.end(id, outcome);
        }
        if let Some((_, until, _)) = &mut self.expiring
            && *outcome != CallOutcome::Failed(ApiError::LeaseExist)
        {
            // The grant succeeded or its outcome is unknown.
            *until = 0;
            let granted = matches!(outcome, CallOutcome::Ok(_));
            let name = "work: lease granted when the one before had just ended";
            context.counters.add(name, u64::from(granted));
        }
        let leases = &mut context.shared.leases;
        match ok_response(outcome) {
            Some(Response::LeaseGrant(grant)) => {
                leases.add(grant.id);
                leases.record_ttl(grant.id, context.now, grant.ttl);
                context.counters.hit("work: lease granted");
            }
            Some(Response::LeaseTimeToLive(lease)) => context.counters.hit(match lease.ttl {
                -1 => "work: lease seen to be over",
                _ => "work: lease seen alive",
            }),
            Some(Response::LeaseKeepAlive(lease)) if lease.ttl <= 0 => {
                context.counters.hit(LEASE_ALREADY_EXPIRED);
            }
            Some(Response::LeaseKeepAlive(lease)) => {
                leases.record_ttl(lease.id, context.now, lease.ttl);
                context.counters.hit("work: lease renewed");
            }
            Some(_) if let Some(counter) = self.success_counter => context.counters.hit(counter),
            None if matches!(outcome, CallOutcome::Failed(_)) && self.success_counter.is_some() => {
                context.counters.hit(LEASE_ALREADY_EXPIRED);
            }
            _ => {}
        }
    }
}

/// Makes a lease of another job available to all clients.
pub(super) fn share(context: &mut JobContext<'_>, id: i64) {
    context.shared.leases.used = true;
    context.shared.leases.add(id);
}

/// Records that a lease is in use without making it available to other clients.
pub(super) fn mark_leases_used(context: &mut JobContext<'_>) {
    context.shared.leases.used = true;
}
