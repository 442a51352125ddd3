//! The replicated store of users, roles and tokens.
//!
//! Invariant: a change that returns an error has changed nothing.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use fated_proto::{
    authpb::{self, Permission, Role, UserAddOptions},
    etcdserverpb::AuthUserAddRequest,
};
use prost::Message;

use super::permissions::{Permissions, is_grantable};
use crate::{
    backend::{Backend, Bucket, View},
    bound,
    kernel::{ApiError, Digest, DiskError, DiskErrorKind, LogIndex, Login, TokenDigest},
};

/// Name of the user and of the role that have all permissions.
pub const ROOT: &str = "root";

/// Key in `Bucket::Auth` that records whether authentication is enabled, as in etcd.
pub const ENABLED_KEY: &[u8] = b"authEnabled";
/// Key of the auth revision in `Bucket::Auth`, as in etcd.
pub const REVISION_KEY: &[u8] = b"authRevision";
const TOKEN: &[u8] = b"token/";
/// Maximum number of tokens in a cluster. A login above it removes the oldest token.
const TOKENS_MAX: usize = 200_000;
/// Total length of the user names in tokens from which logins with long names are rejected.
const TOKEN_NAME_BYTES_MAX: usize = 64 << 20;
/// Length in bytes up to which a name is short. `TOKENS_MAX` such names stay below that limit.
const SHORT_NAME_BYTES_MAX: usize = 256;
const _: () = assert!(TOKENS_MAX * SHORT_NAME_BYTES_MAX < TOKEN_NAME_BYTES_MAX);
/// Work of a change for each user, role or grant that it visits, in bytes for `View::count_read`.
const VISIT_BYTES: usize = 512;

/// User with its merged permissions.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct User {
    stored: authpb::User,
    permissions: Permissions,
}

impl User {
    /// Returns the roles of the user, sorted by name.
    pub fn roles(&self) -> &[String] {
        &self.stored.roles
    }

    /// Returns true if the user has the role `root`.
    pub fn is_root(&self) -> bool {
        self.has_role(ROOT)
    }

    /// Returns true if the user has this role.
    pub fn has_role(&self, role: &str) -> bool {
        let roles = &self.stored.roles;
        roles.binary_search_by(|own| own[..].cmp(role)).is_ok()
    }

    /// Returns the merged permissions of its roles.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// Returns the password hash. `None` for a user without a password, who authenticates by
    /// certificate.
    pub fn password(&self) -> Option<&Bytes> {
        (!self.has_no_password()).then_some(&self.stored.password)
    }

    fn has_no_password(&self) -> bool {
        let options = self.stored.options.as_ref();
        options.is_some_and(|options| options.no_password)
    }
}

/// Owner of a token and index of the log entry that issued it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Token {
    user: String,
    login: LogIndex,
}

/// Users, roles and tokens.
#[derive(Clone, PartialEq, Debug)]
pub struct AuthStore {
    enabled: bool,
    /// Revision of users and roles. Rises with every change.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// Merged grants of each role.
    role_permissions: BTreeMap<String, Permissions>,
    /// Total size of the records of users and roles, in bytes.
    record_bytes: usize,
    tokens: BTreeMap<TokenDigest, Token>,
    /// Total length of the user names in `tokens`, in bytes.
    token_name_bytes: usize,
    /// Tokens, keyed by the index of the entry that issued them.
    logins: BTreeMap<LogIndex, TokenDigest>,
    /// Digest of the writes since the last call of `take_written`.
    written: Option<Digest>,
}

impl AuthStore {
    /// Loads the auth state from the backend.
    pub fn load<B: Backend>(view: &View<B>) -> Result<Self, DiskError> {
        let mut store = Self {
            enabled: false,
            // As in etcd, a store without users has revision 1.
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            role_permissions: BTreeMap::new(),
            record_bytes: 0,
            tokens: BTreeMap::new(),
            token_name_bytes: 0,
            logins: BTreeMap::new(),
            written: None,
        };
        scan(view, Bucket::Auth, |key, value| {
            store.load_record(key, value)
        })?;
        scan(view, Bucket::AuthRoles, |key, value| {
            let role = Role::decode(value).ok()?;
            store.insert_role(text(key)?, role);
            Some(())
        })?;
        scan(view, Bucket::AuthUsers, |key, value| {
            let stored = authpb::User::decode(value).ok()?;
            store.insert_user(text(key)?, stored);
            Some(())
        })?;
        Ok(store)
    }

    fn load_record(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        if key == ENABLED_KEY {
            self.enabled = value == [1];
        } else if key == REVISION_KEY {
            self.revision = u64::from_be_bytes(value.try_into().ok()?);
        } else {
            let digest = TokenDigest::from_slice(key.strip_prefix(TOKEN)?)?;
            let (index, user) = value.split_first_chunk()?;
            let token = Token {
                user: text(user)?,
                login: LogIndex::new(u64::from_be_bytes(*index)),
            };
            self.insert_token(digest, token);
        }
        Some(())
    }

    // Queries.

    /// Returns true if authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns true if users or roles were ever changed.
    pub fn is_used(&self) -> bool {
        self.revision > 1
    }

    /// Returns the revision, which rises with every change of users, roles and permissions.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns a user.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns the names of all users in ascending order.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// Returns the permissions of a role.
    pub fn role(&self, name: &str) -> Option<&[Permission]> {
        self.roles.get(name).map(|role| &role.key_permission[..])
    }

    /// Returns the names of all roles in ascending order.
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Returns true if the tokens leave room for another copy of this user name. Short names always
    /// have room, so that the logins of one user cannot lock out the others.
    pub(crate) fn has_room_for_token(&self, user: &str) -> bool {
        user.len() <= SHORT_NAME_BYTES_MAX || self.token_name_bytes < TOKEN_NAME_BYTES_MAX
    }

    /// Returns the total size of the records of users and roles, in bytes.
    pub(crate) fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    /// Returns the user that owns a token.
    pub fn holder(&self, token: &TokenDigest) -> Option<&str> {
        self.tokens.get(token).map(|token| &token.user[..])
    }

    /// Returns all tokens.
    pub fn tokens(&self) -> impl Iterator<Item = &TokenDigest> {
        self.tokens.keys()
    }

    /// Returns the hash of all writes since the last call, or `None` if there were none.
    pub fn take_written(&mut self) -> Option<u64> {
        self.written.take().map(Digest::value)
    }

    // Changes.

    /// Enables authentication.
    pub fn enable<B: Backend>(&mut self, view: &mut View<B>) -> Result<(), ApiError> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(ApiError::RootUserNotExist)?;
        if !root.is_root() {
            return Err(ApiError::RootRoleNotExist);
        }
        self.enabled = true;
        self.put(view, Bucket::Auth, ENABLED_KEY, Bytes::from_static(&[1]));
        Ok(())
    }

    /// Disables authentication and removes all tokens.
    pub fn disable<B: Backend>(&mut self, view: &mut View<B>) {
        if !self.enabled {
            return;
        }
        self.enabled = false;
        self.put(view, Bucket::Auth, ENABLED_KEY, Bytes::from_static(&[0]));
        let all: Vec<TokenDigest> = self.tokens.keys().copied().collect();
        self.end_tokens(view, &all);
        self.increment_revision(view);
    }

    /// Adds a user. The request contains the password hash.
    pub fn add_user<B: Backend>(
        &mut self,
        view: &mut View<B>,
        request: AuthUserAddRequest,
    ) -> Result<(), ApiError> {
        if request.name.is_empty() {
            return Err(ApiError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(ApiError::UserAlreadyExist);
        }
        let options = request
            .options
            .unwrap_or(UserAddOptions { no_password: false });
        let password = match options.no_password {
            true => Bytes::new(),
            false => request.hashed_password.into(),
        };
        let stored = authpb::User {
            name: request.name.into(),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        self.put_user(view, stored);
        self.increment_revision(view);
        Ok(())
    }

    /// Removes a user and its tokens.
    pub fn delete_user<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
    ) -> Result<(), ApiError> {
        if self.enabled && name == ROOT {
            return Err(ApiError::InvalidAuthMgmt);
        }
        let user = self.users.remove(name).ok_or(ApiError::UserNotFound)?;
        self.record_bytes -= user.stored.encoded_len();
        self.delete(view, Bucket::AuthUsers, name.as_bytes());
        self.remove_user_tokens(view, name);
        self.increment_revision(view);
        Ok(())
    }

    /// Sets the password hash of a user and removes its tokens. `hash` is `None` if the client sent
    /// an unreadable hash.
    pub fn change_password<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
        hash: Option<Bytes>,
    ) -> Result<(), ApiError> {
        let user = self.users.get(name).ok_or(ApiError::UserNotFound)?;
        let password = match user.has_no_password() {
            true => Bytes::new(),
            false => hash.ok_or(ApiError::NoPasswordUser)?,
        };
        let stored = authpb::User {
            password,
            ..user.stored.clone()
        };
        self.put_user(view, stored);
        self.remove_user_tokens(view, name);
        self.increment_revision(view);
        Ok(())
    }

    /// Grants a role to a user.
    pub fn grant_role<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
        role: &str,
    ) -> Result<(), ApiError> {
        let user = self.users.get(name).ok_or(ApiError::UserNotFound)?;
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(ApiError::RoleNotFound);
        }
        let mut stored = user.stored.clone();
        let Err(place) = stored.roles.binary_search_by(|own| own[..].cmp(role)) else {
            return Ok(());
        };
        stored.roles.insert(place, role.to_owned());
        self.put_user(view, stored);
        self.increment_revision(view);
        Ok(())
    }

    /// Revokes a role from a user.
    pub fn revoke_role<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
        role: &str,
    ) -> Result<(), ApiError> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(ApiError::InvalidAuthMgmt);
        }
        let user = self.users.get(name).ok_or(ApiError::UserNotFound)?;
        if !user.has_role(role) {
            return Err(ApiError::RoleNotGranted);
        }
        let mut stored = user.stored.clone();
        stored.roles.retain(|own| own != role);
        self.put_user(view, stored);
        self.increment_revision(view);
        Ok(())
    }

    /// Adds a role without permissions.
    pub fn add_role<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: String,
    ) -> Result<(), ApiError> {
        if name.is_empty() {
            return Err(ApiError::RoleEmpty);
        }
        if self.roles.contains_key(&name) {
            return Err(ApiError::RoleAlreadyExist);
        }
        let role = Role {
            name: name.clone().into(),
            key_permission: Vec::new(),
        };
        self.put_role(view, &name, role);
        self.increment_revision(view);
        Ok(())
    }

    /// Removes a role, also from all users.
    pub fn delete_role<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
    ) -> Result<(), ApiError> {
        if self.enabled && name == ROOT {
            return Err(ApiError::InvalidAuthMgmt);
        }
        let role = self.roles.remove(name).ok_or(ApiError::RoleNotFound)?;
        self.record_bytes -= role.encoded_len();
        self.role_permissions.remove(name);
        self.delete(view, Bucket::AuthRoles, name.as_bytes());
        view.count_read(self.users.len() * VISIT_BYTES);
        for mut stored in self.stored_with(name) {
            stored.roles.retain(|own| own != name);
            self.put_user(view, stored);
        }
        self.increment_revision(view);
        Ok(())
    }

    /// Grants a role access to a range of keys, or changes the type of access.
    pub fn grant_permission<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
        permission: Option<Permission>,
    ) -> Result<(), ApiError> {
        let permission = permission.ok_or(ApiError::PermissionNotGiven)?;
        if !is_grantable(&permission) {
            return Err(ApiError::InvalidAuthMgmt);
        }
        let mut role = self.roles.get(name).ok_or(ApiError::RoleNotFound)?.clone();
        let granted = &mut role.key_permission;
        let same = |own: &&mut Permission| {
            own.key == permission.key && own.range_end == permission.range_end
        };
        if let Some(own) = granted.iter_mut().find(same) {
            own.perm_type = permission.perm_type;
        } else {
            let place = granted.partition_point(|own| own.key <= permission.key);
            // Slices would keep the log entry in memory, and on a follower its whole peer frame.
            let copy = Permission {
                perm_type: permission.perm_type,
                key: Bytes::copy_from_slice(&permission.key),
                range_end: Bytes::copy_from_slice(&permission.range_end),
            };
            granted.insert(place, copy);
        }
        self.put_role(view, name, role);
        self.increment_revision(view);
        Ok(())
    }

    /// Revokes the permission for exactly this range from a role.
    pub fn revoke_permission<B: Backend>(
        &mut self,
        view: &mut View<B>,
        name: &str,
        range: (&Bytes, &Bytes),
    ) -> Result<(), ApiError> {
        let mut role = self.roles.get(name).ok_or(ApiError::RoleNotFound)?.clone();
        let before = role.key_permission.len();
        role.key_permission
            .retain(|own| (&own.key, &own.range_end) != range);
        if role.key_permission.len() == before {
            return Err(ApiError::PermissionNotGranted);
        }
        self.put_role(view, name, role);
        self.increment_revision(view);
        Ok(())
    }

    /// Stores the token of a user whose password was checked. Fails if users or roles have changed
    /// since the check, which must then be repeated.
    pub fn login<B: Backend>(
        &mut self,
        view: &mut View<B>,
        login: Login,
        index: LogIndex,
    ) -> Result<(), ApiError> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled);
        }
        if login.revision != self.revision {
            return Err(ApiError::AuthOldRevision);
        }
        let user = self.users.get(&login.user).ok_or(ApiError::AuthFailed)?;
        user.password().ok_or(ApiError::AuthFailed)?;
        if self.tokens.len() >= bound!("every login has a token", TOKENS_MAX)
            && let Some((_, oldest)) = self.logins.first_key_value()
        {
            self.end_tokens(view, &[*oldest]);
        }
        let mut value = index.get().to_be_bytes().to_vec();
        value.extend_from_slice(login.user.as_bytes());
        self.put(view, Bucket::Auth, &token_key(&login.token), value.into());
        let token = Token {
            user: login.user,
            login: index,
        };
        self.insert_token(login.token, token);
        Ok(())
    }

    fn insert_token(&mut self, digest: TokenDigest, token: Token) {
        self.logins.insert(token.login, digest);
        self.token_name_bytes += token.user.len();
        let replaced = self.tokens.insert(digest, token);
        self.token_name_bytes -= replaced.map_or(0, |token| token.user.len());
    }

    /// Removes tokens. Skips tokens that no longer exist.
    pub fn end_tokens<B: Backend>(&mut self, view: &mut View<B>, tokens: &[TokenDigest]) {
        for digest in tokens {
            if let Some(token) = self.tokens.remove(digest) {
                self.logins.remove(&token.login);
                self.token_name_bytes -= token.user.len();
                self.delete(view, Bucket::Auth, &token_key(digest));
            }
        }
    }

    fn remove_user_tokens<B: Backend>(&mut self, view: &mut View<B>, name: &str) {
        let tokens = self.tokens.iter();
        let own = tokens.filter(|(_, token)| token.user == name);
        let own: Vec<TokenDigest> = own.map(|(digest, _)| *digest).collect();
        self.end_tokens(view, &own);
    }

    fn stored_with(&self, role: &str) -> Vec<authpb::User> {
        let users = self.users.values().filter(|user| user.has_role(role));
        users.map(|user| user.stored.clone()).collect()
    }

    fn put_user<B: Backend>(&mut self, view: &mut View<B>, stored: authpb::User) {
        let name = text(&stored.name).expect("names are valid UTF-8");
        let record = stored.encode_to_vec().into();
        self.put(view, Bucket::AuthUsers, name.as_bytes(), record);
        view.count_read(stored.roles.len() * VISIT_BYTES);
        self.insert_user(name, stored);
    }

    fn insert_user(&mut self, name: String, stored: authpb::User) {
        let permissions = merged(&self.role_permissions, &stored);
        self.record_bytes += stored.encoded_len();
        let user = User {
            stored,
            permissions,
        };
        let replaced = self.users.insert(name, user);
        self.record_bytes -= replaced.map_or(0, |user| user.stored.encoded_len());
    }

    fn put_role<B: Backend>(&mut self, view: &mut View<B>, name: &str, role: Role) {
        let record = role.encode_to_vec().into();
        self.put(view, Bucket::AuthRoles, name.as_bytes(), record);
        view.count_read((role.key_permission.len() + self.users.len()) * VISIT_BYTES);
        self.insert_role(name.to_owned(), role);
        let roles = &self.role_permissions;
        for user in self.users.values_mut().filter(|user| user.has_role(name)) {
            view.count_read(user.stored.roles.len() * VISIT_BYTES);
            user.permissions = merged(roles, &user.stored);
        }
    }

    fn insert_role(&mut self, name: String, role: Role) {
        let permissions = Permissions::merged(role.key_permission.iter());
        self.role_permissions.insert(name.clone(), permissions);
        self.record_bytes += role.encoded_len();
        let replaced = self.roles.insert(name, role);
        self.record_bytes -= replaced.map_or(0, |role| role.encoded_len());
    }

    fn increment_revision<B: Backend>(&mut self, view: &mut View<B>) {
        self.revision += 1;
        let revision = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        self.put(view, Bucket::Auth, REVISION_KEY, revision);
    }

    fn put<B: Backend>(&mut self, view: &mut View<B>, bucket: Bucket, key: &[u8], value: Bytes) {
        let written = self.written.get_or_insert(Digest::EMPTY);
        written.number(u64::from(bucket.number()));
        written.bytes(key);
        written.bytes(&value);
        view.put(bucket, Bytes::copy_from_slice(key), value);
    }

    fn delete<B: Backend>(&mut self, view: &mut View<B>, bucket: Bucket, key: &[u8]) {
        let written = self.written.get_or_insert(Digest::EMPTY);
        written.number(u64::from(bucket.number()));
        written.bytes(key);
        view.delete(bucket, Bytes::copy_from_slice(key));
    }

    /// Asserts the invariants of the store.
    pub fn check(&self) {
        assert_eq!(
            self.tokens.len(),
            self.logins.len(),
            "a token has one login"
        );
        for (index, digest) in &self.logins {
            assert_eq!(self.tokens[digest].login, *index);
        }
        for token in self.tokens.values() {
            assert!(
                self.users.contains_key(&token.user),
                "a token belongs to an unknown user"
            );
        }
        assert!(self.enabled || self.tokens.is_empty());
        if self.enabled {
            assert!(
                self.users[ROOT].is_root(),
                "authentication is enabled without a root user"
            );
        }
    }
}

/// Returns the merged permissions of a user's roles. Missing roles, such as `root`, add none.
fn merged(roles: &BTreeMap<String, Permissions>, user: &authpb::User) -> Permissions {
    Permissions::union(user.roles.iter().filter_map(|role| roles.get(role)))
}

fn token_key(digest: &TokenDigest) -> Vec<u8> {
    [TOKEN, digest.as_bytes()].concat()
}

fn text(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// Visits every record of a bucket. Returns an error if `take` cannot decode a record.
fn scan<B: Backend>(
    view: &View<B>,
    bucket: Bucket,
    mut take: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> Result<(), DiskError> {
    let mut damaged = None;
    view.range(bucket, &[], None, &mut |key, value| {
        if take(key, value).is_none() {
            let remedy = match bucket != Bucket::Auth && text(key).is_none() {
                true => "; its name is not UTF-8, so if it comes from etcd, delete it there",
                false => "",
            };
            // The error omits the value, which may contain secrets.
            let (table, key) = (bucket.name(), key.escape_ascii());
            let detail = format!("{table} record \"{key}\" cannot be read{remedy}");
            damaged = Some(DiskError::new(DiskErrorKind::Corrupt, detail));
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;
    damaged.map_or(Ok(()), Err)
}
