//! Lease keep-alive streams that watchers open in addition to their watches.
//!
//! No requests are sent on them. They check that a member ends a stream that requires a leader
//! after it has lost its leader.

use std::collections::BTreeMap;

use fated_core::kernel::{Event, StreamId, StreamItem};

use crate::world::{env::Environment, hosts::Hosts, workload::ClientIo};

/// First stream ID. Keeps these IDs separate from those of watch streams.
const FIRST_STREAM_ID: u64 = 1 << 30;
/// Number of turns that a member may need to process the opening of a stream.
const TURNS_MAX: u32 = 2;

/// Open keep-alive streams.
#[derive(Debug, Default)]
pub struct KeepAliveStreams(BTreeMap<StreamId, KeepAliveStream>);

#[derive(Debug)]
struct KeepAliveStream {
    member: usize,
    boot: u64,
    /// Number of turns that ended after the time limit without a leader had passed.
    overdue: u32,
}

impl KeepAliveStreams {
    /// Opens a keep-alive stream for a watcher that requires a leader.
    pub fn open_keep_alives(&mut self, io: &mut ClientIo<'_>, watched: StreamId, member: usize) {
        let stream = StreamId::new(FIRST_STREAM_ID + watched.get());
        let opened = KeepAliveStream {
            member,
            boot: io.hosts[member].boot,
            overdue: 0,
        };
        self.0.insert(stream, opened);
        let event = Event::LeaderRequired { stream };
        io.hosts.deliver(io.env, member, event);
    }

    /// Closes the keep-alive stream of a watcher.
    pub fn close_keep_alives(&mut self, io: &mut ClientIo<'_>, watched: StreamId) {
        let stream = StreamId::new(FIRST_STREAM_ID + watched.get());
        if let Some(closed) = self.0.remove(&stream) {
            let event = Event::StreamClosed { stream };
            io.hosts.deliver(io.env, closed.member, event);
        }
    }

    /// Returns true if the item belongs to a keep-alive stream. Removes the stream if the item ends
    /// it.
    pub fn ends_keep_alives(
        &mut self,
        env: &mut Environment,
        stream: StreamId,
        item: &StreamItem,
    ) -> bool {
        let is_keep_alive = (FIRST_STREAM_ID..2 * FIRST_STREAM_ID).contains(&stream.get());
        if is_keep_alive && matches!(item, StreamItem::End(_)) {
            env.counters.hit("watch: stream of keep-alives ended");
            self.0.remove(&stream);
        }
        is_keep_alive
    }

    /// Checks that a member without a leader has ended its keep-alive streams. Called after each
    /// turn past the time limit.
    pub fn check_keep_alives(&mut self, env: &mut Environment, hosts: &Hosts, at: usize) {
        let boot = hosts[at].boot;
        let streams = self.0.iter_mut();
        let here = streams.filter(|(_, stream)| (stream.member, stream.boot) == (at, boot));
        let mut open = None;
        for (id, stream) in here {
            // After a pause, the opening may wait behind more events than some turns can take.
            let mut queued = hosts[at].queued_events();
            if queued.any(|event| matches!(event, Event::LeaderRequired { stream } if stream == id))
            {
                continue;
            }
            stream.overdue += 1;
            if stream.overdue > TURNS_MAX {
                open = Some(*id);
            }
        }
        if let Some(stream) = open {
            let message = format!("m{at} has not ended stream {stream} of keep-alives");
            env.fail_guarantee("a stream that wants a leader ends without one", message);
        }
    }
}
