//! Tests of the remedies that a member with amnesia logs.

use super::*;

/// Goal: no salvage or force is advised while a voter with the missing entries can be elected.
/// Method: the others start so late that the first warning follows their reports, but precedes
/// their election timeout.
#[test]
fn a_pending_election_is_not_logged_as_a_loss() {
    let config = NodeConfig {
        election: Duration::from_secs(3),
        advance_ticks: false,
        ..NodeConfig::default()
    };
    let (mut world, [a, b, c]) = with_a_write_on_two(config);
    world.tear(b);
    world.logs.clear();
    world.boot(b);
    world.run_for(3 * SECOND);
    [a, c].into_iter().for_each(|at| world.boot(at));
    world.assert_heals();
    let has_line = |text: &str| world.logs.iter().any(|(_, it)| it.message.contains(text));
    assert!(has_line("waiting for the election of a voter"));
    assert!(!has_line("--force-new-cluster"));
}
