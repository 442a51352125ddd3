//! Leases in a cluster: renewal through any member, and expiry that is never early.

use std::{
    thread,
    time::{Duration, Instant},
};

use fated::pb::etcdserverpb::PutRequest;

use crate::support::{Client, Cluster, wait_for};

/// Additional delay allowed for an expiry, because the revoke must be replicated on a busy machine.
const SLACK: Duration = Duration::from_secs(3);

/// Keep-alives through a follower renew a lease. Without them it expires shortly after its TTL.
#[test]
fn a_follower_renews_leases() {
    let cluster = Cluster::builder(3).start();
    let follower = cluster.members[cluster.follower()].client();
    let ttl = attach(&follower, 3, 77);
    let start = Instant::now();
    let mut sent = start;
    while start.elapsed() < 3 * ttl {
        sent = Instant::now();
        let response = follower.keep_alive(77).unwrap();
        assert_eq!(response.ttl, 3, "the lease ended although it was renewed");
        thread::sleep(Duration::from_millis(300));
    }
    let renewed = Instant::now();
    assert!(follower.get("leased").unwrap().is_some());
    let expired = wait_for_expiry(&follower, 4 * ttl);
    assert!(
        expired - sent >= ttl,
        "ended {:?} after its last renewal",
        expired - sent
    );
    assert!(
        expired - renewed <= ttl + SLACK,
        "ended {:?} late",
        expired - renewed - ttl
    );
    let response = follower.keep_alive(77).unwrap();
    assert_eq!(response.ttl, 0, "an ended lease cannot be renewed");
}

/// A lease survives a change of leader. With checkpoints, the next leader grants at least the
/// remaining time and slightly more, but not the full TTL.
#[test]
fn a_lease_keeps_its_remaining_time_after_a_leader_failure() {
    let gate = "--feature-gates=LeaseCheckpoint=true";
    let mut cluster = Cluster::builder(3).flag(gate).start();
    let leader = cluster.leader();
    let survivor = cluster.members[cluster.follower()].client();
    let granting = Instant::now();
    let ttl = attach(&survivor, 16, 78);
    let granted = Instant::now();
    thread::sleep(Duration::from_secs(10));
    cluster.members[leader].kill();
    let left = wait_for(Duration::from_secs(15), || survivor.time_to_live(78).ok());
    let elapsed = granting.elapsed();
    let left = left.unwrap_or_else(|| panic!("no leader:\n{}", cluster.log_tails()));
    let left = Duration::from_secs(u64::try_from(left.ttl).expect("the lease is alive"));
    // The server rounds down to whole seconds.
    assert!(
        left + Duration::from_secs(1) >= ttl.saturating_sub(elapsed),
        "{left:?} left after {elapsed:?} of {ttl:?}"
    );
    assert!(
        left <= Duration::from_secs(12),
        "{left:?} left after {elapsed:?} of {ttl:?}"
    );
    let expired = wait_for_expiry(&survivor, 2 * ttl);
    assert!(
        expired - granted.max(granting) + (granted - granting) >= ttl,
        "the lease ended early"
    );
    // Two seconds for the last checkpoint, one election timeout of extension, and the election
    // itself.
    let bound = ttl + Duration::from_secs(2 + 1 + 3) + SLACK;
    assert!(
        expired - granted <= bound,
        "ended {:?} after its grant",
        expired - granted
    );
    cluster.members[leader].start();
    cluster.assert_same_hash();
}

/// Grants a lease and attaches a key to it. Returns its TTL.
fn attach(client: &Client, ttl: i64, id: i64) -> Duration {
    let granted = client.grant(ttl, id).unwrap();
    let request = PutRequest {
        key: "leased".into(),
        lease: id,
        ..Default::default()
    };
    client.put_request(request).unwrap();
    Duration::from_secs(u64::try_from(granted.ttl).expect("a TTL is positive"))
}

/// Returns the time at which the key of a lease was first missing.
fn wait_for_expiry(client: &Client, limit: Duration) -> Instant {
    let expired = wait_for(limit, || match client.get("leased") {
        Ok(None) => Some(Instant::now()),
        Ok(Some(_)) | Err(_) => None,
    });
    expired.expect("the lease expires")
}
