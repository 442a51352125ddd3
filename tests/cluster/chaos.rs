//! Members are repeatedly killed and restarted under load.

use std::{
    env, thread,
    time::{Duration, Instant},
};

use super::load::Load;
use crate::support::{Cluster, Random};

const WRITERS: usize = 4;
/// Number of crashes in a run, unless `FATED_CHAOS_SECONDS` demands a longer one.
const ROUNDS: usize = 8;

/// Goal: acknowledged writes survive all crashes. Method: kills followers, leaders and whole
/// clusters with SIGKILL and restarts them under load, then compares the ledger with the members.
#[test]
fn nothing_acknowledged_is_lost_when_members_are_killed() {
    run_with_crashes(Cluster::builder(3).flag("--snapshot-count=100").start());
}

/// The same test with frequent log compaction, so that members also catch up by snapshot.
#[test]
fn nothing_acknowledged_is_lost_when_the_log_is_short() {
    let cluster = Cluster::builder(3)
        .flag("--snapshot-count=20")
        .flag("--snapshot-catchup-entries=5")
        .start();
    run_with_crashes(cluster);
}

/// A single member acknowledges only what is durable.
#[test]
fn a_member_alone_keeps_what_it_acknowledged() {
    run_with_crashes(Cluster::builder(1).flag("--snapshot-count=50").start());
}

fn run_with_crashes(mut cluster: Cluster) {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut random = Random::new(seed);
    let seconds = env::var("FATED_CHAOS_SECONDS");
    let seconds = seconds.map_or(0, |text| text.parse().expect("a number of seconds"));
    let end = Instant::now() + Duration::from_secs(seconds);
    let load = Load::start(&cluster.endpoints(), WRITERS, seed);
    let count = cluster.members.len();
    for round in (0..).take_while(|round| *round < ROUNDS || Instant::now() < end) {
        load.await_changes(10 + random.index(30));
        let (leader, any) = (cluster.leader(), random.index(count));
        let victims = match round % 4 {
            0 => vec![leader],
            1 => vec![any, any + 1],
            2 => vec![leader + 1],
            _ => (0..count).collect(),
        };
        for index in &victims {
            cluster.members[index % count].kill();
        }
        if victims.len() * 2 < count {
            load.await_changes(random.index(80));
        } else {
            thread::sleep(Duration::from_millis(random.below(500)));
        }
        cluster.start_all();
    }
    load.await_changes(10);
    cluster.kill_all();
    cluster.start_all();
    load.finish().verify(&cluster);
}
