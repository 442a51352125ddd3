//! Generates load with several threads, for servers that one thread cannot keep busy.
//!
//! Each thread has its own runtime, connections and recorder. The clients share the state of the
//! workload, and only the first thread runs its watches and lease renewals, so the mix of
//! operations does not depend on the number of threads.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;
use tokio::{sync::oneshot, task::JoinSet, time::sleep};

use crate::{
    client::{Conn, text},
    control_plane, kubernetes,
    operation::{Client, WorkloadState},
    record::Recorder,
    results::measurement,
    system,
    workload::{self, Workload, WorkloadSpec},
};

/// Number of clients that share a connection, as in the rows of `compare`.
const CLIENTS_PER_CONNECTION: usize = 10;
/// Time without a completed operation after which a server counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Load on one endpoint.
#[derive(Clone)]
pub struct LoadPlan {
    pub endpoint: String,
    /// Workloads, each with the same share of the clients.
    pub workloads: Vec<Workload>,
    /// Number of clients of all threads.
    pub clients: usize,
    pub keys: u64,
    pub threads: usize,
    /// CPUs for the threads. Empty if they may use all.
    pub cpus: Vec<usize>,
}

/// Running load. Its threads end on drop.
pub struct Generator {
    threads: Vec<GeneratorThread>,
}

struct GeneratorThread {
    recorder: Arc<Recorder>,
    /// The thread ends when this sender is dropped.
    stop: oneshot::Sender<()>,
    handle: thread::JoinHandle<()>,
}

/// Failed operations of a run.
#[derive(Default)]
pub struct Failures {
    pub count: u64,
    pub first: Option<String>,
}

impl Generator {
    /// Writes the keys that the workloads read, and starts the clients.
    pub async fn start(plan: &LoadPlan) -> Result<Self, String> {
        let spec = WorkloadSpec {
            keys: plan.keys,
            ..WorkloadSpec::new(plan.clients, 1)
        };
        let conn = Conn::open(&plan.endpoint).await?;
        let state = Arc::new(WorkloadState::new(&spec));
        for workload in &plan.workloads {
            workload::write_initial_keys(*workload, &spec, &state, &conn).await?;
        }
        let mut generator = Self {
            threads: Vec::new(),
        };
        for index in 0..plan.threads {
            let recorder = Arc::new(Recorder::new());
            recorder.open();
            let share = LoadShare {
                plan: plan.clone(),
                index,
                state: Arc::clone(&state),
                recorder: Arc::clone(&recorder),
            };
            let (stop, stopped) = oneshot::channel();
            let (started, start_result) = oneshot::channel();
            let handle = thread::spawn(move || share.run(started, stopped));
            generator.threads.push(GeneratorThread {
                recorder,
                stop,
                handle,
            });
            start_result.await.map_err(text)??;
        }
        Ok(generator)
    }

    /// Returns the number of completed operations since the start.
    pub fn done(&self) -> u64 {
        let threads = self.threads.iter();
        threads.map(|thread| thread.recorder.done()).sum()
    }

    /// Waits until more than `count` operations have been completed since the start.
    pub async fn wait_for_more_than(&self, count: u64) -> Result<(), String> {
        let started_at = Instant::now();
        while self.done() <= count {
            if started_at.elapsed() > STALL_TIMEOUT {
                let cause = self.failures().first.unwrap_or("no response".to_owned());
                return Err(format!("the server completes no calls: {cause}"));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Returns the failed operations since the start.
    pub fn failures(&self) -> Failures {
        let mut failures = Failures::default();
        for thread in &self.threads {
            let seen = thread.recorder.measurements();
            failures.count += measurement(&seen, "errors").unwrap_or(0.0) as u64;
            let first = seen.get("first_error").and_then(Value::as_str);
            failures.first = failures.first.or(first.map(str::to_owned));
        }
        failures
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        for thread in self.threads.drain(..) {
            thread.recorder.close();
            drop(thread.stop);
            // A thread that panicked has already printed its message.
            let _ = thread.handle.join();
        }
    }
}

/// Part of the load that one thread generates.
struct LoadShare {
    plan: LoadPlan,
    index: usize,
    state: Arc<WorkloadState>,
    recorder: Arc<Recorder>,
}

impl LoadShare {
    fn run(self, started: oneshot::Sender<Result<(), String>>, stopped: oneshot::Receiver<()>) {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = match builder.enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(text(error)))),
        };
        runtime.block_on(async {
            let tasks = self.start_tasks().await;
            let _ = started.send(tasks.as_ref().map(|_| ()).map_err(String::clone));
            let _ = stopped.await;
        });
    }

    /// Returns the tasks of the clients, and those of watches and lease renewals.
    async fn start_tasks(&self) -> Result<[JoinSet<()>; 2], String> {
        let plan = &self.plan;
        if !plan.cpus.is_empty() {
            system::confine_thread(&plan.cpus).map_err(text)?;
        }
        let numbers = (self.index..plan.clients).step_by(plan.threads);
        let count = numbers.len().div_ceil(CLIENTS_PER_CONNECTION);
        let conns = workload::connections(std::slice::from_ref(&plan.endpoint), count).await?;
        let starts = |workload| self.index == 0 && plan.workloads.contains(&workload);
        let background = if starts(Workload::Kubernetes) {
            kubernetes::background(&conns, &self.recorder).await?
        } else if starts(Workload::ControlPlane) {
            control_plane::background(&conns, &self.recorder).await?
        } else {
            JoinSet::new()
        };
        let mut clients = JoinSet::new();
        for (number, conn) in numbers.zip(conns.iter().cycle()) {
            let workload = plan.workloads[number * plan.workloads.len() / plan.clients];
            let state = Arc::clone(&self.state);
            let client = Client::new(workload, number as u64, conn.clone(), state);
            clients.spawn(workload::run_unpaced(client, Arc::clone(&self.recorder)));
        }
        Ok([clients, background])
    }
}
