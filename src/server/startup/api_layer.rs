//! Assembles the API threads of a member, and runs the core on them.

use std::{io, thread::available_parallelism};

use fated_core::{
    kernel::{ApiError, CallId, Event, Fault, Response, StreamId, StreamItem},
    reactor,
};
use fated_platform::failpoint;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::failpoints::FailpointHost;
use crate::{
    api::{Handle, placement::ConnectionPlacement, serve::ClientService},
    config::settings::ServerSettings,
    host::{
        ClientResponder, TokioHost, events,
        metrics::Metrics,
        threads::{ApiThreads, MemberMachine, ThreadPort, default_count},
    },
};

/// Number of calls from which on a single API thread has other work while a worker reads a page.
/// With ten clients that only list, the workers added a fifth of processor time at the same rate.
const PARALLEL_CALLS_MIN: usize = 16;

/// Both ends of an event queue.
type EventQueue = (UnboundedSender<Event>, UnboundedReceiver<Event>);

/// Returns the number of API threads. Failpoints block the event loop as etcd's tests expect only
/// if there is one.
pub(super) fn thread_count(settings: &ServerSettings) -> usize {
    let cores = || available_parallelism().map_or(1, usize::from);
    match failpoint::in_use() {
        true => 1,
        false => (settings.api_threads).unwrap_or_else(|| default_count(cores())),
    }
}

/// Returns the number of calls from which on read workers serve pages. Several API threads always
/// use them, because the core limits their rate. On one core, the transfer would only add work.
pub(super) fn parallel_calls_min(settings: &ServerSettings) -> usize {
    match (
        thread_count(settings),
        available_parallelism().map_or(1, usize::from),
    ) {
        (2.., _) => 0,
        (_, 2..) => PARALLEL_CALLS_MIN,
        (_, _) => usize::MAX,
    }
}

/// The API threads with their handles.
pub(super) struct ApiLayer {
    threads: ApiThreads,
    handles: Vec<Handle>,
    /// Empty if there is one thread, whose events are in the queue of the host.
    ports: Vec<ThreadPort>,
}

impl ApiLayer {
    /// Starts `count` threads, of which the current one is the first. `handle` and the links send
    /// to `queue`. Also returns the service for the listeners, and the queue for the host.
    pub(super) fn start(
        count: usize,
        handle: &Handle,
        queue: EventQueue,
        metrics: &Metrics,
    ) -> io::Result<(Self, ClientService, EventQueue)> {
        let mut layer = Self {
            threads: ApiThreads::start(count)?,
            handles: vec![handle.clone()],
            ports: Vec::new(),
        };
        let runtimes = layer.threads.runtimes().iter();
        let shares = runtimes.map(|runtime| metrics.load().add_api_thread(runtime.metrics()));
        let shares: Vec<_> = shares.collect();
        let service = ClientService::new(handle.clone());
        if count == 1 {
            return Ok((layer, service, queue));
        }
        layer.ports.push((queue.1, Box::new(handle.clone())));
        for thread in 1..count {
            let (sender, receiver) = events();
            let handle = handle.for_thread(thread, sender);
            layer.ports.push((receiver, Box::new(handle.clone())));
            layer.handles.push(handle);
        }
        let mut placement = ConnectionPlacement::default();
        let runtimes = layer.threads.runtimes().iter();
        for ((runtime, handle), busy) in runtimes.zip(&layer.handles).zip(shares) {
            placement.add(runtime.clone(), handle.clone(), busy);
        }
        Ok((layer, service.with_placement(placement), events()))
    }

    /// Runs the member until it halts, and returns the reason.
    pub(super) async fn run<M: MemberMachine>(
        &mut self,
        mut node: M,
        mut host: TokioHost,
    ) -> (M, TokioHost, Fault) {
        if !self.ports.is_empty() {
            let ports = std::mem::take(&mut self.ports);
            return self.threads.run(node, host, ports).await;
        }
        let fault = match failpoint::ENABLED {
            true => reactor::run(&mut node, &mut FailpointHost::new(&mut host)).await,
            false => reactor::run(&mut node, &mut host).await,
        };
        (node, host, fault)
    }

    /// Ends the calls and streams of all threads, because the core has halted.
    pub(super) fn close(&self) {
        self.handles.iter().for_each(Handle::close);
    }
}

impl ClientResponder for Handle {
    fn reply(&self, call: CallId, result: Result<Response, ApiError>) {
        Handle::reply(self, call, result);
    }

    fn stream(&self, stream: StreamId, item: StreamItem) {
        self.stream_item(stream, item);
    }

    fn ready(&self) {
        self.set_ready();
    }
}

#[cfg(test)]
mod tests;
