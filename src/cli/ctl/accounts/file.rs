//! Reads and validates the file of `auth apply`, and the password files that it names.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use fated_proto::authpb::{Permission, permission::Type};
use fated_server::config::files::{SETTINGS_BYTES_MAX, read_text};
use serde::{Deserialize, Deserializer, de};

use crate::ctl::{auth::ROOT, range::with_prefix};

/// Users and roles that a cluster must have.
pub struct Accounts {
    /// Users by name. Contains `root`, with a password and the role `root`.
    pub users: BTreeMap<String, UserAccount>,
    /// Permissions by the name of their role. Does not contain `root`.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// Password and roles of a user.
pub struct UserAccount {
    /// Password, or `None` if only a certificate identifies the user.
    pub password: Option<String>,
    pub roles: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccountsFile {
    #[serde(deserialize_with = "unique_names")]
    users: BTreeMap<String, UserEntry>,
    #[serde(default, deserialize_with = "unique_names")]
    roles: BTreeMap<String, Vec<PermissionEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct UserEntry {
    password_file: Option<PathBuf>,
    #[serde(default)]
    roles: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PermissionEntry {
    access: String,
    key: Option<String>,
    range_end: Option<String>,
    prefix: Option<String>,
}

/// Reads a JSON object. Rejects a repeated name, of which a map would keep only the last value.
fn unique_names<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, T>, D::Error> {
    struct UniqueNames<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> de::Visitor<'de> for UniqueNames<T> {
        type Value = BTreeMap<String, T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }

        fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut entries = BTreeMap::new();
            while let Some(name) = map.next_key::<String>()? {
                if entries.contains_key(&name) {
                    return Err(de::Error::custom(format!("duplicate name {name:?}")));
                }
                entries.insert(name, map.next_value()?);
            }
            Ok(entries)
        }
    }

    deserializer.deserialize_map(UniqueNames(PhantomData))
}

impl Accounts {
    /// Parses the file. Relative paths of password files start at `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, String> {
        let file: AccountsFile = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if file.users.contains_key("") || file.roles.contains_key("") {
            return Err("a user or role has an empty name".to_owned());
        }
        if file.roles.contains_key(ROOT) {
            return Err("the role root has all permissions; remove it from roles".to_owned());
        }
        let root = file.users.get(ROOT);
        if root.is_none_or(|root| root.password_file.is_none()) {
            return Err("authentication requires a user root with a passwordFile".to_owned());
        }
        let mut users = BTreeMap::new();
        for (name, mut entry) in file.users {
            let is_unknown = |role: &&String| *role != ROOT && !file.roles.contains_key(*role);
            if let Some(role) = entry.roles.iter().find(is_unknown) {
                return Err(format!("user {name}: role {role} is not in roles"));
            }
            if name == ROOT {
                entry.roles.insert(ROOT.to_owned());
            }
            let path = entry.password_file.map(|path| directory.join(path));
            let account = UserAccount {
                password: path.as_deref().map(read_password).transpose()?,
                roles: entry.roles,
            };
            users.insert(name, account);
        }
        let mut roles = BTreeMap::new();
        for (name, entries) in file.roles {
            let permissions = to_permissions(entries);
            let permissions = permissions.map_err(|reason| format!("role {name}: {reason}"))?;
            roles.insert(name, permissions);
        }
        Ok(Self { users, roles })
    }
}

/// Length of the longest password that bcrypt accepts.
const PASSWORD_BYTES_MAX: usize = 72;

/// Reads a password. A line break is rejected, because some clients would remove it and others
/// would send it.
pub fn read_password(path: &Path) -> Result<String, String> {
    let shown = path.display();
    let password = read_text(path, SETTINGS_BYTES_MAX);
    let password = password.map_err(|error| format!("{shown}: {error}"))?;
    // The server would reject it after other changes are made.
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(format!(
            "{shown}: the password is longer than {PASSWORD_BYTES_MAX} bytes"
        ));
    }
    match password.is_empty() || password.contains('\n') {
        true => Err(format!(
            "{shown}: the password is empty or contains a line break; write it with printf"
        )),
        false => Ok(password),
    }
}

fn to_permissions(entries: Vec<PermissionEntry>) -> Result<Vec<Permission>, String> {
    let mut permissions: Vec<Permission> = Vec::new();
    for entry in entries {
        let kind = Type::from_str_name(&entry.access.to_uppercase()).ok_or_else(|| {
            let access = &entry.access;
            format!("invalid access {access:?}; use read, write or readwrite")
        })?;
        let (key, range_end) = match (entry.prefix, entry.key, entry.range_end) {
            (Some(prefix), None, None) => with_prefix(prefix.into()),
            (None, Some(key), None) if !key.is_empty() => (key.into(), Bytes::new()),
            (None, Some(key), Some(end)) if !key.is_empty() && key < end => {
                (key.into(), end.into())
            }
            _ => {
                let text = "a permission needs a prefix, or a key, or a key and a greater rangeEnd";
                return Err(text.to_owned());
            }
        };
        let is_same = |other: &Permission| other.key == key && other.range_end == range_end;
        if permissions.iter().any(is_same) {
            return Err(format!(
                "two permissions for {key:?}; use one with readwrite"
            ));
        }
        permissions.push(Permission {
            perm_type: kind.into(),
            key,
            range_end,
        });
    }
    Ok(permissions)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_files_are_rejected_with_the_reason() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("good"), "secret").unwrap();
        fs::write(home.path().join("echoed"), "secret\n").unwrap();
        fs::write(home.path().join("long"), [b'a'; 73]).unwrap();
        let root = |entry| json!({"users": {"root": entry}});
        let users = json!({"root": {"passwordFile": "good"}});
        let role = |entries| json!({"users": users, "roles": {"app": entries}});
        let read = json!({"access": "read", "prefix": "a"});
        for (file, reason) in [
            (json!({"users": {}}), "requires a user root"),
            (root(json!({"password": "a"})), "unknown field"),
            (root(json!({"passwordFile": "echoed"})), "line break"),
            (root(json!({"passwordFile": "long"})), "longer than 72"),
            (root(json!({"passwordFile": "missing"})), "missing: "),
            (
                root(json!({"passwordFile": "good", "roles": ["app"]})),
                "role app is not in roles",
            ),
            (role(json!([{"access": "all"}])), "invalid access"),
            (role(json!([{"access": "read"}])), "needs a prefix"),
            (role(json!([read, read])), "two permissions"),
        ] {
            let error = Accounts::parse(&file.to_string(), home.path()).err();
            let error = error.expect(reason);
            assert!(error.contains(reason), "{error}");
        }
    }
}
