//! Assigns client numbers to connections, and process numbers to their concurrent calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Client and process numbers of a history.
#[derive(Default)]
pub(crate) struct ClientNumbers {
    /// Client number by origin. It has at most one entry for each remote address and port.
    by_origin: BTreeMap<Arc<str>, u64>,
    /// Process numbers of the clients that have open calls.
    processes: BTreeMap<u64, ProcessNumbers>,
}

/// Process numbers of one client. Those below `next` are in use unless they are in `free`.
#[derive(Default)]
struct ProcessNumbers {
    next: u64,
    free: BTreeSet<u64>,
}

impl ClientNumbers {
    /// Returns the number of a connection, counted from 1, or 0 for calls without an origin.
    pub fn client(&mut self, origin: Option<&Arc<str>>) -> u64 {
        let next = self.by_origin.len() as u64 + 1;
        origin.map_or(0, |origin| {
            *self.by_origin.entry(Arc::clone(origin)).or_insert(next)
        })
    }

    pub fn find(&self, origin: &str) -> Option<u64> {
        self.by_origin.get(origin).copied()
    }

    /// Reserves the lowest process number of the client that has no open call.
    pub fn acquire_process(&mut self, client: u64) -> u64 {
        let numbers = self.processes.entry(client).or_default();
        numbers.free.pop_first().unwrap_or_else(|| {
            numbers.next += 1;
            numbers.next - 1
        })
    }

    pub fn release_process(&mut self, client: u64, process: u64) {
        let numbers = self.processes.entry(client).or_default();
        numbers.free.insert(process);
        if numbers.free.len() as u64 >= numbers.next {
            self.processes.remove(&client);
        }
    }
}
