//! Queues between the client connections of a member and its core.
//!
//! API threads pass the events of their connections to the core in batches, and receive responses
//! in batches. Here each connection has one queue in each direction. After a random delay, the
//! queues of one direction are visited in random order, and each passes on nothing, its first
//! items, or all of them. This covers every assignment of connections to threads.
//!
//! Invariants:
//! - The items of one connection keep their order.
//! - One batch is scheduled for a direction exactly if one of its queues has items.
//! - Without `Plan::connections` nothing is queued, and no random number is drawn.

use std::collections::{BTreeMap, VecDeque};

use fated_core::{
    kernel::{ApiError, CallId, Entropy, Event, Request, Response, StreamId, StreamItem},
    mutant,
};
use fated_proto::etcdserverpb as rpc;

use super::Hosts;
use crate::{
    counters::Counters,
    plan::draw,
    world::{env::Environment, event::WorldEvent},
};

/// Client connection to a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConnectionId {
    Client(usize),
    Watcher(usize),
    /// Connection with a single stream: a watch of a recipe, or a keep-alive stream.
    Stream(StreamId),
    Proxy,
}

/// Output of a member for a client connection.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "few are queued at a time")]
pub enum ConnectionOutput {
    Reply {
        call: CallId,
        result: Result<Response, ApiError>,
    },
    Stream {
        stream: StreamId,
        item: StreamItem,
    },
}

/// Client connections of one member.
pub(super) struct Connections {
    events: ConnectionQueues<Event>,
    outputs: ConnectionQueues<ConnectionOutput>,
    /// Connections of the open calls and streams.
    calls: BTreeMap<CallId, ConnectionId>,
    streams: BTreeMap<StreamId, ConnectionId>,
    entropy: Entropy,
}

/// Queues of all connections in one direction. None of them is empty.
struct ConnectionQueues<T> {
    /// Items with their serial numbers.
    queues: BTreeMap<ConnectionId, VecDeque<(u64, T)>>,
    last_queued: u64,
    /// Highest serial number that has left a queue.
    last_taken: u64,
    /// Counters of overtaken items, and of queues that passed on only their first items.
    counters: [&'static str; 2],
}

impl<T> ConnectionQueues<T> {
    fn new(counters: [&'static str; 2]) -> Self {
        Self {
            queues: BTreeMap::new(),
            last_queued: 0,
            last_taken: 0,
            counters,
        }
    }

    fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    fn last(&self, connection: ConnectionId) -> Option<&T> {
        let (_, item) = self.queues.get(&connection)?.back()?;
        Some(item)
    }

    /// Appends an item. Only planted bugs set `overtakes`, which inserts it before the last one.
    fn push(&mut self, connection: ConnectionId, item: T, overtakes: bool) {
        self.last_queued += 1;
        let queue = self.queues.entry(connection).or_default();
        let position = queue.len() - usize::from(overtakes);
        queue.insert(position, (self.last_queued, item));
    }

    /// Removes a random number of items from each queue, in a random order of the queues.
    fn take_batch(&mut self, entropy: &mut Entropy, counters: &mut Counters) -> Vec<T> {
        let [overtaken, split] = self.counters;
        let mut batch = Vec::new();
        let mut queues: Vec<_> = self.queues.values_mut().collect();
        while !queues.is_empty() {
            let queue = queues.swap_remove(draw::index(queues.len(), entropy));
            let count = match entropy.below(4) {
                0 => 0,
                1 => 1 + draw::index(queue.len(), entropy),
                _ => queue.len(),
            };
            if 0 < count && count < queue.len() {
                counters.hit(split);
            }
            for (serial, item) in queue.drain(..count) {
                if serial < self.last_taken {
                    counters.hit(overtaken);
                }
                self.last_taken = self.last_taken.max(serial);
                batch.push(item);
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
        batch
    }
}

impl Connections {
    pub(super) fn new(entropy: Entropy) -> Self {
        Self {
            events: ConnectionQueues::new([
                "connection: event overtaken",
                "connection: events split into batches",
            ]),
            outputs: ConnectionQueues::new([
                "connection: response overtaken",
                "connection: responses split into batches",
            ]),
            calls: BTreeMap::new(),
            streams: BTreeMap::new(),
            entropy,
        }
    }

    /// Returns the events that have not been passed to the core.
    pub(super) fn queued_events(&self) -> impl Iterator<Item = &Event> {
        let queues = self.events.queues.values();
        queues.flatten().map(|(_, event)| event)
    }

    /// Drops all connections and their queues at the end of the process.
    pub(super) fn close(&mut self, counters: &mut Counters) {
        if !self.outputs.is_empty() {
            counters.hit("connection: responses lost in a crash");
        }
        *self = Self::new(self.entropy.clone());
    }

    fn push_event(&mut self, connection: ConnectionId, event: Event, counters: &mut Counters) {
        let mut follows_its_call = false;
        if let Event::Call { call, .. } = &event {
            self.calls.insert(*call, connection);
        } else if let Event::Cancel { call } = &event {
            self.calls.remove(call);
            let last = self.events.last(connection);
            follows_its_call = matches!(last, Some(Event::Call { call: last, .. }) if last == call);
        } else if let Event::StreamOpened { stream, .. } = &event {
            self.streams.insert(*stream, connection);
        } else if let Event::StreamClosed { stream } = &event {
            self.streams.remove(stream);
        }
        if follows_its_call {
            counters.hit("connection: cancellation queued behind its call");
        }
        self.events.push(connection, event, false);
    }

    fn push_output(
        &mut self,
        connection: ConnectionId,
        output: ConnectionOutput,
        counters: &mut Counters,
    ) {
        let last = self.outputs.last(connection);
        let follows_its_stream =
            output.stream().is_some() && output.stream() == last.and_then(ConnectionOutput::stream);
        if follows_its_stream {
            counters.hit("connection: responses of a stream queued together");
        }
        let overtakes = follows_its_stream && mutant!("stream-responses-swapped");
        self.outputs.push(connection, output, overtakes);
    }

    /// Schedules the next batch of one direction.
    fn schedule_batch(&mut self, env: &mut Environment, batch: WorldEvent) {
        let plan = env.plan.connections.expect("only such plans queue items");
        env.schedule_after(self.entropy.below(plan.delay_us * 1000 + 1), batch);
    }
}

impl ConnectionOutput {
    fn stream(&self) -> Option<StreamId> {
        match self {
            Self::Reply { .. } => None,
            Self::Stream { stream, .. } => Some(*stream),
        }
    }
}

impl Hosts {
    /// Passes an event of a client connection to a member. Drops it if the member is down.
    pub fn deliver_from(
        &mut self,
        env: &mut Environment,
        at: usize,
        connection: ConnectionId,
        event: Event,
    ) {
        let member = &mut self.members[at];
        if env.plan.connections.is_none() || !member.up {
            return self.deliver(env, at, event);
        }
        let (boot, connections) = (member.boot, &mut member.connections);
        if connections.events.is_empty() {
            connections.schedule_batch(env, WorldEvent::EventBatch { at, boot });
        }
        connections.push_event(connection, event, &mut env.counters);
    }

    /// Sometimes sends a call that is not part of the history, and cancels it at once. The timeouts
    /// of clients are too long for a call and its cancellation to meet in a queue.
    pub fn maybe_send_cancelled_call(
        &mut self,
        env: &mut Environment,
        at: usize,
        connection: ConnectionId,
    ) {
        let ppm = env.plan.connections.map_or(0, |plan| plan.cancelled_ppm);
        let entropy = &mut self.members[at].connections.entropy;
        if !draw::chance(ppm, entropy) {
            return;
        }
        // The first waits for the read barrier, and a follower forwards the second to the leader.
        let request = match entropy.one_in(2) {
            true => Request::Range(rpc::RangeRequest {
                key: "cancelled".into(),
                ..Default::default()
            }),
            false => Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id: 1, keys: false }),
        };
        let (call, event) = self.make_call(request);
        self.deliver_from(env, at, connection, event);
        self.deliver_from(env, at, connection, Event::Cancel { call });
    }

    /// Passes the next batch of events to the core of a member.
    pub fn deliver_event_batch(&mut self, env: &mut Environment, at: usize) {
        let member = &mut self.members[at];
        let (boot, connections) = (member.boot, &mut member.connections);
        let events = &mut connections.events;
        let batch = events.take_batch(&mut connections.entropy, &mut env.counters);
        if !events.is_empty() {
            connections.schedule_batch(env, WorldEvent::EventBatch { at, boot });
        }
        for event in batch {
            self.deliver(env, at, event);
        }
    }

    /// Queues an output of a member. Returns it instead if it belongs to no queued connection, or
    /// if its call or stream was closed by the client.
    pub fn queue_output(
        &mut self,
        env: &mut Environment,
        at: usize,
        output: ConnectionOutput,
    ) -> Option<ConnectionOutput> {
        let member = &mut self.members[at];
        let (boot, connections) = (member.boot, &mut member.connections);
        let connection = match &output {
            ConnectionOutput::Reply { call, .. } => connections.calls.remove(call),
            ConnectionOutput::Stream { stream, .. } => connections.streams.get(stream).copied(),
        };
        let Some(connection) = connection else {
            return Some(output);
        };
        if connections.outputs.is_empty() {
            connections.schedule_batch(env, WorldEvent::OutputBatch { at, boot });
        }
        connections.push_output(connection, output, &mut env.counters);
        None
    }

    /// Removes and returns the next batch of outputs of a member.
    pub fn take_output_batch(&mut self, env: &mut Environment, at: usize) -> Vec<ConnectionOutput> {
        let member = &mut self.members[at];
        let (boot, connections) = (member.boot, &mut member.connections);
        let outputs = &mut connections.outputs;
        let batch = outputs.take_batch(&mut connections.entropy, &mut env.counters);
        if !outputs.is_empty() {
            connections.schedule_batch(env, WorldEvent::OutputBatch { at, boot });
        }
        batch
    }

    /// Removes and returns all outputs of a member that stops in an orderly way.
    pub fn take_all_outputs(&mut self, at: usize) -> Vec<ConnectionOutput> {
        let queues = std::mem::take(&mut self.members[at].connections.outputs.queues);
        let outputs = queues.into_values().flatten();
        outputs.map(|(_, output)| output).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: batches reorder the items of different connections, and pass on those of one
    /// connection once and in order.
    #[test]
    fn batches_keep_only_the_order_within_a_connection() {
        let (entropy, counters) = (&mut Entropy::from_seed(1), &mut Counters::default());
        let mut queues = ConnectionQueues::new(["overtaken", "split"]);
        let mut taken = Vec::new();
        for number in 0..300 {
            queues.push(ConnectionId::Client(number % 3), number, false);
            if number % 10 == 0 {
                taken.extend(queues.take_batch(entropy, counters));
            }
        }
        while !queues.is_empty() {
            taken.extend(queues.take_batch(entropy, counters));
        }
        assert!(!taken.is_sorted());
        for client in 0..3 {
            let own = taken.iter().copied().filter(|number| number % 3 == client);
            assert!(own.eq((client..300).step_by(3)), "client {client}");
        }
        assert!(counters.get("overtaken") > 0 && counters.get("split") > 0);
    }
}
