//! Checks the authorization of requests, and the errors of calls about users and roles.
//!
//! The auth state may change between the arrival of a request and its response. A response or an
//! error is valid if at least one state in that period explains it.

use std::collections::{BTreeMap, VecDeque};

use fated_core::kernel::{
    ApiError, AuthResponse, CallId, Credentials, Identity, LogIndex, Request, Response,
};

use super::Clients;
use crate::{
    check::users::{Demand, Users, is_auth_error},
    observe::guarantees::PERMITTED,
    plan::{Plan, script::ClientAction},
    world::{env::Environment, hosts::Hosts},
};

const ROOT: &str = "root";
/// Time for which the proxy may return a cached response, with a margin.
const CACHE_NANOS: u64 = 1_500_000_000;

/// Identities of pending requests, and responses to check after the turn. Entries committed in the
/// turn may explain them.
#[derive(Default, Debug)]
pub(super) struct AuthTracker {
    callers: BTreeMap<CallId, CallerIdentity>,
    decisions: Vec<AuthDecision>,
    /// Arrival time of recent calls at the proxy, with the lowest applied index of any member then.
    proxied: VecDeque<(u64, LogIndex)>,
}

#[derive(Debug)]
struct AuthDecision {
    at: usize,
    identity: Identity,
    since: LogIndex,
    /// The request, or `None` for a watch.
    request: Option<Request>,
    demand: Option<Demand>,
    error: Option<ApiError>,
    /// Response to a call about users and roles.
    response: Option<AuthResponse>,
}

#[derive(Clone, Debug)]
struct CallerIdentity {
    identity: Identity,
    /// Index of the oldest auth state that may decide the request.
    since: Option<LogIndex>,
}

/// Returns true if the plan uses authentication.
pub(super) fn uses_authentication(plan: &Plan) -> bool {
    let mut steps = plan.clients.iter().flatten();
    steps.any(|step| matches!(step.what, ClientAction::User(_)))
}

/// Returns true if the identity has all permissions: an anonymous caller without authentication, or
/// `root`.
pub(super) fn has_all_permissions(identity: &Identity) -> bool {
    match identity {
        Identity::Anonymous => true,
        Identity::Certificate(name) => &**name == ROOT,
        Identity::Token(_) | Identity::Signed { .. } | Identity::Forged | Identity::Member => false,
    }
}

impl AuthTracker {
    /// Records the identity of a call. The default is `root`.
    pub(super) fn on_call(&mut self, call: CallId, identity: Option<Identity>) {
        let identity = identity.unwrap_or_else(|| Identity::Certificate(ROOT.into()));
        let since = None;
        self.callers
            .insert(call, CallerIdentity { identity, since });
    }

    /// Records a call that arrives at the proxy. Returns the lowest applied index of a member that
    /// may have read its response, possibly for an earlier call.
    fn on_proxied_call(&mut self, env: &Environment, hosts: &Hosts) -> LogIndex {
        let serving = hosts.iter().filter(|member| member.serving);
        let lowest = serving.map(|member| member.view.applied).min();
        self.proxied
            .push_back((env.now(), lowest.unwrap_or_default()));
        let age_max = CACHE_NANOS + env.plan.timeout_ms * 1_000_000;
        self.proxied.retain(|(at, _)| at + age_max >= env.now());
        let indexes = self.proxied.iter().map(|(_, index)| *index);
        indexes.min().unwrap_or_default()
    }
}

impl Clients {
    /// Returns true if the plan has users.
    pub fn has_users(&self) -> bool {
        self.has_users
    }

    /// Returns the credentials of calls that the simulator itself sends.
    pub fn direct_credentials(&self) -> Credentials {
        match self.has_users {
            true => Credentials::MEMBER,
            false => Credentials::default(),
        }
    }

    /// Records the auth state at the arrival of a request at member `at`, or at the proxy. Returns
    /// the identity of its caller.
    pub(super) fn record_auth_at_arrival(
        &mut self,
        env: &Environment,
        hosts: &Hosts,
        at: Option<usize>,
        call: CallId,
        request: &Request,
    ) -> Identity {
        if !self.has_users {
            return Identity::Anonymous;
        }
        let committed = hosts.observer().log.last_key_value();
        let committed = committed.map_or(LogIndex::ZERO, |(index, _)| *index);
        let applied = match at {
            Some(at) => self.reports.applied(at),
            None => self.identities.on_proxied_call(env, hosts),
        };
        // These requests are authorized once the member has caught up with the cluster.
        let is_ordered = match request {
            Request::Range(range) => !range.serializable,
            Request::Put(_) | Request::DeleteRange(_) | Request::Compact(_) => true,
            Request::LeaseLeases(_) => false,
            fated_core::requests!(Lease) | Request::Auth(_) => true,
            _ => false,
        };
        let Some(caller) = self.identities.callers.get_mut(&call) else {
            return Identity::Anonymous;
        };
        caller.since = Some(if is_ordered {
            committed
        } else {
            applied.min(committed)
        });
        caller.identity.clone()
    }

    /// Queues a response, or an error about users, to be checked after the turn.
    pub(super) fn check_permission(
        &mut self,
        at: usize,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) {
        let Some(CallerIdentity {
            identity,
            since: Some(since),
        }) = self.identities.callers.remove(&call)
        else {
            return;
        };
        let operation = self.open.get(&call);
        let Some(request) = operation.map(|index| &self.history[*index].request) else {
            return;
        };
        let error = result.as_ref().err().copied();
        if error.is_none_or(is_auth_error) {
            self.identities.decisions.push(AuthDecision {
                at,
                identity,
                since,
                demand: Demand::of(request),
                request: Some(request.clone()),
                error,
                response: match result {
                    Ok(Response::Auth(response)) => Some(response.clone()),
                    _ => None,
                },
            });
        }
    }

    /// Queues the response to the request for a watch, which member `at` received at index `since`.
    pub fn check_watch_permission(
        &mut self,
        (at, since): (usize, LogIndex),
        identity: Identity,
        demand: Demand,
        is_denied: bool,
    ) {
        self.identities.decisions.push(AuthDecision {
            at,
            identity,
            since,
            request: None,
            demand: Some(demand),
            error: is_denied.then_some(ApiError::PermissionDenied),
            response: None,
        });
    }

    /// Checks the authorization of all responses of a finished turn.
    pub fn check_permissions(&mut self, env: &mut Environment, hosts: &Hosts) {
        for decision in std::mem::take(&mut self.identities.decisions) {
            self.replica.advance(&hosts.observer().log);
            let mut states = self.replica.users_since(decision.since).peekable();
            let is_enabled = states.peek().is_some_and(|users| users.is_enabled());
            let is_user = is_enabled && !has_all_permissions(&decision.identity);
            env.counters.hit(decision.counter(is_user));
            if !states.any(|users| decision.is_explained_by(users)) {
                let text: String = format!("{:?}", decision.request)
                    .chars()
                    .take(300)
                    .collect();
                let AuthDecision {
                    at,
                    identity,
                    error,
                    ..
                } = decision;
                let message = format!("m{at} returns the error {error:?} to {identity:?}: {text}");
                env.fail_guarantee(PERMITTED, message);
            }
        }
    }
}

impl AuthDecision {
    fn is_explained_by(&self, users: &Users) -> bool {
        let denial = (self.demand.as_ref()).and_then(|it| users.denial(&self.identity, it));
        match &self.request {
            Some(Request::Auth(request)) => {
                let denial = denial.filter(|_| !users.is_own_lookup(&self.identity, request));
                self.error == denial.or(users.refusal(request))
                    && (self.response.iter()).all(|response| users.is_shown_by(request, response))
            }
            Some(_) => self.error == denial,
            None => self.error.is_some() == denial.is_some(),
        }
    }

    fn counter(&self, is_user: bool) -> &'static str {
        match (&self.request, self.error) {
            (Some(Request::Auth(_)), Some(_)) if !is_user => "users: error of a change confirmed",
            (Some(Request::Auth(request)), None) if !request.changes() => "users: lookup confirmed",
            (_, Some(_)) => "users: refused for who asks",
            (_, None) if !is_user => "users: answered",
            (None, None) => "users: watch of a user with rights created",
            (Some(fated_core::requests!(Lease)), None) => "users: lease call of a user answered",
            (Some(_), None) => "users: other call of a user answered",
        }
    }
}
