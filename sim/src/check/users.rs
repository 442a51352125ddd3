//! Computes permissions from the committed log. For simplicity, it checks every permission of every
//! role of a user for each part of a range.
//!
//! Invariant: the result does not depend on code of the members. Users, roles and tokens follow
//! only from the committed commands.

mod demands;
mod errors;

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{Identity, Request};
use fated_proto::{
    etcdserverpb::LeaseRevokeRequest,
    fated::{
        auth::{AuthCommand, auth_command::Action},
        command::{Command, command::Body},
    },
};

use self::demands::{CallerKind, KeyAccess, interval};
pub use self::{demands::Demand, errors::is_auth_error};

const ROOT: &str = "root";

/// Permission of a role on a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RangePermission {
    reads: bool,
    writes: bool,
    key: Vec<u8>,
    range_end: Vec<u8>,
}

/// Name of a user, with the names of its roles.
pub type UserRoles = (String, Vec<String>);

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
    /// Lease of each key that has one. The rights on its keys decide who may use a lease.
    leased_keys: BTreeMap<Vec<u8>, i64>,
}

impl Default for Users {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            tokens: BTreeMap::new(),
            leased_keys: BTreeMap::new(),
        }
    }
}

impl Users {
    /// Returns whether authentication is enabled, the users with their roles, and the roles.
    pub fn accounts(&self) -> (bool, Vec<UserRoles>, Vec<String>) {
        let users = self.users.iter();
        let users = users.map(|(name, user)| (name.clone(), user.roles.iter().cloned().collect()));
        (
            self.enabled,
            users.collect(),
            self.roles.keys().cloned().collect(),
        )
    }

    /// Returns true if authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns true if any command has changed users or roles.
    pub fn is_used(&self) -> bool {
        self.revision > 1
    }

    /// Records the lease of a key, or 0 for none. Returns true if it has changed.
    pub fn set_lease(&mut self, key: &[u8], lease: i64) -> bool {
        match lease {
            0 => self.leased_keys.remove(key).is_some(),
            _ => self.leased_keys.insert(key.to_vec(), lease) != Some(lease),
        }
    }

    /// Returns true if a member accepts a call of the identity with this demand.
    pub fn allow(&self, identity: &Identity, demand: &Demand) -> bool {
        let is_stale =
            matches!(identity, Identity::Signed { revision, .. } if *revision < self.revision);
        !(self.enabled && is_stale) && self.has_rights(identity, demand)
    }

    /// Returns true if the identity has all rights of the demand.
    fn has_rights(&self, identity: &Identity, demand: &Demand) -> bool {
        if !self.enabled {
            return true;
        }
        let (name, is_current) = match identity {
            Identity::Member => return true,
            Identity::Anonymous | Identity::Forged => return false,
            Identity::Token(digest) => match self.tokens.get(&digest.as_bytes()[..]) {
                Some(user) => (&**user, true),
                None => return false,
            },
            Identity::Signed { user, revision } => (&**user, *revision >= self.revision),
            Identity::Certificate(name) => (&**name, true),
        };
        let user = self.users.get(name).filter(|_| is_current);
        if user.is_some_and(|user| user.roles.contains(ROOT)) {
            return true;
        }
        let leased = demand.leases.iter().flat_map(|(writes, lease)| {
            let keys = self.leased_keys.iter();
            let keys = keys.filter(move |(_, of)| lease.is_none_or(|lease| lease == **of));
            keys.map(|(key, _)| KeyAccess::new(*writes, key, &[]))
        });
        let mut accesses = demand.keys.iter().cloned().chain(leased);
        demand.caller == CallerKind::User
            && accesses.all(|access| user.is_some_and(|user| self.covers(user, &access)))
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

    /// Returns true if the identity that proposed the command may execute it.
    pub fn admit(&self, command: &Command, body: &Body) -> bool {
        if !self.enabled || command.request_id == 0 {
            return true;
        }
        let demand = match body {
            Body::Put(request) => Demand::of(&Request::Put(request.clone())),
            Body::DeleteRange(request) => Demand::of(&Request::DeleteRange(request.clone())),
            Body::Txn(request) => Demand::of(&Request::Txn(request.clone())),
            Body::LeaseGrant(_) => Some(Demand::default()),
            Body::LeaseRevoke(revoke) => revoke
                .ids
                .first()
                .and_then(|id| Demand::of(&Request::LeaseRevoke(LeaseRevokeRequest { id: *id }))),
            Body::Auth(auth) if matches!(auth.action, Some(Action::Login(_))) => None,
            Body::Auth(_) | Body::Compact(_) | Body::Alarm(_) | Body::Downgrade(_) => {
                Some(Demand::root())
            }
            Body::LeaseCheckpoint(_)
            | Body::MemberPublish(_)
            | Body::ClusterVersion(_)
            | Body::MembersSettled(_) => None,
        };
        let identity = fated_core::apply::identity_of(command);
        demand.is_none_or(|demand| self.has_rights(&identity, &demand))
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
                (!self.roles.contains_key(&request.name) && !request.name.is_empty())
                    .then_some(())?;
                self.roles.insert(request.name.clone(), Vec::new());
            }
            Action::RoleDelete(request) => {
                (!self.enabled || request.role != ROOT).then_some(())?;
                self.roles.remove(&request.role)?;
                for user in self.users.values_mut() {
                    user.roles.remove(&request.role);
                }
            }
            Action::RoleGrantPermission(request) => {
                let permission = request.perm.as_ref()?;
                let grants = self.roles.get_mut(&request.name)?;
                let (key, range_end) = (&permission.key[..], &permission.range_end[..]);
                (matches!(range_end, b"" | b"\0") || key < range_end).then_some(())?;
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
