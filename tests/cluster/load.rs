//! Clients that write and read during a test.

use std::{
    panic,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use tonic::Status;

use super::ledger::{COUNTER_COUNT, Ledger, WRITES, counter_key, parse};
use crate::support::{Client, Random, eventually};

/// Time after which a client gives up a call, whose result is then unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between requests, so that debug builds of three members and their clients can share two
/// cores.
const PAUSE: Duration = Duration::from_millis(4);

/// Pause once the awaited changes are acknowledged, so that a test that waits for something else
/// uses little processor time.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
/// Pause between the requests of a reader.
const READ_PAUSE: Duration = Duration::from_millis(120);

/// Running clients. [`Load::finish`] stops them and propagates their panics.
#[derive(Debug)]
pub struct Load {
    /// Record of the acknowledged changes.
    pub ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    /// Number of changes up to which the writers run at full speed.
    busy_until: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts `writers` clients that select endpoints at random.
    pub fn start(endpoints: &[String], writers: usize, seed: u64) -> Self {
        let mut load = Self {
            ledger: Arc::default(),
            stop: Arc::default(),
            busy_until: Arc::new(usize::MAX.into()),
            threads: Vec::new(),
        };
        load.write_through(endpoints, writers, seed);
        load
    }

    /// Adds writers that use these endpoints.
    pub fn write_through(&mut self, endpoints: &[String], writers: usize, seed: u64) {
        for _ in 0..writers {
            let writer = self.threads.len();
            let seed = seed ^ ((u64::try_from(writer).expect("few") + 1) << 32);
            let mut worker = Worker::new(self, endpoints, Random::new(seed));
            self.spawn(move || worker.write_until_stopped(writer));
        }
    }

    /// Adds a reader of the counters that uses only one endpoint. Its timeout is longer than a
    /// pause of the member.
    pub fn read_through(&mut self, endpoint: &str) {
        let client = Client::new(endpoint);
        let (ledger, stop) = (Arc::clone(&self.ledger), Arc::clone(&self.stop));
        let endpoint = endpoint.to_owned();
        self.spawn(move || {
            for round in 0_usize.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let counter = round % COUNTER_COUNT;
                let floor = ledger.floor(counter);
                if let Ok((value, _)) = read_counter(&client, counter) {
                    ledger.read(counter, floor, value, &endpoint);
                }
                thread::sleep(READ_PAUSE);
            }
        });
    }

    /// Waits until `count` further changes are acknowledged.
    #[track_caller]
    pub fn await_changes(&self, count: usize) {
        let target = self.ledger.acknowledged() + count;
        // A fault that follows meets writes in flight.
        self.busy_until.store(target + 20, Ordering::Relaxed);
        eventually("the cluster accepts writes", || {
            (self.ledger.acknowledged() >= target).then_some(())
        });
    }

    /// Stops all clients.
    pub fn finish(mut self) -> Arc<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            if let Err(cause) = thread.join() {
                panic::resume_unwind(cause);
            }
        }
        Arc::clone(&self.ledger)
    }

    fn spawn(&mut self, work: impl FnOnce() + Send + 'static) {
        self.threads.push(thread::spawn(work));
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

struct Worker {
    clients: Vec<Client>,
    names: Vec<String>,
    random: Random,
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    busy_until: Arc<AtomicUsize>,
}

impl Worker {
    fn new(load: &Load, endpoints: &[String], random: Random) -> Self {
        let client = |endpoint: &String| Client::new(endpoint).with_timeout(CALL_TIMEOUT);
        Self {
            clients: endpoints.iter().map(client).collect(),
            names: endpoints.to_vec(),
            random,
            ledger: Arc::clone(&load.ledger),
            stop: Arc::clone(&load.stop),
            busy_until: Arc::clone(&load.busy_until),
        }
    }

    fn write_until_stopped(&mut self, writer: usize) {
        for number in 0_u64.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let index = self.random.index(self.clients.len());
            let counter = self.random.index(COUNTER_COUNT);
            match self.random.below(4) {
                0 | 1 => self.write(index, &format!("{writer}/{number}")),
                2 => self.increment(index, counter),
                _ => self.read(index, counter),
            }
            let is_busy = self.ledger.acknowledged() < self.busy_until.load(Ordering::Relaxed);
            thread::sleep(if is_busy { PAUSE } else { IDLE_PAUSE });
        }
    }

    fn write(&mut self, index: usize, name: &str) {
        let key = Bytes::from(format!("{WRITES}{name}"));
        let value = Bytes::from(format!("value of {name} {}", self.random.next()));
        match self.clients[index].put(key.clone(), value.clone()) {
            Ok(response) => {
                let revision = response.header.expect("a header").revision;
                self.ledger.record_write(key, value, revision);
            }
            Err(_) => self.ledger.record_unknown_write(key, value),
        }
    }

    fn read(&mut self, index: usize, counter: usize) {
        let floor = self.ledger.floor(counter);
        if let Ok((value, _)) = read_counter(&self.clients[index], counter) {
            self.ledger.read(counter, floor, value, &self.names[index]);
        }
    }

    fn increment(&mut self, index: usize, counter: usize) {
        let floor = self.ledger.floor(counter);
        let Ok((value, revision)) = read_counter(&self.clients[index], counter) else {
            return;
        };
        self.ledger.read(counter, floor, value, &self.names[index]);
        match self.clients[index].txn(swap(counter, revision, value + 1)) {
            Ok(response) if response.succeeded => {
                let revision = response.header.expect("a header").revision;
                self.ledger.record_increment(counter, value + 1, revision);
            }
            Ok(_) => {} // another client changed the counter first
            Err(_) => self.ledger.record_unknown_increment(counter),
        }
    }
}

/// Returns the value and the revision of a counter, or zeros if it does not exist.
fn read_counter(client: &Client, counter: usize) -> Result<(u64, i64), Status> {
    let request = RangeRequest {
        key: counter_key(counter),
        ..Default::default()
    };
    let kvs = client.range(request)?.kvs;
    Ok(kvs
        .first()
        .map_or((0, 0), |kv| (parse(&kv.value), kv.mod_revision)))
}

fn swap(counter: usize, revision: i64, value: u64) -> TxnRequest {
    let unchanged = Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: counter_key(counter),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = PutRequest {
        key: counter_key(counter),
        value: value.to_string().into(),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![unchanged],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}
