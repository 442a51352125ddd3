//! Collects the history, the member states and the trace hash of a run.

use std::{io, sync::Arc};

use fated_checker::history::{Meta, Time};
use fated_core::kernel::{Digest, Effect, Event, trace::TraceLine};
use fated_record::Recorder;

use crate::world::{NANOS_PER_MILLI, member_name};

/// Role, term and revision of a member.
pub(crate) type MemberState = (&'static str, u64, i64);

/// Observations of one run.
pub(crate) struct Recording {
    /// Changes of state, for each member.
    pub states: Vec<Vec<(Time, MemberState)>>,
    /// Names of the clients, in the order in which the history numbers them.
    pub clients: Vec<Arc<str>>,
    members: Vec<String>,
    recorder: Recorder<Vec<u8>>,
    digest: Digest,
    time: Time,
}

impl Recording {
    /// Starts the recording of an empty cluster.
    pub fn new(members: usize) -> Self {
        Self {
            states: vec![Vec::new(); members],
            clients: Vec::new(),
            members: (0..members).map(member_name).collect(),
            recorder: new_recorder(),
            digest: Digest::EMPTY,
            time: 0,
        }
    }

    /// Records an input of a member.
    pub fn on_event(&mut self, member: usize, now: u64, event: &Event) {
        let (time, name) = (self.next_time(now), &self.members[member]);
        self.recorder.on_event(name, time, event);
        if let Event::Frame { bytes, .. } = event {
            self.digest.bytes(bytes);
        }
        if let Event::Call { call, .. } = event
            && self.recorder.operation_id(name, *call).is_none()
        {
            return;
        }
        if let Event::Call { credentials, .. } | Event::StreamOpened { credentials, .. } = event
            && let Some(client) = &credentials.origin
            && !self.clients.contains(client)
        {
            self.clients.push(Arc::clone(client));
        }
    }

    /// Records an output of a member.
    pub fn on_effect(&mut self, member: usize, now: u64, effect: &Effect) {
        let time = self.next_time(now);
        self.recorder.on_effect(&self.members[member], time, effect);
    }

    /// Records the state of a member after a step.
    pub fn on_state(&mut self, member: usize, now: u64, line: &TraceLine) {
        self.set_state(member, now, (line.role, line.term.get(), line.revision));
    }

    /// Records the end of a member's process.
    pub fn on_stop(&mut self, member: usize, now: u64) {
        let (_, (_, term, revision)) = self.states[member].last().copied().unwrap_or_default();
        self.set_state(member, now, ("down", term, revision));
        self.recorder
            .on_endpoint_lost(&self.members[member], self.time);
    }

    /// Returns the history file, and the hash of it and of all steps and frames.
    pub fn finish(&mut self) -> (io::Result<Vec<u8>>, u64) {
        let history = std::mem::replace(&mut self.recorder, new_recorder()).finish();
        self.digest.bytes(history.as_deref().unwrap_or_default());
        (history, self.digest.value())
    }

    fn set_state(&mut self, member: usize, now: u64, state: MemberState) {
        let time = self.next_time(now);
        self.digest.number(time);
        self.digest.number(member as u64);
        if self.states[member]
            .last()
            .is_none_or(|last| last.1 != state)
        {
            self.states[member].push((time, state));
        }
    }

    /// Returns a unique time, so that the checker sees the order within a millisecond.
    fn next_time(&mut self, now: u64) -> Time {
        self.time = (self.time + 1).max(now * NANOS_PER_MILLI);
        self.time
    }
}

fn new_recorder() -> Recorder<Vec<u8>> {
    Recorder::new(Vec::new(), Meta::default()).expect("writing to memory succeeds")
}
