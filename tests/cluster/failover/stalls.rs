//! A stalled disk, simulated with a failpoint before the log sync.

use std::time::{Duration, Instant};

use crate::{
    cluster::failpoints::FailpointMember,
    support::{Client, permit::Permit, server::MemberPlan, wait_for},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const STALL: Duration = Duration::from_secs(12);

fn client(member: &FailpointMember) -> Client {
    member.client().with_timeout(Duration::from_secs(3))
}

fn is_leader(member: &FailpointMember) -> bool {
    let status = client(member).status().ok();
    status.is_some_and(|status| Some(status.leader) == status.header.map(|header| header.member_id))
}

/// Goal: while the leader's disk stalls for longer than the TTL of the leases, renewed leases stay
/// alive through every member, and writes through the other members succeed.
#[test]
fn leases_survive_a_stalled_disk_of_the_leader() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut plans = ["m0", "m1", "m2"].map(|name| MemberPlan::new(name, home.path(), &[]));
    let cluster = plans.each_ref().map(|plan| plan.initial_cluster.clone());
    for plan in &mut plans {
        plan.initial_cluster = cluster.join(",");
    }
    let members = plans.map(|plan| FailpointMember::start(plan, ""));
    let find_leader = || members.iter().position(is_leader);
    let leader = wait_for(WAIT_TIMEOUT, find_leader).expect("a leader");
    let other = (leader + 1) % 3;
    let clients = members.each_ref().map(client);
    for (id, client) in (1..).zip(&clients) {
        wait_for(WAIT_TIMEOUT, || client.grant(4, id).ok()).expect("granted");
    }
    let sleep_once = format!("1*sleep(\"{}s\")", STALL.as_secs());
    members[leader].set("walBeforeSync", &sleep_once);
    let started_at = Instant::now();
    let mut writes = 0;
    while started_at.elapsed() < STALL - Duration::from_secs(2) {
        writes += usize::from(clients[other].put("key", "value").is_ok());
        for (id, client) in (1..).zip(&clients) {
            let response = client.keep_alive(id);
            let is_alive = response.as_ref().is_ok_and(|response| response.ttl > 0);
            assert!(
                is_alive,
                "lease {id} after {:?}: {response:?}",
                started_at.elapsed()
            );
        }
        std::thread::sleep(Duration::from_millis(300));
    }
    assert!(writes > 10, "{writes} writes succeeded");
    assert!(
        !is_leader(&members[leader]),
        "the stalled member is still the leader"
    );
    let back = wait_for(WAIT_TIMEOUT, || clients[leader].put("key", "back").ok());
    assert!(back.is_some(), "the member serves again");
}
