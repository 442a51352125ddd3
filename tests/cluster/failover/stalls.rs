//! A stalled disk, simulated with a failpoint before the log sync.

use crate::{
    cluster::{failpoints::FailpointMember, leases::RenewedLease},
    support::{eventually, permit::Permit},
};

/// Goal: a member serves again after a stall of its disk. During a stall of the leader that lasts
/// longer than the TTL of the leases, renewed leases stay alive through every member, another
/// member becomes the leader, and writes through it succeed. Method: the second stall outlasts the
/// test, so a call that waits for the disk fails it.
#[test]
fn leases_survive_a_stalled_disk_of_the_leader() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let members = FailpointMember::cluster(3, home.path(), &[]);
    let clients: Vec<_> = members.iter().map(FailpointMember::client).collect();
    let find_leader = || members.iter().position(FailpointMember::is_leader);
    let put = |index: usize| eventually("a write", || clients[index % 3].put("key", "v").ok());

    let leader = eventually("a leader", find_leader);
    members[leader].set("walBeforeSync", "1*sleep(\"3s\")");
    put(leader);

    let mut leases: Vec<_> = (0..3)
        .map(|_| RenewedLease::grant(&clients[0], 3))
        .collect();
    let leader = eventually("a leader", find_leader);
    members[leader].set("walBeforeSync", "sleep(\"1h\")");
    let other = &clients[(leader + 1) % 3];
    eventually("the leases outlive their TTL twice", || {
        put(leader + 1);
        for (lease, client) in leases.iter_mut().zip(&clients) {
            lease.renew(client, other);
        }
        leases.iter().all(RenewedLease::is_proven).then_some(())
    });
    eventually("another member leads", || {
        find_leader().filter(|new| *new != leader)
    });
}
