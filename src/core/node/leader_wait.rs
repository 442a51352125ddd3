//! Holds calls and streams that require a leader while one leader replaces another.
//!
//! A failover or a leadership transfer leaves a member without a leader for milliseconds. Requests
//! that arrive in this gap would fail with `NoLeader`. They wait here instead, and get that error
//! only if the gap lasts for a quarter of the election timeout.
//!
//! Invariant: the events of one call or stream keep their order.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    bound,
    kernel::{CallId, Event, Instant, StreamId, limits},
};

/// Client events that wait for the next leader.
#[derive(Debug)]
pub(super) struct LeaderWait {
    duration: Duration,
    has_leader: bool,
    /// End of the wait. Set only directly after the loss of a leader.
    until: Option<Instant>,
    events: Vec<Event>,
    /// Size of the requests in `events`.
    bytes: usize,
    calls: BTreeSet<CallId>,
    streams: BTreeSet<StreamId>,
}

impl LeaderWait {
    pub fn new(election: Duration) -> Self {
        Self {
            duration: election / 4,
            has_leader: false,
            until: None,
            events: Vec::new(),
            bytes: 0,
            calls: BTreeSet::new(),
            streams: BTreeSet::new(),
        }
    }

    /// Returns the event unless it is held.
    pub fn intercept(&mut self, event: Event) -> Option<Event> {
        if !self.is_active() || !self.must_hold(&event) {
            return Some(event);
        }
        if let Event::Call { request, .. } = &event {
            self.bytes += request.payload_bytes();
        } else if let Event::StreamItem { item, .. } = &event {
            self.bytes += item.held_bytes();
        }
        self.events.push(event);
        None
    }

    /// Returns true if `intercept` may hold events. The node saves two copies of each otherwise.
    pub fn is_active(&self) -> bool {
        self.until.is_some()
    }

    fn must_hold(&mut self, event: &Event) -> bool {
        match event {
            Event::Call {
                call, credentials, ..
            } => credentials.require_leader && self.calls.insert(*call),
            Event::Cancel { call } => self.calls.remove(call),
            Event::StreamOpened {
                stream,
                credentials,
            } => credentials.require_leader && self.streams.insert(*stream),
            Event::LeaderRequired { stream } => self.streams.insert(*stream),
            Event::StreamItem { stream, .. }
            | Event::StreamCredit { stream, .. }
            | Event::StreamClosed { stream } => self.streams.contains(stream),
            Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_) => false,
        }
    }

    /// Starts or ends the wait, and returns the events that are released. Called when all actors
    /// have received the current role.
    pub fn update(&mut self, has_leader: bool, now: Instant) -> Vec<Event> {
        if std::mem::replace(&mut self.has_leader, has_leader) && !has_leader {
            self.until = Some(now.after(self.duration));
        }
        let is_full = || {
            self.events.len() >= bound!(limits::LEADER_WAIT_EVENTS_MAX)
                || self.bytes > limits::HELD_BYTES_MAX
        };
        let has_ended = |until: &mut Instant| has_leader || *until <= now || is_full();
        if self.until.take_if(has_ended).is_none() {
            return Vec::new();
        }
        self.bytes = 0;
        self.calls.clear();
        self.streams.clear();
        std::mem::take(&mut self.events)
    }

    /// Returns the number of held calls that are not cancelled.
    pub fn calls(&self) -> usize {
        self.calls.len()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::kernel::{Credentials, Request};

    #[test]
    fn large_requests_end_the_wait() {
        let mut wait = LeaderWait::new(Duration::from_secs(1));
        let put = PutRequest {
            value: Bytes::from(vec![0; limits::HELD_BYTES_MAX / 64]),
            ..PutRequest::default()
        };
        for _ in 0..2 {
            wait.update(true, Instant::ZERO);
            wait.update(false, Instant::ZERO);
            for number in 1..=64 {
                let call = Event::Call {
                    call: CallId::new(number),
                    credentials: Credentials {
                        require_leader: true,
                        ..Credentials::default()
                    },
                    request: Request::Put(put.clone()),
                };
                assert!(wait.intercept(call).is_none());
                let released = wait.update(false, Instant::ZERO).len();
                assert_eq!(released, if number == 64 { 64 } else { 0 });
            }
        }
    }
}
