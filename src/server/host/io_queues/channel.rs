//! Passes operations to the threads of an I/O queue.
//!
//! Unlike with a standard channel, the sender chooses when to wake a thread. That is a system call,
//! after which the woken thread often takes the processor, so it should not happen while other
//! threads wait for the core.
//!
//! Invariant: each idle thread that has an operation to run has a waker.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex},
    task::{Wake, Waker},
};

use fated_core::kernel::{DiskOp, Ticket};

use super::lock;

/// One end of a channel. Clones are further ends, and dropping any of them closes the channel.
#[derive(Clone, Default, Debug)]
pub(super) struct OperationChannel(Arc<SharedChannel>);

#[derive(Default, Debug)]
struct SharedChannel {
    state: Mutex<ChannelState>,
    changed: Condvar,
}

#[derive(Default, Debug)]
struct ChannelState {
    operations: VecDeque<(Ticket, DiskOp)>,
    /// Number of threads that wait for an operation.
    idle: usize,
    is_closed: bool,
}

impl OperationChannel {
    /// Appends an operation. If a waker is returned, the operation may not start before its use.
    #[must_use]
    pub fn send(&self, ticket: Ticket, op: DiskOp) -> Option<Waker> {
        let mut state = lock(&self.0.state);
        // A thread ends earlier only after a panic, which is a bug.
        assert!(
            !state.is_closed,
            "I/O threads run until the host is dropped"
        );
        state.operations.push_back((ticket, op));
        (state.operations.len() <= state.idle).then(|| Arc::clone(&self.0).into())
    }

    /// Waits for the next operation. Returns `None` if the channel is empty and closed.
    pub fn receive(&self) -> Option<(Ticket, DiskOp)> {
        let mut state = lock(&self.0.state);
        state.idle += 1;
        let is_idle = |it: &mut ChannelState| it.operations.is_empty() && !it.is_closed;
        let state = self.0.changed.wait_while(state, is_idle);
        let mut state = state.expect("the lock is not poisoned");
        state.idle -= 1;
        state.operations.pop_front()
    }
}

impl Drop for OperationChannel {
    fn drop(&mut self) {
        // The assertion of `send` poisons the lock.
        let mut state = self.0.state.lock().unwrap_or_else(|it| it.into_inner());
        state.is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Wake for SharedChannel {
    fn wake(self: Arc<Self>) {
        self.changed.notify_one();
    }
}
