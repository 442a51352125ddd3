//! Revokes simple tokens that are no longer used.
//!
//! The list of tokens is part of the replicated state, so all members have the same tokens. The
//! time of the last use is not replicated exactly. Each member periodically proposes the tokens
//! that it has seen in use, and the leader revokes tokens without a reported use. A proposal can be
//! lost, so a member repeats it until it applies a report of the token, or the use is outdated.
//!
//! Inputs: `TokensInput`, and each use of a token. Timers: the next report of uses, its repetition,
//! and the expiry of the oldest token.
//! Invariants: a token is valid for at least its TTL after its last use, and for at most 1.5 times
//! its TTL, except for delays by elections, pauses and repeated reports. After a restart or a
//! snapshot, every token counts as just used. A follower that applies a login or a report late
//! omits the reports of its uses for as long, which can shorten the validity by that lag.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use fated_proto::fated::{
    auth::{AuthCommand, Tokens as TokenList, auth_command::Action},
    command::command::Body,
};

use super::{
    NodeConfig,
    mail::{ConsensusInput, Mail, TokensInput, encode_command},
};
use crate::{
    auth::AuthStore,
    kernel::{Context, Identity, Instant, MemberId, RequestId, Term, TokenDigest},
    raft::{EntryKind, Role},
};

/// Maximum number of tokens in one log entry.
const TOKENS_PER_ENTRY_MAX: usize = 1000;
/// Maximum number of entries that revoke tokens in one `REPROPOSE_INTERVAL`. After a restart, all
/// unused tokens expire together.
const REVOCATIONS_MAX: usize = 16;
/// Time for which uses are collected before they are proposed.
const USE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// Longest interval between two reports of a token in use: a quarter of the default TTL. The leader
/// revokes tokens by its own TTL, which may be much shorter than that of this member.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(75);
/// Interval after which a proposal without effect is repeated.
const REPROPOSE_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the last use of each token. See the module documentation.
#[derive(Debug)]
pub(super) struct Tokens {
    member: MemberId,
    time_to_live: Duration,
    leader_term: Option<Term>,
    /// Time of the last recorded use of each token.
    last_use: BTreeMap<TokenDigest, Instant>,
    order: BTreeSet<(Instant, TokenDigest)>,
    /// Tokens whose `last_use` may be later than the leader's. Their next use is always reported.
    estimated: BTreeSet<TokenDigest>,
    /// Tokens whose use has not been proposed yet.
    unreported: Vec<TokenDigest>,
    report_at: Option<Instant>,
    /// Tokens whose use was proposed, but not applied yet. They are proposed again at `repeat_at`.
    unconfirmed: BTreeSet<TokenDigest>,
    repeat_at: Instant,
    next_revoke_at: Instant,
}

impl Tokens {
    pub(super) fn new(config: &NodeConfig, auth: &AuthStore) -> Self {
        let mut tokens = Self {
            member: config.member,
            time_to_live: config.token_time_to_live,
            leader_term: None,
            last_use: BTreeMap::new(),
            order: BTreeSet::new(),
            estimated: BTreeSet::new(),
            unreported: Vec::new(),
            report_at: None,
            unconfirmed: BTreeSet::new(),
            repeat_at: Instant::ZERO,
            next_revoke_at: Instant::ZERO,
        };
        tokens.reset(auth, Instant::ZERO);
        tokens
    }

    /// Returns the term in which this member is the leader.
    pub(super) fn leader_term(&self) -> Option<Term> {
        self.leader_term
    }

    /// Returns true if every valid token has a time of last use, from which it expires.
    pub(super) fn tracks_all(&self, auth: &AuthStore) -> bool {
        auth.tokens().all(|token| self.last_use.contains_key(token))
    }

    /// Handles one input. Until the member serves, it applies entries of any age.
    pub(super) fn on_input(
        &mut self,
        input: TokensInput,
        auth: &AuthStore,
        is_serving: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        match input {
            TokensInput::Role(role) => {
                self.leader_term = (role.role == Role::Leader).then_some(role.term);
            }
            TokensInput::Used(tokens) => {
                for token in tokens {
                    if is_serving {
                        self.unconfirmed.remove(&token);
                    } else {
                        self.estimated.insert(token);
                    }
                    self.set_used(token, cx.now);
                }
            }
            TokensInput::Installed => self.reset(auth, cx.now),
        }
    }

    /// Records the use of a token by a request.
    pub(super) fn on_use(&mut self, identity: &Identity, now: Instant) {
        let Identity::Token(token) = identity else {
            return;
        };
        // A token that is missing here was issued a moment ago.
        let Some(last_use) = self.last_use.get(token) else {
            return;
        };
        let interval = (self.time_to_live / 4).min(REPORT_INTERVAL_MAX);
        if self.estimated.remove(token) || last_use.after(interval) <= now {
            self.set_used(*token, now);
            self.unreported.push(*token);
            self.report_at.get_or_insert(now.after(USE_BATCH_DELAY));
        }
    }

    fn reset(&mut self, auth: &AuthStore, now: Instant) {
        self.last_use.clear();
        self.order.clear();
        self.estimated = auth.tokens().copied().collect();
        for token in auth.tokens() {
            self.set_used(*token, now);
        }
    }

    fn set_used(&mut self, token: TokenDigest, now: Instant) {
        if let Some(before) = self.last_use.insert(token, now) {
            self.order.remove(&(before, token));
        }
        self.order.insert((now, token));
    }

    /// Returns the expiry of a token with this last recorded use. Members report uses only every
    /// quarter of the TTL, so the actual last use can be that much later.
    fn expiry(&self, last_use: Instant) -> Instant {
        last_use.after(self.time_to_live.saturating_add(self.time_to_live / 4))
    }

    /// Returns the time at which `on_deadline` is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let first = self
            .order
            .first()
            .map(|(last_use, _)| self.expiry(*last_use));
        // Other members only remove expired tokens from this table, which is not urgent.
        let first = first.map(|end| match self.leader_term {
            Some(_) => end.max(self.next_revoke_at),
            None => end.after(self.time_to_live),
        });
        let repeat_at = (!self.unconfirmed.is_empty()).then_some(self.repeat_at);
        [self.report_at, repeat_at, first]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the tokens whose first or repeated report is due, and marks them as unconfirmed.
    fn take_due_uses(&mut self, now: Instant) -> Vec<TokenDigest> {
        let mut due = Vec::new();
        if self.repeat_at <= now {
            due.extend(std::mem::take(&mut self.unconfirmed));
            // A member that applies no entries must not keep a token valid forever.
            due.retain(|token| (self.last_use.get(token)).is_some_and(|at| now < self.expiry(*at)));
        }
        if self.report_at.take_if(|at| *at <= now).is_some() {
            due.append(&mut self.unreported);
        }
        if self.unconfirmed.is_empty() {
            self.repeat_at = now.after(REPROPOSE_INTERVAL);
        }
        self.unconfirmed.extend(&due);
        due
    }

    /// Proposes the collected uses. The leader also proposes to revoke expired tokens.
    pub(super) fn on_deadline(&mut self, auth: &AuthStore, cx: &mut Context<'_, Mail>) {
        let per_entry = crate::bound!("tokens per_entry", TOKENS_PER_ENTRY_MAX);
        for tokens in self.take_due_uses(cx.now).chunks(per_entry) {
            self.propose(Action::TokensUsed(token_list(tokens)), cx);
        }
        let mut expired = Vec::new();
        while let Some((last_use, token)) = self.order.first().copied()
            && self.expiry(last_use) <= cx.now
            && expired.len() < crate::bound!("tokens revocations", REVOCATIONS_MAX) * per_entry
        {
            let is_revoked = auth.holder(&token).is_none();
            if is_revoked {
                self.order.remove(&(last_use, token));
                self.last_use.remove(&token);
                self.estimated.remove(&token);
                continue;
            }
            if self.leader_term.is_none() {
                // The leader revokes the token if it has expired. This member checks again later.
                self.set_used(token, cx.now);
                self.estimated.insert(token);
                continue;
            }
            expired.push((last_use, token));
            self.order.remove(&(last_use, token));
        }
        if expired.is_empty() {
            return;
        }
        // The tokens stay in the table until their revocation is applied.
        let tokens: Vec<TokenDigest> = expired.iter().map(|(_, token)| *token).collect();
        self.order.extend(expired);
        self.next_revoke_at = cx.now.after(REPROPOSE_INTERVAL);
        for tokens in tokens.chunks(per_entry) {
            self.propose(Action::TokensEnded(token_list(tokens)), cx);
        }
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        let is_current =
            |(at, token): &(Instant, TokenDigest)| self.last_use.get(token) == Some(at);
        assert!(
            self.order.len() == self.last_use.len() && self.order.iter().all(is_current),
            "the order of expiry differs from the last uses of the tokens"
        );
        assert_eq!(
            self.report_at.is_some(),
            !self.unreported.is_empty(),
            "a report is scheduled exactly while uses are unreported"
        );
    }

    /// Proposes an entry about tokens. No call waits for it, so all such entries use request id 0.
    /// Members without support for users never apply them, because they halt at the first entry
    /// about users.
    fn propose(&self, action: Action, cx: &mut Context<'_, Mail>) {
        let body = Body::Auth(AuthCommand {
            action: Some(action),
        });
        cx.send(Mail::Consensus(ConsensusInput::Propose {
            request: RequestId::ZERO,
            data: encode_command(RequestId::ZERO, self.member, body),
            kind: EntryKind::Auth,
        }));
    }
}

fn token_list(tokens: &[TokenDigest]) -> TokenList {
    let tokens = tokens.iter();
    TokenList {
        tokens: tokens
            .map(|token| Bytes::copy_from_slice(token.as_bytes()))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{apply::StateMachine, backend::Memory, kernel::Outbox};

    /// Goal: a replayed login, which the leader has applied long ago, does not suppress the report
    /// of the next use.
    #[test]
    fn the_first_use_after_a_start_is_reported_once() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let token = TokenDigest::new([7; TokenDigest::BYTES]);
        for (is_serving, reports) in [(false, 1), (true, 0)] {
            let mut tokens = Tokens::new(&NodeConfig::default(), machine.auth());
            Outbox::of(Instant::ZERO, |cx| {
                let login = TokensInput::Used(vec![token]);
                tokens.on_input(login, machine.auth(), is_serving, cx);
            });
            for _ in 0..2 {
                tokens.on_use(&Identity::Token(token), Instant::ZERO);
            }
            assert_eq!(tokens.unreported.len(), reports);
            tokens.check();
        }
    }

    /// Goal: a leader with the default TTL keeps a token that is used at a member with a long one.
    #[test]
    fn a_long_ttl_does_not_delay_the_report_of_a_use() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let token = TokenDigest::new([7; TokenDigest::BYTES]);
        let mut tokens = Tokens::new(&NodeConfig::default(), machine.auth());
        let now = Instant::ZERO.after(tokens.time_to_live / 4);
        tokens.time_to_live = Duration::from_hours(1);
        tokens.set_used(token, Instant::ZERO);
        tokens.on_use(&Identity::Token(token), now);
        assert_eq!(tokens.unreported.len(), 1);
    }

    /// Goal: the largest `--auth-token-ttl` does not end the member at the first login.
    #[test]
    fn the_longest_ttl_does_not_overflow() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let mut tokens = Tokens::new(&NodeConfig::default(), machine.auth());
        tokens.time_to_live = Duration::from_secs(u64::MAX);
        tokens.set_used(TokenDigest::new([7; TokenDigest::BYTES]), Instant::ZERO);
        assert_eq!(tokens.deadline(), Some(Instant::ZERO.after(Duration::MAX)));
    }

    /// Goal: a lost report lets no token expire early, and its repetitions end.
    #[test]
    fn a_report_is_repeated_until_it_is_applied_or_outdated() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let (auth, token) = (machine.auth(), TokenDigest::new([7; TokenDigest::BYTES]));
        let config = NodeConfig::default();
        let ttl = config.token_time_to_live;
        let apply = |tokens: &mut Tokens, now| {
            Outbox::of(now, |cx| {
                tokens.on_input(TokensInput::Used(vec![token]), auth, true, cx);
            });
        };
        let reports = |tokens: &mut Tokens, now| {
            let outbox = Outbox::of(now, |cx| tokens.on_deadline(auth, cx));
            outbox.mail.len()
        };
        for (is_applied, delay, expected) in
            [(false, ttl / 2, 1), (true, ttl / 2, 0), (false, 2 * ttl, 0)]
        {
            let mut tokens = Tokens::new(&config, auth);
            apply(&mut tokens, Instant::ZERO);
            let mut now = Instant::ZERO.after(ttl / 2);
            tokens.on_use(&Identity::Token(token), now);
            for interval in [USE_BATCH_DELAY, REPROPOSE_INTERVAL, REPROPOSE_INTERVAL] {
                now = now.after(interval);
                assert_eq!(tokens.deadline(), Some(now));
                assert_eq!(reports(&mut tokens, now), 1);
            }
            if is_applied {
                apply(&mut tokens, now);
            }
            assert_eq!(reports(&mut tokens, now.after(delay)), expected);
            tokens.check();
        }
    }
}
