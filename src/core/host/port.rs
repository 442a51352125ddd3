//! The interface between the reactor and its host. A member has two hosts: tokio in production and
//! madsim in simulation. Proxies have hosts of their own in `fated-cli`.
//!
//! Obligations of a host:
//! 1. `wait` returns when there is at least one event, or when `until` has passed. It delivers at
//!    most `EVENTS_PER_STEP_MAX` events, in the order in which they occurred.
//! 2. `execute` neither blocks nor fails. Every failure is reported as an event.
//! 3. Disk operations of one queue run and complete in the order of `execute`, except on
//!    `IoQueue::Read`, where any order is allowed. Each ticket is returned exactly once, in
//!    `Event::DiskDone`. After a failure on `IoQueue::Wal`, `IoQueue::Segments` or
//!    `IoQueue::Backend`, all waiting and later operations on that queue fail without running: the
//!    member is about to halt, and running them without the failed operation would leave a gap. A
//!    failed `Defragment` for lack of space is an exception, because it changes nothing.
//! 4. Frames sent on one link arrive in order or not at all. A broken link is reported by one
//!    `LinkDown`.
//! 5. Items of one stream reach the client in order.

use std::future::Future;

use crate::kernel::{Effect, Event, Instant, WallTime};

/// Provides clocks and events to a reactor and runs its effects. The default types are those of a
/// member.
pub trait Host<E = Event, F = Effect> {
    /// Returns the monotonic time since boot.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time.
    fn wall(&self) -> WallTime;

    /// Waits until an event occurs or `until` has passed, and appends the new events to `events`.
    fn wait(&mut self, until: Option<Instant>, events: &mut Vec<E>) -> impl Future<Output = ()>;

    /// Starts one effect.
    fn execute(&mut self, effect: F);
}
