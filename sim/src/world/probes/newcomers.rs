//! Checks the responses of members that have never served.
//!
//! A member that joins, or that starts late after the cluster was founded, has no data. Its initial
//! state never was a state of the cluster, so it must not answer requests before it has caught up.
//! Regular clients avoid such members. This module sends them requests on purpose.
//!
//! Invariant: only members whose own state shows that they never served are checked. A member that
//! has served before holds data, and may return it without a quorum.

use std::collections::{BTreeMap, btree_map::Entry};

use fated_core::{
    kernel::{ApiError, CallId, Credentials, Identity, Request, Response},
    node::Node,
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    check::users::Demand,
    device::store::Store,
    world::{cluster::SimCluster, work::requests::header_of},
};

const NO_STATE_BEFORE_JOIN: &str = "no member answers from a state older than its joining";
const REQUEST_INTERVAL_NANOS: u64 = 20_000_000;
const KINDS: u64 = 5;

/// Running members that have never served.
#[derive(Default, Debug)]
pub struct Newcomers {
    members: BTreeMap<usize, Newcomer>,
}

#[derive(Debug)]
struct Newcomer {
    boot: u64,
    /// Highest revision of any member when this run began.
    revision: i64,
    send_at: u64,
    requests_sent: u64,
    open: Vec<CallId>,
}

impl Newcomers {
    /// Checks responses and sends the next request. Called after each turn of a member.
    pub fn poll_member(&mut self, sim: &mut SimCluster<'_>, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut *sim.env, &mut *sim.hosts);
        let clients = &mut sim.workload.clients;
        let boot = hosts[at].boot;
        let is_current = |slot: &usize, known: &mut Newcomer| *slot != at || known.boot == boot;
        self.members.retain(is_current);
        let newcomer = match self.members.entry(at) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if hosts[at].serving || has_served(node) => return,
            // The rest of its log may show that it has served.
            Entry::Vacant(_) if node.machine().applied_index() < node.raft().committed() => return,
            Entry::Vacant(position) => {
                let reported = hosts.iter().map(|member| member.view.revision);
                position.insert(Newcomer {
                    boot,
                    revision: reported.max().unwrap_or(0),
                    send_at: env.now(),
                    requests_sent: 0,
                    open: Vec::new(),
                })
            }
        };
        let (revision, since) = (newcomer.revision, (at, hosts[at].committed_at_boot));
        let answered = newcomer
            .open
            .extract_if(.., |call| hosts.has_response(*call));
        for call in Vec::from_iter(answered) {
            let response = hosts.take_response(call).expect("it has arrived");
            let is_denied = response == Err(ApiError::UserEmpty);
            if clients.has_users() && (is_denied || matches!(response, Ok(Response::Status(_)))) {
                let anonymous = Identity::Anonymous;
                clients.check_watch_permission(since, anonymous, Demand::default(), is_denied);
            }
            env.counters.hit(match response {
                Ok(_) => "newcomer: asked before it served, answered when it did",
                Err(_) => "newcomer: asked before it served, answered with an error",
            });
            let header = response.as_ref().ok().and_then(header_of);
            if let Some(reported) = header.map(|it| it.revision).filter(|it| *it < revision) {
                let message = format!(
                    "m{at} shows revision {reported}, but the others were at {revision} when its \
                     run {boot} began: {response:?}"
                );
                return env.fail_guarantee(NO_STATE_BEFORE_JOIN, message);
            }
        }
        if hosts[at].serving {
            if newcomer.open.is_empty() {
                self.members.remove(&at);
            }
        } else if env.now() >= newcomer.send_at && newcomer.open.len() < 8 {
            newcomer.send_at = env.now() + REQUEST_INTERVAL_NANOS;
            newcomer.requests_sent += 1;
            // With users, direct calls have the member's identity, whose probes do not wait.
            newcomer.open.push(match newcomer.requests_sent % KINDS {
                0 | 1 if clients.has_users() => {
                    hosts.call_as(env, at, Credentials::default(), request(0))
                }
                kind => hosts.call(env, at, request(kind)),
            });
        }
    }
}

/// Returns true if the member's own state shows that it may have served. A member publishes its
/// client URLs before it serves.
fn has_served(node: &Node<Store>) -> bool {
    let cluster = node.machine().cluster();
    let own = cluster.get(node.member());
    own.is_some_and(|own| !own.client_urls.is_empty()) || cluster.is_removed(node.member())
}

/// Returns a request that needs no consensus. Health probes come first.
fn request(kind: u64) -> Request {
    match kind {
        0 => Request::Status(rpc::StatusRequest {}),
        1 => Request::Range(rpc::RangeRequest {
            key: "probe".into(),
            serializable: true,
            ..Default::default()
        }),
        2 => Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
        3 => Request::HashKv(rpc::HashKvRequest { revision: 0 }),
        _ => Request::Hash(rpc::HashRequest {}),
    }
}
