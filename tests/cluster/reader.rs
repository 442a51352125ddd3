//! A client that reads continuously and measures the longest time without a response.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::support::{Client, Cluster};

/// Timeout after which the reader tries the next member.
const TIMEOUT: Duration = Duration::from_millis(700);

/// Makes linearizable reads from the members in turn and records the longest time without a
/// success.
pub struct Reader {
    stop: Arc<AtomicBool>,
    endpoints: Arc<Mutex<Vec<String>>>,
    thread: thread::JoinHandle<Duration>,
}

impl Reader {
    /// Starts reading.
    pub fn start(endpoints: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let endpoints = Arc::new(Mutex::new(endpoints));
        let (over, known) = (Arc::clone(&stop), Arc::clone(&endpoints));
        let thread = thread::spawn(move || {
            let (mut gap, mut last) = (Duration::ZERO, Instant::now());
            let mut attempt = 0;
            while !over.load(Ordering::Relaxed) {
                attempt += 1;
                let endpoint = {
                    let known = known.lock().unwrap();
                    known[attempt % known.len()].clone()
                };
                let client = Client::new(&endpoint).with_timeout(TIMEOUT);
                if client.get("read").is_ok() {
                    gap = gap.max(last.elapsed());
                    last = Instant::now();
                }
                thread::sleep(Duration::from_millis(10));
            }
            gap.max(last.elapsed())
        });
        Self {
            stop,
            endpoints,
            thread,
        }
    }

    /// Uses all members of the cluster from now on.
    pub fn add_endpoints(&self, cluster: &Cluster) {
        let endpoints = cluster.members.iter().map(|member| member.endpoint());
        *self.endpoints.lock().unwrap() = endpoints.collect();
    }

    /// Stops reading and returns the longest time without a response.
    pub fn finish(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("reading does not panic")
    }
}
