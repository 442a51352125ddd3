//! Calls through the followers while the process of the leader is killed.

pub use super::writers::SLOW_ELECTIONS;
use super::writers::{Writers, await_resends};
use crate::support::{Cluster, Server};

/// Returns the number of failovers that the two members beside `leader` have started.
pub fn failovers(members: &[Server], leader: usize) -> u64 {
    let others = [1, 2].map(|step| &members[(leader + step) % 3]);
    let counts = others.map(|member| member.metric("fated_server_failovers_total"));
    counts.iter().sum()
}

/// Kills the leader of three members under load, and starts it again.
pub fn kill_leader_under_load(members: &mut [Server]) {
    let leader = await_resends(members);
    let before = failovers(members, leader);
    let mut writers = Writers::default();
    for step in [1, 2] {
        writers.spawn_all_kinds(|| members[(leader + step) % 3].client());
    }
    writers.await_progress();
    members[leader].kill();
    writers.finish();
    assert!(
        failovers(members, leader) > before,
        "the followers waited for the election timeout"
    );
    members[leader].start();
}

/// Goal: the followers detect the end of the leader's process, no call through them fails, and each
/// write takes effect once.
#[test]
fn a_killed_leader_fails_no_call() {
    let mut cluster = Cluster::builder(3).flag(SLOW_ELECTIONS).start();
    for _ in 0..3 {
        kill_leader_under_load(&mut cluster.members);
    }
    cluster.assert_same_hash();
}
