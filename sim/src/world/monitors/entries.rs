//! Checks the entries that members commit.
//!
//! - No entry needs a feature that a member of an old version lacks.
//! - A write has a time if its member records writers, and all members support that.
//! - A new leader lets no lease expire for an election timeout, so that clients can renew it.
//! - A token that was used within its TTL is not revoked.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{Identity, LogIndex, MemberId, Term},
    raft::{Entry, EntryKind},
};
use fated_proto::fated::{
    auth::auth_command::Action,
    command::{Command, ConfChangeCommand, command::Body},
};
use prost::Message as _;

use crate::{
    observe::guarantees::{
        CLIENTS_GET_THEIR_CHANCE, OLD_MEMBERS_CAN_FOLLOW, REVISIONS_NAME_THEIR_WRITER,
    },
    plan::circumstances::{
        rolling::{LEVEL_USERS, LEVEL_WRITERS},
        sizes::EXPIRY_RATE,
    },
    world::{
        env::Environment,
        hosts::{Hosts, config::TOKEN_TTL},
    },
};

/// Time in which the use of a token reaches the leader of a settled cluster.
const USE_REPORT_NANOS: u64 = 1_500_000_000;

/// Position in the committed log, and what the checks need from earlier entries.
#[derive(Default)]
pub(super) struct EntryMonitor {
    scanned: LogIndex,
    /// Index of the last entry without data. The leader replaces a membership change that it drops
    /// by such an entry.
    last_empty: LogIndex,
    /// Index of the last membership change of each proposer.
    last_changes: BTreeMap<u64, LogIndex>,
    /// Term of the last entry, and the commit time of its first entry.
    term: (Term, u64),
    /// Arrival times of the calls with each token, while the cluster was settled.
    token_uses: BTreeMap<Vec<u8>, Vec<u64>>,
    /// Entries that may change the cluster version or its downgrade.
    version_entries: Vec<LogIndex>,
    /// Whether the cluster is settled, so that each member has the feature level of all others.
    pub is_settled: bool,
}

impl EntryMonitor {
    /// Returns the number of entries after `index` that concern the cluster version.
    pub fn version_entries_after(&self, index: LogIndex) -> usize {
        self.version_entries.len() - self.version_entries.partition_point(|at| *at <= index)
    }

    /// Returns the last entry that may stand for a dropped membership change of this member. The
    /// leader appends nothing for one that is forwarded during the change of another member.
    pub fn last_drop(&self, member: MemberId) -> LogIndex {
        let others = self.last_changes.iter().filter(|it| *it.0 != member.get());
        others.map(|it| *it.1).fold(self.last_empty, LogIndex::max)
    }

    /// Records the identity of a call in a cluster that is settled since `since`.
    pub fn on_identity(&mut self, env: &Environment, since: u64, identity: &Identity) {
        // A member reports a token only every quarter of the TTL, and an earlier report may be lost.
        if let Identity::Token(token) = identity
            && env.now() > since + token_ttl_nanos() / 3
        {
            let uses = self.token_uses.entry(token.as_bytes().to_vec());
            uses.or_default().push(env.now());
        }
    }

    /// Checks the entries that were committed since the last call.
    pub fn scan(&mut self, env: &mut Environment, hosts: &Hosts, clock_jumps: &[(u64, u64)]) {
        if env.disturbance.is_some() {
            self.token_uses.clear();
        }
        let observer = hosts.observer();
        while self.scanned < observer.committed() {
            self.scanned = self.scanned.next();
            if let Some((time, entry)) = observer.log.get(&self.scanned) {
                self.check_entry(env, hosts, clock_jumps, *time, entry);
            }
        }
    }

    fn check_entry(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        clock_jumps: &[(u64, u64)],
        time: u64,
        entry: &Entry,
    ) {
        if self.term.0 != entry.id.term {
            self.term = (entry.id.term, time);
            let rate = env.plan.overload.bounds.get(EXPIRY_RATE).copied();
            let leases = hosts
                .leader()
                .map_or(0, |leader| hosts[leader].leases as u64);
            let name = "sizes: new leader had more leases than expire in a second";
            env.counters
                .add(name, u64::from(rate.is_some_and(|rate| leases > rate)));
        }
        if entry.data.is_empty() {
            self.last_empty = entry.id.index;
        }
        if entry.kind == EntryKind::ConfChange {
            let change = ConfChangeCommand::decode(entry.data.clone());
            self.last_changes
                .insert(change.map_or(0, |it| it.proposer), entry.id.index);
            return;
        }
        let Ok(command) = Command::decode(entry.data.clone()) else {
            return;
        };
        if command.written_at != 0 {
            check_level(env, hosts, entry, LEVEL_WRITERS);
        }
        if let Some(Body::Put(_) | Body::DeleteRange(_) | Body::Txn(_)) = command.body
            && (self.is_settled && env.plan.membership.has_fixed_members())
            && env.plan.circumstances.rolling.is_none()
            && let Some(member) = hosts.iter().find(|it| it.id.get() == command.proposer)
            && member.config.keeps_writers != (command.written_at != 0)
        {
            let message = format!("{:?} has the time {}", entry.id, command.written_at);
            env.fail_guarantee(REVISIONS_NAME_THEIR_WRITER, message);
        }
        if entry.data.len() as u64 > env.plan.cluster.segment_bytes - 1024 {
            env.counters.hit("sizes: entry about as large as a segment");
        }
        match &command.body {
            Some(Body::Auth(auth)) => {
                check_level(env, hosts, entry, LEVEL_USERS);
                if let Some(Action::TokensEnded(ended)) = &auth.action {
                    ended
                        .tokens
                        .iter()
                        .for_each(|token| self.check_token(env, token));
                }
            }
            Some(Body::LeaseRevoke(revoke)) if revoke.expired => {
                self.check_first_expiry(env, clock_jumps, time);
            }
            Some(Body::Downgrade(_) | Body::ClusterVersion(_)) => {
                self.version_entries.push(entry.id.index);
            }
            Some(Body::MemberPublish(it)) => {
                assert_eq!(it.client_urls, [format!("http://{}:2379", it.name)]);
            }
            Some(_) | None => {}
        }
    }

    fn check_first_expiry(&self, env: &mut Environment, clock_jumps: &[(u64, u64)], time: u64) {
        let (term, began) = self.term;
        let election = env.plan.election_ms_min() * 1_000_000;
        let has_jumped = clock_jumps.iter().any(|(at, _)| *at >= began);
        if has_jumped || time > began + 4 * election {
            return;
        }
        env.counters
            .hit("fairness: lease expired soon after an election");
        // Clocks are fast by at most a twentieth.
        if time < began + election / 20 * 19 {
            let message = format!("term {term} began at {began}, and a lease expired at {time}");
            env.fail_guarantee(CLIENTS_GET_THEIR_CHANCE, message);
        }
    }

    fn check_token(&self, env: &mut Environment, token: &[u8]) {
        let Some(uses) = self.token_uses.get(token) else {
            return;
        };
        env.counters.hit("fairness: used token expired");
        let timely = USE_REPORT_NANOS..token_ttl_nanos() / 20 * 19;
        if let Some(at) = uses.iter().find(|at| timely.contains(&(env.now() - **at))) {
            let message = format!("a token that was used at {at} is revoked");
            env.fail_guarantee(CLIENTS_GET_THEIR_CHANCE, message);
        }
    }
}

fn token_ttl_nanos() -> u64 {
    TOKEN_TTL.as_secs() * 1_000_000_000
}

/// Checks that all members have the feature level that an entry needs.
fn check_level(env: &mut Environment, hosts: &Hosts, entry: &Entry, level: u64) {
    let Some(rolling) = env.plan.circumstances.rolling else {
        return;
    };
    let is_old = |at: &usize| hosts[*at].level < level && hosts.list_entry(*at).is_some();
    if let Some(at) = (0..hosts.len()).find(is_old) {
        let message = format!("{:?} needs level {level}, which m{at} lacks", entry.id);
        env.fail_guarantee(OLD_MEMBERS_CAN_FOLLOW, message);
    }
    let name = "rolling: entry of a new format after an upgrade";
    env.counters.add(name, u64::from(rolling.old_level < level));
}
