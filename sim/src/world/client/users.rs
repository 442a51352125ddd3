//! Checks the authorization of requests.
//!
//! The auth state may change between the arrival of a request and its response. A response or a
//! permission error is valid if at least one state in that period explains it.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, CallId, Credentials, Identity, LogIndex, Request, Response};

use super::Clients;
use crate::{
    check::users::key_accesses,
    observe::Violation,
    plan::{Plan, script::ClientAction},
    world::{env::Environment, hosts::Hosts, operation::is_authorization_error},
};

const ROOT: &str = "root";
const PERMITTED: &str = "who may do something can, and nobody else";

/// Identities of pending requests, and responses to check after the turn. Entries committed in the
/// turn may explain them.
#[derive(Default, Debug)]
pub(super) struct AuthTracker(BTreeMap<CallId, CallerIdentity>, Vec<AuthDecision>);

#[derive(Debug)]
struct AuthDecision {
    at: usize,
    identity: Identity,
    since: LogIndex,
    request: Request,
    refused: bool,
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
    pub(super) fn on_call(&mut self, call: CallId, next_identity: Option<Identity>) {
        let identity = next_identity.unwrap_or_else(|| Identity::Certificate(ROOT.into()));
        self.0.insert(
            call,
            CallerIdentity {
                identity,
                since: None,
            },
        );
    }
}

impl Clients {
    /// Returns the credentials of calls that the simulator itself sends.
    pub fn direct_credentials(&self) -> Credentials {
        match self.has_users {
            true => Credentials::MEMBER,
            false => Credentials::default(),
        }
    }

    /// Records the auth state at the arrival of a request and returns the identity of its caller.
    pub(super) fn record_auth_at_arrival(
        &mut self,
        hosts: &Hosts,
        at: usize,
        call: CallId,
        request: &Request,
    ) -> Identity {
        let committed = hosts.observer().log.last_key_value();
        let committed = committed.map_or(LogIndex::ZERO, |(index, _)| *index);
        let applied = self.reports.applied(at);
        let is_local = match request {
            Request::Range(range) => range.serializable,
            // A transaction is served locally if all its reads are serializable.
            Request::Txn(_) => true,
            _ => false,
        };
        let Some(caller) = self.identities.0.get_mut(&call) else {
            return Identity::Anonymous;
        };
        caller.since = Some(match is_local {
            true => applied.min(committed),
            false => committed,
        });
        caller.identity.clone()
    }

    /// Queues a response, or a permission error, to be checked after the turn.
    pub(super) fn check_permission(
        &mut self,
        at: usize,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) {
        let Some(CallerIdentity {
            identity,
            since: Some(since),
        }) = self.identities.0.remove(&call)
        else {
            return;
        };
        let operation = self.open.get(&call);
        let request = operation.map(|index| &self.history[*index].request);
        let Some(request) = request.cloned() else {
            return;
        };
        let refused = match result {
            Ok(_) => false,
            Err(error) if is_authorization_error(*error) => true,
            Err(_) => return,
        };
        self.identities.1.push(AuthDecision {
            at,
            identity,
            since,
            request,
            refused,
        });
    }

    /// Checks the authorization of all responses of a finished turn.
    pub fn check_permissions(&mut self, env: &mut Environment, hosts: &Hosts) {
        for answered in std::mem::take(&mut self.identities.1) {
            self.check_authorization(env, hosts, answered);
        }
    }

    fn check_authorization(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        answered: AuthDecision,
    ) {
        let AuthDecision {
            at,
            identity,
            since,
            request,
            refused,
        } = answered;
        let Some(needs) = key_accesses(&request) else {
            return;
        };
        self.replica.advance(&hosts.observer().log);
        let mut states = self.replica.users_since(since);
        let explained = states.any(|users| users.allow(&identity, &needs) != refused);
        drop(states);
        let what = if refused { "refused" } else { "answered" };
        let wrong = (!explained).then(|| format!("{request:?}"));
        env.counters.hit(match refused {
            true => "users: refused for who asks",
            false => "users: answered",
        });
        if let Some(text) = wrong {
            let text: String = text.chars().take(300).collect();
            let message = format!("m{at} has {what} {identity:?}: {text}");
            env.fail(Violation::new(PERMITTED, message));
        }
    }
}
