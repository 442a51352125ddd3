//! The Lock and Election services during a change of leader.

use std::thread;

use fated::pb::{
    v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

use crate::support::{Client, Cluster, TIMEOUT, wait_for};

fn lock_request(lease: i64) -> LockRequest {
    LockRequest {
        name: "m".into(),
        lease,
    }
}

/// Waits until `expected` keys exist with a prefix.
fn count(client: &Client, prefix: &str, expected: usize) {
    let found = wait_for(TIMEOUT, || {
        let response = client.prefix(prefix, false).ok()?;
        (response.kvs.len() == expected).then_some(())
    });
    assert!(found.is_some(), "never {expected} keys below {prefix}");
}

/// Goal: a client that waits for a lock or an election through one member keeps waiting when the
/// leader crashes, does not acquire it prematurely, and acquires it when the holder releases it.
#[test]
fn lock_waits_survive_a_leader_crash() {
    let mut cluster = Cluster::builder(3).start();
    let leader = cluster.leader();
    let (first_follower, second_follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let client = cluster.members[first_follower].client();
    let leases = [1, 2].map(|id| client.grant(600, id).expect("a lease").id);
    let mut service = LockClient::new(client.channel());
    let acquired = client
        .run(service.lock(lock_request(leases[0])))
        .expect("the lock is free");
    let mut election = ElectionClient::new(client.channel());
    let campaign = |lease: i64| CampaignRequest {
        name: "e".into(),
        lease,
        value: lease.to_string().into(),
    };
    let elected = client
        .run(election.campaign(campaign(leases[0])))
        .expect("the only candidate is elected");

    let waiting = |name: &'static str| {
        let client = cluster.members[second_follower]
            .client()
            .with_timeout(2 * TIMEOUT);
        let lease = leases[1];
        let campaign = campaign(lease);
        thread::spawn(move || match name {
            "m" => {
                let mut service = LockClient::new(client.channel());
                client
                    .run(service.lock(lock_request(lease)))
                    .map(|acquired| acquired.key)
            }
            _ => {
                let mut service = ElectionClient::new(client.channel());
                let elected = client.run(service.campaign(campaign));
                elected.map(|elected| elected.leader.expect("a key").key)
            }
        })
    };
    let (locker, candidate) = (waiting("m"), waiting("e"));
    count(&client, "m/", 2);
    count(&client, "e/", 2);
    cluster.members[leader].kill();
    // A successful write shows that there is a new leader.
    let written = wait_for(TIMEOUT, || client.put("after", "it").ok());
    assert!(
        written.is_some(),
        "no leader again:\n{}",
        cluster.log_tails()
    );
    assert!(!locker.is_finished(), "two clients hold the lock");
    assert!(!candidate.is_finished(), "two lead");

    let unlock = UnlockRequest { key: acquired.key };
    client
        .run(service.unlock(unlock))
        .expect("the lock was held");
    let next = locker.join().expect("no panic").expect("its turn");
    assert_eq!(next, "m/2");
    // The elected candidate loses its lease.
    client.revoke(leases[0]).expect("the lease exists");
    let next = candidate.join().expect("no panic").expect("its turn");
    assert_eq!(next, "e/2");
    let name = LeaderRequest { name: "e".into() };
    let now = client.run(election.leader(name)).expect("a leader");
    assert_eq!(now.kv.expect("a leader").key, next);
    assert_ne!(elected.leader.expect("a key").key, next);
}
