//! Users with rights who send all kinds of requests, also through the proxy, while the rights of
//! their roles change.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    script::{ClientAction, ClientStep, MaintenanceStep, UserStep},
};

/// Number of users, and of roles.
const USERS: u64 = 3;
/// Ranges of keys in permissions. They are few, so that a change often concerns an existing one.
const RANGES: [(u64, u64); 6] = [(0, 2), (0, 6), (2, 10), (6, 400), (0, 400), (0, u64::MAX)];

/// Adds an administrator, and lets users send half of the requests of the other clients.
pub fn add_users(plan: &mut Plan, entropy: &mut Entropy) {
    for step in plan.clients.iter_mut().flatten() {
        if may_be_denied(&step.what) && entropy.one_in(2) {
            step.what = ClientAction::User(UserStep::As {
                user: entropy.below(USERS),
                proof: entropy.below(4),
                what: Box::new(step.what.clone()),
            });
        }
    }
    for watcher in &mut plan.watchers {
        watcher.user = entropy.one_in(2).then(|| entropy.below(USERS));
    }
    let mut steps = Vec::new();
    // The setup is repeated, because faults may interrupt it and later changes undo parts of it.
    for _ in 0..3 {
        steps.extend(setup(entropy).map(|what| (0, what)));
        for _ in 0..30 {
            steps.push((entropy.below(plan.faults_ms * 20), change(entropy)));
        }
    }
    let step = |(wait_us, what)| ClientStep {
        wait_us,
        what: ClientAction::User(what),
    };
    plan.clients.push(steps.into_iter().map(step).collect());
    if entropy.one_in(2) {
        plan.proxy.clients = u64::MAX;
    }
}

/// Returns true if the step tolerates a permission error for each of its requests.
fn may_be_denied(what: &ClientAction) -> bool {
    match what {
        ClientAction::Lock(_)
        | ClientAction::Queue(_)
        | ClientAction::Kube(_)
        | ClientAction::Recipe(_)
        | ClientAction::V2(_)
        | ClientAction::Maintenance(MaintenanceStep::MoveLeader { .. }) => false,
        ClientAction::User(step) => matches!(step, UserStep::Change { .. }),
        ClientAction::Put { .. }
        | ClientAction::Get { .. }
        | ClientAction::Range { .. }
        | ClientAction::Delete { .. }
        | ClientAction::DeleteRange { .. }
        | ClientAction::Swap { .. }
        | ClientAction::Txn { .. }
        | ClientAction::Compact { .. }
        | ClientAction::Look(_)
        | ClientAction::Wide(_)
        | ClientAction::Lease(_)
        | ClientAction::Maintenance(_) => true,
    }
}

/// Returns the steps that give each user a role with rights, enable authentication and log in.
fn setup(entropy: &mut Entropy) -> impl Iterator<Item = UserStep> + use<> {
    let mut steps = Vec::new();
    for user in 0..USERS {
        let kinds = [UserStep::ADD_USER, UserStep::ADD_ROLE, UserStep::GRANT_ROLE];
        steps.extend(kinds.map(|kind| UserStep::Change {
            kind,
            user,
            role: user,
            from: 0,
            to: None,
        }));
        steps.extend((0..2).map(|_| permission(UserStep::GRANT_RIGHTS, user, entropy)));
    }
    steps.push(UserStep::Enable);
    steps
        .into_iter()
        .chain((0..USERS).map(|user| UserStep::LogIn { user }))
}

fn permission(kind: u64, role: u64, entropy: &mut Entropy) -> UserStep {
    let (from, to) = RANGES[draw::index(RANGES.len(), entropy)];
    UserStep::Change {
        kind,
        // Selects reading, writing, or in half of the draws both.
        user: entropy.below(4).min(2),
        role,
        from,
        to: Some(to),
    }
}

/// Draws a change of the rights of a role, or any other step of an administrator or a user.
fn change(entropy: &mut Entropy) -> UserStep {
    let role = entropy.below(USERS);
    match entropy.below(8) {
        0..3 => permission(UserStep::GRANT_RIGHTS, role, entropy),
        3 | 4 => permission(UserStep::REVOKE_RIGHTS, role, entropy),
        5 => UserStep::LogIn { user: role },
        _ => crate::plan::script::draw_user(entropy),
    }
}
