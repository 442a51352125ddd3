//! Lets another package replace the event loop of an embedded member, in order to inject faults.
//!
//! The loop passes events from the host to the node and effects back, and may delay, drop or add
//! either. The member ends with the loop like a killed process: its sockets close without notice.

use std::pin::Pin;

use fated_core::{
    host::port::Host,
    kernel::{Effect, Event, Fault},
    node::Node,
};

use super::storage::Store;
use crate::{api::Handle, host::TokioHost};

/// Runs a member on its own thread and runtime, and returns the reason for its end. It must await
/// the disk operations that it has started, because the data directory is unlocked afterwards.
pub type CustomLoop =
    Box<dyn for<'a> FnOnce(MemberParts<'a>) -> Pin<Box<dyn Future<Output = Fault> + 'a>> + Send>;

/// The parts of a member that an event loop connects.
pub struct MemberParts<'a> {
    /// The core.
    pub node: &'a mut Node<Store>,
    /// Source of events and executor of effects.
    pub host: &'a mut TokioHost,
    /// The API layer.
    pub handle: &'a Handle,
}

impl MemberParts<'_> {
    /// Runs one step of the node. Leaves `events` empty, and does not execute the effects.
    pub fn step(&mut self, events: &mut Vec<Event>, effects: &mut Vec<Effect>) {
        let now = self.host.now();
        self.node.step(now, self.host.wall(), events, effects);
        self.node.stepped(self.host.now().since(now));
    }
}
