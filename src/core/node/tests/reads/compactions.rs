//! Tests of compactions that overlap ranges at the workers.

use super::*;

/// Goal: a range delays only the compactions above its revision, and keeps its records meanwhile.
/// Otherwise overlapping ranges and frequent compactions would stop all removals.
#[test]
fn a_later_range_does_not_delay_a_running_compaction() {
    let finished = |world: &TestCluster| world.state_machine(0).store().compaction_finished();
    let mut world = filled(1, NodeConfig::default());
    let earlier = world.send_and_hold(0, Request::Range(all_keys()));
    world.overwrite(0, "middle");
    world.compact_all(0, false);
    let first_target = world.state_machine(0).store().revision();
    let later = world.send(0, Request::Range(all_keys()));
    world.run_for(SECOND / 10);
    world.overwrite(0, "new");
    world.compact_all(0, false);
    world.run_for(SECOND / 2);
    assert_eq!(finished(&world), -1);
    world.step(0, vec![Event::Cancel { call: earlier }]);
    world.run_until("the first compaction", |it| finished(it) >= first_target);
    world.run_for(SECOND);
    assert_eq!(finished(&world), first_target);
    world.release_reads();
    let Ok(Response::Range(list)) = world.response(later) else {
        panic!("the range has failed");
    };
    assert!(list.kvs.len() == KEYS && list.kvs.iter().all(|kv| kv.value == "middle"));
    world.run_until("the second compaction", |it| finished(it) > first_target);
}
