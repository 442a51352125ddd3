//! Members are repeatedly killed and restarted under load.

use std::{
    env, thread,
    time::{Duration, Instant},
};

use super::load::Load;
use crate::support::{Cluster, Random, Server};

const WRITERS: usize = 4;

/// Goal: acknowledged writes survive all crashes. Method: kills random members, leaders and whole
/// clusters with SIGKILL and restarts them under load, then compares the ledger with the members.
#[test]
fn nothing_acknowledged_is_lost_when_members_are_killed() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3).flag("--snapshot-count=500").start();
    run_with_crashes(&mut cluster, seed, seconds(20));
}

/// The same test with frequent log compaction, so that members also catch up by snapshot.
#[test]
fn nothing_acknowledged_is_lost_when_the_log_is_short() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3)
        .flag("--snapshot-count=20")
        .flag("--snapshot-catchup-entries=5")
        .start();
    run_with_crashes(&mut cluster, seed, seconds(15));
}

/// A single member acknowledges only what is durable.
#[test]
fn a_member_alone_keeps_what_it_acknowledged() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::builder(1).flag("--snapshot-count=100").start();
    let load = Load::start(&endpoints(&cluster), WRITERS, seed);
    let end = Instant::now() + seconds(6);
    while Instant::now() < end {
        thread::sleep(Duration::from_millis(200 + random.below(800)));
        cluster.kill_all();
        cluster.start_all();
    }
    load.finish().verify(&cluster);
}

fn run_with_crashes(cluster: &mut Cluster, seed: u64, length: Duration) {
    let mut random = Random::new(seed);
    let load = Load::start(&endpoints(cluster), WRITERS, seed);
    let end = Instant::now() + length;
    while Instant::now() < end {
        thread::sleep(Duration::from_millis(300 + random.below(700)));
        let before = load.ledger.acknowledged();
        kill_some(cluster, &mut random);
        cluster.start_all();
        await_progress(cluster, &load, before);
    }
    cluster.kill_all();
    cluster.start_all();
    load.finish().verify(cluster);
}

/// Kills some members. They stay down for a random time.
fn kill_some(cluster: &mut Cluster, random: &mut Random) {
    let count = cluster.members.len();
    match random.below(6) {
        0 => cluster.kill_all(),
        1 | 2 => {
            let leader = cluster.leader();
            cluster.members[leader].kill();
            thread::sleep(Duration::from_millis(random.below(2500)));
        }
        3 => {
            let first = random.index(count);
            cluster.members[first].kill();
            cluster.members[(first + 1) % count].kill();
            thread::sleep(Duration::from_millis(random.below(1000)));
        }
        _ => {
            cluster.members[random.index(count)].kill();
            thread::sleep(Duration::from_millis(random.below(1500)));
        }
    }
}

/// Checks that a cluster with all members running accepts writes. This is usually quick, because
/// members become ready only after a leader was elected.
fn await_progress(cluster: &Cluster, load: &Load, before: usize) {
    let limit = Duration::from_secs(20);
    let moved = crate::support::wait_for(limit, || {
        (load.ledger.acknowledged() > before + 3).then_some(())
    });
    moved.unwrap_or_else(|| panic!("no write for {limit:?}:\n{}", cluster.log_tails()));
}

/// Returns the duration of a run. `FATED_CHAOS_SECONDS` overrides the default.
pub fn seconds(usual: u64) -> Duration {
    let configured = env::var("FATED_CHAOS_SECONDS").ok();
    let configured = configured.map(|text| text.parse().expect("FATED_CHAOS_SECONDS is a number"));
    Duration::from_secs(configured.unwrap_or(usual))
}

/// Returns the client URLs of all members.
pub fn endpoints(cluster: &Cluster) -> Vec<String> {
    cluster.members.iter().map(Server::endpoint).collect()
}
