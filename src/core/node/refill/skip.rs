//! Moves a member that has lost its term past the elections of voters that do not report.
//!
//! Such a voter may be a candidate of a later term that still counts a lost vote. The member
//! therefore skips `SKIPPED_TERMS`, so that this candidate can only become an outdated leader. The
//! skip ends the term of the real leader, so the member requests a new election at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_proto::fated::peer::Position;

use super::{log, reports::last_entry};
use crate::{
    kernel::{Context, MemberId, Term, effect::LogLevel},
    node::{
        mail::{Mail, PeersInput},
        peers::BACKOFF_MAX,
    },
    raft::{Body, ConfState, Message, Raft},
};

/// Terms by which a voter without a report is assumed to be ahead at most. An isolated voter
/// without pre-votes starts one term per election timeout, and needs over 11 days for these.
const SKIPPED_TERMS: u64 = 1_000_000;

/// Returns the members without a report that may hold a vote of this one. A removed voter counts
/// while a report lists it, because the sender of that report would still vote for it.
pub(super) fn possible_candidates(
    own: MemberId,
    newest: &ConfState,
    reports: &BTreeMap<MemberId, Position>,
) -> Vec<MemberId> {
    // The reports of all quorums show a committed promotion, in `newest` or as a pending change.
    if newest.learners.contains(&own) && !reports.values().any(|it| it.has_pending_change) {
        return Vec::new();
    }
    let reported = reports.values().filter_map(|it| it.conf_state.as_ref());
    let confs = reported.map(ConfState::from).chain([newest.clone()]);
    let voters = confs.flat_map(|conf| conf.voters.into_iter().chain(conf.voters_outgoing));
    let absent = voters.filter(|id| *id != own && !reports.contains_key(id));
    BTreeSet::from_iter(absent).into_iter().collect()
}

/// Returns the time for which the reports of the candidates are awaited. This member cannot dial
/// one that it lacked at its start, and must wait for the next dial of that candidate.
pub(super) fn wait_time(election: Duration, candidates: &[MemberId], known: &[u64]) -> Duration {
    match candidates.iter().all(|id| known.contains(&id.get())) {
        true => election,
        false => election.saturating_add(BACKOFF_MAX),
    }
}

/// Logs the skip, and returns a term that none of the candidates has reached.
pub(super) fn skip_terms(term: Term, candidates: &[MemberId], cx: &mut Context<'_, Mail>) -> Term {
    let message = "skipping terms, because these members may hold a vote that this member has \
                   lost; the cluster elects a leader again";
    log(LogLevel::Warn, message, candidates, cx);
    Term::new(term.get().saturating_add(SKIPPED_TERMS))
}

/// Lets the latest leader campaign in the next term. The other members receive only the term, so
/// that none wastes a campaign on an earlier one if that leader has failed.
pub(super) fn request_election(
    raft: &Raft,
    reports: &BTreeMap<MemberId, Position>,
    cx: &mut Context<'_, Mail>,
) {
    let rank = |report: &Position| (report.term, report.has_led_term, last_entry(report));
    let best = reports.iter().max_by_key(|(_, report)| rank(report));
    for to in reports.keys() {
        let body = match best.is_some_and(|(id, _)| id == to) {
            true => Body::TimeoutNow,
            false => Body::HeartbeatReply { round: 0 },
        };
        cx.send(Mail::Peers(PeersInput::Raft(Message {
            from: raft.id(),
            to: *to,
            term: raft.term(),
            body,
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_voter_is_a_candidate_while_a_report_lists_it() {
        let conf = |voters| ConfState::of_voters((1..=voters).map(MemberId::new));
        let candidates = |voters_of_last| {
            let reports = [(2, 3), (3, voters_of_last)].map(|(id, voters)| {
                let report = Position {
                    conf_state: Some((&conf(voters)).into()),
                    ..Position::default()
                };
                (MemberId::new(id), report)
            });
            possible_candidates(MemberId::new(1), &conf(3), &reports.into())
        };
        assert_eq!(candidates(3), []);
        assert_eq!(candidates(4), [MemberId::new(4)]);
    }
}
