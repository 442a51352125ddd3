//! Serves requests that need only the state machine: reads, lists and status.

use fated_proto::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, DowngradeInfo, LeaseLeasesResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, StatusResponse,
};

use super::mail::RaftStatus;
use crate::{
    apply::{ApplyError, StateMachine, kv::header},
    backend::Backend,
    kernel::{ApiError, BackendSize, Instant, LeaseId, MemberId, Request, Response, limits},
    lease::TimeToLive,
    membership::version::Version,
    requests,
};

/// Remaining TTL in a list of the keys of a lease from a member that does not lead. The frontend
/// replaces it, so it is never sent.
pub const TTL_UNKNOWN: i64 = i64::MIN;

/// Data for a status response that is not part of the state machine.
#[derive(Debug)]
pub struct StatusInputs<'a> {
    /// Raft's part of the status.
    pub raft: RaftStatus,
    /// Size of the backend.
    pub size: BackendSize,
    /// Version that this server reports.
    pub version: &'a str,
    /// Space quota in bytes. Values below one mean no quota.
    pub quota_bytes: i64,
}

/// Serves a read from the current state.
pub fn serve<B: Backend>(
    machine: &StateMachine<B>,
    request: Request,
    now: Instant,
) -> Result<Response, ApplyError> {
    Ok(match request {
        Request::Range(request) => Response::Range(machine.range(&request)?),
        Request::RangeChunk(chunk) => Response::RangeChunk(machine.range_chunk(&chunk)?),
        Request::LeaseTimeToLive(request) => {
            Response::LeaseTimeToLive(time_to_live(machine, &request, now)?)
        }
        Request::LeaseLeases(_) => Response::LeaseLeases(LeaseLeasesResponse {
            header: header(machine.store().revision()),
            leases: leases(machine),
        }),
        Request::MemberList(_) => Response::MemberList(machine.member_list()),
        Request::Alarm(request) => Response::Alarm(AlarmResponse {
            header: header(machine.store().revision()),
            alarms: machine.alarms().list(request.alarm),
        }),
        Request::Revision(request) => Response::Revision(machine.written(&request)?),
        Request::Prefixes(request) => Response::Prefixes(machine.prefixes(&request)?),
        Request::Auth(request) => Response::Auth(machine.read_auth(request)?),
        Request::Health => {
            if machine.alarms().any(AlarmType::Corrupt) {
                return Err(ApiError::Corrupt.into());
            }
            Response::Health
        }
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::Invalid(..)
        | Request::Metrics
        | requests!(Snapshot) => unreachable!("the frontend routes this request elsewhere"),
    })
}

fn time_to_live<B: Backend>(
    machine: &StateMachine<B>,
    request: &LeaseTimeToLiveRequest,
    now: Instant,
) -> Result<LeaseTimeToLiveResponse, ApiError> {
    let id = LeaseId::new(request.id);
    let header = header(machine.store().revision());
    let lessor = machine.lessor();
    // The response may have to fit into a frame. A key has at most five bytes of tag and length.
    let keys_bytes = || lessor.keys(id).map(|key| key.len() + 5).sum::<usize>();
    if request.keys && keys_bytes() > limits::LEASE_KEYS_BYTES_MAX {
        return Err(ApiError::ResponseTooLarge);
    }
    let times = match lessor.granted_ttl(id) {
        Some(granted) if request.keys && !lessor.leads() => Ok(TimeToLive {
            remaining: TTL_UNKNOWN,
            granted,
        }),
        Some(_) | None => lessor.time_to_live(id, now),
    };
    match times {
        Ok(TimeToLive { remaining, granted }) => Ok(LeaseTimeToLiveResponse {
            header,
            id: request.id,
            ttl: remaining,
            granted_ttl: granted,
            keys: if request.keys {
                lessor.keys(id).cloned().collect()
            } else {
                Vec::new()
            },
        }),
        // As in etcd, a missing lease is reported with a TTL of -1, not with an error.
        Err(ApiError::LeaseNotFound) => {
            let id = request.id;
            Ok(LeaseTimeToLiveResponse {
                header,
                id,
                ttl: -1,
                ..Default::default()
            })
        }
        Err(error) => Err(error),
    }
}

fn leases<B: Backend>(machine: &StateMachine<B>) -> Vec<LeaseStatus> {
    machine
        .lessor()
        .list()
        .into_iter()
        .map(|id| LeaseStatus { id: id.get() })
        .collect()
}

/// Returns the response to a status request.
pub fn status<B: Backend>(machine: &StateMachine<B>, inputs: &StatusInputs<'_>) -> StatusResponse {
    let mut errors = Vec::new();
    if inputs.raft.leader.is_none() {
        errors.push(ApiError::NoLeader.text().to_owned());
    }
    for AlarmMember { member_id, alarm } in machine.alarms().list(AlarmType::None as i32) {
        errors.push(alarm_text(member_id, alarm));
    }
    StatusResponse {
        header: header(machine.store().revision()),
        version: inputs.version.to_owned(),
        db_size: inputs.size.file_bytes.cast_signed(),
        db_size_in_use: inputs.size.used_bytes.cast_signed(),
        db_size_quota: inputs.quota_bytes,
        leader: inputs.raft.leader.map_or(0, MemberId::get),
        raft_index: inputs.raft.committed.get(),
        raft_applied_index: machine.applied_index().get(),
        raft_term: inputs.raft.term.get(),
        errors,
        is_learner: inputs.raft.is_learner,
        storage_version: storage_version(machine),
        downgrade_info: Some(downgrade_info(machine.cluster().downgrade())),
    }
}

/// Returns the text form of an alarm. Like protobuf's text format, it omits zero fields.
fn alarm_text(member: u64, alarm: i32) -> String {
    let member = (member != 0).then(|| format!("memberID:{member}"));
    let alarm = match AlarmType::try_from(alarm) {
        Ok(known) => format!("alarm:{}", known.as_str_name()),
        Err(_) => format!("alarm:{alarm}"),
    };
    let parts: Vec<String> = member.into_iter().chain([alarm]).collect();
    parts.join(" ")
}

fn downgrade_info(target: Option<Version>) -> DowngradeInfo {
    DowngradeInfo {
        enabled: target.is_some(),
        target_version: target.map_or(String::new(), |target| target.to_string()),
    }
}

/// Returns the version of the stored format. As in etcd, this is the cluster version.
fn storage_version<B: Backend>(machine: &StateMachine<B>) -> String {
    machine
        .cluster()
        .cluster_version()
        .map_or(String::new(), |version| version.to_string())
}
