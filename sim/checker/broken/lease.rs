//! Wrong histories of leases: expiry at the wrong time, and incorrect responses.

use super::TrialCase;
use super::recording::*;
use crate::history::*;
use crate::{Guarantee, Weakness};

pub(super) fn lease_cases() -> Vec<TrialCase<Recording>> {
    use Guarantee::*;
    fn keep_alive(id: i64) -> Request {
        Request::LeaseKeepAlive(LeaseRequest { id })
    }
    fn set_ttl(op: &mut Operation, ttl: i64) {
        match reply(op) {
            Reply::LeaseKeepAlive(reply) => reply.ttl = ttl,
            Reply::LeaseTimeToLive(reply) => reply.granted_ttl = ttl,
            other => panic!("no ttl: {other:?}"),
        }
    }
    vec![
        (
            "the log shows that a lease expires early",
            |recording| {
                recording.time += SECOND;
                recording.expire(7);
            },
            LeaseEarly,
            &[Weakness::NoLeaseEarly],
        ),
        (
            "a client observes that a lease expires early",
            |recording| {
                recording.time += SECOND;
                recording.expire(7);
                recording.execute(get("l"));
                recording.history.commits.clear();
            },
            LeaseEarly,
            &[Weakness::NoLeaseEarly],
        ),
        (
            "a renewal is lost",
            |recording| {
                recording.time += 4 * SECOND;
                recording.execute(keep_alive(7));
                recording.time += 2 * SECOND;
                recording.expire(7);
            },
            LeaseEarly,
            &[Weakness::NoLeaseEarly],
        ),
        (
            "a lease expires late",
            |recording| {
                recording.time += 7 * SECOND;
                recording.execute(get("l"));
            },
            LeaseLate,
            &[Weakness::NoLeaseLate],
        ),
        (
            "a client observes that a lease expires late",
            |recording| {
                recording.time += 7 * SECOND;
                recording.execute(put("c", "c8"));
                recording.execute(get("l"));
                recording.history.commits.clear();
            },
            LeaseLate,
            &[Weakness::NoLeaseLate],
        ),
        (
            "an expired lease is renewed",
            |recording| {
                recording.execute(Request::LeaseRevoke(LeaseRequest { id: 7 }));
                let at = recording.execute(keep_alive(7));
                set_ttl(&mut recording.history.ops[at], 5);
                recording.history.commits.clear();
            },
            LeaseAnswer,
            &[Weakness::NoLeaseAnswer],
        ),
        (
            "an active lease is reported as expired",
            |recording| {
                let at = recording.execute(keep_alive(7));
                set_ttl(&mut recording.history.ops[at], 0);
                recording.execute(put("c", "c8"));
                recording.history.commits.clear();
            },
            LeaseAnswer,
            &[Weakness::NoLeaseAnswer],
        ),
        (
            "a lease response has the wrong id",
            |recording| {
                let at = recording.execute(keep_alive(7));
                let reply = reply(&mut recording.history.ops[at]);
                *reply = Reply::LeaseKeepAlive(LeaseReply { id: 8, ttl: 5 });
                recording.history.commits.clear();
            },
            LeaseAnswer,
            &[Weakness::NoLeaseAnswer],
        ),
        (
            "a lease has a TTL that was not granted",
            |recording| {
                let at = recording.execute(Request::LeaseTimeToLive(LeaseTimeToLiveRequest {
                    id: 7,
                    keys: true,
                }));
                set_ttl(&mut recording.history.ops[at], 6);
                recording.history.commits.clear();
            },
            LeaseAnswer,
            &[Weakness::NoLeaseAnswer],
        ),
        (
            "a lease is listed that was never granted",
            |recording| {
                let at = recording.execute(Request::LeaseLeases);
                let reply = reply(&mut recording.history.ops[at]);
                *reply = Reply::LeaseLeases(LeaseLeasesReply { leases: vec![7, 8] });
                recording.history.commits.clear();
            },
            LeaseAnswer,
            &[Weakness::NoLeaseAnswer],
        ),
    ]
}
