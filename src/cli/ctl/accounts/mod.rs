//! `auth apply`: makes the users and roles of a cluster equal to those of a file, and enables
//! authentication.
//!
//! The command sends only the differences, so a second run leaves all tokens valid.
//!
//! Invariants, which also hold after an interrupted run:
//! - No user has a permission that neither the old nor the new file gives it. Users lose their old
//!   roles before any permission changes, and receive their new roles afterwards.
//! - A user that loses no role keeps the access that both files allow. Permissions are granted
//!   before any is revoked.

mod file;

use std::path::{Path, PathBuf};

use clap::Args;
use fated_client::{Client, Login, UnaryCall};
use fated_core::kernel::ApiError;
use fated_proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
        AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest,
    },
};
use fated_server::config::files::read_text;

use self::file::{Accounts, UserAccount, read_password};
use super::{CommandContext, auth::ROOT, print::print_line, retry::RetryFlag};
use crate::failure::Failure;

/// Maximum size of the file, enough for several hundred thousand users.
const FILE_BYTES_MAX: u64 = 64 << 20;

#[derive(Args, Clone, Debug)]
pub struct ApplyAccounts {
    /// JSON file with users and roles; the command logs in as its user root
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Delete users and roles that are not in the file
    #[arg(long)]
    prune: bool,
    /// File with the password that root had before; read only if the new one is rejected
    #[arg(long, value_name = "FILE")]
    previous_password_file: Option<PathBuf>,
    #[command(flatten)]
    retry: RetryFlag,
}

impl ApplyAccounts {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let directory = self.file.parent().unwrap_or(Path::new("."));
        let accounts = read_text(&self.file, FILE_BYTES_MAX)
            .map_err(|error| error.to_string())
            .and_then(|text| Accounts::parse(&text, directory))
            .map_err(|reason| Failure::arguments(format!("{}: {reason}", self.file.display())))?;
        let attempt = async |context: &CommandContext| self.apply(context, &accounts).await;
        self.retry.run(context, attempt).await?;
        print_line("Users and roles match the file, and authentication is enabled")
    }

    async fn apply(&self, context: &CommandContext, accounts: &Accounts) -> Result<(), Failure> {
        let mut editor = self.log_in(context, accounts).await?;
        // Passwords can be compared only while authentication is enabled, so a second pass follows.
        if !editor.call(AuthStatusRequest {}).await?.enabled {
            editor.apply(accounts, self.prune).await?;
            editor.call(AuthEnableRequest {}).await?;
            print_line("Authentication Enabled")?;
            editor = self.log_in(context, accounts).await?;
        }
        editor.apply(accounts, self.prune).await?;
        let unlisted = editor.unlisted(accounts).await?;
        for (kind, names) in ["user", "role"].into_iter().zip(unlisted) {
            for name in names {
                eprintln!("Warning: the {kind} {name:?} is not in the file; --prune deletes it");
            }
        }
        Ok(())
    }

    /// Logs in as root. Replaces its previous password if the cluster still has that one.
    async fn log_in<'a>(
        &self,
        context: &'a CommandContext,
        accounts: &Accounts,
    ) -> Result<AccountEditor<'a>, Failure> {
        let password = accounts.users[ROOT].password.clone().unwrap_or_default();
        let failure = match AccountEditor::connect(context, &password).await {
            Err(failure) if is_error(&failure, ApiError::AuthFailed) => failure,
            result => return result,
        };
        let path = self.previous_password_file.as_deref();
        let Some(path) = path.filter(|path| path.try_exists().unwrap_or(true)) else {
            return Err(failure.with_advice(
                "root has another password in the cluster; give it in --previous-password-file",
            ));
        };
        let previous = read_password(path).map_err(Failure::arguments)?;
        let editor = AccountEditor::connect(context, &previous).await?;
        editor.change_password(ROOT, &password).await?;
        AccountEditor::connect(context, &password).await
    }
}

/// Changes users and roles as root, and prints each change.
struct AccountEditor<'a> {
    context: &'a CommandContext,
    client: Client,
}

impl<'a> AccountEditor<'a> {
    async fn connect(context: &'a CommandContext, password: &str) -> Result<Self, Failure> {
        let login = Login::Password {
            name: ROOT.to_owned(),
            password: password.to_owned(),
        };
        let client = context.global.connect_with_deadline(&login).await?;
        Ok(Self { context, client })
    }

    async fn call<Q: UnaryCall>(&self, request: Q) -> Result<Q::Response, Failure> {
        self.context.call(&self.client, request).await
    }

    async fn apply(&self, accounts: &Accounts, prunes: bool) -> Result<(), Failure> {
        let roles = self.call(AuthRoleListRequest {}).await?.roles;
        for name in accounts.roles.keys().map(String::as_str).chain([ROOT]) {
            if !roles.iter().any(|role| role == name) {
                self.call(AuthRoleAddRequest { name: name.into() }).await?;
                print_line(&format!("Role {name} created"))?;
            }
        }
        let users = self.call(AuthUserListRequest {}).await?.users;
        for (name, account) in &accounts.users {
            match users.contains(name) {
                true => self.apply_password(name, account).await?,
                false => self.add_user(name, account).await?,
            }
        }
        if prunes {
            self.prune(accounts).await?;
        }
        for (name, account) in &accounts.users {
            self.revoke_roles(name, account).await?;
        }
        for (name, permissions) in &accounts.roles {
            self.grant_permissions(name, permissions).await?;
        }
        for (name, permissions) in &accounts.roles {
            self.revoke_permissions(name, permissions).await?;
        }
        for (name, account) in &accounts.users {
            self.grant_roles(name, account).await?;
        }
        Ok(())
    }

    async fn permissions(&self, role: &str) -> Result<Vec<Permission>, Failure> {
        let request = AuthRoleGetRequest { role: role.into() };
        Ok(self.call(request).await?.perm)
    }

    async fn grant_permissions(&self, role: &str, listed: &[Permission]) -> Result<(), Failure> {
        let stored = self.permissions(role).await?;
        for permission in listed.iter().filter(|listed| !stored.contains(listed)) {
            let (name, perm) = (role.to_owned(), Some(permission.clone()));
            let request = AuthRoleGrantPermissionRequest { name, perm };
            self.call(request).await?;
            let key = String::from_utf8_lossy(&permission.key);
            print_line(&format!("Permission for {key:?} is granted to role {role}"))?;
        }
        Ok(())
    }

    async fn revoke_permissions(&self, role: &str, listed: &[Permission]) -> Result<(), Failure> {
        let mut unlisted = self.permissions(role).await?;
        unlisted.retain(|stored| !listed.contains(stored));
        for Permission { key, range_end, .. } in &unlisted {
            let request = AuthRoleRevokePermissionRequest {
                role: role.to_owned(),
                key: key.clone(),
                range_end: range_end.clone(),
            };
            self.call(request).await?;
            let key = String::from_utf8_lossy(key);
            print_line(&format!(
                "Permission for {key:?} is revoked from role {role}"
            ))?;
        }
        // A role may store a range twice, and a revocation removes both entries.
        self.grant_permissions(role, listed).await
    }

    async fn add_user(&self, name: &str, account: &UserAccount) -> Result<(), Failure> {
        let no_password = account.password.is_none();
        let request = AuthUserAddRequest {
            name: name.to_owned(),
            password: account.password.clone().unwrap_or_default(),
            options: Some(UserAddOptions { no_password }),
            ..Default::default()
        };
        self.call(request).await?;
        print_line(&format!("User {name} created"))
    }

    /// Compares the password of an existing user by a login, and changes it if it differs.
    async fn apply_password(&self, name: &str, account: &UserAccount) -> Result<(), Failure> {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: account.password.clone().unwrap_or_default(),
        };
        let error = match self.call(request).await {
            Ok(_) => None,
            Err(failure) => {
                let expected = [
                    ApiError::AuthFailed,
                    ApiError::AuthNotEnabled,
                    ApiError::NoPasswordUser,
                ];
                let error = expected.into_iter().find(|it| is_error(&failure, *it));
                Some(error.ok_or(failure)?)
            }
        };
        match (&account.password, error) {
            (Some(_), None) | (None, Some(ApiError::AuthNotEnabled | ApiError::NoPasswordUser)) => {
                Ok(())
            }
            (Some(password), Some(ApiError::AuthFailed)) => {
                self.change_password(name, password).await
            }
            // The second pass compares passwords. Root is created again now, for its login.
            (Some(_), Some(ApiError::AuthNotEnabled)) if name != ROOT => Ok(()),
            // The API cannot change whether a user has a password.
            _ => {
                self.delete_user(name).await?;
                self.add_user(name, account).await
            }
        }
    }

    async fn change_password(&self, name: &str, password: &str) -> Result<(), Failure> {
        let request = AuthUserChangePasswordRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            ..Default::default()
        };
        self.call(request).await?;
        print_line(&format!("Password of user {name} updated"))
    }

    async fn roles(&self, user: &str) -> Result<Vec<String>, Failure> {
        let request = AuthUserGetRequest { name: user.into() };
        Ok(self.call(request).await?.roles)
    }

    async fn grant_roles(&self, name: &str, account: &UserAccount) -> Result<(), Failure> {
        let stored = self.roles(name).await?;
        for role in account.roles.iter().filter(|role| !stored.contains(role)) {
            let request = AuthUserGrantRoleRequest {
                user: name.to_owned(),
                role: role.clone(),
            };
            self.call(request).await?;
            print_line(&format!("Role {role} is granted to user {name}"))?;
        }
        Ok(())
    }

    async fn revoke_roles(&self, name: &str, account: &UserAccount) -> Result<(), Failure> {
        let stored = self.roles(name).await?;
        for role in stored.iter().filter(|role| !account.roles.contains(*role)) {
            let request = AuthUserRevokeRoleRequest {
                name: name.to_owned(),
                role: role.clone(),
            };
            self.call(request).await?;
            print_line(&format!("Role {role} is revoked from user {name}"))?;
        }
        Ok(())
    }

    async fn delete_user(&self, name: &str) -> Result<(), Failure> {
        let request = AuthUserDeleteRequest { name: name.into() };
        self.call(request).await?;
        print_line(&format!("User {name} deleted"))
    }

    /// Returns the users and the roles of the cluster that the file lacks.
    async fn unlisted(&self, accounts: &Accounts) -> Result<[Vec<String>; 2], Failure> {
        let mut users = self.call(AuthUserListRequest {}).await?.users;
        users.retain(|name| !accounts.users.contains_key(name));
        let mut roles = self.call(AuthRoleListRequest {}).await?.roles;
        roles.retain(|role| role != ROOT && !accounts.roles.contains_key(role));
        Ok([users, roles])
    }

    async fn prune(&self, accounts: &Accounts) -> Result<(), Failure> {
        let [users, roles] = self.unlisted(accounts).await?;
        for name in users {
            self.delete_user(&name).await?;
        }
        for role in roles {
            let line = format!("Role {role} deleted");
            self.call(AuthRoleDeleteRequest { role }).await?;
            print_line(&line)?;
        }
        Ok(())
    }
}

/// Returns true if the cluster has rejected a call with this error.
fn is_error(failure: &Failure, error: ApiError) -> bool {
    let text = failure.text.as_deref().unwrap_or_default();
    text.ends_with(error.text())
}
