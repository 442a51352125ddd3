//! Runs a member under madsim. The node and its event loop are those of production. The host takes
//! time, disk, network and clients from the world.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard},
    task::Poll,
    time::Duration,
};

use fated_backup::Journal;
use fated_core::{
    host::port::Host,
    kernel::{Effect, Event, Fault, Instant, WallTime, limits},
    reactor,
};

use crate::world::World;

/// Shared handle to the world. Only one task runs at a time, so the lock is never contended.
#[derive(Clone)]
pub struct WorldHandle {
    world: Arc<Mutex<World>>,
}

impl WorldHandle {
    /// Wraps a world in a shared handle.
    pub fn new(world: World) -> Self {
        Self {
            world: Arc::new(Mutex::new(world)),
        }
    }

    /// Locks the world. Ignores poisoning, because the failure report reads the world after a
    /// panic.
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Host interface for one run of a member.
#[derive(Clone)]
struct SimHost {
    shared: WorldHandle,
    at: usize,
}

impl Host for SimHost {
    fn now(&self) -> Instant {
        let world = self.shared.world();
        world.hosts[self.at].clock.now(world.env.now())
    }

    fn wall(&self) -> WallTime {
        let world = self.shared.world();
        world.hosts[self.at].clock.wall(world.env.now())
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<Event>) {
        {
            let world = &mut *self.shared.world();
            world.hosts.begin_wait(&mut world.env, self.at, until);
        }
        poll_fn(|cx| {
            let world = &mut *self.shared.world();
            if world
                .hosts
                .take_turn(&mut world.env, self.at, cx.waker(), events)
            {
                world.on_events(self.at, events);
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
pub async fn run_member(shared: WorldHandle, at: usize) {
    let booted = shared.world().boot_node(at);
    let mut node = match booted {
        Ok(Some(node)) => node,
        // The member crashed while it started.
        Ok(None) => return shared.world().hosts.end_turn(),
        Err(fault) => return shared.world().on_halt(at, &fault),
    };
    let mut host = SimHost {
        shared: shared.clone(),
        at,
    };
    let backup = shared.world().env.plan.backup.clone();
    if let Some(backup) = backup {
        let (journal, clock) = (Journal::new(backup.journal_bytes), host.clone());
        node.observe_writes(Box::new(journal.writer(move || clock.wall())));
        let world = &mut *shared.world();
        world.journals.insert(at, (world.hosts[at].boot, journal));
    }
    let (mut events, mut effects, mut until) = (Vec::new(), Vec::new(), Instant::ZERO);
    let damage = shared.world().hosts[at].store.damage().clone();
    for turn in (0..8).cycle() {
        let backlog = (shared.world().workload.api.as_mut()).and_then(|it| it.response_delay(at));
        (shared.world().env.counters).add("api: backlog full", u64::from(backlog.is_some()));
        let drawn = || Duration::from_micros(fated_core::bound!("response delay", 0));
        if let Some(delay) = backlog.or((turn == 7).then(drawn)) {
            until = until.max(host.now().after(delay));
            node.delay_responses(until);
            shared.world().hosts[at].calls.delayed_until = until;
        }
        // Under a lowered limit, a member can need one snapshot after the other, as documented.
        if shared.world().env.faults_ended() {
            node.keep_log_for_transfers(limits::LOG_BYTES_MAX);
        }
        // Same loop as `reactor::run`, with a check of the node after each turn.
        let halt = reactor::run_once(&mut node, &mut host, &mut events, &mut effects);
        node.stepped(Duration::ZERO);
        // The checks read the intact records.
        let divisor = damage.replace(0);
        if let Some(fault) = halt {
            if matches!(fault, Fault::Stopped | Fault::Removed) {
                shared.world().observe_last_turn(at, &node);
            } else {
                shared.world().observe_failed_turn(at, &node, &fault);
            }
            return shared.world().on_halt(at, &fault);
        }
        shared.world().observe(at, &node);
        damage.replace(divisor);
        host.wait(node.deadline(), &mut events).await;
    }
}
