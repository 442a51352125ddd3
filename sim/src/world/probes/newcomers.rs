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
    kernel::{ApiError, CallId, Identity, Request, Response},
    node::Node,
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    device::store::Store,
    observe::Violation,
    world::{client::Clients, env::Environment, hosts::Hosts},
};

const OLDER: &str = "no member answers from a state older than its joining";
const PAUSE: u64 = 20_000_000;
/// Number of request kinds. The first [`PROBES`] of them are health probes.
const KINDS: u64 = 5;
const PROBES: u64 = 2;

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
    ask_at: u64,
    asked: u64,
    open: Vec<CallId>,
}

impl Newcomers {
    /// Checks responses and sends the next request. Called after each turn of a member.
    pub fn poll_member(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        clients: &Clients,
        at: usize,
        node: &Node<Store>,
    ) {
        let boot = hosts[at].boot;
        if self
            .members
            .get(&at)
            .is_some_and(|known| known.boot != boot)
        {
            self.members.remove(&at);
        }
        let newcomer = match self.members.entry(at) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if hosts[at].serving || has_served(node) => return,
            Entry::Vacant(place) => {
                let shown = hosts.iter().map(|member| member.view.revision);
                place.insert(Newcomer {
                    boot,
                    revision: shown.max().unwrap_or(0),
                    ask_at: env.now(),
                    asked: 0,
                    open: Vec::new(),
                })
            }
        };
        let mut told = Vec::new();
        newcomer
            .open
            .retain(|call| match hosts.take_response(*call) {
                Some(answer) => {
                    told.push(answer);
                    false
                }
                None => true,
            });
        let revision = newcomer.revision;
        for answer in told {
            env.counters.hit(match answer {
                Ok(_) => "newcomer: asked before it served, answered when it did",
                Err(_) => "newcomer: asked before it served, answered with an error",
            });
            if let Some(shown) = revision_of(&answer).filter(|shown| *shown < revision) {
                let message = format!(
                    "m{at} shows revision {shown}, but the others were at {revision} when its run \
                     {boot} began: {answer:?}"
                );
                return env.fail(Violation::new(OLDER, message));
            }
        }
        if hosts[at].serving {
            if newcomer.open.is_empty() {
                self.members.remove(&at);
            }
        } else if env.now() >= newcomer.ask_at && newcomer.open.len() < 8 {
            newcomer.ask_at = env.now() + PAUSE;
            newcomer.asked += 1;
            // With auth enabled, these calls carry the member's own identity, whose health probes
            // are answered before the member serves.
            let is_member = clients.own_credentials().identity == Identity::Member;
            let first = if is_member { PROBES } else { 0 };
            let request = request(first + newcomer.asked % (KINDS - first));
            newcomer.open.push(hosts.own_call(env, at, request));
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

fn revision_of(answer: &Result<Response, ApiError>) -> Option<i64> {
    let header = match answer.as_ref().ok()? {
        Response::Status(answer) => answer.header.as_ref(),
        Response::Range(answer) => answer.header.as_ref(),
        Response::LeaseLeases(answer) => answer.header.as_ref(),
        Response::HashKv(answer) => answer.header.as_ref(),
        Response::Hash(answer) => answer.header.as_ref(),
        _ => None,
    };
    Some(header?.revision)
}
