//! Runs a member under madsim. The node and its event loop are those of production. The host takes
//! time, disk, network and clients from the world.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard},
    task::Poll,
};

use fated_core::{
    host::port::Host,
    kernel::{Effect, Event, Instant, WallTime},
    node::Node,
    reactor,
};

mod newcomers;
mod sessions;

use self::{newcomers::Newcomers, sessions::Sessions};
use crate::{device::store::Store, world::World};

/// Shared handle to the world. Only one task runs at a time, so the lock is never contended.
#[derive(Clone)]
pub struct Shared {
    world: Arc<Mutex<World>>,
    guests: Arc<Mutex<AdditionalClients>>,
}

/// Clients in addition to those of the plan. Their responses are checked immediately.
#[derive(Default)]
struct AdditionalClients {
    sessions: Sessions,
    newcomers: Newcomers,
}

impl Shared {
    /// Wraps a world in a shared handle.
    pub fn new(world: World) -> Self {
        Self {
            world: Arc::new(Mutex::new(world)),
            guests: Arc::default(),
        }
    }

    /// Locks the world. Ignores poisoning, because the failure report reads the world after a
    /// panic.
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Checks a member after its turn and runs the additional clients.
    fn after_turn(&self, at: usize, node: &Node<Store>) {
        let mut world = self.world();
        world.observe(at, node);
        if world.members[at].restored.is_some() {
            return;
        }
        let guests = self.guests.lock();
        let mut guests = guests.unwrap_or_else(std::sync::PoisonError::into_inner);
        guests.sessions.on_turn(&mut world, at, node);
        guests.newcomers.on_turn(&mut world, at, node);
    }
}

/// Host interface for one run of a member.
struct SimHost {
    shared: Shared,
    at: usize,
}

impl Host for SimHost {
    fn now(&self) -> Instant {
        let world = self.shared.world();
        world.members[self.at].clock.now(world.now)
    }

    fn wall(&self) -> WallTime {
        let world = self.shared.world();
        world.members[self.at].clock.wall(world.now)
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<Event>) {
        self.shared.world().begin_wait(self.at, until);
        poll_fn(|cx| {
            let mut world = self.shared.world();
            if world.take_turn(self.at, cx.waker(), events) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    fn execute(&mut self, effect: Effect) {
        self.shared.world().execute(self.at, effect);
    }
}

/// Runs a member from boot to halt. A kill may abort it at any await point.
pub async fn live(shared: Shared, at: usize) {
    let booted = shared.world().boot_node(at);
    let mut node = match booted {
        Ok(Some(node)) => node,
        // The member crashed while it started.
        Ok(None) => return shared.world().end_turn(),
        Err(fault) => return shared.world().on_halt(at, &fault),
    };
    let mut host = SimHost {
        shared: shared.clone(),
        at,
    };
    let (mut events, mut effects) = (Vec::new(), Vec::new());
    loop {
        // Same loop as `reactor::run`, with a check of the node after each turn.
        if let Some(fault) = reactor::turn(&mut node, &mut host, &mut events, &mut effects) {
            return shared.world().on_halt(at, &fault);
        }
        shared.after_turn(at, &node);
        host.wait(node.deadline(), &mut events).await;
    }
}
