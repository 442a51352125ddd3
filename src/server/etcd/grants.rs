//! The permissions of roles as etcd stores them, for the grants in its log.
//!
//! In fated, a grant replaces the permission for its range. etcd replaces it only if it is the
//! first one of the role with that key. Otherwise etcd adds another, and the role has the access of
//! both. A grant from the log therefore receives the access that its range has in etcd afterwards.

use std::collections::BTreeMap;

use fated_proto::{
    authpb::{Permission, Role, permission::Type},
    fated::{
        auth::auth_command::Action,
        command::{Command, command::Body},
    },
};
use prost::Message;

use super::directory::EtcdBucket;

/// Permissions by the name of their role, in etcd's order and with its duplicates.
pub(super) struct EtcdGrants(BTreeMap<Vec<u8>, Vec<Permission>>);

impl EtcdGrants {
    /// Decodes the bucket of the roles. Damaged records are left to the import.
    pub fn new(roles: EtcdBucket) -> Self {
        let mut grants = BTreeMap::new();
        for (name, record) in roles {
            let role = Role::decode(&record[..]).unwrap_or_default();
            grants.insert(name, role.key_permission);
        }
        Self(grants)
    }

    /// Returns the command with the effect that a command has in etcd.
    pub fn merged(&self, command: &Command) -> Command {
        let mut command = command.clone();
        if let Some(Body::Auth(auth)) = &mut command.body
            && let Some(Action::RoleGrantPermission(grant)) = &mut auth.action
            && let Some(permission) = &mut grant.perm
            && let Some(stored) = self.0.get(grant.name.as_bytes())
        {
            let mut all = stored.clone();
            insert(&mut all, permission);
            all.retain(|own| own.key == permission.key && own.range_end == permission.range_end);
            // An unknown type grants nothing.
            let types = all.iter().map(|own| Type::try_from(own.perm_type));
            let union = |one: Type, other: Type| if one == other { one } else { Type::Readwrite };
            if let Some(access) = types.flatten().reduce(union) {
                permission.perm_type = access as i32;
            }
        }
        command
    }

    /// Records a command that has succeeded.
    pub fn record(&mut self, command: &Command) {
        let Some(Body::Auth(auth)) = &command.body else {
            return;
        };
        match &auth.action {
            Some(Action::RoleGrantPermission(grant)) => {
                if let Some(permission) = &grant.perm {
                    let name = grant.name.clone().into_bytes();
                    insert(self.0.entry(name).or_default(), permission);
                }
            }
            Some(Action::RoleRevokePermission(revoke)) => {
                if let Some(all) = self.0.get_mut(revoke.role.as_bytes()) {
                    all.retain(|own| own.key != revoke.key || own.range_end != revoke.range_end);
                }
            }
            Some(Action::RoleDelete(delete)) => {
                self.0.remove(delete.role.as_bytes());
            }
            _ => {}
        }
    }
}

/// Adds a permission by etcd's rule. In a role with more than 12 permissions, etcd's unstable sort
/// may also reorder those with equal keys.
fn insert(all: &mut Vec<Permission>, permission: &Permission) {
    let first = all.iter_mut().find(|own| own.key == permission.key);
    if let Some(own) = first.filter(|own| own.range_end == permission.range_end) {
        own.perm_type = permission.perm_type;
        return;
    }
    let at = all.partition_point(|own| own.key <= permission.key);
    all.insert(at, permission.clone());
}
