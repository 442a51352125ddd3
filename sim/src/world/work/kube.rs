//! Simulates the requests of a Kubernetes API server: optimistic writes of objects, paginated lists
//! at one revision, events that share a lease, and periodic compactions of which only one server
//! performs each.

use std::collections::BTreeMap;

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion, mvccpb::KeyValue};

use super::{
    Job, JobAction, JobContext, leases, ok_response,
    requests::{self, OBJECTS, compare, prefix_range_end, range_in, revision_of},
};
use crate::{plan::script::KubeStep, world::operation::CallOutcome};

const COMPACT_KEY: &str = "compact_rev_key";
/// TTL of events in seconds.
const EVENT_TTL: i64 = 5;
/// Number of events that share a lease.
const EVENTS_PER_LEASE: u32 = 10;

/// Object state shared by all simulated API servers.
#[derive(Debug, Default)]
pub(super) struct Objects {
    /// Last seen modification revision of each object.
    seen: BTreeMap<String, i64>,
    /// Current lease for events, and the number of events it can still take.
    event_lease: Option<(i64, u32)>,
    /// Revision of the last complete list.
    pub(super) listed: i64,
    /// Version of the compaction key. `compact_next` is the store revision when the key was last
    /// read or written.
    compact_version: i64,
    compact_next: i64,
}

impl Objects {
    fn record_revisions(&mut self, pairs: &[KeyValue]) {
        for pair in pairs {
            if let Ok(key) = std::str::from_utf8(&pair.key) {
                self.seen.insert(key.to_owned(), pair.mod_revision);
            }
        }
    }
}

/// Creates the job of a step.
pub(super) fn job(step: &KubeStep) -> Box<dyn Job> {
    let write = |object: u64, verb, leased| KubeWrite {
        key: format!("{OBJECTS}{object:04}"),
        verb,
        leased,
        lease: None,
        stage: KubeWriteStage::Write,
    };
    match step {
        KubeStep::List { page } => Box::new(List {
            page: *page,
            ..List::default()
        }),
        KubeStep::Compact => Box::new(CompactJob::Swap),
        KubeStep::Create { object, event } => Box::new(write(*object, WriteVerb::Create, *event)),
        KubeStep::Update { object } => Box::new(write(*object, WriteVerb::Update, false)),
        KubeStep::Delete { object } => Box::new(write(*object, WriteVerb::Delete, false)),
    }
}

/// Creates, updates or deletes an object.
#[derive(Debug)]
struct KubeWrite {
    key: String,
    verb: WriteVerb,
    /// Whether the object is an event, which expires with a lease.
    leased: bool,
    lease: Option<i64>,
    stage: KubeWriteStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteVerb {
    Create,
    Update,
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum KubeWriteStage {
    Write,
    Grant,
    /// Retry with the current revision after a conflict.
    Retry,
    Done,
}

impl KubeWrite {
    fn request(&self, context: &JobContext<'_>) -> Request {
        let known = context.shared.objects.seen.get(&self.key).copied();
        let known = match self.verb {
            WriteVerb::Create => 0,
            WriteVerb::Update | WriteVerb::Delete => known.unwrap_or(0),
        };
        let unchanged = compare(self.key.clone(), TargetUnion::ModRevision(known));
        let get = requests::read(self.key.clone(), Vec::new());
        match self.verb {
            WriteVerb::Delete => {
                let delete = requests::unique_delete(&self.key, context.write_id);
                requests::txn(unchanged, vec![delete], vec![get])
            }
            WriteVerb::Create | WriteVerb::Update => {
                let mut put = requests::put(self.key.clone(), context.write_id, 100);
                put.lease = self.lease.unwrap_or(0);
                let failure = match self.verb {
                    WriteVerb::Create => Vec::new(),
                    WriteVerb::Update | WriteVerb::Delete => vec![get],
                };
                requests::txn(unchanged, vec![Request::Put(put)], failure)
            }
        }
    }

    fn on_txn(&mut self, response: &rpc::TxnResponse, context: &mut JobContext<'_>) {
        let objects = &mut context.shared.objects;
        if response.succeeded {
            match self.verb {
                WriteVerb::Delete => objects.seen.remove(&self.key),
                WriteVerb::Create | WriteVerb::Update => {
                    let revision = revision_of(response.header.as_ref());
                    objects.seen.insert(self.key.clone(), revision)
                }
            };
            context.counters.hit(match self.verb {
                WriteVerb::Create => "work: object created",
                WriteVerb::Update => "work: object updated",
                WriteVerb::Delete => "work: object deleted",
            });
            self.stage = KubeWriteStage::Done;
            return;
        }
        context.counters.hit("work: object conflict");
        let present = range_in(response, 0).map_or(&[][..], |range| &range.kvs);
        objects.record_revisions(present);
        if present.is_empty() && self.verb != WriteVerb::Create {
            objects.seen.remove(&self.key);
        }
        self.stage = match self.stage {
            KubeWriteStage::Write if !present.is_empty() => KubeWriteStage::Retry,
            _ => KubeWriteStage::Done,
        };
    }
}

impl Job for KubeWrite {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.stage == KubeWriteStage::Done {
            return JobAction::Done;
        }
        if self.leased && self.lease.is_none() {
            let shared = &mut context.shared.objects.event_lease;
            match shared {
                Some((id, left)) if *left > 0 => {
                    *left -= 1;
                    self.lease = Some(*id);
                }
                Some(_) | None => {
                    self.stage = KubeWriteStage::Grant;
                    leases::mark_leases_used(context);
                    return JobAction::Send(leases::grant(0, EVENT_TTL));
                }
            }
        }
        JobAction::Send(self.request(context))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match (self.stage, ok_response(outcome)) {
            (KubeWriteStage::Grant, Some(Response::LeaseGrant(lease))) => {
                context.shared.objects.event_lease = Some((lease.id, EVENTS_PER_LEASE));
                leases::share(context, lease.id);
                self.stage = KubeWriteStage::Write;
            }
            (_, Some(Response::Txn(response))) => self.on_txn(response, context),
            (_, _) => {
                // The lease of the events may have expired.
                if self.leased {
                    context.shared.objects.event_lease = None;
                }
                self.stage = KubeWriteStage::Done;
            }
        }
    }
}

/// Lists all objects in pages at the revision of the first page.
#[derive(Default, Debug)]
struct List {
    page: i64,
    after: Option<Vec<u8>>,
    revision: i64,
    found: i64,
    /// Total count returned with the first page.
    count: Option<i64>,
    done: bool,
}

impl Job for List {
    fn next(&mut self, _: &mut JobContext<'_>) -> JobAction {
        if self.done {
            return JobAction::Done;
        }
        let from = match &self.after {
            None => OBJECTS.as_bytes().to_vec(),
            Some(last) => [last.as_slice(), b"\0"].concat(),
        };
        JobAction::Send(Request::Range(rpc::RangeRequest {
            limit: self.page,
            revision: self.revision,
            ..requests::range(from, prefix_range_end(OBJECTS))
        }))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let Some(Response::Range(response)) = ok_response(outcome) else {
            // The revision was compacted or the request failed. A real server would restart the
            // list later.
            if matches!(outcome, CallOutcome::Failed(_)) {
                context.counters.hit("work: list overtaken by a compaction");
            }
            self.done = true;
            return;
        };
        context.counters.hit("work: list page");
        if self.revision == 0 {
            self.revision = revision_of(response.header.as_ref());
        }
        self.found += response.kvs.len().cast_signed() as i64;
        let count = *self.count.get_or_insert(response.count);
        context.shared.objects.record_revisions(&response.kvs);
        self.after = response.kvs.last().map(|pair| pair.key.to_vec());
        self.done = !response.more || self.after.is_none();
        if self.done {
            context.counters.hit("work: list read whole");
            context.shared.objects.listed = context.shared.objects.listed.max(self.revision);
            if self.found != count {
                let (at, found) = (self.revision, self.found);
                let message = format!("a list at {at} had {found} objects of {count}");
                context
                    .shared
                    .fail("the pages of a list are one state", message);
            }
        }
    }
}

/// Updates the compaction key. The server that succeeds compacts up to the revision of the previous
/// update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CompactJob {
    Swap,
    Compact(i64),
    Done,
}

impl Job for CompactJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        match *self {
            Self::Swap => {
                let version = context.shared.objects.compact_version;
                let key = COMPACT_KEY.to_owned();
                let unchanged = compare(key.clone(), TargetUnion::Version(version));
                let put = requests::write(key.clone(), context.write_id, 1);
                let get = requests::read(key, Vec::new());
                JobAction::Send(requests::txn(unchanged, vec![put], vec![get]))
            }
            Self::Compact(revision) => JobAction::Send(Request::Compact(rpc::CompactionRequest {
                revision,
                physical: false,
            })),
            Self::Done => JobAction::Done,
        }
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let (Self::Swap, Some(Response::Txn(response))) = (*self, ok_response(outcome)) else {
            if ok_response(outcome).is_some() {
                context.counters.hit("work: objects compacted");
            }
            *self = Self::Done;
            return;
        };
        let revision = revision_of(response.header.as_ref());
        let objects = &mut context.shared.objects;
        let before = std::mem::replace(&mut objects.compact_next, revision);
        *self = Self::Done;
        if response.succeeded {
            objects.compact_version += 1;
            if before > 0 {
                *self = Self::Compact(before);
            }
        } else {
            let pair = range_in(response, 0).and_then(|range| range.kvs.first());
            objects.compact_version = pair.map_or(0, |pair| pair.version);
            context.counters.hit("work: compaction left to another");
        }
    }
}
