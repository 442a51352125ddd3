//! Manages the watches of recipes: streams at simulated members, read by the futures that opened
//! them.

use std::collections::VecDeque;

use fated_core::kernel::{ApiError, Credentials, Event, StreamId, StreamItem};
use fated_proto::etcdserverpb as rpc;

use super::facts::{Create, RecipeState};
use crate::world::{
    env::Environment, hosts::Hosts, network::Network, work::requests, workload::ClientIo,
};

/// First stream ID. Does not overlap with the IDs of watchers.
const FIRST_STREAM_ID: u64 = 1 << 40;

/// Operation on a stream of a recipe.
#[derive(Debug)]
pub enum StreamOp {
    /// Opens a stream with one watch.
    Open { stream: StreamId, create: Create },
    /// Returns flow-control credit for bytes that were read.
    Credit { stream: StreamId, bytes: u64 },
    /// Closes the stream.
    Close { stream: StreamId },
}

/// Stream with the items that its reader has not taken yet.
#[derive(Default, Debug)]
pub struct Stream {
    member: Option<usize>,
    /// Items with their arrival times.
    items: VecDeque<(u64, StreamItem)>,
    /// Time at which the loss of the connection is detected.
    lost_at: Option<u64>,
}

impl RecipeState {
    /// Opens a stream.
    pub fn open(&mut self, create: Create) -> StreamId {
        self.opened += 1;
        let stream = StreamId::new(FIRST_STREAM_ID + self.opened);
        self.streams.insert(stream, Stream::default());
        self.stream_ops.push(StreamOp::Open { stream, create });
        stream
    }

    /// Returns the next item that has arrived on a stream, or an error if the connection is lost.
    pub fn read(&mut self, stream: StreamId, now: u64) -> Option<Result<StreamItem, ApiError>> {
        let open = self.streams.get_mut(&stream)?;
        if let Some((_, item)) = open.items.pop_front_if(|(arrival, _)| *arrival <= now) {
            return Some(match item {
                StreamItem::End(error) => Err(error),
                StreamItem::Watch { bytes, .. } | StreamItem::Shared { bytes, .. } => {
                    self.stream_ops.push(StreamOp::Credit { stream, bytes });
                    Ok(item)
                }
            });
        }
        let is_lost = open.lost_at.is_some_and(|at| at <= now);
        is_lost.then_some(Err(ApiError::NoLeader))
    }

    /// Executes the stream operations of recipes. New streams are opened at `member`.
    pub fn execute_stream_ops(&mut self, io: &mut ClientIo<'_>, member: usize) {
        for order in std::mem::take(&mut self.stream_ops) {
            match order {
                StreamOp::Open { stream, create } => {
                    self.open_recipe_stream(io, stream, create, member)
                }
                StreamOp::Credit { stream, bytes } => {
                    self.deliver(io, stream, Event::StreamCredit { stream, bytes });
                }
                StreamOp::Close { stream } => {
                    self.deliver(io, stream, Event::StreamClosed { stream });
                    self.streams.remove(&stream);
                }
            }
        }
    }

    /// Delivers an event to the member of a stream, if the stream is connected.
    fn deliver(&self, io: &mut ClientIo<'_>, stream: StreamId, event: Event) {
        let open = self.streams.get(&stream).filter(|it| it.lost_at.is_none());
        if let Some(at) = open.and_then(|it| it.member) {
            io.hosts.deliver(io.env, at, event);
        }
    }

    fn open_recipe_stream(
        &mut self,
        io: &mut ClientIo<'_>,
        stream: StreamId,
        create: Create,
        at: usize,
    ) {
        let (env, hosts) = (&mut *io.env, &mut *io.hosts);
        let is_available = hosts[at].serving;
        let delay = io.network.client_delay();
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };
        if !is_available {
            open.lost_at = Some(env.now() + delay);
            return;
        }
        open.member = Some(at);
        // The recipes require a leader, because an isolated member would otherwise never send
        // anything.
        let credentials = Credentials {
            require_leader: true,
            ..Credentials::default()
        };
        env.counters.hit("recipe: watch opened");
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        hosts.deliver(env, at, opened);
        let union = rpc::watch_request::RequestUnion::CreateRequest(create);
        hosts.deliver(env, at, requests::watch_request_event(stream, union));
    }

    /// Queues an item that a member sends on a stream of a recipe.
    pub fn on_recipe_stream(
        &mut self,
        env: &Environment,
        network: &mut Network,
        stream: StreamId,
        item: StreamItem,
    ) {
        let streams = &mut self.streams;
        if let Some(open) = streams.get_mut(&stream) {
            let arrival = env.now() + network.client_delay();
            let last = open.items.back().map_or(0, |(arrival, _)| *arrival);
            open.items.push_back((arrival.max(last), item));
        }
    }

    /// Marks the streams of a stopped member as lost.
    pub fn drop_recipe_streams(
        &mut self,
        env: &Environment,
        hosts: &Hosts,
        network: &mut Network,
        at: usize,
    ) {
        let streams = self.streams.values_mut();
        for open in streams.filter(|open| open.member == Some(at) && open.lost_at.is_none()) {
            // Draw a random delay only for existing streams, so that runs without recipes are
            // unchanged.
            let delay = network.detection_delay(&hosts[at]);
            open.lost_at = Some(env.now() + delay);
        }
    }
}
