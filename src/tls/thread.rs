//! The thread for TLS handshakes.

use std::{
    io,
    mem::ManuallyDrop,
    sync::Mutex,
    thread::{self, JoinHandle},
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinSet,
};

/// Maximum number of threads for name lookups of peers. Idle ones are kept. Further lookups wait.
const LOOKUP_THREADS_MAX: usize = 16;

/// Handle to the TLS thread, which ends when the handle is dropped.
#[derive(Debug)]
pub struct HandshakeThread {
    runtime: Handle,
    thread: StoppableThread<oneshot::Sender<()>>,
}

/// A thread that ends when the sender `S` is dropped. Dropping this value does not wait for the
/// thread, because the thread itself may drop it.
#[derive(Debug)]
pub struct StoppableThread<S>(Mutex<Option<(S, JoinHandle<()>)>>);

impl<S> StoppableThread<S> {
    pub fn spawn(name: &str, running: S, run: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(Self(Mutex::new(Some((running, thread)))))
    }

    /// Ends the thread and waits for it.
    pub fn stop(&self) {
        let parts = self.0.lock().expect("the lock is not poisoned").take();
        if let Some((running, thread)) = parts {
            drop(running);
            // The thread has reported a panic itself.
            let _ = thread.join();
        }
    }
}

impl HandshakeThread {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread()
            .thread_name("tls-lookup")
            .max_blocking_threads(LOOKUP_THREADS_MAX)
            .thread_keep_alive(Duration::MAX)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel();
        // A failed spawn drops the closure. tokio panics if a runtime is dropped in a task.
        let runtime = ManuallyDrop::new(runtime);
        let run = move || {
            let runtime = ManuallyDrop::into_inner(runtime);
            let _ = runtime.block_on(ended);
            // Drops the tasks with their sockets, without waiting for name lookups.
            runtime.shutdown_background();
        };
        Ok(Self {
            runtime: handle,
            thread: StoppableThread::spawn("tls", running, run)?,
        })
    }

    /// Ends the thread and waits until its sockets are closed.
    pub fn stop(&self) {
        self.thread.stop();
    }

    /// Starts the first thread for lookups. tokio panics if its pool is empty and the system
    /// refuses a thread.
    pub fn start_lookups(&self) -> io::Result<()> {
        // At the limit of threads, this probe returns an error before tokio can panic.
        let _ = thread::Builder::new().spawn(|| ())?.join();
        drop(self.runtime.spawn_blocking(|| ()));
        Ok(())
    }

    /// Spawns a task on the thread.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }

    /// Runs a future on the thread and waits for its result. The task is aborted if the returned
    /// future is dropped.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(work, &self.runtime);
        let done = tasks.join_next().await;
        done.expect("the set contains one task")
            .map_err(io::Error::from)?
    }
}
