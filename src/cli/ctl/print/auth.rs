//! Output of users and roles.

use fated_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse,
        AuthUserListResponse,
    },
};
use prost::Message;

use super::{Printable, Printer, lines::FieldLines};
use crate::{ctl::range::prefix_end, go};

const ROOT: &str = "root";

/// Permissions of a role.
#[derive(Debug)]
pub struct RoleDetails {
    pub role: String,
    pub response: AuthRoleGetResponse,
}

fn permission(permission: &Permission, out: &mut Vec<u8>) {
    let (key, end) = (&permission.key[..], &permission.range_end[..]);
    out.push(b'\t');
    if end.is_empty() {
        out.extend_from_slice(key);
    } else {
        out.push(b'[');
        out.extend_from_slice(key);
        out.extend_from_slice(b", ");
        if end == b"\0" {
            out.extend_from_slice(b"<open ended>");
        } else {
            out.extend_from_slice(end);
            out.push(b')');
        }
        if !key.is_empty() && prefix_end(key) == end {
            out.extend_from_slice(b" (prefix ");
            out.extend_from_slice(key);
            out.push(b')');
        }
    }
    out.push(b'\n');
}

impl Printable for RoleDetails {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("Role {}\n", self.role).as_bytes());
        let everything = Permission {
            range_end: b"\0"[..].into(),
            perm_type: Type::Readwrite.into(),
            ..Default::default()
        };
        let permissions = match self.role == ROOT && self.response.perm.is_empty() {
            true => &[everything][..],
            false => &self.response.perm,
        };
        for (head, kind) in [("KV Read:\n", Type::Read), ("KV Write:\n", Type::Write)] {
            out.extend_from_slice(head.as_bytes());
            let applies =
                |entry: &&Permission| [kind, Type::Readwrite].contains(&entry.perm_type());
            for entry in permissions.iter().filter(applies) {
                permission(entry, out);
            }
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.response.header.as_ref());
        for permission in &self.response.perm {
            let kind = match permission.perm_type() {
                Type::Read => "READ",
                Type::Write => "WRITE",
                Type::Readwrite => "READWRITE",
            };
            lines.add("PermType", format_args!(" {kind}"));
            lines.quote("Key", &permission.key);
            lines.quote("RangeEnd", &permission.range_end);
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AuthRoleGetResponse", self.response.encode_to_vec()))
    }
}

/// List of all roles.
#[derive(Debug)]
pub struct RoleList(pub AuthRoleListResponse);

impl Printable for RoleList {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        for role in &self.0.roles {
            out.extend_from_slice(format!("{role}\n").as_bytes());
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.0.header.as_ref());
        let roles: Vec<String> = self
            .0
            .roles
            .iter()
            .map(|role| go::quoted(role.as_bytes()))
            .collect();
        match roles.is_empty() {
            true => lines.raw_line("\"Roles\" :"),
            false => lines.add("Roles", roles.join(" ")),
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AuthRoleListResponse", self.0.encode_to_vec()))
    }
}

/// Roles of a user.
#[derive(Debug)]
pub struct UserDetails {
    pub user: String,
    pub response: AuthUserGetResponse,
}

impl Printable for UserDetails {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        let roles: String = self
            .response
            .roles
            .iter()
            .map(|role| format!(" {role}"))
            .collect();
        out.extend_from_slice(format!("User: {}\nRoles:{roles}\n", self.user).as_bytes());
    }

    fn fields(&self, _: &mut FieldLines) -> Option<()> {
        None
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AuthUserGetResponse", self.response.encode_to_vec()))
    }
}

/// List of all users.
#[derive(Debug)]
pub struct UserList(pub AuthUserListResponse);

impl Printable for UserList {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        for user in &self.0.users {
            out.extend_from_slice(format!("{user}\n").as_bytes());
        }
    }

    fn fields(&self, _: &mut FieldLines) -> Option<()> {
        None
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AuthUserListResponse", self.0.encode_to_vec()))
    }
}

/// Whether authentication is enabled.
#[derive(Debug)]
pub struct AuthStatusOutput(pub AuthStatusResponse);

impl Printable for AuthStatusOutput {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        let (enabled, revision) = (self.0.enabled, self.0.auth_revision);
        let text = format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n");
        out.extend_from_slice(text.as_bytes());
    }

    fn fields(&self, _: &mut FieldLines) -> Option<()> {
        None
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("AuthStatusResponse", self.0.encode_to_vec()))
    }
}
