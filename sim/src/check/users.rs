//! Computes permissions from the committed log. For simplicity, it checks every permission of every
//! role of a user for each part of a range.
//!
//! Invariant: the result does not depend on code of the members. Users, roles and tokens follow
//! only from the committed commands.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{Identity, Request};
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op},
    fated::{
        auth::{AuthCommand, auth_command::Action},
        command::{Command, command::Body},
    },
};

const ROOT: &str = "root";

/// Range of keys that a request reads or writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyAccess {
    writes: bool,
    from: Vec<u8>,
    end: Vec<u8>,
}

/// Permission of a role on a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RangePermission {
    reads: bool,
    writes: bool,
    key: Vec<u8>,
    range_end: Vec<u8>,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct User {
    roles: BTreeSet<String>,
    no_password: bool,
}

/// Users, roles and tokens after one entry of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Users {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Vec<RangePermission>>,
    tokens: BTreeMap<Vec<u8>, String>,
}

impl Default for Users {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            tokens: BTreeMap::new(),
        }
    }
}

/// Converts a range to its start and its exclusive end. A single key ends at its successor, and an
/// open range at a value above all keys.
fn interval(key: &[u8], range_end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let end = match range_end {
        [] => [key, b"\0"].concat(),
        b"\0" => vec![0xff; 8],
        end if end <= key => [key, b"\0"].concat(),
        end => end.to_vec(),
    };
    (key.to_vec(), end)
}

fn key_access(writes: bool, key: &[u8], range_end: &[u8]) -> KeyAccess {
    let (from, end) = interval(key, range_end);
    KeyAccess { writes, from, end }
}

/// Returns the key ranges that a request accesses, or `None` for requests that this model does not
/// cover.
pub fn key_accesses(request: &Request) -> Option<Vec<KeyAccess>> {
    let mut needs = Vec::new();
    match request {
        Request::Range(range) => needs.push(key_access(false, &range.key, &range.range_end)),
        Request::Put(request) => put(request, &mut needs)?,
        Request::DeleteRange(request) => delete(request, &mut needs),
        Request::Txn(request) => txn(request, &mut needs)?,
        _ => return None,
    }
    Some(needs)
}

fn put(request: &PutRequest, needs: &mut Vec<KeyAccess>) -> Option<()> {
    needs.push(key_access(true, &request.key, &[]));
    if request.prev_kv {
        needs.push(key_access(false, &request.key, &[]));
    }
    // Attaching a lease also requires permission for the keys of the lease, which this model does
    // not cover.
    (request.lease == 0).then_some(())
}

fn delete(request: &DeleteRangeRequest, needs: &mut Vec<KeyAccess>) {
    needs.push(key_access(true, &request.key, &request.range_end));
    if request.prev_kv {
        needs.push(key_access(false, &request.key, &request.range_end));
    }
}

fn txn(request: &TxnRequest, needs: &mut Vec<KeyAccess>) -> Option<()> {
    for compare in &request.compare {
        needs.push(key_access(false, &compare.key, &compare.range_end));
    }
    for RequestOp { request } in request.success.iter().chain(&request.failure) {
        match request {
            Some(request_op::Request::RequestRange(range)) => {
                needs.push(key_access(false, &range.key, &range.range_end));
            }
            Some(request_op::Request::RequestPut(request)) => put(request, needs)?,
            Some(request_op::Request::RequestDeleteRange(request)) => delete(request, needs),
            Some(request_op::Request::RequestTxn(nested)) => txn(nested, needs)?,
            None => {}
        }
    }
    Some(())
}

impl Users {
    /// Returns true if the identity may access all of these ranges.
    pub fn allow(&self, identity: &Identity, needs: &[KeyAccess]) -> bool {
        if !self.enabled {
            return true;
        }
        let name = match identity {
            Identity::Member => return true,
            Identity::Anonymous | Identity::Forged => return needs.is_empty(),
            Identity::Token(digest) => match self.tokens.get(&digest.as_bytes()[..]) {
                Some(user) => user,
                None => return false,
            },
            Identity::Signed { user, revision } if *revision >= self.revision => &**user,
            Identity::Signed { .. } => return false,
            Identity::Certificate(name) => &**name,
        };
        let Some(user) = self.users.get(name) else {
            return needs.is_empty();
        };
        user.roles.contains(ROOT) || needs.iter().all(|need| self.covers(user, need))
    }

    /// Returns the user name of an identity. Empty if there is none, or if its token is unknown.
    pub fn name_of(&self, identity: &Identity) -> String {
        match identity {
            Identity::Member | Identity::Anonymous | Identity::Forged => String::new(),
            Identity::Token(digest) => {
                let user = self.tokens.get(&digest.as_bytes()[..]);
                user.cloned().unwrap_or_default()
            }
            Identity::Signed { user, .. } | Identity::Certificate(user) => user.to_string(),
        }
    }

    fn covers(&self, user: &User, need: &KeyAccess) -> bool {
        let own = user.roles.iter().filter_map(|role| self.roles.get(role));
        let grants = own.flatten().filter(|grant| match need.writes {
            true => grant.writes,
            false => grant.reads,
        });
        let lines: Vec<_> = grants
            .map(|grant| interval(&grant.key, &grant.range_end))
            .collect();
        let mut cuts: BTreeSet<&Vec<u8>> = lines.iter().flat_map(|(a, b)| [a, b]).collect();
        cuts.insert(&need.from);
        cuts.into_iter()
            .filter(|cut| **cut >= need.from && **cut < need.end)
            .all(|cut| lines.iter().any(|(a, b)| a <= cut && cut < b))
    }

    /// Returns true if the identity that proposed the command may execute it, or `None` for
    /// commands that this model does not cover.
    pub fn admit(&self, command: &Command, body: &Body) -> Option<bool> {
        if !self.enabled || command.request_id == 0 {
            return Some(true);
        }
        let needs = match body {
            Body::Put(request) => key_accesses(&Request::Put(request.clone())),
            Body::DeleteRange(request) => key_accesses(&Request::DeleteRange(request.clone())),
            Body::Txn(request) => key_accesses(&Request::Txn(request.clone())),
            _ => return Some(true),
        };
        let identity = fated_core::apply::identity_of(command);
        match self.allow(&identity, &[]) && self.is_root(&identity) {
            true => Some(true),
            false => needs.map(|needs| self.allow(&identity, &needs)),
        }
    }

    fn is_root(&self, identity: &Identity) -> bool {
        match identity {
            Identity::Member => true,
            Identity::Certificate(name) => {
                let user = self.users.get(&**name);
                user.is_some_and(|user| user.roles.contains(ROOT))
            }
            _ => false,
        }
    }

    /// Executes a committed command of the auth API. Returns true if it changed anything.
    pub fn step(&mut self, command: &AuthCommand) -> bool {
        let before = self.clone();
        if let Some(action) = &command.action {
            self.apply_action(action);
        }
        *self != before
    }

    fn apply_action(&mut self, action: &Action) -> Option<()> {
        match action {
            Action::Enable(_) => {
                let root = self.users.get(ROOT)?;
                self.enabled |= root.roles.contains(ROOT);
                return None;
            }
            Action::Disable(_) => {
                self.enabled.then_some(())?;
                self.enabled = false;
                self.tokens.clear();
            }
            Action::UserAdd(request) => {
                (!self.users.contains_key(&request.name) && !request.name.is_empty())
                    .then_some(())?;
                let no_password = request.options.is_some_and(|options| options.no_password);
                let user = User {
                    roles: BTreeSet::new(),
                    no_password,
                };
                self.users.insert(request.name.clone(), user);
            }
            Action::UserDelete(request) => {
                (!self.enabled || request.name != ROOT).then_some(())?;
                self.users.remove(&request.name)?;
                self.tokens.retain(|_, user| *user != request.name);
            }
            Action::UserChangePassword(request) => {
                self.users.get(&request.name)?;
                self.tokens.retain(|_, user| *user != request.name);
            }
            Action::UserGrantRole(request) => {
                let known = request.role == ROOT || self.roles.contains_key(&request.role);
                let user = self.users.get_mut(&request.user)?;
                (known && user.roles.insert(request.role.clone())).then_some(())?;
            }
            Action::UserRevokeRole(request) => {
                (!self.enabled || request.name != ROOT || request.role != ROOT).then_some(())?;
                let user = self.users.get_mut(&request.name)?;
                user.roles.remove(&request.role).then_some(())?;
            }
            Action::RoleAdd(request) => {
                (!self.roles.contains_key(&request.name)).then_some(())?;
                self.roles.insert(request.name.clone(), Vec::new());
            }
            Action::RoleDelete(request) => {
                self.roles.remove(&request.role)?;
                for user in self.users.values_mut() {
                    user.roles.remove(&request.role);
                }
            }
            Action::RoleGrantPermission(request) => {
                let permission = request.perm.as_ref()?;
                let grants = self.roles.get_mut(&request.name)?;
                let (key, range_end) = (&permission.key[..], &permission.range_end[..]);
                grants.retain(|grant| (&grant.key[..], &grant.range_end[..]) != (key, range_end));
                grants.push(RangePermission {
                    reads: permission.perm_type != 1,
                    writes: permission.perm_type != 0,
                    key: key.to_vec(),
                    range_end: range_end.to_vec(),
                });
            }
            Action::RoleRevokePermission(request) => {
                let grants = self.roles.get_mut(&request.role)?;
                let (key, range_end) = (&request.key[..], &request.range_end[..]);
                let before = grants.len();
                grants.retain(|grant| (&grant.key[..], &grant.range_end[..]) != (key, range_end));
                (grants.len() < before).then_some(())?;
            }
            Action::Login(login) => {
                let user = self.users.get(&login.user)?;
                let right = self.enabled && !user.no_password && login.revision == self.revision;
                if right {
                    self.tokens.insert(login.token.to_vec(), login.user.clone());
                }
                return None;
            }
            Action::TokensEnded(tokens) => {
                for token in &tokens.tokens {
                    self.tokens.remove(&token[..]);
                }
                return None;
            }
            Action::TokensUsed(_) => return None,
        }
        self.revision += 1;
        Some(())
    }
}
