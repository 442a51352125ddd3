//! Removed or lost members that start again.

use std::fs;

use super::members::assert_voters;
use crate::support::{Client, Cluster, TIMEOUT, cluster::SLOW_ELECTIONS};

const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Returns the leader and the term according to this member.
fn leader_and_term(client: &Client) -> (u64, u64) {
    let status = client.status().expect("the server responds");
    (status.leader, status.raft_term)
}

/// Goal: a member that was removed while it was down does not disturb the cluster when it restarts,
/// and exits with status 0 and a log line with the reason. After its disk was erased it cannot
/// return with its old id, and without a repair neither can a member that lost its disk. Method:
/// uses three initial members. The leader and the term must be the same before and after.
#[test]
fn a_removed_member_exits_after_a_restart() {
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    let leader = cluster.leader();
    let client = cluster.members[leader].client();
    client.put("key", "value").unwrap();
    let index = (leader + 1) % 3;
    let id = cluster.members[index].client().status().unwrap();
    let id = id.header.unwrap().member_id;
    let mut removed = cluster.members.remove(index);
    removed.kill();
    cluster.retry_on_members("remove", |client| client.member_remove(id));
    assert_voters(&cluster, 2);
    let before = leader_and_term(&client);
    for _ in 0..2 {
        removed.spawn();
        let status = removed.wait_exit(TIMEOUT);
        assert!(status.success(), "a removed member exits successfully");
        removed.wait_log(REMOVED, TIMEOUT);
    }
    fs::remove_dir_all(&removed.plan().data_dir).unwrap();
    removed.spawn_with_long_inquiries();
    assert!(!removed.wait_exit(TIMEOUT).success());
    let line = removed.wait_log("was removed from the running cluster", TIMEOUT);
    assert!(line.contains("If the cluster has no member at"), "{line}");
    assert_eq!(
        leader_and_term(&client),
        before,
        "the removed member disrupted the cluster"
    );

    let joined = cluster.joining_member();
    cluster.members.push(joined);
    let joined = cluster.members.last_mut().expect("just added");
    joined.start();
    joined.wait_log("this member was promoted to a voter", TIMEOUT);
    assert_voters(&cluster, 3);
    let before = leader_and_term(&client);
    let is_leader = |at: &usize| {
        let status = cluster.members[*at]
            .client()
            .status()
            .expect("the server responds");
        status.header.expect("a header").member_id == before.0
    };
    let follower = (0..2)
        .find(|at| !is_leader(at))
        .expect("one member is a follower");
    let mut lost = cluster.members.remove(follower);
    lost.kill();
    fs::remove_dir_all(&lost.plan().data_dir).unwrap();
    lost.plan_mut().flags.push("--auto-repair=false".to_owned());
    lost.spawn_with_long_inquiries();
    assert!(!lost.wait_exit(TIMEOUT).success());
    lost.wait_log("has already been bootstrapped", TIMEOUT);
    assert_eq!(
        leader_and_term(&client),
        before,
        "the removed member disrupted the cluster"
    );
    assert_eq!(client.get("key").unwrap(), Some("value".into()));
    cluster.assert_same_hash();
}

/// Goal: a member that applied its own removal stays removed. Method: sends the removal request to
/// that member.
#[test]
fn a_member_that_removed_itself_stays_removed() {
    let mut cluster = Cluster::builder(3).start();
    let index = cluster.leader();
    let mut leaving = cluster.members.remove(index);
    let client = leaving.client();
    let id = client.status().unwrap().header.unwrap().member_id;
    client.put("key", "value").unwrap();
    let removed = crate::support::wait_for(TIMEOUT, || client.member_remove(id).ok());
    let removed = removed.expect("connected long enough");
    assert_eq!(removed.members.len(), 2);
    for _ in 0..2 {
        let status = leaving.wait_exit(TIMEOUT);
        assert!(status.success(), "a removed member exits successfully");
        leaving.wait_log(REMOVED, TIMEOUT);
        leaving.spawn();
    }
    assert!(leaving.wait_exit(TIMEOUT).success());
    assert_voters(&cluster, 2);
    let client = cluster.members[0].client();
    assert_eq!(client.get("key").unwrap(), Some("value".into()));
}
