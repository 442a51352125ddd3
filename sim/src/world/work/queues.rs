//! Simulates queues. Items have unique keys. A consumer reads the first item and deletes it if it
//! is unchanged. Each item must be taken at most once, and none may be lost.

use std::collections::BTreeSet;

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion};

use super::{
    Job, JobAction, JobContext, ok_response,
    requests::{self, compare, prefix_range_end},
};
use crate::{plan::script::QueueStep, world::operation::CallOutcome};

/// Common key prefix of all queues.
pub(super) const PREFIX: &str = "queue/";

/// Observed state of queue items.
#[derive(Debug, Default)]
pub(super) struct QueueItems {
    /// Items whose insertion was confirmed.
    added: BTreeSet<Vec<u8>>,
    /// Items whose removal was confirmed.
    taken: BTreeSet<Vec<u8>>,
    /// Items whose removal has an unknown outcome.
    possibly_removed: BTreeSet<Vec<u8>>,
    duplicate: Option<Vec<u8>>,
    used: bool,
}

impl QueueItems {
    pub(super) fn is_used(&self) -> bool {
        self.used
    }

    /// Returns an error message if the remaining items do not match the confirmed operations.
    pub(super) fn check(&self, present: &[Vec<u8>]) -> Option<String> {
        let show = |item: &Vec<u8>| item.escape_ascii().to_string();
        if let Some(item) = &self.duplicate {
            return Some(format!("{} was taken twice", show(item)));
        }
        let present: BTreeSet<&Vec<u8>> = present.iter().collect();
        let back = self.taken.iter().find(|item| present.contains(item));
        if let Some(item) = back {
            return Some(format!("{} was taken and is still there", show(item)));
        }
        let mut added = self.added.iter();
        let gone = |item: &&Vec<u8>| {
            !present.contains(item)
                && !self.taken.contains(*item)
                && !self.possibly_removed.contains(*item)
        };
        let lost = added.find(gone)?;
        Some(format!(
            "{} was added and never taken, but is missing",
            show(lost)
        ))
    }
}

/// Creates the job of a step.
pub(super) fn job(step: &QueueStep) -> Box<dyn Job> {
    match step {
        QueueStep::Enqueue { queue } => Box::new(Enqueue {
            queue: *queue,
            key: None,
        }),
        QueueStep::Dequeue { queue } => Box::new(Dequeue {
            queue: *queue,
            first: None,
            tries: 0,
            done: false,
        }),
    }
}

fn prefix(queue: u64) -> String {
    format!("{PREFIX}{queue}/")
}

#[derive(Debug)]
struct Enqueue {
    queue: u64,
    key: Option<String>,
}

impl Job for Enqueue {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.key.is_some() {
            return JobAction::Done;
        }
        context.shared.items.used = true;
        let (client, serial) = (context.write_id.client, context.write_id.serial);
        // Key order equals insertion order, so the first item is the oldest.
        let key = format!(
            "{}{:013}-{client}.{serial}",
            prefix(self.queue),
            context.now / 1000
        );
        self.key = Some(key.clone());
        let absent = compare(key.clone(), TargetUnion::CreateRevision(0));
        let put = requests::write(key, context.write_id, 1);
        JobAction::Send(requests::txn(absent, vec![put], Vec::new()))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        if let (Some(Response::Txn(response)), Some(key)) = (ok_response(outcome), &self.key) {
            if response.succeeded {
                context.counters.hit("work: queue item added");
                context.shared.items.added.insert(key.clone().into_bytes());
            } else {
                let message = format!("{key} is there before it was added");
                context
                    .shared
                    .fail("an item of a queue is taken exactly once", message);
            }
        }
    }
}

/// Takes the first item of a queue. Retries if another client was faster.
#[derive(Debug)]
struct Dequeue {
    queue: u64,
    first: Option<(Vec<u8>, i64)>,
    tries: u32,
    done: bool,
}

impl Job for Dequeue {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.done {
            return JobAction::Done;
        }
        let Some((key, revision)) = &self.first else {
            let prefix = prefix(self.queue);
            return JobAction::Send(Request::Range(rpc::RangeRequest {
                limit: 1,
                ..requests::range(prefix.clone(), prefix_range_end(&prefix))
            }));
        };
        let key = String::from_utf8(key.clone()).expect("items are named by clients");
        let same = compare(key.clone(), TargetUnion::ModRevision(*revision));
        let delete = requests::unique_delete(&key, context.write_id);
        let get = requests::read(key, Vec::new());
        JobAction::Send(requests::txn(same, vec![delete], vec![get]))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match (self.first.take(), ok_response(outcome)) {
            (None, Some(Response::Range(response))) => match response.kvs.first() {
                Some(pair) => self.first = Some((pair.key.to_vec(), pair.mod_revision)),
                None => {
                    context.counters.hit("work: queue found empty");
                    self.done = true;
                }
            },
            (Some((key, _)), Some(Response::Txn(response))) => {
                if response.succeeded {
                    context.counters.hit("work: queue item taken");
                    self.done = true;
                    let items = &mut context.shared.items;
                    if !items.taken.insert(key.clone()) {
                        items.duplicate = Some(key);
                    }
                } else {
                    context.counters.hit("work: queue item taken by another");
                    self.tries += 1;
                    self.done = self.tries >= 5;
                }
            }
            (first, _) => {
                self.done = true;
                if let (Some((key, _)), CallOutcome::Unknown) = (first, outcome) {
                    context.shared.items.possibly_removed.insert(key);
                }
            }
        }
    }
}
