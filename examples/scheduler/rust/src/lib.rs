//! A job scheduler in which each job must complete once.
//!
//! A job is the key `QUEUE/jobs/NAME`. A worker takes the job's lock with a lease, runs the job
//! unless it has a result, and writes `QUEUE/results/NAME`. If the worker crashes, its lease
//! expires and another worker takes over.
//!
//! [`Commit::Plain`] contains a deliberate bug, and [`Commit::Fenced`] is its fix.

use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, Error, GetOptions, LockOptions, Txn, TxnOp};
use tokio::time::sleep;

const LEASE_SECONDS: i64 = 2;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Duration of the sleep that stands for the work of a job.
const JOB_DURATION: Duration = Duration::from_millis(300);

/// The way in which a worker writes a result.
#[derive(Clone, Copy, Debug)]
pub enum Commit {
    /// A put, which also succeeds after the worker has lost the lock.
    Plain,
    /// A transaction that succeeds only while the worker's lock key exists.
    Fenced,
}

impl Commit {
    /// Returns `Fenced` if `SCHEDULER_FENCED` is 1.
    pub fn from_env() -> Self {
        match std::env::var("SCHEDULER_FENCED").as_deref() {
            Ok("1") => Self::Fenced,
            _ => Self::Plain,
        }
    }
}

/// A client of one queue of jobs.
pub struct Scheduler {
    client: Client,
    queue: String,
}

impl Scheduler {
    /// Creates a client of the queue with this key prefix.
    pub fn new(client: Client, queue: &str) -> Self {
        let queue = queue.to_owned();
        Self { client, queue }
    }

    /// Adds a job. Adding it again has no effect, so the call can be retried.
    pub async fn submit(&mut self, job: &str) -> Result<(), Error> {
        self.client.put(self.key("jobs", job), "", None).await?;
        Ok(())
    }

    /// Returns the number of times that a job has completed.
    pub async fn completions(&mut self, job: &str) -> Result<i64, Error> {
        let result = self.client.get(self.key("results", job), None).await?;
        Ok(result.kvs().first().map_or(0, |kv| kv.version()))
    }

    /// Runs jobs until all have a result, and starts over after each error.
    pub async fn work(mut self, worker: &str, commit: Commit) {
        while self.run_all(worker, commit).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn run_all(&mut self, worker: &str, commit: Commit) -> Result<(), Error> {
        let prefix = self.key("jobs", "");
        let options = GetOptions::new().with_prefix();
        for kv in self.client.get(prefix.as_str(), Some(options)).await?.kvs() {
            let job = &kv.key_str()?[prefix.len()..];
            while self.completions(job).await? == 0 {
                let lease = self.client.lease_grant(LEASE_SECONDS, None).await?.id();
                let renewals = tokio::spawn(keep_alive(self.client.clone(), lease));
                let result = self.run(job, lease, worker, commit).await;
                renewals.abort();
                // Revoking the lease releases the lock.
                self.client.lease_revoke(lease).await?;
                result?;
            }
        }
        Ok(())
    }

    async fn run(
        &mut self,
        job: &str,
        lease: i64,
        worker: &str,
        commit: Commit,
    ) -> Result<(), Error> {
        let options = LockOptions::new().with_lease(lease);
        let lock = self
            .client
            .lock(self.key("locks", job), Some(options))
            .await?;
        if self.completions(job).await? > 0 {
            return Ok(());
        }
        sleep(JOB_DURATION).await;
        let result = self.key("results", job);
        match commit {
            // The bug: the lease may have expired, and another worker may have completed the job.
            Commit::Plain => {
                self.client.put(result, worker, None).await?;
            }
            // Each attempt has a new lease and thus a new lock key, so its existence is enough.
            Commit::Fenced => {
                let held = Compare::create_revision(lock.key(), CompareOp::Greater, 0);
                let put = TxnOp::put(result, worker, None);
                self.client
                    .txn(Txn::new().when([held]).and_then([put]))
                    .await?;
            }
        }
        Ok(())
    }

    fn key(&self, kind: &str, job: &str) -> String {
        format!("{}/{kind}/{job}", self.queue)
    }
}

/// Renews a lease until the stream fails or the task is aborted.
async fn keep_alive(mut client: Client, lease: i64) -> Result<(), Error> {
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
    loop {
        sleep(RENEWAL_INTERVAL).await;
        keeper.keep_alive().await?;
        responses.message().await?;
    }
}
