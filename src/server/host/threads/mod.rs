//! Runs the core on several API threads.
//!
//! Each thread has its own runtime, connections and call table. The core has no thread of its own:
//! the thread that has events and finds the core free runs the next step. `exchange` has the
//! protocol, and `driver` the task that follows it on each thread. The first thread also owns the
//! listeners, the links and the signals.
//!
//! Invariant: one step runs at a time, so the threads determine only the order of the events.

mod driver;
mod exchange;

/// The items that `tests/server/loom` replaces.
mod primitives {
    pub(super) use std::sync::{Condvar, Mutex, MutexGuard};

    pub(super) use fated_core::kernel::mutant::is_planted;
}

use std::{cell::RefCell, io, panic::resume_unwind, sync::Arc, thread};

use fated_core::kernel::{Event, Fault};
use tokio::{
    runtime::{Builder, Handle},
    sync::{mpsc::UnboundedReceiver, oneshot},
    task::{JoinHandle, JoinSet},
};

pub(crate) use self::driver::MemberMachine;
use self::driver::{CoreAccess, ThreadDriver};
use super::{ClientResponder, TokioHost};

/// Highest default number of API threads. The core limits the throughput from about there on.
const DEFAULT_THREADS_MAX: usize = 8;

thread_local! {
    /// Runtime of the first API thread. Set only on the further ones.
    static FIRST_RUNTIME: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

/// Runs blocking work in the thread pool of the first API thread. tokio panics if a pool is empty
/// and the system refuses a thread. The periodic checks of a member keep one thread in that pool.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let first = FIRST_RUNTIME.with_borrow(Option::clone);
    first.unwrap_or_else(Handle::current).spawn_blocking(work)
}

/// Returns the default number of API threads for this many cores. One core is left for the disk.
pub(crate) fn default_count(cores: usize) -> usize {
    cores.saturating_sub(1).clamp(1, DEFAULT_THREADS_MAX)
}

/// The API threads of a member. Dropping them ends their tasks and waits for the threads.
#[derive(Debug)]
pub(crate) struct ApiThreads {
    runtimes: Vec<Handle>,
    /// The threads after the first. Each ends when its sender is dropped.
    spawned: Vec<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

/// The event queue of one API thread, and the receiver of its responses.
pub(crate) type ThreadPort = (UnboundedReceiver<Event>, Box<dyn ClientResponder>);

impl ApiThreads {
    /// Starts threads until there are `count`. The first one is that of the current runtime.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let mut threads = Self {
            runtimes: vec![Handle::current()],
            spawned: Vec::new(),
        };
        for number in 1..count {
            let (running, ended) = oneshot::channel();
            let (started, runtime) = std::sync::mpsc::channel();
            let first = Handle::current();
            // A runtime must not be dropped within another one, so its thread creates it.
            let run = move || match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    FIRST_RUNTIME.set(Some(first));
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(ended);
                }
                Err(error) => drop(started.send(Err(error))),
            };
            let thread = thread::Builder::new().name(format!("fated-api-{number}"));
            threads.spawned.push((running, thread.spawn(run)?));
            threads
                .runtimes
                .push(runtime.recv().map_err(io::Error::other)??);
        }
        Ok(threads)
    }

    /// Returns the runtimes, indexed by thread.
    pub(crate) fn runtimes(&self) -> &[Handle] {
        &self.runtimes
    }

    /// Runs a machine until it halts and all responses are delivered. `ports` has one item for each
    /// thread. The event queue of `host` must receive only the completions of the disk.
    pub(crate) async fn run<M: MemberMachine>(
        &self,
        machine: M,
        host: TokioHost,
        ports: Vec<ThreadPort>,
    ) -> (M, TokioHost, Fault) {
        assert_eq!(ports.len(), self.runtimes.len());
        let access = CoreAccess::new(machine, host, ports.len());
        let mut drivers = JoinSet::new();
        for (thread, port) in ports.into_iter().enumerate() {
            let driver = ThreadDriver::new(Arc::clone(&access), thread, port);
            drivers.spawn_on(driver.run(), &self.runtimes[thread]);
        }
        while let Some(ended) = drivers.join_next().await {
            if let Err(error) = ended {
                resume_unwind(error.into_panic());
            }
        }
        let core = access.exchange.take_core().expect("no step runs any more");
        let fault = core.fault.expect("the drivers end after a halt");
        (core.machine, core.host, fault)
    }
}

impl Drop for ApiThreads {
    fn drop(&mut self) {
        let (running, threads): (Vec<_>, Vec<_>) = self.spawned.drain(..).unzip();
        drop(running);
        for thread in threads {
            // A panic has been reported by its task.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_api_threads_use_the_pool_of_the_first() {
        let runtime = Builder::new_current_thread().thread_name("first").build();
        runtime.unwrap().block_on(async {
            let threads = ApiThreads::start(2).unwrap();
            let is_first = || thread::current().name() == Some("first");
            let task = threads.runtimes()[1].spawn(async move { spawn_blocking(is_first).await });
            assert!(task.await.unwrap().unwrap());
        });
    }
}
