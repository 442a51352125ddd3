//! Tests the determinism of runs and the ways in which they fail.

use std::{collections::BTreeSet, env, fs, future::pending, process::Command};

use etcd_client::{LockOptions, WatchOptions};
use fated_checker::Guarantee;
use tokio::time::sleep;

use super::*;
use crate::{FaultKind, Simulation, storage::Storage};

async fn write_under_lock(client: &mut Client, round: u64) -> TestOutput {
    let lease = client.lease_grant(3, None).await?.id();
    let lock = client
        .lock("lock", Some(LockOptions::new().with_lease(lease)))
        .await?;
    let from = WatchOptions::new()
        .with_prefix()
        .with_start_revision(lock.header().unwrap().revision());
    let _watch = client.watch("key", Some(from)).await?;
    // The choice is random, and reaches the trace hash through the key.
    let key = tokio::select! {
        key = async { "key1" } => key,
        key = async { "key2" }, if cfg!(tokio_unstable) => key,
    };
    client.put(key, round.to_string(), None).await?;
    sleep(SECOND).await;
    client.lease_revoke(lease).await.map(drop)
}

/// Runs three clients under two concurrent plans, then requires a working cluster.
async fn workload(cluster: Cluster) -> TestOutput {
    for _ in 0..3 {
        let mut client = cluster.client().await;
        tokio::spawn(async move {
            for round in 0.. {
                if write_under_lock(&mut client, round).await.is_err() {
                    sleep(SECOND).await;
                }
            }
        });
    }
    cluster.start_faults(FaultKind::ALL);
    cluster.start_faults(FaultKind::ALL);
    sleep(30 * SECOND).await;
    cluster.heal();
    sleep(5 * SECOND).await;
    cluster.client().await.put("end", "", None).await.map(drop)
}

#[fated_sim::test(seeds = 5)]
async fn the_store_is_correct_under_plans(cluster: Cluster) -> TestOutput {
    workload(cluster).await
}

#[test]
fn the_seed_decides_the_run_in_every_process() {
    let run = |seed| Simulation::default().run_seed(seed, workload);
    let outcomes = [run(1), run(2), run(3)];
    let hashes: BTreeSet<_> = outcomes.iter().map(|outcome| outcome.trace_hash).collect();
    assert_eq!(hashes.len(), 3);
    assert_ne!(outcomes[0].faults, outcomes[1].faults);
    assert_eq!(run(2).trace_hash, outcomes[1].trace_hash);

    let reports = env::temp_dir().join(format!("fated-sim-test-{}", std::process::id()));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", "the_store_is_correct_under_plans"])
        .envs([("FATED_SEED", "2"), ("FATED_SEEDS", "1")])
        .env("FATED_REPORT_DIR", &reports)
        .output();
    let printed = String::from_utf8(output.unwrap().stdout).unwrap();
    fs::remove_dir_all(reports).unwrap();
    assert!(printed.contains(&outcomes[1].to_string()), "{printed}");
}

#[test]
fn a_plan_draws_every_kind_until_it_is_healed() {
    let outcome = Simulation::default().run_seed(1, async |cluster| {
        cluster.client().await;
        cluster.start_faults(FaultKind::ALL);
        sleep(300 * SECOND).await;
        cluster.heal();
        sleep(60 * SECOND).await;
    });
    assert!(outcome.is_ok(), "{outcome}");
    for kind in FaultKind::ALL {
        assert!(
            outcome.faults.iter().any(|fault| fault.kind == *kind),
            "{kind}"
        );
    }
    let healed = outcome.elapsed - 60 * SECOND;
    assert!(
        outcome
            .faults
            .iter()
            .all(|fault| fault.end.unwrap() <= healed)
    );
}

#[test]
fn a_store_that_loses_a_write_fails_a_test_without_assertions() {
    let outcome = Simulation::default()
        .members(1)
        .run_seed(1, async |cluster| {
            let mut client = cluster.client().await;
            client.put("k", "v", None).await.unwrap();
            cluster.kill(0);
            cluster.world.lock().storage[0] = Storage::default();
            cluster.restart(0);
            cluster.ready().await;
            value(&mut client, "k").await;
        });
    assert!(outcome.failure.is_none() && !outcome.is_ok(), "{outcome}");
    assert_eq!(outcome.violations[0].guarantee, Guarantee::Linearizable);
}

#[track_caller]
fn assert_fails<R: crate::TestResult>(text: &str, test: impl AsyncFnOnce(Cluster) -> R) {
    let outcome = Simulation::default()
        .time_limit(5 * SECOND)
        .run_seed(1, test);
    assert!(
        !outcome.is_ok() && outcome.to_string().contains(text),
        "{outcome}"
    );
}

#[test]
fn panics_errors_and_hangs_fail_the_run() {
    assert_fails::<()>("in the test", async |_| panic!("in the test"));
    assert_fails("in a task", async |_| {
        tokio::spawn(async { panic!("in a task") });
        sleep(SECOND).await;
    });
    assert_fails("an error: 17", async |_| Err(17));
    assert_fails("has not ended after 5s", async |_| pending::<()>().await);
    assert_fails("has not ended after 5s", async |cluster| {
        (0..3).for_each(|member| cluster.kill(member));
        let mut client = cluster.client().await;
        while client.get("k", None).await.is_err() {}
    });
}

#[test]
fn unknown_targets_fail_the_run() {
    assert_fails("no member 3", async |cluster| cluster.kill(3));
    assert_fails("no client \"x\"", async |cluster| cluster.cut_off("x"));
}
