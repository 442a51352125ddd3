//! Starts a member without data as a server does. It requests the member lists of the running
//! members, and the production code decides whether it founds the cluster, enters it, or refuses
//! to start. The operator always passes the newest member list as `--initial-cluster`.
//!
//! Invariant: if one of the lists is current, the member starts under its own ID.

use fated_core::{
    backend::ReadSnapshot,
    kernel::{CallId, ClusterId, Credentials, EntryId, MemberId, Request, Response},
    membership::{InitialCluster, Member},
};
use fated_proto::etcdserverpb::MemberListRequest;
use fated_server::startup::admission::{
    self, JoiningMember, Placement, RunningCluster, StartRefusal,
};

use super::{
    env::Environment,
    event::WorldEvent,
    hosts::{Hosts, member::SlotState},
    network::Network,
};
use crate::observe::guarantees::HALTS_ONLY_FOR_ITS_DISK;

/// Time for which a member waits for the lists, and the pause before it is started again.
const WAIT_NANOS: u64 = 200_000_000;

/// Starts a member, or first requests the member lists if it has no data.
pub(super) fn on_boot(env: &mut Environment, hosts: &mut Hosts, network: &Network, at: usize) {
    if !env.plan.circumstances.inquiries || has_data(hosts, at) || !hosts.may_boot(at) {
        return hosts.on_boot(env, at);
    }
    let mut calls = Vec::new();
    for other in 0..hosts.len() {
        let is_open = network.is_unblocked(at, other) && network.is_unblocked(other, at);
        if is_open && hosts[other].up && hosts.list_entry(other).is_some() {
            let request = Request::MemberList(MemberListRequest::default());
            calls.push(hosts.call_as(env, other, Credentials::MEMBER, request));
        }
    }
    let (id, boot) = (hosts[at].id, hosts[at].boot);
    let end = WorldEvent::InquiryEnd {
        at,
        run: (id, boot),
        calls,
    };
    env.schedule_after(WAIT_NANOS, end);
}

fn has_data(hosts: &Hosts, at: usize) -> bool {
    let member = &hosts[at];
    let has_applied = member.store.contents().consistent() != Ok(EntryId::ZERO);
    let has_files = member.has_identity_file || !member.disk.names().is_empty();
    has_applied || has_files || member.restored.is_some()
}

/// Starts a member by the lists that have arrived, or repeats its start after a refusal.
pub(super) fn on_end(
    env: &mut Environment,
    hosts: &mut Hosts,
    at: usize,
    run: (MemberId, u64),
    calls: Vec<CallId>,
) {
    let report = |call| match hosts.take_response(call)? {
        Ok(Response::MemberList(list)) if !list.members.is_empty() => Some(RunningCluster {
            cluster: ClusterId::new(list.header?.cluster_id),
            members: list.members.into_iter().map(Member::from_wire).collect(),
        }),
        _ => None,
    };
    let mut reports: Vec<RunningCluster> = calls.into_iter().filter_map(report).collect();
    if run != (hosts[at].id, hosts[at].boot) || !hosts.may_boot(at) {
        return;
    }
    let current = RunningCluster {
        cluster: hosts.cluster_id(at),
        members: hosts.membership().members().cloned().collect(),
    };
    let is_current = |report: &RunningCluster| *report == current;
    let name = "start: decided by lists that differ";
    let differ = reports.iter().any(is_current) && !reports.iter().all(is_current);
    env.counters.add(name, u64::from(differ));
    if hosts[at].self_promotes && !reports.is_empty() {
        // The list for `--join` is linearizable.
        reports = vec![current.clone()];
    }
    match decide(hosts, at, &reports, &current) {
        Some(Ok(None)) => {}
        Some(Ok(Some(placement))) if placement.member == run.0 => {
            let member = &mut hosts[at];
            member.has_identity_file = placement.has_run();
            let listed = placement.running.members.iter();
            member.identity_peers = listed.map(|it| (it.id, it.peer_urls.clone())).collect();
            if let SlotState::Joined(peers) = &mut member.slot_state {
                *peers = placement.running.initial_members();
            }
            env.counters.hit(match placement.has_run() {
                true => "start: returned to its place",
                false => "start: entered a running cluster",
            });
        }
        _ if hosts.is_removed(at) => return env.counters.hit("start: removed before its start"),
        outcome => {
            let is_same_cluster = reports.iter().all(|it| it.cluster == current.cluster);
            if is_same_cluster && reports.iter().any(is_current) {
                let message = format!("{:x?} does not start: {outcome:x?} by {reports:x?}", run.0);
                env.fail_guarantee(HALTS_ONLY_FOR_ITS_DISK, message);
            }
            env.counters.hit("start: refused and repeated");
            return env.schedule_after(WAIT_NANOS, WorldEvent::Boot { at });
        }
    }
    hosts.on_boot(env, at);
}

/// Runs the decision that the flags of the member select. Returns `None` if it needs more lists.
fn decide<'a>(
    hosts: &Hosts,
    at: usize,
    reports: &'a [RunningCluster],
    current: &RunningCluster,
) -> Option<Result<Option<Placement<'a>>, StartRefusal>> {
    let (id, name) = (hosts[at].id, format!("m{at}"));
    if hosts[at].slot_state == SlotState::Initial {
        return Some(admission::place_initial(
            reports,
            (current.cluster, id),
            true,
        ));
    }
    let (own, running) = (hosts.list_entry(at)?, reports.first()?);
    if hosts[at].self_promotes {
        let applicant = JoiningMember {
            name: &name,
            peer_urls: &own.peer_urls,
            may_return: true,
        };
        let slot = admission::find_slot(&running.members, &applicant).transpose()?;
        return Some(slot.map(|member| Some(Placement { running, member })));
    }
    let flag = |member: &Member| match member.id == id {
        true => (name.clone(), member.peer_urls.clone()),
        false => (member.id.get().to_string(), member.peer_urls.clone()),
    };
    let initial: InitialCluster = current.members.iter().map(flag).collect();
    Some(admission::place_added(reports, &initial, &name, true).map(Some))
}
