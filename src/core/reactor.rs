//! The event loop, which is the same in production and in simulation. It contains the only `await`
//! of the core.

use std::time::Duration;

use crate::{
    backend::Backend,
    host::port::Host,
    kernel::{Effect, Event, Fault, Instant, WallTime},
    node::Node,
};

/// State machine that the loop runs: a member, or a proxy or gateway in front of members.
pub trait Machine {
    /// Input of the machine.
    type Event;
    /// Output of the machine, to be executed by the host.
    type Effect;

    /// Processes `events` and appends the resulting effects to `effects`. Leaves `events` empty.
    fn step(
        &mut self,
        now: Instant,
        wall: WallTime,
        events: &mut Vec<Self::Event>,
        effects: &mut Vec<Self::Effect>,
    );

    /// Records the duration of the last step.
    fn stepped(&mut self, took: Duration);

    /// Returns the time of the next step if no event arrives before.
    fn deadline(&self) -> Option<Instant>;

    /// Returns the reason for the end of the machine if the effect halts it.
    fn end(effect: &Self::Effect) -> Option<&Fault>;
}

/// Runs a machine until it halts.
pub async fn run<M: Machine, H: Host<M::Event, M::Effect>>(machine: &mut M, host: &mut H) -> Fault {
    let mut events = Vec::new();
    let mut effects = Vec::new();
    loop {
        if let Some(fault) = run_once(machine, host, &mut events, &mut effects) {
            return fault;
        }
        host.wait(machine.deadline(), &mut events).await;
    }
}

/// Runs one iteration of the loop: one step of the machine, and the start of its effects. Returns
/// the reason if the machine halts. Leaves `events` and `effects` empty. Public for hosts that
/// inspect the machine between two iterations.
pub fn run_once<M: Machine, H: Host<M::Event, M::Effect>>(
    machine: &mut M,
    host: &mut H,
    events: &mut Vec<M::Event>,
    effects: &mut Vec<M::Effect>,
) -> Option<Fault> {
    let (now, wall) = (host.now(), host.wall()); // The clock does not advance within a step.
    machine.step(now, wall, events, effects);
    machine.stepped(host.now().since(now));
    for effect in effects.drain(..) {
        if let Some(fault) = M::end(&effect) {
            return Some(fault.clone());
        }
        host.execute(effect);
    }
    None
}

impl<B: Backend> Machine for Node<B> {
    type Event = Event;
    type Effect = Effect;

    fn step(
        &mut self,
        now: Instant,
        wall: WallTime,
        events: &mut Vec<Event>,
        effects: &mut Vec<Effect>,
    ) {
        Node::step(self, now, wall, events, effects);
    }

    fn stepped(&mut self, took: Duration) {
        Node::stepped(self, took);
    }

    fn deadline(&self) -> Option<Instant> {
        Node::deadline(self)
    }

    fn end(effect: &Effect) -> Option<&Fault> {
        match effect {
            Effect::Halt(fault) => Some(fault),
            Effect::Disk { .. }
            | Effect::Link(_)
            | Effect::Reply { .. }
            | Effect::Stream { .. }
            | Effect::Log(_)
            | Effect::Ready => None,
        }
    }
}
