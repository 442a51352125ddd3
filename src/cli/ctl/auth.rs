//! `auth`, `user` and `role`: commands for authentication.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, Subcommand};
use fated_client::{Client, UnaryCall};
use fated_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    },
};
use tonic::Status;

use super::{
    CommandContext,
    accounts::ApplyAccounts,
    connect::with_command_timeout,
    kv::bytes,
    password,
    print::{
        AuthStatusOutput, Confirmation, RoleDetails, RoleList, UserDetails, UserList, print_line,
    },
    range::{from_key, prefix_end},
};
use crate::failure::Failure;

pub(super) const ROOT: &str = "root";

/// Enable or disable authentication
#[derive(Subcommand, Clone, Debug)]
pub enum Auth {
    /// Enables authentication
    Enable {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Disables authentication
    Disable {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Returns authentication status
    Status {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Creates and updates the users and roles of a file, and enables authentication
    Apply(ApplyAccounts),
}

impl Auth {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let connect = async |name: &str, words: &[String]| {
            if !words.is_empty() {
                let text = format!("auth {name} command does not accept any arguments");
                return Err(Failure::arguments(text));
            }
            context.connect().await
        };
        match self {
            Self::Apply(apply) => apply.run(context).await,
            Self::Enable { words } => {
                let client = connect("enable", &words).await?;
                with_command_timeout(&context.global, &client, enable(&client)).await?;
                print_line("Authentication Enabled")
            }
            Self::Disable { words } => {
                let client = connect("disable", &words).await?;
                context.call(&client, AuthDisableRequest {}).await?;
                print_line("Authentication Disabled")
            }
            Self::Status { words } => {
                let client = connect("status", &words).await?;
                let response = context.call(&client, AuthStatusRequest {}).await?;
                context.printer.print(&AuthStatusOutput(response))
            }
        }
    }
}

/// Enables authentication. If only that is missing, creates the role `root` and grants it to the
/// user `root`.
async fn enable(client: &Client) -> Result<(), Status> {
    let try_enable = || {
        let request = AuthEnableRequest {};
        client.call(request)
    };
    match try_enable().await {
        Ok(_) => return Ok(()),
        Err(status) if status.message() == "etcdserver: root user does not have root role" => {}
        Err(status) => return Err(status),
    }
    let request = AuthRoleAddRequest {
        name: ROOT.to_owned(),
    };
    match client.call(request).await {
        Err(status) if status.message() != "etcdserver: role name already exists" => {
            return Err(status);
        }
        Ok(_) | Err(_) => {}
    }
    let request = AuthUserGrantRoleRequest {
        user: ROOT.to_owned(),
        role: ROOT.to_owned(),
    };
    client.call(request).await?;
    try_enable().await.map(drop)
}

/// User related commands
#[derive(Subcommand, Clone, Debug)]
pub enum User {
    /// Adds a new user
    Add(UserAdd),
    /// Deletes a user
    Delete {
        #[arg(value_name = "USER")]
        name: Vec<String>,
    },
    /// Gets detailed information of a user
    Get {
        #[arg(value_name = "USER")]
        name: Vec<String>,
        /// Show permissions of roles granted to the user
        #[arg(long)]
        detail: bool,
    },
    /// Lists all users
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Changes password of user
    Passwd {
        #[arg(value_name = "USER")]
        name: Vec<String>,
        /// If true, prompt for the password; otherwise read a line of standard input
        #[arg(long, default_value = "true")]
        interactive: bool,
    },
    /// Grants a role to a user
    GrantRole {
        #[arg(value_name = "USER ROLE")]
        words: Vec<String>,
    },
    /// Revokes a role from a user
    RevokeRole {
        #[arg(value_name = "USER ROLE")]
        words: Vec<String>,
    },
}

#[derive(Args, Clone, Debug)]
pub struct UserAdd {
    /// Name, or name:password
    #[arg(value_name = "USER")]
    name: Vec<String>,
    /// If true, prompt for the password; otherwise read a line of standard input
    #[arg(long, default_value = "true")]
    interactive: bool,
    /// Supply password from the command line flag
    #[arg(long, default_value = "", hide_default_value = true)]
    new_user_password: String,
    /// Create a user without password (CN based auth only)
    #[arg(long)]
    no_password: bool,
}

/// Returns the only argument, or an error with the text `usage`.
fn one_argument(mut words: Vec<String>, usage: &str) -> Result<String, Failure> {
    match words.len() {
        1 => Ok(words.remove(0)),
        _ => Err(Failure::arguments(usage)),
    }
}

fn two_arguments(words: Vec<String>, usage: &str) -> Result<(String, String), Failure> {
    let words: Result<[String; 2], _> = words.try_into();
    words
        .map(|[first, second]| (first, second))
        .map_err(|_| Failure::arguments(usage))
}

fn new_password(user: &str, interactive: bool) -> Result<String, Failure> {
    if interactive {
        return password::prompt_new_password(user);
    }
    Ok(crate::input::read_line()?
        .split_whitespace()
        .next()
        .unwrap_or_default()
        .to_owned())
}

/// Connects, changes a user or role, and prints the response. The simple format shows only `line`.
async fn send_change<Q: UnaryCall>(
    context: &CommandContext,
    request: Q,
    response_name: &'static str,
    line: String,
) -> Result<(), Failure> {
    let client = context.connect().await?;
    let response = client.call(request).await?;
    let output = Confirmation::with_header(response_name, response, line);
    context.printer.print(&output)
}

impl User {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Add(add) => add.run(context).await,
            Self::Delete { name } => {
                let name = one_argument(
                    name,
                    "user delete command requires user name as its argument",
                )?;
                let request = AuthUserDeleteRequest { name: name.clone() };
                let line = format!("User {name} deleted");
                send_change(context, request, "AuthUserDeleteResponse", line).await
            }
            Self::Get { name, detail } => {
                let user =
                    one_argument(name, "user get command requires user name as its argument")?;
                show_user(context, user, detail).await
            }
            Self::List { words } => {
                if !words.is_empty() {
                    return Err(Failure::arguments(
                        "user list command requires no arguments",
                    ));
                }
                let client = context.connect().await?;
                let request = AuthUserListRequest {};
                let response = client.call(request).await?;
                context.printer.print(&UserList(response))
            }
            Self::Passwd { name, interactive } => {
                let name = one_argument(
                    name,
                    "user passwd command requires user name as its argument",
                )?;
                let password = new_password(&name, interactive)?;
                let request = AuthUserChangePasswordRequest {
                    name,
                    password,
                    ..Default::default()
                };
                let line = "Password updated".to_owned();
                send_change(context, request, "AuthUserChangePasswordResponse", line).await
            }
            Self::GrantRole { words } => {
                let usage = "user grant command requires user name and role name as its argument";
                let (user, role) = two_arguments(words, usage)?;
                let line = format!("Role {role} is granted to user {user}");
                let request = AuthUserGrantRoleRequest { user, role };
                send_change(context, request, "AuthUserGrantRoleResponse", line).await
            }
            Self::RevokeRole { words } => {
                let usage = "user revoke-role requires user name and role name as its argument";
                let (name, role) = two_arguments(words, usage)?;
                let line = format!("Role {role} is revoked from user {name}");
                let request = AuthUserRevokeRoleRequest { name, role };
                send_change(context, request, "AuthUserRevokeRoleResponse", line).await
            }
        }
    }
}

async fn show_user(context: &CommandContext, user: String, detail: bool) -> Result<(), Failure> {
    let client = context.connect().await?;
    let request = AuthUserGetRequest { name: user.clone() };
    let response = client.call(request).await?;
    if !detail {
        return context.printer.print(&UserDetails { user, response });
    }
    print_line(&format!("User: {user}"))?;
    for role in response.roles {
        print_line("")?;
        let request = AuthRoleGetRequest { role: role.clone() };
        let response = client.call(request).await?;
        context.printer.print(&RoleDetails { role, response })?;
    }
    Ok(())
}

impl UserAdd {
    async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let word = one_argument(
            self.name,
            "user add command requires user name as its argument",
        )?;
        let (name, password) = match word.split_once(':') {
            _ if self.no_password => (word, String::new()),
            _ if !self.new_user_password.is_empty() => (word, self.new_user_password),
            Some(("", _)) => return Err(Failure::arguments("empty user name is not allowed")),
            Some((name, password)) => (name.to_owned(), password.to_owned()),
            None => {
                let password = new_password(&word, self.interactive)?;
                (word, password)
            }
        };
        let request = AuthUserAddRequest {
            name: name.clone(),
            password,
            options: Some(UserAddOptions {
                no_password: self.no_password,
            }),
            ..Default::default()
        };
        let line = format!("User {name} created");
        send_change(context, request, "AuthUserAddResponse", line).await
    }
}

/// Role related commands
#[derive(Subcommand, Clone, Debug)]
pub enum Role {
    /// Adds a new role
    Add { role: Vec<String> },
    /// Deletes a role
    Delete { role: Vec<String> },
    /// Gets detailed information of a role
    Get { role: Vec<String> },
    /// Lists all roles
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Grants a key to a role
    GrantPermission(Grant),
    /// Revokes a key from a role
    RevokePermission(Revoke),
}

/// Flags that extend a key to a range of keys.
#[derive(Args, Clone, Debug)]
struct RangeFlags {
    /// a prefix permission
    #[arg(long)]
    prefix: bool,
    /// a permission of keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    from_key: bool,
}

#[derive(Args, Clone, Debug)]
pub struct Grant {
    /// Role, read, write or readwrite, key, and the first key after a range
    #[arg(value_name = "ROLE PERMISSION KEY [ENDKEY]")]
    words: Vec<OsString>,
    #[command(flatten)]
    range_flags: RangeFlags,
}

#[derive(Args, Clone, Debug)]
pub struct Revoke {
    /// Role, key, and the first key after a range
    #[arg(value_name = "ROLE KEY [ENDKEY]")]
    words: Vec<OsString>,
    #[command(flatten)]
    range_flags: RangeFlags,
}

impl RangeFlags {
    fn key_range(&self, words: &[OsString]) -> Result<(Bytes, Bytes), Failure> {
        let exclusive = "--from-key and --prefix flags are mutually exclusive";
        let key = bytes(&words[0]);
        match (words.get(1), self.prefix, self.from_key) {
            (_, true, true) => Err(Failure::arguments(exclusive)),
            // An empty key means the first possible key.
            (_, prefix, from) if key.is_empty() => {
                let (first, end) = from_key(key);
                Ok((first, if prefix || from { end } else { Bytes::new() }))
            }
            (Some(_), true, false) => Err(Failure::arguments(
                "unexpected endkey argument with --prefix flag",
            )),
            (Some(_), false, true) => Err(Failure::arguments(
                "unexpected endkey argument with --from-key flag",
            )),
            (Some(end), false, false) => Ok((key, bytes(end))),
            (None, true, false) => {
                let end = prefix_end(&key).into();
                Ok((key, end))
            }
            (None, false, true) => Ok(from_key(key)),
            (None, false, false) => Ok((key, Bytes::new())),
        }
    }
}

fn permission(text: &str) -> Result<Type, Failure> {
    Type::from_str_name(&text.to_uppercase()).ok_or_else(|| {
        let text = format!("invalid permission type: {text}");
        Failure::arguments(text).with_advice("it is read, write or readwrite")
    })
}

impl Role {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Add { role } => {
                let name =
                    one_argument(role, "role add command requires role name as its argument")?;
                let line = format!("Role {name} created");
                let request = AuthRoleAddRequest { name };
                send_change(context, request, "AuthRoleAddResponse", line).await
            }
            Self::Delete { role } => {
                let role = one_argument(
                    role,
                    "role delete command requires role name as its argument",
                )?;
                let line = format!("Role {role} deleted");
                let request = AuthRoleDeleteRequest { role };
                send_change(context, request, "AuthRoleDeleteResponse", line).await
            }
            Self::Get { role } => {
                let role =
                    one_argument(role, "role get command requires role name as its argument")?;
                let client = context.connect().await?;
                let request = AuthRoleGetRequest { role: role.clone() };
                let response = client.call(request).await?;
                context.printer.print(&RoleDetails { role, response })
            }
            Self::List { words } => {
                if !words.is_empty() {
                    return Err(Failure::arguments(
                        "role list command requires no arguments",
                    ));
                }
                let client = context.connect().await?;
                let request = AuthRoleListRequest {};
                let response = client.call(request).await?;
                context.printer.print(&RoleList(response))
            }
            Self::GrantPermission(grant) => grant.run(context).await,
            Self::RevokePermission(revoke) => revoke.run(context).await,
        }
    }
}

const GRANT_USAGE: &str =
    "role grant command requires role name, permission type, and key [endkey] as its argument";

impl Grant {
    async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let [role, kind, keys @ ..] = &self.words[..] else {
            return Err(Failure::arguments(GRANT_USAGE));
        };
        if keys.is_empty() {
            return Err(Failure::arguments(GRANT_USAGE));
        }
        let kind = permission(&kind.to_string_lossy())?;
        let (key, range_end) = self.range_flags.key_range(keys)?;
        let name = role.to_string_lossy().into_owned();
        let line = format!("Role {name} updated");
        let perm = Permission {
            perm_type: kind.into(),
            key,
            range_end,
        };
        let request = AuthRoleGrantPermissionRequest {
            name,
            perm: Some(perm),
        };
        send_change(context, request, "AuthRoleGrantPermissionResponse", line).await
    }
}

impl Revoke {
    async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let [role, keys @ ..] = &self.words[..] else {
            return Err(Failure::arguments(REVOKE_USAGE));
        };
        let Some(key_text) = keys.first() else {
            return Err(Failure::arguments(REVOKE_USAGE));
        };
        let (key, range_end) = self.range_flags.key_range(keys)?;
        let (role, key_text) = (
            role.to_string_lossy().into_owned(),
            key_text.to_string_lossy(),
        );
        let line = match &range_end[..] {
            b"" => format!("Permission of key {key_text} is revoked from role {role}"),
            b"\0" => {
                format!("Permission of range [{key_text}, <open ended> is revoked from role {role}")
            }
            end => {
                let end = String::from_utf8_lossy(end);
                format!("Permission of range [{key_text}, {end}) is revoked from role {role}")
            }
        };
        let request = AuthRoleRevokePermissionRequest {
            role,
            key,
            range_end,
        };
        send_change(context, request, "AuthRoleRevokePermissionResponse", line).await
    }
}

const REVOKE_USAGE: &str =
    "role revoke-permission command requires role name and key [endkey] as its argument";
