//! Tests of members that have lost votes or acknowledged entries.

mod added;
mod catching_up;
mod changes;
pub(super) mod earlier;
mod elections;
mod removed;
mod warnings;

use super::*;
use crate::{
    node::mail::RefillInput,
    raft::Amnesia,
    wal::{Remains, SECTOR_BYTES},
};

/// Returns a stopped cluster in which only the first two of the returned members have the key
/// `paid`. The first one was the leader.
fn with_a_write_on_two(config: NodeConfig) -> (TestCluster, [usize; 3]) {
    let config = NodeConfig {
        batch_interval: Duration::from_secs(2),
        ..config
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let a = world.leader().expect("a leader");
    let (b, c) = ((a + 1) % 3, (a + 2) % 3);
    world.kill(c);
    world.put(a, "paid", &"y".repeat(2000)).expect("written");
    world.kill(a);
    world.kill(b);
    (world, [a, b, c])
}

/// Returns a stopped cluster of a leader, a follower and a learner, in this order. The leader and
/// the learner have one uncommitted write for each request. The follower has torn the first one,
/// and has lost the commit index of the key `paid` with it.
fn with_open_writes(
    torn_write_timeout: Option<Duration>,
    requests: impl FnOnce(MemberId) -> Vec<Request>,
) -> (TestCluster, [usize; 3]) {
    let config = NodeConfig {
        batch_interval: Duration::from_secs(2),
        torn_write_timeout,
        ..members::quick()
    };
    let mut world = TestCluster::new(2, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let a = world.leader().expect("a leader");
    let (b, learner) = (1 - a, world.join(a, true));
    world.run_for(5 * SECOND);
    world.put(a, "paid", "y").expect("written");
    let until = world.now + SECOND;
    world.stalled_until.insert((b, IoQueue::Wal), until);
    for request in requests(world.members[learner].id) {
        world.send(a, request);
        world.run_for(SECOND / 20);
    }
    [a, b, learner].into_iter().for_each(|at| world.kill(at));
    world.stalled_until.clear();
    world.tear(b);
    (world, [a, b, learner])
}

fn large_put() -> Request {
    Request::Put(put("open", &"y".repeat(2000)))
}

impl TestCluster {
    fn amnesia(&self, at: usize) -> Option<Amnesia> {
        let node = self.members[at].node.as_ref().expect("the member runs");
        node.raft().amnesia()
    }

    /// Blanks the last sector of the log.
    fn tear(&mut self, at: usize) {
        let mut segments = self.members[at].disk.segments.values_mut().rev();
        let (end, bytes) = segments
            .find_map(|bytes| Some((bytes.iter().rposition(|byte| *byte != 0)?, bytes)))
            .expect("the log has a write");
        bytes[end - end % SECTOR_BYTES as usize..].fill(0);
    }

    /// Replaces the data of a stopped member by the remains of its log, and starts it.
    pub(super) fn repair(&mut self, at: usize) {
        let mut recovery = Recovery::new();
        for (segment, bytes) in std::mem::take(&mut self.members[at].disk).segments {
            recovery.feed(segment, &bytes).expect("an undamaged log");
        }
        self.members[at].joined = Some(self.config.initial_members.clone());
        self.boot_with(at, Some(recovery.remains()));
    }

    fn copy_disk(&self, at: usize) -> Disk {
        Disk {
            segments: self.members[at].disk.segments.clone(),
            backend: self.members[at].disk.backend.after_crash(),
            executor: None,
        }
    }

    fn assert_stays_without_leader(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run_for(SECOND);
            assert_eq!(self.leader(), None);
        }
    }

    fn assert_heals(&mut self) {
        let has_no_amnesia = |world: &Self| (0..3).all(|at| world.amnesia(at).is_none());
        self.run_until("refilled", |world| {
            world.all_ready() && has_no_amnesia(world)
        });
        for at in 0..3 {
            assert!(
                self.get(at, "paid").is_some(),
                "member {at} lacks the write"
            );
        }
    }
}

#[test]
fn a_member_that_lost_a_write_helps_no_candidate_without_it() {
    let losses: [fn(&mut TestCluster, usize); 4] = [
        |world, at| {
            world.members[at].disk = Disk::default();
            world.boot(at);
        },
        |world, at| {
            world.tear(at);
            world.boot(at);
        },
        |world, at| world.repair(at),
        |world, at| {
            world.members[at].disk = Disk::default();
            world.boot_with(at, Some(Remains::default()));
        },
    ];
    for lose in losses {
        let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig::default());
        lose(&mut world, b);
        world.boot(c);
        world.assert_stays_without_leader(40);
        // The amnesia survives a restart.
        world.kill(b);
        world.boot(b);
        world.assert_stays_without_leader(5);
        world.boot(a);
        world.assert_heals();
    }
}

/// Goal: the member that lacks a write is not elected after both others have lost their logs.
#[test]
fn recorded_progress_prevents_a_rollback_by_a_repaired_majority() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let a = world.leader().expect("a leader");
    let (b, c) = ((a + 1) % 3, (a + 2) % 3);
    world.kill(c);
    world.put(a, "paid", "y").expect("written");
    world.run_for(SECOND);
    let progress = [a, b].map(|at| {
        let node = world.members[at].node.as_ref().expect("the member runs");
        (at, Vec::from_iter(node.peer_progress()))
    });
    [a, b].into_iter().for_each(|at| world.kill(at));
    for at in [a, b] {
        world.members[at].disk = Disk::default();
        world.members[at].joined = Some(world.config.initial_members.clone());
    }
    // The second round is a restart of all members.
    for remains in [Some(Remains::default()), None] {
        for (at, applied) in &progress {
            world.boot_with(*at, remains);
            let node = world.members[*at].node.take().expect("the member runs");
            world.members[*at].node = Some(node.with_peer_progress(applied.iter().copied()));
        }
        world.boot(c);
        world.assert_stays_without_leader(10);
        (0..3).for_each(|at| world.kill(at));
    }
    let mut lines = world.logs.iter();
    assert!(lines.any(|(_, line)| line.message.starts_with("acknowledged writes are missing")));
}

#[test]
fn two_empty_members_wait_for_the_third() {
    let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig::default());
    for at in [b, c] {
        world.members[at].disk = Disk::default();
        world.boot(at);
    }
    world.assert_stays_without_leader(25);
    world.boot(a);
    world.assert_heals();
}

#[test]
fn a_majority_founds_a_cluster_after_the_timeout() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.kill(2);
    world.assert_stays_without_leader(29);
    world.run_until("a leader", |world| world.leader().is_some());
    world.put(0, "paid", "y").expect("written");
    world.boot(2);
    world.assert_heals();
}

#[test]
fn a_repair_with_an_intact_log_needs_one_other_member() {
    let (mut world, [a, b, _]) = with_a_write_on_two(NodeConfig::default());
    world.repair(a);
    world.boot(b);
    world.run_until("refilled", |world| world.members[a].ready);
    assert_eq!(world.amnesia(a), None);
    assert!(world.get(a, "paid").is_some());
}

/// Goal: the log names the cause if a member of an earlier version blocks a repair.
#[test]
fn a_repair_beside_an_earlier_version_is_logged() {
    let (mut world, [a, b, _]) = with_a_write_on_two(NodeConfig::default());
    world.repair(a);
    world.run_for(SECOND);
    let from = world.members[b].id;
    let node = world.members[a].node.as_mut().expect("the member runs");
    Outbox::of(Instant::ZERO, |cx| {
        let (raft, cluster) = (node.consensus.raft_mut(), node.applier.machine().cluster());
        let input = RefillInput::Unsupported { from };
        node.refill.on_input(input, raft, cluster, cx);
    });
    world.run_for(12 * SECOND);
    let is_warning = |(_, line): &&(usize, LogLine)| line.message.contains("an earlier version");
    assert_eq!(world.logs.iter().filter(is_warning).count(), 1);
}

#[test]
fn after_a_torn_write_the_report_of_the_leader_is_enough() {
    let (mut world, [a, b, _]) = with_a_write_on_two(NodeConfig::default());
    world.boot(a);
    world.boot(b);
    world.run_until("ready", |world| world.members[b].ready);
    let leader = world.leader().expect("a leader");
    let follower = a + b - leader;
    world
        .put(leader, "next", &"y".repeat(2000))
        .expect("written");
    world.kill(follower);
    world.tear(follower);
    world.run_for(5 * SECOND);
    world.boot(follower);
    world.run_until("ready", |world| world.members[follower].ready);
    assert!(world.get(follower, "next").is_some());
}

/// Goal: the first member of a grown cluster does not drop a torn write as if it were the only
/// voter. Method: only its log has the promotions, and a member without the write returns.
#[test]
fn a_torn_write_is_kept_if_only_the_log_has_the_promotions() {
    let config = NodeConfig {
        batch_interval: Duration::from_hours(1),
        learners_max: 2,
        ..members::quick()
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    for _ in 0..2 {
        world.join(0, true);
        world.run_for(3 * SECOND);
    }
    for at in [1, 2] {
        let request = members::promote(world.members[at].id);
        world.call(0, request).expect("promoted");
        world.run_for(3 * SECOND);
    }
    world.put(0, "earlier", "y").expect("written");
    assert_torn_write_is_kept(world, |_| {});
}

/// Tears a write of the first member that only the second one has, and changes the disk of the
/// first. The others must wait for the second.
fn assert_torn_write_is_kept(mut world: TestCluster, change: impl FnOnce(&mut Disk)) {
    world.kill(2);
    world.put(0, "paid", &"y".repeat(2000)).expect("written");
    world.kill(0);
    world.kill(1);
    world.tear(0);
    change(&mut world.members[0].disk);
    world.boot(0);
    world.boot(2);
    world.assert_stays_without_leader(10);
    world.boot(1);
    world.assert_heals();
}

/// Goal: a store from before the growth of a cluster does not make its member the only voter.
#[test]
fn a_torn_write_is_kept_if_only_the_log_has_the_added_voters() {
    let mut world = TestCluster::new(1, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let older = world.copy_disk(0).backend;
    for _ in 0..2 {
        world.join(0, false);
        world.run_for(8 * SECOND);
    }
    assert_torn_write_is_kept(world, |disk| disk.backend = older);
}

/// Goal: evidence of a larger loss does not lower the bound that a repair has kept.
#[test]
fn evidence_of_a_peer_keeps_the_end_of_a_discarded_log() {
    let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig::default());
    world.repair(b);
    world.members[a].disk = Disk::default();
    world.members[a].joined = Some(world.config.initial_members.clone());
    world.boot_with(a, Some(Remains::default()));
    let node = world.members[a].node.take().expect("the member runs");
    let progress = [(world.members[b].id, 1000)].into_iter();
    world.members[a].node = Some(node.with_peer_progress(progress));
    world.run_for(5 * SECOND);
    assert_eq!(world.amnesia(b), Some(Amnesia::Total));
    world.boot(c);
    world.assert_stays_without_leader(10);
}

/// Goal: two voters do not drop a write that one of them has acknowledged with a third. Method: the
/// other voter stops before it stores the commit index of the change.
#[test]
fn a_write_is_kept_if_only_an_unapplied_change_has_its_second_voter() {
    for (is_promoted, is_torn) in [(true, true), (true, false), (false, false)] {
        let config = NodeConfig {
            batch_interval: Duration::from_hours(1),
            founding_timeout: Duration::from_secs(2),
            ..members::quick()
        };
        let mut world = TestCluster::new(2, config);
        world.run_until("ready", TestCluster::all_ready);
        world.run_for(3 * SECOND);
        let a = world.leader().expect("a leader");
        let b = 1 - a;
        let c = world.join(a, is_promoted);
        if is_promoted {
            world.run_for(3 * SECOND);
            let request = members::promote(world.members[c].id);
            world.call(a, request).expect("promoted");
        }
        world.kill(b);
        world.run_until("joined", |world| world.members[c].ready);
        world.put(a, "paid", &"y".repeat(2000)).expect("written");
        world.kill(a);
        world.kill(c);
        world.boot(b);
        world.run_for(SECOND);
        if is_torn {
            world.tear(a);
            world.boot(a);
        } else {
            world.members[a].disk = Disk::default();
            world.members[a].joined = Some(world.config.initial_members.clone());
            world.boot_with(a, Some(Remains::default()));
        }
        world.assert_stays_without_leader(10);
        world.boot(c);
        world.assert_heals();
    }
}

/// Goal: uncommitted entries that only a learner has do not block the election of the other voter.
#[test]
fn a_learner_does_not_bound_a_loss_beside_an_intact_voter() {
    let mut world = TestCluster::new(2, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let a = world.leader().expect("a leader");
    let learner = world.join(a, true);
    world.run_until("joined", TestCluster::all_ready);
    world.put(a, "paid", "y").expect("written");
    world.kill(1 - a);
    world.send(a, large_put());
    world.run_for(SECOND / 10);
    world.kill(a);
    world.members[a].disk = Disk::default();
    world.members[a].joined = world.members[learner].joined.clone();
    world.boot_with(a, Some(Remains::default()));
    world.run_for(SECOND);
    world.boot(1 - a);
    world.run_until("refilled", TestCluster::all_ready);
    assert!(world.get(a, "paid").is_some());
}

/// Goal: a voter that was rolled back is not elected while a learner has applied later writes.
#[test]
fn a_learner_bounds_a_loss_if_it_has_applied_more_than_the_voters() {
    let mut world = TestCluster::new(2, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let a = world.leader().expect("a leader");
    let (b, learner) = (1 - a, world.join(a, true));
    world.run_until("joined", TestCluster::all_ready);
    let older = world.copy_disk(b);
    world.put(a, "paid", "y").expect("written");
    world.run_for(3 * SECOND);
    [a, b, learner].into_iter().for_each(|at| world.kill(at));
    (world.members[a].disk, world.members[b].disk) = (Disk::default(), older);
    world.members[a].joined = world.members[learner].joined.clone();
    world.boot(learner);
    world.boot_with(a, Some(Remains::default()));
    world.run_for(SECOND);
    world.boot(b);
    world.assert_stays_without_leader(10);
}

#[test]
fn the_timeout_for_torn_writes_lets_a_majority_go_on() {
    let (mut world, [_, b, c]) = with_a_write_on_two(NodeConfig {
        torn_write_timeout: Some(Duration::from_secs(5)),
        ..NodeConfig::default()
    });
    world.tear(b);
    world.boot(b);
    world.boot(c);
    world.assert_stays_without_leader(4);
    world.run_until("a leader", |world| world.leader().is_some());
}

/// Goal: the timeout also ends the wait for a member that has reported the torn write and is then
/// lost. Without the timeout, the others wait for it.
#[test]
fn the_timeout_for_torn_writes_applies_after_a_report() {
    let limit = Some(Duration::from_secs(5));
    for (torn_write_timeout, restarts) in [(limit, false), (limit, true), (None, false)] {
        let (mut world, [a, b, c]) = with_a_write_on_two(NodeConfig {
            torn_write_timeout,
            ..NodeConfig::default()
        });
        world.tear(b);
        (0..3).for_each(|at| world.boot(at));
        world.run_until("the bound", |world| {
            matches!(world.amnesia(b), Some(Amnesia::UpTo(_)))
        });
        world.kill(a);
        if restarts {
            world.run_for(SECOND / 10);
            world.kill(b);
            world.boot(b);
        }
        world.assert_stays_without_leader(4);
        if torn_write_timeout.is_none() {
            world.assert_stays_without_leader(20);
            world.boot(a);
            world.assert_heals();
        }
        world.run_until("ready", |world| world.members[c].ready);
        world.put(b, "next", "y").expect("written");
    }
}

/// Goal: the voters elect a leader although only a learner has the interrupted write. Method: the
/// leader has torn that write too, or is lost after its report while the timeout is set.
#[test]
fn a_learner_does_not_bound_a_torn_write() {
    for torn_write_timeout in [None, Some(Duration::from_secs(5))] {
        let config = NodeConfig {
            torn_write_timeout,
            ..members::quick()
        };
        let mut world = TestCluster::new(3, config);
        world.run_until("ready", TestCluster::all_ready);
        world.run_for(3 * SECOND);
        let a = world.leader().expect("a leader");
        let (b, c) = ((a + 1) % 3, (a + 2) % 3);
        let learner = world.join(a, true);
        world.run_for(3 * SECOND);
        world.kill(c);
        let until = world.now + SECOND;
        world.stalled_until.insert((b, IoQueue::Wal), until);
        world.send(a, Request::Put(put("open", &"y".repeat(2000))));
        world.run_for(SECOND / 10);
        [a, b, learner].into_iter().for_each(|at| world.kill(at));
        world.stalled_until.clear();
        world.tear(b);
        if torn_write_timeout.is_none() {
            world.tear(a);
        }
        [learner, a, b].into_iter().for_each(|at| world.boot(at));
        world.run_for(SECOND);
        world.boot(c);
        if torn_write_timeout.is_some() {
            world.run_until("the bound", |world| {
                matches!(world.amnesia(b), Some(Amnesia::UpTo(_)))
            });
            world.kill(a);
        }
        world.run_until("ready", |world| world.members[c].ready);
        world.put(c, "next", "y").expect("written");
    }
}

/// Goal: a member does not wait for an uncommitted entry that its reporter has lost in a crash.
#[test]
fn the_bound_of_a_torn_write_ends_with_the_reported_entry() {
    let (mut world, [a, b, _]) = with_open_writes(None, |_| vec![large_put()]);
    [a, b].into_iter().for_each(|at| world.boot(at));
    world.run_until("the bound", |world| {
        matches!(world.amnesia(b), Some(Amnesia::UpTo(_)))
    });
    world.kill(a);
    world.tear(a);
    world.boot(a);
    world.run_until("a leader", |world| world.leader().is_some());
    assert!(world.get(b, "paid").is_some());
}

/// Goal: a restart does not turn a torn write into a real loss, for which a learner's log counts.
#[test]
fn a_learner_does_not_bound_a_torn_write_after_a_restart() {
    let (mut world, [a, b, learner]) = with_open_writes(None, |_| vec![large_put(), large_put()]);
    world.tear(a);
    [learner, a, b].into_iter().for_each(|at| world.boot(at));
    world.run_until("the bound", |world| {
        matches!(world.amnesia(b), Some(Amnesia::UpTo(_)))
    });
    world.kill(a);
    world.run_for(SECOND / 10);
    world.kill(b);
    world.boot(b);
    assert_eq!(world.amnesia(b), Some(Amnesia::LastWrite));
    world.run_for(SECOND);
    world.boot(a);
    world.run_until("a leader", |world| world.leader().is_some());
    assert!(world.get(b, "paid").is_some());
}

/// Goal: the timeout ends the wait for a write that only a learner with a pending change has.
#[test]
fn the_timeout_for_torn_writes_applies_during_a_change() {
    let requests = |learner| vec![large_put(), members::remove(learner), large_put()];
    let (mut world, [a, b, learner]) = with_open_writes(Some(Duration::from_secs(5)), requests);
    world.tear(a);
    [learner, b].into_iter().for_each(|at| world.boot(at));
    world.run_for(SECOND);
    world.boot(a);
    world.run_until("a leader", |world| world.leader().is_some());
}

#[test]
fn a_member_with_an_older_directory_is_noticed_and_refilled() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let a = world.leader().expect("a leader");
    let b = (a + 1) % 3;
    let older = world.copy_disk(b);
    world.put(a, "paid", "y").expect("written");
    world.run_for(SECOND);
    world.kill(b);
    world.members[b].disk = older;
    world.boot(b);
    world.run_until("noticed", |world| world.amnesia(b).is_some());
    world.assert_heals();
    assert_eq!(world.leader(), Some(a));
}

/// Goal: the member with the lost writes serves no reads beside the other history, and can refill
/// the others.
#[test]
fn a_majority_that_was_rolled_back_is_not_followed() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let older = [0, 1].map(|at| world.copy_disk(at));
    for _ in 0..20 {
        world.put(2, "paid", "y").expect("written");
    }
    world.run_for(SECOND);
    (0..3).for_each(|at| world.kill(at));
    for (at, disk) in older.into_iter().enumerate() {
        world.members[at].disk = disk;
        world.boot(at);
    }
    world.run_for(5 * SECOND);
    world.put(0, "other", "y").expect("written");
    world.boot(2);
    world.run_for(5 * SECOND);
    let read = Request::Range(rpc::RangeRequest {
        key: "paid".into(),
        ..Default::default()
    });
    assert!(world.call(2, read).is_err());
    for _ in 0..30 {
        world.put(0, "other", "y").expect("written");
        world.run_for(SECOND);
    }
    assert_eq!(world.members[2].stopped, None);
    (0..2).for_each(|at| world.kill(at));
    for at in 0..2 {
        world.members[at].disk = Disk::default();
        world.boot(at);
    }
    world.assert_heals();
}

/// Goal: no snapshot of a majority that was rolled back replaces the lost writes. Method: the third
/// member returns before the compaction with an earlier term, or after it with a later one.
#[test]
fn snapshots_of_a_majority_that_was_rolled_back_are_dropped() {
    for (elections, early_puts) in [(0, 1), (4, 150)] {
        let config = NodeConfig {
            snapshot_count: 50,
            catchup_entries: 5,
            ..NodeConfig::default()
        };
        let mut world = TestCluster::new(3, config);
        let write = |world: &mut TestCluster, key: &str, count: usize| {
            world.run_for(10 * SECOND);
            for _ in 0..count {
                world.put(0, key, "y").expect("written");
            }
            world.run_for(SECOND);
        };
        write(&mut world, "first", 1);
        let older = [0, 1].map(|at| world.copy_disk(at));
        for _ in 0..elections {
            (0..3).for_each(|at| world.kill(at));
            (0..3).for_each(|at| world.boot(at));
            world.run_for(5 * SECOND);
        }
        write(&mut world, "paid", 20);
        (0..3).for_each(|at| world.kill(at));
        for (at, disk) in older.into_iter().enumerate() {
            world.members[at].disk = disk;
            world.boot(at);
        }
        write(&mut world, "other", early_puts);
        world.boot(2);
        write(&mut world, "other", 150);
        let leader = world.leader().expect("a leader");
        let target_id = id_of(1 - leader).get();
        let request = Request::MoveLeader(rpc::MoveLeaderRequest { target_id });
        world.call(leader, request).expect("moved");
        world.run_for(10 * SECOND);
        let is_transfer = |line: &LogLine| line.message == "receiving database snapshot";
        let transfers = world
            .logs
            .iter()
            .filter(|(at, line)| *at == 2 && is_transfer(line));
        assert!((1..=3).contains(&transfers.count()));
        (0..2).for_each(|at| world.kill(at));
        for at in 0..2 {
            world.members[at].disk = Disk::default();
            world.boot(at);
        }
        world.assert_heals();
    }
}

/// Goal: an empty single voter logs how to use the data of its learner, and that keeps the write.
#[test]
fn an_empty_single_voter_logs_the_remedy_for_its_learner() {
    let mut world = TestCluster::new(1, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.run_until("joined", TestCluster::all_ready);
    world.put(0, "paid", "y").expect("written");
    world.run_for(3 * SECOND);
    [0, learner].into_iter().for_each(|at| world.kill(at));
    world.members[0].disk = Disk::default();
    world.members[0].joined = world.members[learner].joined.clone();
    world.boot(learner);
    world.boot_with(0, Some(Remains::default()));
    world.assert_stays_without_leader(10);
    let remedy = "start the learner with --force-new-cluster";
    let mut lines = world.logs.iter();
    assert!(lines.any(|(_, line)| line.message.contains(remedy)));
    [0, learner].into_iter().for_each(|at| world.kill(at));
    world.config.force_new_cluster = true;
    world.boot(learner);
    world.run_for(5 * SECOND);
    assert!(world.get(learner, "paid").is_some());
}

/// Goal: a copy from before the growth of a cluster does not go on as a cluster of its own.
#[test]
fn a_single_voter_halts_when_a_later_member_appears() {
    let mut world = TestCluster::new(1, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let older = world.copy_disk(0);
    let later = world.join(0, false);
    world.run_for(3 * SECOND);
    world.kill(0);
    world.kill(later);
    world.members[0].disk = older;
    world.boot(0);
    world.run_for(3 * SECOND);
    world.put(0, "lost", "y").expect("written");
    world.boot(later);
    world.run_until("halted", |world| world.members[0].stopped.is_some());
    let fault = world.members[0].stopped.as_ref().map(ToString::to_string);
    assert!(fault.is_some_and(|text| text.starts_with(crate::node::OUTDATED_PREFIX)));
}

/// Goal: the reports of a member that was rolled back do not erase the evidence of its loss.
/// Method: a second rollback removes its own record of the loss, before it can be refilled.
#[test]
fn a_rollback_is_noticed_until_the_member_is_refilled() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let a = world.leader().expect("a leader");
    let (b, c) = ((a + 1) % 3, (a + 2) % 3);
    let copies = [world.copy_disk(b), world.copy_disk(b)];
    world.put(a, "paid", "y").expect("written");
    world.run_for(SECOND);
    world.kill(c);
    for older in copies {
        world.kill(b);
        world.members[b].disk = older;
        world.boot(b);
        world.run_for(5 * SECOND);
        assert_eq!(world.amnesia(b), Some(Amnesia::Total));
    }
    world.boot(c);
    world.assert_heals();
}

/// Goal: removed members that return with their old state do not form a cluster with a member that
/// has lost its log. Method: they are all voters of their configuration, and the others are down.
#[test]
fn removed_members_do_not_bound_a_loss() {
    let (mut world, _) = removed::with_removed_members();
    let known = [0, 3, 4].map(|at| InitialMember {
        id: world.members[at].id,
        name: format!("m{at}"),
        peer_urls: vec![members::url(at)],
    });
    world.members[0].joined = Some(known.to_vec());
    world.boot_with(0, Some(Remains::default()));
    removed::assert_waits_beside_removed_members(&mut world);

    [3, 4].into_iter().for_each(|at| world.boot(at));
    world.run_until("refilled", |world| world.amnesia(0).is_none());
    assert_eq!(world.get(0, "paid"), Some("yes".into()));
}
