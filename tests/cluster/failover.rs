//! Changes of leader after a crash, a disk stall or an orderly stop.

use std::{
    io::Write,
    time::{Duration, Instant},
};

pub(super) mod crashes;
#[cfg(any(debug_assertions, feature = "failpoints"))]
mod stalls;
mod starting;
mod stops;
mod tcp_proxies;
mod writers;

use crate::support::{Client, Cluster};

const ROUNDS: usize = 7;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Goal: a new leader is elected within three election timeouts while a majority is running.
/// Method: measures the time from the kill of the leader until a put through another member
/// succeeds. The median must be within the limit. A single round may take twice as long on a busy
/// machine.
#[test]
fn a_leader_is_elected_within_three_timeouts() {
    let mut cluster = Cluster::builder(3).exclusive().start();
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        cluster.settle();
        let leader = cluster.leader();
        let survivors: Vec<Client> = cluster
            .members
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != leader)
            .map(|(_, member)| member.client().with_timeout(Duration::from_millis(250)))
            .collect();
        for client in &survivors {
            client.get("warm").unwrap();
        }
        let start = Instant::now();
        cluster.members[leader].kill();
        let limit = Duration::from_secs(20);
        let back = |client: &Client| client.put("key", "value").is_ok();
        while !survivors.iter().any(back) {
            assert!(
                start.elapsed() < limit,
                "no leader in {limit:?}:\n{}",
                cluster.log_tails()
            );
        }
        times.push(start.elapsed());
        cluster.members[leader].start();
    }
    times.sort();
    let (min, median, max) = (times[0], times[ROUNDS / 2], times[ROUNDS - 1]);
    let measurements = format!("new leader after min {min:?}, median {median:?}, max {max:?}");
    // Written directly, because the test runner captures `eprintln`.
    let _ = writeln!(std::io::stderr(), "{measurements}");
    assert!(median <= 3 * ELECTION_TIMEOUT, "{measurements}");
    assert!(max <= 6 * ELECTION_TIMEOUT, "{measurements}");
}
