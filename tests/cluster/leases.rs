//! Leases in a cluster: renewal through any member, and expiry that is never early.

use std::time::{Duration, Instant};

use crate::support::{Client, Cluster, eventually};

/// A lease with the key `leased` that a test keeps alive.
pub struct RenewedLease {
    id: i64,
    ttl: Duration,
    /// Time at which the response to the grant arrived.
    granted_at: Instant,
    /// Time at which the last successful grant or renewal was sent.
    sent_at: Instant,
}

impl RenewedLease {
    /// Grants the lease and attaches the key.
    pub fn grant(client: &Client, ttl: i64) -> Self {
        let sent_at = Instant::now();
        let lease = client.put_with_new_lease("leased", ttl);
        Self {
            id: lease.id,
            ttl: Duration::from_secs(lease.ttl.cast_unsigned()),
            granted_at: Instant::now(),
            sent_at,
        }
    }

    /// Renews the lease through `client`. On a busy machine the renewal can come too late, and
    /// `granter` then grants a replacement.
    pub fn renew(&mut self, client: &Client, granter: &Client) {
        let sent_at = Instant::now();
        let ttl = eventually("a renewal", || client.keep_alive(self.id).ok()).ttl;
        if ttl == 0 {
            self.assert_is_due();
            *self = Self::grant(granter, self.ttl.as_secs().cast_signed());
        } else {
            assert_eq!(ttl.cast_unsigned(), self.ttl.as_secs());
            self.sent_at = sent_at;
        }
    }

    /// Returns true if renewals have kept the lease alive for twice its TTL.
    pub fn is_proven(&self) -> bool {
        self.sent_at > self.granted_at + 2 * self.ttl
    }

    /// Waits until the key is deleted, which must not happen before the TTL has passed.
    fn await_expiry(&self, client: &Client) {
        eventually("the lease expires", || {
            client.get("leased").ok().filter(Option::is_none)
        });
        self.assert_is_due();
        assert_eq!(client.keep_alive(self.id).unwrap().ttl, 0);
    }

    fn assert_is_due(&self) {
        let age = self.sent_at.elapsed();
        assert!(age >= self.ttl, "the lease ended {age:?} after a renewal");
    }
}

/// Keep-alives through a follower renew a lease. Without them it expires.
#[test]
fn a_follower_renews_leases() {
    let cluster = Cluster::builder(3).start();
    let follower = cluster.members[cluster.follower()].client();
    let mut lease = RenewedLease::grant(&follower, 3);
    eventually("the lease outlives its TTL twice", || {
        lease.renew(&follower, &follower);
        lease.is_proven().then_some(())
    });
    lease.await_expiry(&follower);
}

/// A lease survives a change of leader. With checkpoints, the next leader grants at least the
/// remaining time and slightly more, but not the full TTL.
#[test]
fn a_lease_keeps_its_remaining_time_after_a_leader_failure() {
    let gate = "--feature-gates=LeaseCheckpoint=true";
    let mut cluster = Cluster::builder(3).flag(gate).start();
    let client = cluster.members[0].client();
    let lease = RenewedLease::grant(&client, 16);
    let left = |client: &Client| Some(client.time_to_live(lease.id).ok()?.ttl);
    // The leader proposes the first checkpoint when ten seconds are left. The put commits it.
    eventually("the time decreases", || {
        left(&client).filter(|left| *left < 8)
    });
    client.put("after the checkpoint", "v").unwrap();

    let leader = cluster.leader();
    cluster.members[leader].kill();
    let survivor = cluster.members[(leader + 1) % 3].client();
    let left = eventually("a new leader", || left(&survivor));
    // The server rounds down to whole seconds.
    let reported = Duration::from_secs((left + 1).cast_unsigned());
    assert!(reported + lease.sent_at.elapsed() >= lease.ttl, "{left} s");
    assert!(left <= 12, "{left} s are left");
    lease.await_expiry(&survivor);
    cluster.members[leader].start();
    cluster.assert_same_hash();
}
