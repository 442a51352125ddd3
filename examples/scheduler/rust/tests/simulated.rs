//! Runs two workers in the simulator. The test fails unless `SCHEDULER_FENCED` is 1.

use std::time::Duration;

use fated_sim::{Cluster, FaultKind};
use scheduler::{Commit, Scheduler};
use tokio::{task::JoinSet, time::sleep};

const JOBS: [&str; 6] = ["backup", "billing", "cleanup", "export", "index", "mail"];

#[fated_sim::test(seeds = 200)]
async fn a_job_runs_once(cluster: Cluster) -> Result<(), etcd_client::Error> {
    let mut scheduler = Scheduler::new(cluster.client().await, "queue");
    for job in JOBS {
        scheduler.submit(job).await?;
    }

    let mut workers = JoinSet::new();
    for name in ["worker-a", "worker-b"] {
        let worker = Scheduler::new(cluster.named_client(name).await, "queue");
        workers.spawn(worker.work(name, Commit::from_env()));
    }
    cluster.start_faults(FaultKind::ALL);
    workers.join_all().await;
    cluster.heal();
    // An election may follow the end of a fault.
    sleep(Duration::from_secs(5)).await;

    for job in JOBS {
        let count = scheduler.completions(job).await?;
        assert!(count == 1, "job {job} completed {count} times");
    }
    Ok(())
}
