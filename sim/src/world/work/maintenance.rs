//! Runs maintenance requests: defragmentation, snapshots, hash comparison, status, alarms,
//! leadership transfers and downgrades.
//!
//! The history checkers do not cover these responses, so they are checked here. Equal histories
//! must have equal hashes on all members, a snapshot must be complete and match the state at its
//! index, and a status must be consistent.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_core::{
    backend::stream::Decoder,
    kernel::{Request, Response, SnapshotId, StoreCursor, Writes, store::Bucket},
};
use fated_proto::etcdserverpb as rpc;
use fated_proto::fated::{audit::RevisionRequest, inspect::PrefixesRequest};

use super::{
    Job, JobAction, JobContext, downgrades::DowngradeTask, ok_response, requests, restoring,
};
use crate::{
    plan::script::MaintenanceStep,
    world::operation::{self, CallOutcome},
};

/// Hashes by revision and compacted revision, each with the first member that returned it.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    known: BTreeMap<(i64, i64), (u32, usize)>,
}

/// Creates the job of a step.
pub(super) fn job(step: &MaintenanceStep) -> Box<dyn Job> {
    match step {
        MaintenanceStep::Snapshot { member } => Box::new(BackupTask {
            member: *member,
            stage: BackupStage::Open,
            decoder: Decoder::new(),
            records: Vec::new(),
            chunks: Vec::new(),
        }),
        MaintenanceStep::Hash { back } => Box::new(CompareHashesJob {
            back: *back,
            revision: None,
            member: 0,
            requests_sent: 0,
        }),
        MaintenanceStep::Defragment { member } => Box::new(MemberRequestJob {
            member: *member,
            request: Some(Request::Defragment(rpc::DefragmentRequest {})),
        }),
        MaintenanceStep::Status { member } => Box::new(MemberRequestJob {
            member: *member,
            request: Some(Request::Status(rpc::StatusRequest::default())),
        }),
        MaintenanceStep::MoveLeader { to } => Box::new(MoveLeaderJob {
            to: *to,
            leader: None,
            stage: 0,
        }),
        MaintenanceStep::Downgrade { member, begins } => {
            Box::new(DowngradeTask::new(*member, *begins))
        }
        MaintenanceStep::Alarms => Box::new(MemberRequestJob {
            member: 0,
            request: Some(Request::Alarm(rpc::AlarmRequest::default())),
        }),
    }
}

fn count_prefixes(from: Bytes) -> Request {
    let all = PrefixesRequest::default();
    Request::Prefixes(PrefixesRequest { from, ..all })
}

/// Request to a certain member, and those that follow from its response.
#[derive(Debug)]
struct MemberRequestJob {
    member: usize,
    request: Option<Request>,
}

impl Job for MemberRequestJob {
    fn next(&mut self, _: &mut JobContext<'_>) -> JobAction {
        match self.request.take() {
            Some(request) => JobAction::SendTo(self.member, request),
            None => JobAction::Done,
        }
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match ok_response(outcome) {
            Some(Response::Defragment(_)) => context.counters.hit("work: defragmented"),
            Some(Response::Status(status)) => {
                context.counters.hit("work: status told");
                let applied = status.raft_applied_index;
                if applied > status.raft_index {
                    let message = format!("applied {applied} of {} committed", status.raft_index);
                    context.shared.fail("a status tells the truth", message);
                }
                let has_slices = fated_core::bound!("prefixes keys", 0_usize) > 0;
                self.request = has_slices.then(|| count_prefixes(Bytes::new()));
            }
            Some(Response::Prefixes(slice)) if !slice.next.is_empty() => {
                self.request = Some(count_prefixes(slice.next.clone()));
            }
            Some(Response::Alarm(alarms)) => {
                context.counters.hit("work: alarms listed");
                // Like `etcdctl alarm disarm`, some operators then clear an alarm.
                let alarm = alarms.alarms.first().filter(|_| context.shared.disarms);
                self.request = alarm.map(|alarm| {
                    context.counters.hit("space: alarm disarmed by an operator");
                    Request::Alarm(rpc::AlarmRequest {
                        action: rpc::alarm_request::AlarmAction::Deactivate as i32,
                        member_id: alarm.member_id,
                        alarm: alarm.alarm,
                    })
                });
                let corrupt =
                    |alarm: &&rpc::AlarmMember| alarm.alarm == rpc::AlarmType::Corrupt as i32;
                if let Some(alarm) = alarms.alarms.iter().find(corrupt) {
                    let message = format!("CORRUPT alarm for member {:x}", alarm.member_id);
                    context
                        .shared
                        .fail("no false alarm about corruption", message);
                }
            }
            Some(_) | None => {}
        }
    }
}

/// Requests the current leader, and then a leadership transfer from it.
#[derive(Debug)]
struct MoveLeaderJob {
    to: usize,
    leader: Option<usize>,
    stage: u8,
}

impl Job for MoveLeaderJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        self.stage += 1;
        match (self.stage, self.leader) {
            (1, _) => JobAction::SendTo(self.to, Request::Status(rpc::StatusRequest::default())),
            (2, Some(leader)) => {
                context.shared.transferees.insert(self.to);
                // The IDs of initial members start at one.
                let target_id = self.to as u64 + 1;
                let request = rpc::MoveLeaderRequest { target_id };
                JobAction::SendTo(leader, Request::MoveLeader(request))
            }
            (_, _) => JobAction::Done,
        }
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match (ok_response(outcome), outcome) {
            (Some(Response::Status(status)), _) => {
                let leader = usize::try_from(status.leader).ok();
                self.leader = leader.and_then(|leader| leader.checked_sub(1));
            }
            (Some(Response::MoveLeader(_)), _) => context.counters.hit("work: leadership moved"),
            // A call that loses against a concurrent one has the definite error `NotLeader`.
            (None, CallOutcome::Unknown) if self.stage == 2 && context.shared.movers > 0 => {
                let message = format!("m{:?} did not hand over to m{}", self.leader, self.to);
                let guarantee = "a healthy leader hands over to whom it is asked to";
                context.shared.fail(guarantee, message);
            }
            (_, _) => {}
        }
    }
}

/// Requests the hash at one revision from every member, and then the writer of that revision.
#[derive(Debug)]
struct CompareHashesJob {
    back: i64,
    /// Revision to compare, chosen with the first request.
    revision: Option<i64>,
    member: usize,
    /// Number of requests sent.
    requests_sent: usize,
}

impl Job for CompareHashesJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.requests_sent > context.members {
            return JobAction::Done;
        }
        let revision = requests::relative_revision(context.revision, self.back);
        let revision = *self.revision.get_or_insert(revision);
        self.member = self.requests_sent;
        self.requests_sent += 1;
        if self.requests_sent > context.members {
            return JobAction::Send(Request::Revision(RevisionRequest { revision }));
        }
        JobAction::SendTo(
            self.member,
            Request::HashKv(rpc::HashKvRequest { revision }),
        )
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let Some(Response::HashKv(response)) = ok_response(outcome) else {
            return;
        };
        context.counters.hit("work: hash told");
        let over = (response.hash_revision, response.compact_revision);
        let actual = (response.hash, self.member);
        let known = *context.shared.hashes.known.entry(over).or_insert(actual);
        if known.1 != self.member {
            context.counters.hit("work: hashes of two members compared");
        }
        if known.0 != actual.0 {
            let message = format!(
                "up to {} compacted at {}: m{} has {:08x} and m{} {:08x}",
                over.0, over.1, known.1, known.0, actual.1, actual.0
            );
            context
                .shared
                .fail("the same history has the same hash", message);
        }
    }
}

#[derive(Debug)]
enum BackupStage {
    Open,
    Read {
        id: SnapshotId,
        cursor: Option<StoreCursor>,
    },
    Close(SnapshotId),
    Done,
}

/// Reads a complete snapshot. The production API layer adds a checksum, which is absent here.
#[derive(Debug)]
struct BackupTask {
    member: usize,
    stage: BackupStage,
    decoder: Decoder,
    /// Records of the key bucket read so far.
    records: Vec<(Bytes, Bytes)>,
    /// All received chunks.
    chunks: Vec<Bytes>,
}

impl Job for BackupTask {
    fn next(&mut self, _: &mut JobContext<'_>) -> JobAction {
        let request = match &self.stage {
            BackupStage::Open => Request::SnapshotOpen,
            BackupStage::Read { id, cursor } => Request::SnapshotRead {
                id: *id,
                cursor: cursor.clone(),
            },
            BackupStage::Close(id) => Request::SnapshotClose { id: *id },
            BackupStage::Done => return JobAction::Done,
        };
        JobAction::SendTo(self.member, request)
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let stage = std::mem::replace(&mut self.stage, BackupStage::Done);
        match (stage, ok_response(outcome)) {
            (BackupStage::Open, Some(Response::SnapshotOpened { id, .. })) => {
                let (id, cursor) = (*id, None);
                self.stage = BackupStage::Read { id, cursor };
            }
            (BackupStage::Read { id, .. }, Some(Response::SnapshotChunk { data, next })) => {
                self.on_chunk(id, data, next.clone(), context);
            }
            (BackupStage::Close(_), Some(_)) => {}
            (BackupStage::Read { id, .. } | BackupStage::Close(id), _) => {
                // The API layer closes a snapshot that its client does not read completely. No
                // network is between the API layer and the member.
                context.shared.abandoned.push((self.member, id));
                context.counters.hit("work: snapshot broken off");
            }
            (_, _) => {}
        }
    }
}

impl BackupTask {
    fn on_chunk(
        &mut self,
        id: SnapshotId,
        data: &Bytes,
        next: Option<StoreCursor>,
        context: &mut JobContext<'_>,
    ) {
        const GUARANTEE: &str = "a snapshot is the whole of a state that was";
        self.stage = BackupStage::Close(id);
        if let Err(error) = self.decoder.push(data) {
            return context.shared.fail(GUARANTEE, error.to_string());
        }
        self.chunks.push(data.clone());
        let writes = self.decoder.take().writes.remove(&Bucket::Key);
        for (key, value) in writes.iter().flat_map(Writes::iter) {
            self.records
                .extend(value.clone().map(|value| (key.clone(), value)));
        }
        if next.is_some() {
            let cursor = next;
            self.stage = BackupStage::Read { id, cursor };
            return;
        }
        match std::mem::take(&mut self.decoder).finish() {
            Ok(trailer) => {
                context.counters.hit("work: snapshot read whole");
                if let Err(message) = restoring::check(&self.chunks) {
                    context.shared.fail(restoring::GUARANTEE, message);
                }
                let index = trailer.consistent.index.get();
                context.shared.snapshots.push((index, trailer.state_hash));
                let records = std::mem::take(&mut self.records);
                context
                    .shared
                    .backups
                    .push(operation::BackupResult { index, records });
            }
            Err(error) => context.shared.fail(GUARANTEE, error.to_string()),
        }
    }
}
