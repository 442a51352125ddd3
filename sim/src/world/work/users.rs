//! Simulates authentication: an administrator changes users and roles, and users log in and send
//! requests.

use std::sync::Arc;

use bytes::Bytes;
use fated_core::kernel::{
    AuthRequest, AuthResponse, Identity, Login, Request, Response, TokenDigest,
};
use fated_proto::{authpb::Permission, etcdserverpb as rpc};

use super::{
    Job, JobAction, JobContext, ok_response,
    requests::{self, WriteId, name, txn_of},
};
use crate::{plan::script::UserStep, world::operation::CallOutcome};

const ROOT: &str = "root";

/// State shared by clients about users that have logged in.
#[derive(Debug, Default)]
pub(super) struct Logins {
    /// Newest token of each user.
    tokens: Vec<(String, TokenDigest)>,
    /// Highest auth revision that a client has received.
    revision: u64,
}

/// Creates the job of a step.
pub(super) fn job(step: &UserStep) -> Box<dyn Job> {
    Box::new(UserJob {
        step: step.clone(),
        requests_sent: 0,
        login: None,
    })
}

#[derive(Debug)]
struct UserJob {
    step: UserStep,
    requests_sent: u64,
    /// Login to be sent after the password check.
    login: Option<Login>,
}

/// Returns the name of a user or a role. The numbers after the regular ones are special cases.
fn account_name(prefix: &str, number: u64) -> String {
    match number {
        3 => ROOT.to_owned(),
        4 => String::new(),
        _ => format!("{prefix}{number}"),
    }
}

fn user_name(user: u64) -> String {
    account_name("u", user)
}

fn add_user(name: String) -> AuthRequest {
    AuthRequest::UserAdd(rpc::AuthUserAddRequest {
        name,
        hashed_password: "hash".to_owned(),
        ..Default::default()
    })
}

fn grant_role(user: String, role: String) -> AuthRequest {
    AuthRequest::UserGrantRole(rpc::AuthUserGrantRoleRequest { user, role })
}

/// Returns a request that changes or reads users, roles or permissions.
fn change(kind: u64, user: u64, role: String, from: u64, to: Option<u64>) -> AuthRequest {
    let (key, range_end): (Bytes, Bytes) = match to {
        Some(u64::MAX) => ("\0".into(), "\0".into()),
        _ => (name(from).into(), to.map(name).unwrap_or_default().into()),
    };
    let perm_type = if kind == UserStep::GRANT_RIGHTS {
        user
    } else {
        from
    };
    let user = user_name(user);
    match kind {
        0..3 => add_user(user),
        3 => AuthRequest::UserDelete(rpc::AuthUserDeleteRequest { name: user }),
        4 => AuthRequest::UserChangePassword(rpc::AuthUserChangePasswordRequest {
            name: user,
            password: String::new(),
            hashed_password: "other".to_owned(),
        }),
        5..8 => grant_role(user, role),
        8 => AuthRequest::UserRevokeRole(rpc::AuthUserRevokeRoleRequest { name: user, role }),
        9..11 => AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name: role }),
        11 if from < 4 => AuthRequest::RoleDelete(rpc::AuthRoleDeleteRequest { role }),
        12 => AuthRequest::RoleRevokePermission(rpc::AuthRoleRevokePermissionRequest {
            role,
            key,
            range_end,
        }),
        17 => AuthRequest::Status(rpc::AuthStatusRequest {}),
        18 => AuthRequest::UserGet(rpc::AuthUserGetRequest { name: user }),
        19 => AuthRequest::UserList(rpc::AuthUserListRequest {}),
        20 => AuthRequest::RoleGet(rpc::AuthRoleGetRequest { role }),
        21 => AuthRequest::RoleList(rpc::AuthRoleListRequest {}),
        _ => AuthRequest::RoleGrantPermission(rpc::AuthRoleGrantPermissionRequest {
            name: role,
            perm: Some(Permission {
                perm_type: i32::try_from(perm_type % 3).expect("a small number"),
                key,
                range_end,
            }),
        }),
    }
}

/// Returns a request that a user sends. Every write is unique.
fn user_request(kind: u64, from: u64, to: u64, write_id: WriteId) -> Request {
    let put = || requests::write(name(from), write_id, 1);
    let read = |key| requests::read(name(key), Vec::new());
    match kind {
        0 => read(from),
        1 => requests::read(name(from), name(to).into()),
        2 => {
            let mut range = requests::range(name(from), Vec::new());
            range.serializable = true;
            Request::Range(range)
        }
        3 => put(),
        4 => {
            let mut put = requests::put(name(from), write_id, 1);
            put.prev_kv = true;
            Request::Put(put)
        }
        5 => requests::unique_delete(&name(from), write_id),
        // Permissions are also required for the branch that is not taken and for nested
        // transactions.
        6 => txn_of(Vec::new(), vec![put()], vec![read(to)]),
        _ => {
            let nested = txn_of(Vec::new(), vec![read(to)], Vec::new());
            txn_of(Vec::new(), vec![put(), nested], Vec::new())
        }
    }
}

fn digest(write_id: WriteId) -> TokenDigest {
    let mut bytes = [0; TokenDigest::BYTES];
    bytes[..8].copy_from_slice(&(write_id.client as u64).to_le_bytes());
    bytes[8..].copy_from_slice(&write_id.serial.to_le_bytes());
    TokenDigest::new(bytes)
}

impl Logins {
    /// Returns a token, a signed token or a certificate of a user, or no valid one, as `proof` selects.
    pub(super) fn identity(&self, user: u64, proof: u64) -> Identity {
        let name = user_name(user);
        let token = self.tokens.iter().find(|(known, _)| *known == name);
        match (proof, token) {
            (0 | 1, Some((_, token))) => Identity::Token(*token),
            (2, _) => Identity::Signed {
                user: Arc::from(name),
                revision: self.revision.max(1),
            },
            (4, _) => Identity::Anonymous,
            (5, _) => Identity::Forged,
            (_, _) => Identity::Certificate(Arc::from(name)),
        }
    }
}

impl Job for UserJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        self.requests_sent += 1;
        let request = match (&self.step, self.requests_sent) {
            (UserStep::Enable, 1) => add_user(ROOT.to_owned()),
            (UserStep::Enable, 2) => grant_role(ROOT.to_owned(), ROOT.to_owned()),
            (UserStep::Enable, 3) => AuthRequest::Enable(rpc::AuthEnableRequest {}),
            (UserStep::Disable, 1) => AuthRequest::Disable(rpc::AuthDisableRequest {}),
            (
                UserStep::Change {
                    kind,
                    user,
                    role,
                    from,
                    to,
                },
                1,
            ) => change(*kind, *user, account_name("r", *role), *from, *to),
            (UserStep::LogIn { user }, 1) => AuthRequest::Password {
                user: user_name(*user),
            },
            (UserStep::LogIn { .. }, 2) => match self.login.clone() {
                Some(login) => AuthRequest::Login(login),
                None => return JobAction::Done,
            },
            (
                UserStep::Act {
                    user,
                    proof,
                    kind,
                    from,
                    to,
                },
                1,
            ) => {
                let identity = context.shared.logins.identity(*user, *proof);
                return JobAction::SendAs(
                    identity,
                    user_request(*kind, *from, *to, context.write_id),
                );
            }
            (_, _) => return JobAction::Done,
        };
        JobAction::Send(Request::Auth(request))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let Some(Response::Auth(response)) = ok_response(outcome) else {
            return;
        };
        match (response, &self.step) {
            (AuthResponse::Password(stored), UserStep::LogIn { user }) => {
                let logins = &mut context.shared.logins;
                logins.revision = logins.revision.max(stored.revision);
                self.login = stored.hash.is_some().then(|| Login {
                    user: user_name(*user),
                    token: digest(context.write_id),
                    revision: stored.revision,
                });
            }
            (AuthResponse::Login(_), _) if let Some(login) = self.login.take() => {
                let tokens = &mut context.shared.logins.tokens;
                tokens.retain(|(user, _)| *user != login.user);
                tokens.push((login.user, login.token));
                context.counters.hit("users: logged in");
            }
            (AuthResponse::Enable(_), _) => context.counters.hit("users: have to say who they are"),
            (_, _) => {}
        }
    }
}
