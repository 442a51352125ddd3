//! The interface between an actor and the rest of the node.
//!
//! An actor is a struct with an `on_input` method and, if it has timers, `deadline` and
//! `on_deadline`. Each call runs to completion without blocking and has side effects only through
//! its `Context`. There is no actor trait: the node calls its actors by type, and some of them read
//! the state machine of another actor while they run.

use std::collections::VecDeque;

use super::{Effect, Entropy, Instant, WallTime};

/// Clocks, randomness and output queues of an actor during one step.
#[derive(Debug)]
pub struct Context<'a, M> {
    /// Monotonic time. Constant within a step.
    pub now: Instant,
    /// Wall-clock time. Used only for log lines, member ids and token expiry.
    pub wall: WallTime,
    /// Seeded random number generator of the member.
    pub entropy: &'a mut Entropy,
    outbox: &'a mut Outbox<M>,
}

/// Messages and effects produced by the actors during one step and not yet processed.
#[derive(Debug)]
pub struct Outbox<M> {
    /// Messages to actors of the same node, in FIFO order.
    pub mail: VecDeque<M>,
    /// Effects for the host, in the order in which they were emitted.
    pub effects: Vec<Effect>,
}

impl<M> Default for Outbox<M> {
    fn default() -> Self {
        Self {
            mail: VecDeque::new(),
            effects: Vec::new(),
        }
    }
}

impl<'a, M> Context<'a, M> {
    /// Creates the context of one step.
    pub fn new(
        now: Instant,
        wall: WallTime,
        entropy: &'a mut Entropy,
        outbox: &'a mut Outbox<M>,
    ) -> Self {
        Self {
            now,
            wall,
            entropy,
            outbox,
        }
    }

    /// Sends a message to an actor of this node. It is delivered later in the same step.
    #[inline(always)]
    pub fn send(&mut self, mail: M) {
        self.outbox.mail.push_back(mail);
    }

    /// Removes and returns the oldest undelivered message. Used by the node's dispatch loop.
    pub fn take_mail(&mut self) -> Option<M> {
        self.outbox.mail.pop_front()
    }

    /// Returns true if there are undelivered messages.
    pub fn has_mail(&self) -> bool {
        !self.outbox.mail.is_empty()
    }

    /// Returns true if an undelivered message satisfies the predicate.
    pub(crate) fn has_matching_mail(&self, predicate: impl FnMut(&M) -> bool) -> bool {
        self.outbox.mail.iter().any(predicate)
    }

    /// Queues an effect, which the host runs after the step.
    #[inline(always)]
    pub fn emit(&mut self, effect: Effect) {
        self.outbox.effects.push(effect);
    }
}

#[cfg(test)]
impl<M> Outbox<M> {
    /// Returns what an actor produces in one call at this time.
    pub(crate) fn of(now: Instant, call: impl FnOnce(&mut Context<'_, M>)) -> Self {
        let (mut outbox, mut entropy) = (Self::default(), Entropy::from_seed(1));
        call(&mut Context::new(
            now,
            WallTime::default(),
            &mut entropy,
            &mut outbox,
        ));
        outbox
    }
}
