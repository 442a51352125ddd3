//! The production API layer in front of each member, and the clients that exchange bytes with it.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use super::{
    Plan, draw,
    faults::FaultKind,
    script::{ClientAction, ClientStep},
};

/// Window from which the connections of the scripts never keep a response waiting for long.
pub const WIDE_WINDOW_BYTES: u64 = 64 << 10;
/// Lowered memory of all connections. [`ApiEpisode::Uploads`], `Hoard` and floods can need more.
pub const CLIENT_MEMORY_BYTES: u64 = 8 << 20;

/// Limits of the API layer by their names in `bound!`, with the range from which each is drawn.
/// They fit the list of [`ApiEpisode::Fill`], which has about 2 KiB.
const BOUNDS: &[(&str, u64, u64)] = &[
    ("CLIENT_RESPONSES_MAX", 2, 16),
    ("LARGE_READS_MAX", 2, 8),
    ("LARGE_READS_BYTES_MAX", 2 << 10, 16 << 10),
    ("LARGE_READ_BYTES", 64, 128),
    ("RANGE_FIRST_BYTES", 512, 1 << 10),
    ("RANGE_PIECE_BYTES", 64, 256),
    ("SMALL_READ_KEYS", 2, 8),
    ("fast path bytes", 1, 4 << 10),
    ("long transfer", 64, 64),
    ("lock scans", 1, 3),
    ("backlog bytes", 1 << 10, 16 << 10),
    ("txn narrow_parts", 1, 8),
];

/// Settings of the API layer, and its clients.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ApiPlan {
    /// Maximum time until the API layer or its clients react to new data, in microseconds.
    pub delay_us: u64,
    /// Scripted clients whose calls pass through the API layer, as a bit set.
    pub clients: u64,
    /// The same for watchers.
    pub watchers: u64,
    /// Number of connections to one member that the scripted clients share.
    pub connections: usize,
    /// Flow-control window of their streams, and capacity of their sockets.
    pub window_bytes: u64,
    /// Whether tokens are signed instead of stored.
    pub signs_tokens: bool,
    /// Whether the members serve the v2 API.
    pub v2: bool,
    /// Further clients, in chronological order.
    pub steps: Vec<ApiStep>,
}

/// Start of an episode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ApiStep {
    /// Time since the start of the fault phase in milliseconds.
    pub at_ms: u64,
    /// Slot of the member.
    pub member: usize,
    /// Behaviour of the clients.
    pub what: ApiEpisode,
}

/// Behaviour of some clients with connections of their own, for a few seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApiEpisode {
    /// Writes the keys that the other episodes list.
    Fill,
    /// Sends one call of each path through the API layer.
    Probe,
    /// Reads a list slowly.
    Download,
    /// Sends many large requests on one connection, and renewals between them.
    Uploads { calls: u64, bytes: u64 },
    /// Leaves more data in incomplete requests than all connections may hold.
    Hoard,
    /// Requests lists and reads nothing for a time, while another client probes.
    Frozen {
        connections: u64,
        calls: u64,
        for_ms: u64,
        /// Whether the socket is not read. Otherwise only the windows of the streams stay closed.
        stops_socket: bool,
    },
    /// Sends the first halves of more requests than a connection has permits, and then a whole one.
    SlowSender,
    /// Sends requests at and beyond the limits of size, count and depth, and unusual frames.
    Limits,
    /// Lets candidates wait for a lock or an election. Some cancel, and some lose their lease.
    Locks { waiters: u64, is_election: bool },
    /// Uses a signed token on one connection until after its expiry.
    SignedToken,
    /// Changes a password between logins.
    Logins,
    /// Writes large v2 nodes that expire together, and waits for a change.
    Nodes { count: u64 },
}

impl ApiPlan {
    /// Returns true if the client or watcher with this number is in a bit set.
    pub fn contains(set: u64, number: usize) -> bool {
        set >> (number % 64) & 1 == 1
    }
}

/// Adds the API layer to a third of the plans. A drill times the reaction to each signal, which the
/// API layer would delay.
pub(super) fn extend(plan: &mut Plan) {
    let entropy = &mut Entropy::from_seed(plan.seed).fork("api");
    if entropy.one_in(3) && !plan.failover.is_drill {
        // A call of a healthy cluster may first wait seven seconds for other connections.
        plan.timeout_ms += 7_000 * u64::from(plan.overload.calm);
        add(plan, entropy);
    }
}

/// Adds the API layer to a plan.
pub fn add(plan: &mut Plan, entropy: &mut Entropy) {
    if !entropy.one_in(5) {
        for (name, least, most) in BOUNDS {
            let bound = draw::log_uniform(*least, *most, entropy);
            plan.overload.bounds.insert((*name).to_owned(), bound);
        }
    }
    if entropy.one_in(2) {
        (plan.overload.bounds).insert("client memory".to_owned(), CLIENT_MEMORY_BYTES);
    }
    // The history of v2 events alone would fill a small quota.
    let v2 = plan.cluster.maintenance.quota_bytes == 0 && entropy.one_in(3);
    if v2 {
        // The model of the tree covers only the changes of the scripts.
        let is_v2 = |step: &ClientStep| matches!(step.what, ClientAction::V2(_));
        (plan.clients.iter_mut()).for_each(|steps| steps.retain(|step| !is_v2(step)));
        plan.overload.request_bytes_max = draw::usize(entropy.between(3 << 10, 8 << 10));
        plan.overload.bounds.remove("TXN_READ_BYTES_MAX");
    }
    let window_bytes = match plan.is_undisturbed() || !entropy.one_in(3) {
        true => WIDE_WINDOW_BYTES << entropy.below(5),
        false => draw::log_uniform(1 << 10, WIDE_WINDOW_BYTES, entropy),
    };
    let mut api = ApiPlan {
        delay_us: draw::log_uniform(10, 5_000, entropy),
        clients: entropy.next_u64() | entropy.next_u64(),
        watchers: entropy.next_u64(),
        connections: draw::usize(entropy.between(1, 3)),
        window_bytes,
        signs_tokens: entropy.one_in(2),
        v2,
        steps: Vec::new(),
    };
    api.steps = draw_steps(plan, &api, entropy);
    plan.api = Some(api);
}

fn draw_steps(plan: &Plan, api: &ApiPlan, entropy: &mut Entropy) -> Vec<ApiStep> {
    let members = plan.cluster.members;
    let step = |at_ms, member, what| ApiStep {
        at_ms,
        member,
        what,
    };
    let mut steps = vec![step(0, 0, ApiEpisode::Fill)];
    for _ in 0..entropy.between(12, 24) {
        let at_ms = entropy.between(1_000, plan.faults_ms * 5 / 6);
        let member = draw::index(members, entropy);
        steps.push(step(at_ms, member, draw_episode(plan, api, entropy)));
    }
    // An orderly stop meets calls only if they are aimed at it.
    let stops = plan.faults.iter();
    for stop in stops.filter(|fault| matches!(fault.kind, FaultKind::Terminate { .. })) {
        for member in 0..members {
            let (what, lead_ms) = match entropy.one_in(2) {
                true => (ApiEpisode::Download, entropy.below(500)),
                false => (ApiEpisode::Probe, entropy.below(30)),
            };
            steps.push(step(stop.at_ms.saturating_sub(lead_ms), member, what));
        }
    }
    steps.sort_by_key(|step| step.at_ms);
    steps
}

fn draw_episode(plan: &Plan, api: &ApiPlan, entropy: &mut Entropy) -> ApiEpisode {
    match entropy.below(22) {
        0 | 20 if plan.overload.bounds.contains_key("client memory") => ApiEpisode::Hoard,
        0 | 20 => ApiEpisode::Uploads {
            calls: entropy.between(50, 110),
            bytes: entropy.between(140 << 10, 200 << 10),
        },
        1..=4 => {
            let stops_socket = entropy.one_in(4);
            ApiEpisode::Frozen {
                // Four connections can exhaust the memory, so that large lists wait for seconds.
                connections: match stops_socket || plan.is_undisturbed() {
                    true => 1,
                    false => entropy.between(1, 5),
                },
                calls: match stops_socket {
                    true => entropy.between(80, 160),
                    false => entropy.between(4, 24),
                },
                for_ms: entropy.between(1_000, 9_000),
                stops_socket,
            }
        }
        5 => ApiEpisode::SlowSender,
        6 | 19 => ApiEpisode::Limits,
        7..=10 => ApiEpisode::Locks {
            waiters: entropy.between(2, 12),
            is_election: entropy.one_in(2),
        },
        11 | 12 if api.signs_tokens => ApiEpisode::SignedToken,
        // Members of an earlier version know no users.
        13 | 14 if plan.circumstances.rolling.is_none() => ApiEpisode::Logins,
        15..=17 if api.v2 => ApiEpisode::Nodes {
            count: entropy.between(3, 6),
        },
        18 => ApiEpisode::Download,
        _ => ApiEpisode::Probe,
    }
}
