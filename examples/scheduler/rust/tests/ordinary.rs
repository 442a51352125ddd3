//! Runs two workers on the cluster in `ETCD_ENDPOINTS`, which `fated chaos` sets.

use std::time::{Duration, UNIX_EPOCH};

use etcd_client::{Client, ConnectOptions, Error};
use scheduler::{Commit, Scheduler};
use tokio::{task::JoinSet, time::sleep};

const JOBS: usize = 20;

async fn connect(queue: &str) -> Scheduler {
    let endpoints = std::env::var("ETCD_ENDPOINTS");
    let endpoints = endpoints.expect("ETCD_ENDPOINTS is not set; use `fated chaos -- cargo test`");
    let endpoints: Vec<_> = endpoints.split(',').collect();
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(10));
    Scheduler::new(
        Client::connect(endpoints, Some(options)).await.unwrap(),
        queue,
    )
}

/// Repeats a call, because faults also affect the preparation and the checks of the test.
async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> T {
    for _ in 0..600 {
        if let Ok(value) = call().await {
            return value;
        }
        sleep(Duration::from_millis(100)).await;
    }
    call().await.unwrap()
}

#[tokio::test]
async fn a_job_runs_once_on_real_members() {
    let queue = format!("queue-{}", UNIX_EPOCH.elapsed().unwrap().as_nanos());
    let jobs: Vec<_> = (0..JOBS).map(|number| format!("job-{number:02}")).collect();
    let mut scheduler = connect(&queue).await;
    for job in &jobs {
        retry(async || scheduler.submit(job).await).await;
    }

    let mut workers = JoinSet::new();
    for name in ["worker-a", "worker-b"] {
        workers.spawn(connect(&queue).await.work(name, Commit::from_env()));
    }
    workers.join_all().await;

    for job in &jobs {
        let count = retry(async || scheduler.completions(job).await).await;
        assert!(count == 1, "job {job} completed {count} times");
    }
}
