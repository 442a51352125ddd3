//! Generates requests about users, roles and tokens, and selects the user that sends each request.
//!
//! The password of `root` never changes, so both servers can always be compared with full
//! permissions.
//!
//! Two cases are excluded, because etcd's result depends on a tree's shape or an unstable sort:
//! ranges whose end is not greater than their start, and a second permission of a role for a range
//! with the same start.

use std::collections::BTreeMap;

use fated::pb::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
        AuthenticateRequest, DeleteRangeRequest,
    },
};

use crate::{
    ask::{ApiRequest, ApiResponse, CallResult},
    world::GeneratorState,
};

/// Name of the user and of the role with all permissions.
pub const ROOT: &str = "root";
const USERS: [&str; 5] = ["a", "b", "c", "d", ROOT];
const ROLES: [&str; 5] = ["r", "s", "t", "u", ROOT];
const PASSWORDS: [&str; 3] = ["one", "two", ""];

/// Prepares an episode. With users, it starts with requests that create them.
pub fn prepare_episode(mut world: GeneratorState, users: bool) -> GeneratorState {
    if !users {
        return world;
    }
    world.ordered = true;
    world.queue.extend(enable_auth_requests());
    for (user, role) in [("a", "r"), ("b", "s"), ("c", "t")] {
        world.queue.push_back(add_user(user, PASSWORDS[0], false));
        world.queue.push_back(add_role(role));
        let grant = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        world.queue.push_back(ApiRequest::UserGrantRole(grant));
        for _ in 0..3 {
            let permission = permission(&mut world);
            let grant = grant_permission(role, permission, &mut world);
            world.queue.push_back(grant);
        }
        world.queue.push_back(log_in(user, PASSWORDS[0]));
    }
    world.passwords = BTreeMap::from([
        (ROOT, ROOT),
        ("a", PASSWORDS[0]),
        ("b", PASSWORDS[0]),
        ("c", PASSWORDS[0]),
    ]);
    world
}

/// Returns the requests that enable authentication from any state.
fn enable_auth_requests() -> [ApiRequest; 4] {
    [
        add_user(ROOT, ROOT, false),
        ApiRequest::UserGrantRole(AuthUserGrantRoleRequest {
            user: ROOT.to_owned(),
            role: ROOT.to_owned(),
        }),
        ApiRequest::AuthEnable(AuthEnableRequest {}),
        log_in(ROOT, ROOT),
    ]
}

/// Returns an Authenticate request.
pub fn log_in(user: &str, password: &str) -> ApiRequest {
    ApiRequest::Authenticate(AuthenticateRequest {
        name: user.to_owned(),
        password: password.to_owned(),
    })
}

fn add_user(name: &str, password: &str, no_password: bool) -> ApiRequest {
    ApiRequest::UserAdd(AuthUserAddRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        options: no_password.then_some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    })
}

fn add_role(name: &str) -> ApiRequest {
    ApiRequest::RoleAdd(AuthRoleAddRequest {
        name: name.to_owned(),
    })
}

fn permission(world: &mut GeneratorState) -> Permission {
    let key = world.key();
    Permission {
        range_end: world.range_end(&key),
        key,
        perm_type: world.random.choose(&[0, 1, 2, 2]),
    }
}

fn grant_permission(
    role: &'static str,
    permission: Permission,
    world: &mut GeneratorState,
) -> ApiRequest {
    if !world.granted.insert((role, permission.key.clone())) {
        return ApiRequest::RoleGet(AuthRoleGetRequest {
            role: role.to_owned(),
        });
    }
    ApiRequest::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: role.to_owned(),
        perm: Some(permission),
    })
}

/// Returns a random request about users.
pub fn next(world: &mut GeneratorState) -> ApiRequest {
    let name = match world.random.one_in(30) {
        true => "",
        false => world.random.choose(&USERS),
    };
    let role = match world.random.one_in(30) {
        true => "",
        false => world.random.choose(&ROLES),
    };
    let (user, of_role) = (name.to_owned(), role.to_owned());
    match world.random.below(60) {
        0..16 => {
            let known = world.passwords.get(name).copied().unwrap_or("one");
            let password = match world.random.one_in(8) {
                true => world.random.choose(&PASSWORDS),
                false => known,
            };
            log_in(name, password)
        }
        16..19 => add(name, world),
        19 => ApiRequest::UserDelete(AuthUserDeleteRequest { name: user }),
        20..22 => ApiRequest::UserGet(AuthUserGetRequest { name: user }),
        22 => ApiRequest::UserList(AuthUserListRequest {}),
        23 if name != ROOT => {
            let password = world.random.choose(&PASSWORDS);
            if !password.is_empty() {
                world.passwords.insert(name, password);
            }
            ApiRequest::UserChangePassword(AuthUserChangePasswordRequest {
                name: user,
                password: password.to_owned(),
                hashed_password: world.random.choose(&["", "", "%", "YWJj"]).to_owned(),
            })
        }
        24..30 => ApiRequest::UserGrantRole(AuthUserGrantRoleRequest {
            user,
            role: of_role,
        }),
        30..33 => ApiRequest::UserRevokeRole(AuthUserRevokeRoleRequest {
            name: user,
            role: of_role,
        }),
        33..36 => add_role(role),
        36 => ApiRequest::RoleDelete(AuthRoleDeleteRequest { role: of_role }),
        37..40 => ApiRequest::RoleGet(AuthRoleGetRequest { role: of_role }),
        40 => ApiRequest::RoleList(AuthRoleListRequest {}),
        41 => ApiRequest::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: of_role,
            perm: None,
        }),
        42..52 => {
            let permission = permission(world);
            grant_permission(role, permission, world)
        }
        52..56 => {
            let Permission { key, range_end, .. } = permission(world);
            ApiRequest::RoleRevokePermission(AuthRoleRevokePermissionRequest {
                role: of_role,
                key,
                range_end,
            })
        }
        56 if world.random.one_in(4) => {
            // A few requests while authentication is disabled, then enables it again.
            let between: Vec<ApiRequest> = (0..world.random.below(4))
                .map(|_| ApiRequest::UserGet(AuthUserGetRequest { name: user.clone() }))
                .collect();
            world.queue.extend(between);
            world
                .queue
                .push_back(ApiRequest::UserDelete(AuthUserDeleteRequest { name: user }));
            world.queue.extend(enable_auth_requests());
            ApiRequest::AuthDisable(AuthDisableRequest {})
        }
        _ => ApiRequest::AuthStatus(AuthStatusRequest {}),
    }
}

fn add(name: &'static str, world: &mut GeneratorState) -> ApiRequest {
    let password = match name {
        ROOT => ROOT,
        _ => world.random.choose(&PASSWORDS),
    };
    let no_password = name != ROOT && world.random.one_in(6);
    // If the user exists, its password does not change, and later logins with the new one fail.
    world.passwords.entry(name).or_insert(password);
    add_user(name, password, no_password)
}

/// Returns the user that sends a request.
pub fn choose_user(api_request: &ApiRequest, world: &mut GeneratorState) -> Option<&'static str> {
    let is_admin_call = matches!(
        api_request,
        ApiRequest::AuthEnable(_)
            | ApiRequest::AuthDisable(_)
            | ApiRequest::UserAdd(_)
            | ApiRequest::UserDelete(_)
            | ApiRequest::UserChangePassword(_)
            | ApiRequest::UserGrantRole(_)
            | ApiRequest::UserRevokeRole(_)
            | ApiRequest::RoleAdd(_)
            | ApiRequest::RoleDelete(_)
            | ApiRequest::RoleGrantPermission(_)
            | ApiRequest::RoleRevokePermission(_)
    );
    if world.planned {
        return Some(ROOT);
    }
    match world.random.below(20) {
        0 => None,
        1..=9 => Some(ROOT),
        _ if is_admin_call => Some(ROOT),
        _ => Some(world.random.choose(&USERS)),
    }
}

/// Returns a request that deletes the key of a timed-out call. With authentication, etcd tries to
/// delete that key without a token and fails.
pub fn delete_abandoned_key(api_request: &ApiRequest) -> Option<ApiRequest> {
    let (name, lease) = match api_request {
        ApiRequest::Lock(request) => (&request.name, request.lease),
        ApiRequest::Campaign(request) => (&request.name, request.lease),
        _ => return None,
    };
    let sign = if lease < 0 { "-" } else { "" };
    let own = format!("/{sign}{:x}", lease.unsigned_abs());
    Some(ApiRequest::DeleteRange(DeleteRangeRequest {
        key: [name, own.as_bytes()].concat().into(),
        ..Default::default()
    }))
}

/// Removes values that each server generates: tokens, and the order of permissions with the same
/// start key.
pub fn strip_generated_values(mut response: CallResult) -> CallResult {
    match &mut response {
        Ok(ApiResponse::Authenticate(reply)) => {
            assert!(!reply.token.is_empty(), "a token is never empty");
            reply.token = "a token".to_owned();
        }
        Ok(ApiResponse::RoleGet(reply)) => {
            let order = |a: &Permission, b: &Permission| {
                (&a.key, &a.range_end, a.perm_type).cmp(&(&b.key, &b.range_end, b.perm_type))
            };
            reply.perm.sort_by(order);
        }
        _ => {}
    }
    response
}
