//! Runs the recipes of `examples/` as jobs of simulated clients, compiled from the same source
//! files.
//!
//! A recipe is ordinary async code that uses a client library. Here the library is `etcd`, which
//! connects to the simulated members. The job takes the place of the runtime: it polls the future
//! of the recipe, sends one request at a time and passes on the responses. A process may crash at
//! any point, or pause just before it sends a write. `roles` contains the behaviour of each
//! process, and `facts` the checks.

use std::{fmt, future::Future, pin::Pin, task::Poll};

use fated_core::apply::is_read_only;
use fated_core::kernel::{Request, Response};
use fated_proto::etcdserverpb as rpc;

use super::{
    Job, JobAction, JobContext,
    leases::{fresh_id, mark_leases_used},
    requests::{WriteId, unique_compare},
};
use crate::{plan::recipes::RecipeStep, world::operation::CallOutcome};

mod etcd;
mod facts;
mod roles;
mod runtime;
mod streams;

#[path = "../../../../examples/src/config.rs"]
mod config;
#[path = "../../../../examples/src/discovery.rs"]
mod discovery;
#[path = "../../../../examples/src/election.rs"]
mod election;
#[path = "../../../../examples/src/follow.rs"]
mod follow;
#[path = "../../../../examples/src/lease.rs"]
mod lease;
#[path = "../../../../examples/src/lock.rs"]
mod lock;
#[path = "../../../../examples/src/notify.rs"]
mod notify;
#[path = "../../../../examples/src/queue.rs"]
mod queue;
#[path = "../../../../examples/src/retry.rs"]
mod retry;
#[path = "../../../../examples/src/swap.rs"]
mod swap;
#[path = "../../../../examples/src/table.rs"]
mod table;

use facts::Fact;
pub use facts::RecipeState;
use runtime::RecipeRuntime;

/// Creates the job of a step.
pub(super) fn job(step: &RecipeStep) -> Box<dyn Job> {
    Box::new(Recipe {
        step: *step,
        future: None,
        runtime: RecipeRuntime::default(),
        crash_at: 0,
        sent: None,
        guarded: None,
    })
}

/// Process that runs a recipe.
struct Recipe {
    step: RecipeStep,
    future: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    runtime: RecipeRuntime,
    crash_at: u64,
    /// Number of the pending request.
    sent: Option<u64>,
    /// For a write guarded by a lock: name of the lock, fencing token, and highest token before it.
    guarded: Option<(String, i64, i64)>,
}

impl fmt::Debug for Recipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Recipe({:?})", self.step)
    }
}

impl Recipe {
    /// Polls the future and checks the facts that the recipe reports.
    fn poll(&mut self, context: &mut JobContext<'_>) -> Poll<()> {
        let Some(future) = &mut self.future else {
            return Poll::Ready(());
        };
        self.runtime.now = context.now;
        std::mem::swap(&mut self.runtime.facts, &mut context.shared.recipes);
        let mut polled = self.runtime.poll(future);
        if context.now >= self.crash_at {
            context.counters.hit("recipe: process died");
            polled = Poll::Ready(());
        }
        if polled.is_ready()
            && let Some(future) = self.future.take()
        {
            self.runtime.end(future);
        }
        std::mem::swap(&mut self.runtime.facts, &mut context.shared.recipes);
        for reported in std::mem::take(&mut self.runtime.reported) {
            facts::check(context, reported);
        }
        polled
    }
}

impl Job for Recipe {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.crash_at == 0 {
            let WriteId { client, serial } = context.write_id;
            self.crash_at = context.now + self.step.lives_ms * 1_000_000;
            self.future = Some(Box::pin(roles::run_role(
                self.step,
                format!("{client}.{serial}"),
            )));
            mark_leases_used(context);
        }
        // Requests held back by a pause are sent first, because the process does not notice the
        // pause.
        if self.runtime.unsent.is_empty() && self.poll(context).is_ready() {
            return JobAction::Done;
        }
        let reads = |it: &Request| matches!(it, Request::Txn(txn) if is_read_only(txn));
        if self.runtime.stall_nanos > 0 && !self.runtime.unsent.values().any(reads) {
            context.counters.hit("recipe: process stood still");
            return JobAction::Pause(std::mem::take(&mut self.runtime.stall_nanos));
        }
        match self.runtime.unsent.pop_first() {
            Some((number, request)) => {
                self.sent = Some(number);
                self.guarded = guarded(&request).map(|(resource, token)| {
                    let before = context.shared.recipes.token(&resource);
                    (resource, token, before)
                });
                JobAction::Send(make_unique(request, context.write_id))
            }
            None => {
                let until = self.runtime.wake_at.min(self.crash_at);
                JobAction::Pause(until.saturating_sub(context.now).max(1))
            }
        }
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        // Check the write even if the recipe no longer waits for it, because its lease may have
        // ended.
        if let Some((resource, token, before)) = self.guarded.take()
            && let CallOutcome::Ok(Response::Txn(response)) = outcome
        {
            let reported = match response.succeeded {
                true => Fact::FencedWrite(resource, token, before),
                false => Fact::Count("recipe: a late write was refused"),
            };
            facts::check(context, reported);
        }
        if let Some(number) = self.sent.take() {
            let answer = (context.sent_at, outcome.clone());
            self.runtime.answers.insert(number, answer);
        }
    }
}

/// Returns the lock name and fencing token of a guarded write.
fn guarded(request: &Request) -> Option<(String, i64)> {
    let Request::Txn(txn) = request else {
        return None;
    };
    let Some(rpc::request_op::Request::RequestPut(put)) = &txn.success.first()?.request else {
        return None;
    };
    let resource = str::from_utf8(&put.key).ok()?.strip_prefix("guarded/")?;
    let token = str::from_utf8(&put.value).ok()?.parse().ok()?;
    Some((resource.to_owned(), token))
}

/// Makes a write unique, like all simulated clients do: a transaction by a comparison that is
/// always true, and a grant by its lease ID.
fn make_unique(request: Request, write_id: WriteId) -> Request {
    match request {
        Request::Txn(mut txn) => {
            txn.compare.push(unique_compare(write_id));
            Request::Txn(txn)
        }
        Request::LeaseGrant(grant) => Request::LeaseGrant(rpc::LeaseGrantRequest {
            id: fresh_id(write_id),
            ..grant
        }),
        other => other,
    }
}
