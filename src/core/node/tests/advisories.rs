//! Tests of the warnings that members log for operators.

use super::*;

impl TestCluster {
    /// Removes all collected log lines, and returns those of one member that start with
    /// `beginning`.
    fn take_lines(&mut self, at: usize, beginning: &str) -> Vec<LogLine> {
        let lines = std::mem::take(&mut self.logs).into_iter();
        let lines = lines.filter(|(from, line)| *from == at && line.message.starts_with(beginning));
        lines.map(|(_, line)| line).collect()
    }
}

fn field<'l>(line: &'l LogLine, name: &str) -> &'l str {
    let field = line.fields.iter().find(|(field, _)| *field == name);
    &field.expect("the line has the field").1
}

/// Goal: a member that waits for a quorum logs the missing members every ten seconds, with their
/// URLs and connection errors. A member with a quorum logs nothing.
#[test]
fn a_member_without_quorum_logs_lost_members() {
    let waiting = "waiting for a quorum";
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.kill(2);
    world.run_for(25 * SECOND);
    assert!(world.take_lines(0, waiting).is_empty(), "two are a quorum");
    world.kill(1);
    world.run_for(35 * SECOND);
    let lines = world.take_lines(0, waiting);
    assert_eq!(lines.len(), 3, "every ten seconds: {lines:?}");
    for line in lines {
        let missing = field(&line, "missing-members");
        let one = |at| format!("m{at} ({}) at http://127.0.0.1:{at}: refused", at + 1);
        assert_eq!(missing, [one(1), one(2)].join("; "));
        assert!(field(&line, "remedy").contains("fated --force-new-cluster"));
        // Members with equal commit indexes can differ by an acknowledged entry.
        assert!(field(&line, "remedy").contains("`last entry` of `fatedutl doctor`"));
    }
}

#[test]
fn the_long_urls_of_a_lost_member_are_cut() {
    let mut world = TestCluster::new(2, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let long = format!("unix://{}", "a".repeat(100_000));
    let update = rpc::MemberUpdateRequest {
        id: world.members[1].id.get(),
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned(), long],
    };
    world.call(0, Request::MemberUpdate(update)).unwrap();
    world.kill(1);
    world.run_for(15 * SECOND);
    let lines = world.take_lines(0, "waiting for a quorum");
    let expected = "m1 (2) at http://127.0.0.1:1,unix://... (100026 bytes): refused";
    assert_eq!(field(&lines[0], "missing-members"), expected);
}

/// Goal: a learner logs the remedy too, because it may have the only copy of the data.
#[test]
fn a_learner_without_voters_logs_the_remedy() {
    let mut world = TestCluster::new(1, super::members::quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.run_for(5 * SECOND);
    world.kill(0);
    world.run_for(25 * SECOND);
    let lines = world.take_lines(learner, "waiting for a quorum");
    let line = lines.last().expect("the learner has no leader");
    assert!(field(line, "remedy").contains("fated --force-new-cluster"));
}

/// Goal: a clock difference above one second is logged with the member and the difference, and is
/// not repeated at every measurement.
#[test]
fn clock_drift_is_logged_at_intervals() {
    let drift = "prober found high clock drift";
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_for(20 * SECOND);
    world.wall_behind.insert(1, 900_000_000);
    world.run_for(20 * SECOND);
    assert!(world.take_lines(0, drift).is_empty(), "less than a second");
    world.wall_behind.insert(2, 3 * SECOND);
    world.run_for(60 * SECOND);
    let lines = world.take_lines(0, drift);
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!(field(&lines[0], "remote-peer-name"), "m2");
    // The measured difference is reduced by the possible network delay.
    assert_eq!(field(&lines[0], "clock-drift"), "2.999s");
    world.run_for(600 * SECOND);
    assert_eq!(world.take_lines(0, drift).len(), 1, "it lasts");
}
