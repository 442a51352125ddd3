//! Tests of periodic maintenance on simulated time: the NOSPACE alarm, automatic compaction and the
//! cluster version.

use fated_proto::etcdserverpb::{
    AlarmType, alarm_request::AlarmAction, downgrade_request::DowngradeAction,
};

use super::*;
use crate::node::maintenance::AutoCompaction;

fn small(quota_bytes: i64, clears: bool) -> NodeConfig {
    NodeConfig {
        quota_bytes,
        quota_alarm_clears: clears,
        ..NodeConfig::default()
    }
}

impl TestCluster {
    fn status(&mut self, at: usize) -> rpc::StatusResponse {
        match self.call(at, Request::Status(rpc::StatusRequest::default())) {
            Ok(Response::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    fn alarm(&mut self, at: usize, action: AlarmAction, member_id: u64) -> Vec<u64> {
        let request = rpc::AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        match self.call(at, Request::Alarm(request)) {
            Ok(Response::Alarm(answer)) => answer.alarms.iter().map(|one| one.member_id).collect(),
            other => panic!("{other:?}"),
        }
    }

    /// Puts large values under many keys until one does not fit. Returns how many fitted.
    fn fill(&mut self, at: usize) -> usize {
        self.fill_with(at, 1000)
    }

    /// Puts values of this many bytes until one does not fit. Returns how many fitted.
    fn fill_with(&mut self, at: usize, bytes: usize) -> usize {
        let value = "v".repeat(bytes);
        for number in 0..1000 {
            match self.put(at, &format!("full{number:03}"), &value) {
                Ok(_) => {}
                Err(ApiError::NoSpace) => return number,
                Err(other) => panic!("{other}"),
            }
        }
        panic!("a thousand values fitted");
    }

    /// Deletes all keys and compacts the history.
    fn empty(&mut self, at: usize) {
        let delete = rpc::DeleteRangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let revision = match self.call(at, Request::DeleteRange(delete)) {
            Ok(Response::DeleteRange(answer)) => answer.header.expect("a header").revision,
            other => panic!("{other:?}"),
        };
        let compact = rpc::CompactionRequest {
            revision,
            physical: true,
        };
        let compacted = self.call(at, Request::Compact(compact));
        assert!(compacted.is_ok(), "{compacted:?}");
    }

    /// Returns the duration of a disk operation, including its wait for earlier ones on the backend
    /// queue.
    pub(super) fn disk_nanos(&mut self, at: usize, op: &DiskOp) -> u64 {
        let usual = match op.queue() {
            IoQueue::Wal | IoQueue::Read => DISK_NANOS,
            IoQueue::Segments | IoQueue::Backend | IoQueue::Snapshot => 3 * DISK_NANOS,
        };
        let is_defragmentation = matches!(op, DiskOp::Defragment { .. });
        if op.queue() != IoQueue::Backend {
            return usual;
        }
        // Only a defragmentation takes long enough to delay later operations.
        let free = self.busy_until.get(&at).copied().unwrap_or(0);
        let begin = free.max(self.now);
        let takes = if is_defragmentation {
            self.defragmentation_nanos
        } else {
            usual
        };
        if is_defragmentation || begin > self.now {
            self.busy_until.insert(at, begin + takes);
        }
        begin + takes - self.now
    }

    fn alarms_at(&self, at: usize) -> usize {
        let node = self.members[at].node.as_ref().expect("runs");
        node.machine().alarms().list(0).len()
    }

    fn downgrade(
        &mut self,
        at: usize,
        action: DowngradeAction,
        version: &str,
    ) -> Result<String, ApiError> {
        let request = rpc::DowngradeRequest {
            action: action as i32,
            version: version.to_owned(),
        };
        match self.call(at, Request::Downgrade(request)) {
            Ok(Response::Downgrade(answer)) => Ok(answer.version),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error),
        }
    }
}

/// Goal: a member that has missed the deletions raises no alarm for a write, also if it rejects
/// that write while it repeats the compaction.
#[test]
fn an_outdated_store_raises_no_alarm() {
    let mut world = TestCluster::new(3, small(40_000, false));
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let (behind, value) = ((leader + 1) % 3, "v".repeat(25_000));
    world.put(leader, "a", &value).unwrap();
    world.run_for(SECOND);
    world.kill(behind);
    world.empty(leader);
    world.boot(behind);
    let result = world.put(behind, "b", &value);
    assert!(matches!(result, Ok(_) | Err(ApiError::NoSpace)));
    world.run_for(3 * SECOND);
    assert!((0..3).all(|at| world.alarms_at(at) == 0));
}

/// Goal: a full store rejects growing writes at every member, continues to serve everything else,
/// and accepts writes again automatically once there is space.
#[test]
fn a_full_cluster_recovers_automatically() {
    let mut world = TestCluster::new(3, small(40_000, true));
    world.run_until("ready", TestCluster::all_ready);
    let requested = (world.leader().expect("a leader") + 1) % 3;
    let fitted = world.fill(requested);
    assert!((20..60).contains(&fitted), "{fitted} values fitted");
    world.run_until("alarmed", |world| (0..3).all(|at| world.alarms_at(at) > 0));
    for at in 0..3 {
        assert_eq!(world.put(at, "small", ""), Err(ApiError::NoSpace));
        let grant = Request::LeaseGrant(rpc::LeaseGrantRequest { ttl: 5, id: 0 });
        assert_eq!(world.call(at, grant), Err(ApiError::NoSpace));
        assert!(world.get(at, "full000").is_some(), "reads work");
        let status = world.status(at);
        assert_eq!(status.db_size_quota, 40_000);
        let own = format!("memberID:{} alarm:NOSPACE", id_of(requested).get());
        assert!(status.errors.contains(&own), "{:?}", status.errors);
    }
    assert!(
        world
            .alarm(requested, AlarmAction::Get, 0)
            .contains(&id_of(requested).get())
    );
    world.run_for(10 * SECOND);
    assert!(world.alarms_at(0) > 0, "nothing was freed");
    world.empty((requested + 1) % 3);
    world.run_until("cleared", |world| (0..3).all(|at| world.alarms_at(at) == 0));
    for at in 0..3 {
        world.put(at, "again", "1").expect("there is space");
        assert_eq!(world.status(at).errors, [] as [&str; 0]);
    }
}

/// Goal: each compaction that leaves the alarm raised is followed by one defragmentation, which
/// frees the unused space within pages.
#[test]
fn a_compaction_during_the_alarm_causes_one_defragmentation() {
    let started = |world: &TestCluster| {
        let messages = world.logs.iter().map(|(_, line)| &line.message);
        messages.filter(|text| *text == "defragmenting").count()
    };
    let mut world = TestCluster::new(1, small(40_000, true));
    world.run_until("ready", TestCluster::all_ready);
    world.fill(0);
    world.run_for(10 * SECOND);
    assert_eq!(started(&world), 0);
    for revision in [2, 3] {
        let physical = true;
        let compact = rpc::CompactionRequest { revision, physical };
        world.call(0, Request::Compact(compact)).expect("compacted");
        world.run_for(10 * SECOND);
    }
    assert_eq!((started(&world), world.alarms_at(0)), (2, 1));
}

/// Goal: with `quota_alarm_clears` disabled, the alarm stays until an operator clears it. Writes
/// work afterwards.
#[test]
fn the_alarm_stays_if_clearing_is_disabled() {
    let mut world = TestCluster::new(1, small(40_000, false));
    world.run_until("ready", TestCluster::all_ready);
    world.fill(0);
    world.run_until("alarmed", |world| world.alarms_at(0) == 1);
    world.empty(0);
    world.run_for(20 * SECOND);
    assert_eq!(world.put(0, "k", "v"), Err(ApiError::NoSpace));
    world.kill(0);
    world.boot(0);
    assert_eq!(world.put(0, "k", "v"), Err(ApiError::NoSpace), "it is kept");
    let own = id_of(0).get();
    assert_eq!(world.alarm(0, AlarmAction::Deactivate, own), [own]);
    world.put(0, "k", "v").expect("cleared");
}

/// Goal: compactions by size end the alarm of a large request, although the store alone is below
/// the level at which they begin.
#[test]
fn compactions_by_size_end_the_alarm_of_a_large_request() {
    let config = NodeConfig {
        size_compaction_keep: Some(Duration::from_secs(10)),
        ..small(400_000, true)
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    for _ in 0..31 {
        world.put(0, "k", &"v".repeat(10_000)).expect("it fits");
    }
    world.run_for(SECOND);
    let large = "v".repeat(100_000);
    assert_eq!(world.put(0, "large", &large), Err(ApiError::NoSpace));
    world.run_until("alarmed", |world| world.alarms_at(0) == 1);
    world.run_for(20 * SECOND);
    assert_eq!(world.alarms_at(0), 0);
}

/// Goal: if an operator clears the alarm of a full store, the next request that does not fit raises
/// it again, and nothing else does.
#[test]
fn a_rejected_request_raises_the_alarm_again() {
    let mut world = TestCluster::new(1, small(40_000, true));
    world.run_until("ready", TestCluster::all_ready);
    let fitted = world.fill_with(0, 100);
    world.run_until("alarmed", |world| world.alarms_at(0) == 1);
    // Each deletion adds a record, so that the used space alone exceeds the quota.
    for number in 0..fitted {
        let delete = rpc::DeleteRangeRequest {
            key: format!("full{number:03}").into(),
            ..Default::default()
        };
        world
            .call(0, Request::DeleteRange(delete))
            .expect("deletions work");
    }
    assert!(world.status(0).db_size_in_use >= 40_000);
    let own = id_of(0).get();
    assert_eq!(world.alarm(0, AlarmAction::Deactivate, own), [own]);
    world.run_for(10 * SECOND);
    assert_eq!(world.alarms_at(0), 0, "nothing was refused");
    assert_eq!(world.put(0, "k", "v"), Err(ApiError::NoSpace));
    world.run_until("alarmed again", |world| world.alarms_at(0) == 1);
}

/// Goal: a member that returns with a full store raises no alarm if the others have emptied theirs.
/// Method: the member is cut off at first, and then its compaction waits for the disk.
#[test]
fn an_outdated_full_store_raises_no_alarm() {
    let mut world = TestCluster::new(3, small(-1, false));
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let follower = (leader + 1) % 3;
    let value = "v".repeat(60_000);
    world.put(leader, "k", &value).expect("no quota");
    world.run_for(SECOND);
    world.kill(follower);
    world.empty(leader);
    world.config.quota_bytes = 40_000;
    world.cut_off.insert(follower);
    world.boot(follower);
    world.run_for(SECOND);
    let queue = (follower, IoQueue::Backend);
    world.stalled_until.insert(queue, world.now + 4 * SECOND);
    world.cut_off.clear();
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(10 * SECOND);
    assert_eq!(world.alarms_at(leader), 0);
}

/// Goal: after its alarm was cleared, the quota of a member still limits writes at other members.
#[test]
fn writes_at_other_members_raise_the_alarm_again() {
    let mut world = TestCluster::new(3, small(-1, true));
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let follower = (leader + 1) % 3;
    world.kill(follower);
    world.config.quota_bytes = 40_000;
    world.boot(follower);
    world.run_until("ready", TestCluster::all_ready);
    for _ in 0..2 {
        world.fill(leader);
        world.run_for(SECOND);
        let cleared = world.alarm(leader, AlarmAction::Deactivate, 0);
        assert_eq!(cleared, [id_of(follower).get()]);
        world.run_for(SECOND);
        assert_eq!(world.alarms_at(leader), 0);
    }
}

/// Goal: clients cannot raise an unlimited number of alarms with arbitrary member ids.
#[test]
fn the_number_of_alarms_is_limited() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for member in (1..=256).chain([1]) {
        assert_eq!(world.alarm(0, AlarmAction::Activate, member), [member]);
    }
    let further = Request::Alarm(rpc::AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: 257,
        alarm: AlarmType::Nospace as i32,
    });
    assert_eq!(world.call(0, further), Err(ApiError::TooManyRequests));
    assert_eq!(world.alarm(0, AlarmAction::Deactivate, 1), [1]);
    assert_eq!(world.alarm(0, AlarmAction::Activate, 257), [257]);
}

/// Goal: an alarm raised by an operator is not cleared automatically, even if there is enough
/// space.
#[test]
fn alarms_of_operators_are_not_cleared() {
    let mut world = TestCluster::new(1, small(40_000, true));
    world.run_until("ready", TestCluster::all_ready);
    assert_eq!(world.alarm(0, AlarmAction::Activate, 1), [1]);
    world.run_for(20 * SECOND);
    assert_eq!(world.put(0, "k", "v"), Err(ApiError::NoSpace));
    assert_eq!(world.alarm(0, AlarmAction::Deactivate, 0), [1]);
    world.put(0, "k", "v").expect("cleared");
}

/// Goal: the alarm of a member that has failed permanently does not block the cluster.
#[test]
fn the_leader_clears_alarms_of_lost_members() {
    let mut world = TestCluster::new(3, small(40_000, true));
    world.run_until("ready", TestCluster::all_ready);
    let requested = (world.leader().expect("a leader") + 1) % 3;
    world.fill(requested);
    world.run_until("alarmed", |world| (0..3).all(|at| world.alarms_at(at) > 0));
    world.kill(requested);
    let other = (requested + 1) % 3;
    world.empty(other);
    world.run_until("cleared", |world| world.alarms_at(other) == 0);
    world.put(other, "again", "1").expect("there is space");
}

/// Goal: a negative quota disables the limit, and is reported with its configured value.
#[test]
fn a_negative_quota_disables_the_limit() {
    let mut world = TestCluster::new(1, small(-1, true));
    world.run_until("ready", TestCluster::all_ready);
    let value = "v".repeat(1000);
    for number in 0..200 {
        world
            .put(0, &format!("k{number}"), &value)
            .expect("no quota");
    }
    assert_eq!(world.alarms_at(0), 0);
    assert_eq!(world.status(0).db_size_quota, -1);
}

/// Goal: only the leader compacts, to the revision of one period ago, and a new leader continues.
#[test]
fn only_the_leader_compacts_periodically() {
    let config = NodeConfig {
        auto_compaction: Some(AutoCompaction::Periodic {
            keep: Duration::from_secs(10),
        }),
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let mut revisions = Vec::new();
    let mut compacted = Vec::new();
    for second in 0..45_usize {
        if second == 25 {
            let leader = world.leader().expect("a leader");
            world.kill(leader);
            world.run_until("led anew", |world| world.leader().is_some());
            world.boot(leader);
        }
        let at = (world.leader().expect("a leader") + 1) % 3;
        world.put(at, "k", &second.to_string()).expect("written");
        world.run_for(SECOND);
        let node = world.members[at].node.as_ref().expect("runs");
        revisions.push(node.machine().store().revision());
        let now = node.machine().store().compact_revision();
        if now > *compacted.last().unwrap_or(&-1) {
            compacted.push(now);
            let kept = revisions[second.saturating_sub(9)];
            assert!(now <= kept, "second {second}: {now} of {kept}");
        }
    }
    assert!(compacted.len() >= 3, "{compacted:?}");
    world.run_until("all equal", |world| world.state_hashes().len() == 1);
}

/// Goal: a downgrade request is validated in etcd's order. It lowers the cluster version, appears
/// in the status of all members and survives a restart. Its cancellation restores the version.
#[test]
fn a_cancelled_downgrade_restores_the_version() {
    use DowngradeAction::{Cancel, Enable, Validate};
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for (version, error) in [
        ("three", ApiError::WrongDowngradeVersionFormat),
        ("3.7", ApiError::InvalidDowngradeTargetVersion),
        ("3.5.0", ApiError::InvalidDowngradeTargetVersion),
        ("4.6", ApiError::InvalidDowngradeTargetVersion),
    ] {
        for action in [Validate, Enable] {
            assert_eq!(world.downgrade(0, action, version), Err(error), "{version}");
        }
    }
    assert_eq!(world.downgrade(1, Cancel, ""), Ok("3.7".to_owned()));
    assert_eq!(world.downgrade(1, Validate, "3.6"), Ok("3.7".to_owned()));
    assert_eq!(world.status(1).storage_version, "3.7.0");
    assert_eq!(world.downgrade(2, Enable, "3.6.4"), Ok("3.7".to_owned()));
    world.run_until("lowered", |world| world.versions() == ["3.6.0"; 3]);
    for at in 0..3 {
        let status = world.status(at);
        let info = status.downgrade_info.expect("told");
        assert_eq!((info.enabled, &info.target_version[..]), (true, "3.6.0"));
        assert_eq!(status.storage_version, "3.6.0");
    }
    let below = world.downgrade(0, Enable, "3.5");
    assert_eq!(below, Err(ApiError::DowngradeInProcess));
    (0..3).for_each(|at| world.kill(at));
    (0..3).for_each(|at| world.boot(at));
    world.run_until("ready", TestCluster::all_ready);
    assert!(world.status(0).downgrade_info.expect("told").enabled);
    world.run_for(3 * SECOND);
    assert_eq!(world.versions(), ["3.6.0"; 3]);
    assert_eq!(world.downgrade(0, Cancel, ""), Ok("3.6".to_owned()));
    world.run_until("raised", |world| world.versions() == ["3.7.0"; 3]);
    assert!(!world.status(2).downgrade_info.expect("told").enabled);
}

impl TestCluster {
    fn versions(&self) -> Vec<String> {
        let nodes = self
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        let version = |node: &Node<Memory>| node.machine().cluster().cluster_version();
        nodes
            .map(|node| version(node).map_or(String::new(), |version| version.to_string()))
            .collect()
    }
}

/// Goal: a defragmentation of five seconds delays no request. Writes wait only for the log, and
/// reads only for committed data in memory.
#[test]
fn a_defragmentation_delays_no_request() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.defragmentation_nanos = 5 * SECOND;
    let defragmentation = world.send(0, Request::Defragment(rpc::DefragmentRequest {}));
    let end = world.now + 4 * SECOND;
    let mut longest = 0;
    for number in 0.. {
        let started_at = world.now;
        let key = format!("k{}", number % 50);
        world.put(0, &key, &number.to_string()).expect("written");
        assert_eq!(world.get(0, &key), Some(number.to_string().into()));
        longest = longest.max(world.now - started_at);
        world.run_for(SECOND / 50);
        if world.now > end {
            break;
        }
    }
    assert!(
        longest <= 10_000_000,
        "a write and a read took {longest} ns"
    );
    assert!(
        !world.replies.contains_key(&defragmentation),
        "it is still at it"
    );
    world.run_until("rewritten", |world| {
        world.replies.contains_key(&defragmentation)
    });
    assert!(world.replies[&defragmentation].is_ok());
    world.kill(0);
    world.boot(0);
    assert!(world.get(0, "k7").is_some());
}

/// Goal: in a small store, only a physical compaction removes as much in a batch as etcd does.
#[test]
fn a_physical_compaction_has_larger_batches_until_it_ends() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for _ in 0..100 {
        world.put(0, "k", "v").expect("written");
    }
    let state = |world: &TestCluster| {
        let applier = &world.members[0].node.as_ref().expect("runs").applier;
        (applier.is_compacting(), applier.batch_quarters_max())
    };
    for (revision, physical, quarters) in [(30, false, 168), (60, true, 1000), (90, false, 168)] {
        let compact = rpc::CompactionRequest { revision, physical };
        world.send(0, Request::Compact(compact));
        world.run_until("the start", |world| state(world).0);
        assert_eq!(state(&world).1, quarters);
        world.run_until("the end", |world| !state(world).0);
    }
}
