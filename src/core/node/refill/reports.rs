//! Creates the reports of positions, and selects the members whose reports a refill needs.
//!
//! The voters are those of the report with the highest applied index. That report can be outdated,
//! for example if removed members still run. So the member also waits for each member that it had
//! at its start, if that report does not list it, or lists it as a learner that may be promoted.
//! With two voters, the member and a third voter can be a quorum before the other voter has applied
//! that change. So the member also waits for a voter that only an unapplied entry adds or promotes.
//!
//! A witness is a peer whose ping shows that this member has applied an index beyond its log. That
//! index is committed, so the member waits for the witness until some report reaches the index.

use std::collections::{BTreeMap, BTreeSet};

use fated_proto::fated::{
    command::{ConfChangeCommand, conf_change_command::Kind},
    peer::{Position, PositionRequest},
};
use prost::Message as _;

use crate::{
    kernel::{EntryId, LogIndex, MemberId, Term},
    membership::Cluster,
    raft::{ConfState, Entry, EntryKind, Raft},
};

/// Returns the report of this member for a requester.
pub(super) fn position(
    raft: &Raft,
    cluster: &Cluster,
    discarded: EntryId,
    (from, request): (MemberId, PositionRequest),
) -> Position {
    let (last, promised) = (raft.last(), raft.last_promised().max(discarded));
    let (round, mut non_voters) = (request.round, request.known);
    non_voters.retain(|id| {
        let id = MemberId::new(*id);
        !raft.conf_state().is_voter(id) && !cluster.is_removed(id)
    });
    let applied = raft.applied().max(raft.first().index);
    let pending = raft.entries(applied.next(), last.index, usize::MAX);
    // The requester may have lost every record of these members.
    if raft.conf_state().is_voter(from) {
        let added = pending_voters(raft.conf_state(), &pending).into_iter();
        let added = added.filter(|id| !raft.conf_state().is_voter(*id));
        non_voters.extend(added.map(MemberId::get));
    }
    let requester = cluster.get(from);
    Position {
        round,
        term: raft.term().get(),
        last_term: last.term.get(),
        last_index: last.index.get(),
        promised_term: promised.term.get(),
        promised_index: promised.index.get(),
        applied: raft.applied().get(),
        conf_state: Some(raft.conf_state().into()),
        has_bounds: raft.has_bounds(),
        has_led_term: raft.has_led_term(),
        has_seen_requester: requester.is_some_and(|member| !member.client_urls.is_empty()),
        non_voters,
        has_pending_change: pending
            .iter()
            .any(|entry| entry.kind == EntryKind::ConfChange),
    }
}

pub(super) fn last_entry(report: &Position) -> EntryId {
    EntryId::new(
        Term::new(report.last_term),
        LogIndex::new(report.last_index),
    )
}

pub(super) fn promised_entry(report: &Position) -> EntryId {
    EntryId::new(
        Term::new(report.promised_term),
        LogIndex::new(report.promised_index),
    )
}

/// Returns true if the sender of a report is a learner in its own configuration.
pub(super) fn is_learner(sender: MemberId, report: &Position) -> bool {
    let conf = report.conf_state.as_ref().map(ConfState::from);
    conf.is_some_and(|conf| conf.learners.contains(&sender))
}

/// Drops the reports of learners whose committed entries the voters have. A learner may have the
/// only copy if it may have been promoted, or if it has applied more than any voter reports.
pub(super) fn drop_redundant_learners(
    conf: &ConfState,
    reports: &mut BTreeMap<MemberId, Position>,
) {
    let may_vote = |id: MemberId, report: &Position| {
        !is_learner(id, report) || report.has_pending_change || conf.is_voter(id)
    };
    let voters = reports.iter().filter(|(id, report)| may_vote(**id, report));
    let end = voters.map(|(_, report)| report.promised_index).max();
    reports.retain(|id, report| may_vote(*id, report) || report.applied > end.unwrap_or(0));
}

/// Returns the report with the most applied entries, unless this member has at least as many.
fn newest_report<'a>(
    raft: &Raft,
    reports: &'a BTreeMap<MemberId, Position>,
) -> Option<&'a Position> {
    let has_voters = |report: &&Position| {
        report
            .conf_state
            .as_ref()
            .is_some_and(|it| !it.voters.is_empty())
    };
    let newest = reports
        .values()
        .filter(has_voters)
        .max_by_key(|report| report.applied);
    newest.filter(|report| {
        raft.conf_state().voters.is_empty() || report.applied > raft.applied().get()
    })
}

/// Returns the configuration of the member that has applied the most entries.
pub(super) fn newest_conf(raft: &Raft, reports: &BTreeMap<MemberId, Position>) -> ConfState {
    let reported = newest_report(raft, reports).and_then(|report| report.conf_state.as_ref());
    reported.map_or_else(|| raft.conf_state().clone(), ConfState::from)
}

/// Returns the members that have not reported, and may have become voters after the newest
/// configuration. A quorum of that configuration has the entry of such a change.
pub(super) fn possible_voters(
    raft: &Raft,
    reports: &BTreeMap<MemberId, Position>,
) -> Vec<MemberId> {
    let Some(newest) = newest_report(raft, reports) else {
        let mut ids = possibly_promoted(raft, reports);
        ids.retain(|id| raft.conf_state().learners.contains(id) && !reports.contains_key(id));
        return ids;
    };
    let learners = newest_conf(raft, reports).learners;
    let has_change = |report: &&Position| has_change_after(report, newest.applied);
    let changes = Vec::from_iter(reports.values().filter(has_change));
    let may_promote = !changes.is_empty();
    // The newest report may be that of a learner without the entry of the change.
    let sources = changes.into_iter().chain([newest]);
    let sources = sources.filter(|report| report.conf_state == newest.conf_state);
    let ids = BTreeSet::from_iter(sources.flat_map(|report| &report.non_voters));
    let ids = ids.into_iter().copied().map(MemberId::new);
    ids.filter(|id| !reports.contains_key(id) && (may_promote || !learners.contains(id)))
        .collect()
}

/// Returns true if the log of the sender may have an unapplied change after `index`.
fn has_change_after(report: &Position, index: u64) -> bool {
    report.has_pending_change && report.last_index > index
}

/// Returns the learners that may have formed a quorum with this member alone, if its configuration
/// is the newest one. The commit index of their promotion may be lost with its last write.
fn possibly_promoted(raft: &Raft, reports: &BTreeMap<MemberId, Position>) -> Vec<MemberId> {
    let conf = raft.conf_state();
    if conf.voters.len() > 2 || !conf.voters.contains(&raft.id()) {
        return Vec::new();
    }
    let (applied, last) = (raft.applied().max(raft.first().index), raft.last().index);
    let pending = raft.entries(applied.next(), last, usize::MAX);
    let has_change = |after: LogIndex| reports.values().any(|it| has_change_after(it, after.get()));
    // A change of two voters is committed only if both have had its entry.
    if conf.voters.len() == 2 && !has_change(applied) {
        return Vec::new();
    }
    // The lost write may have had the change itself.
    if has_change(last) && conf_changes(pending.iter()).next().is_none() {
        return conf.learners.iter().copied().collect();
    }
    promoted_members(pending.iter())
}

/// Returns the voters that unapplied entries add or promote, if these can form a quorum with a
/// single voter of `conf`.
fn pending_voters(conf: &ConfState, pending: &[Entry]) -> Vec<MemberId> {
    if conf.voters.len() > 2 && conf_changes(pending.iter()).count() < 2 {
        return Vec::new();
    }
    added_voters(pending.iter())
}

/// Returns the voters that these entries add or promote.
pub(in crate::node) fn added_voters<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<MemberId> {
    conf_changes(entries)
        .filter(|change| matches!(change.kind(), Kind::AddVoter | Kind::Promote))
        .map(|change| MemberId::new(change.member_id))
        .collect()
}

/// Returns the learners that these entries promote.
pub(in crate::node) fn promoted_members<'a>(
    entries: impl Iterator<Item = &'a Entry>,
) -> Vec<MemberId> {
    conf_changes(entries)
        .filter(|change| change.kind() == Kind::Promote)
        .map(|change| MemberId::new(change.member_id))
        .collect()
}

/// Decodes the changes that name a member. The end of a joint configuration names none.
fn conf_changes<'a>(
    entries: impl Iterator<Item = &'a Entry>,
) -> impl Iterator<Item = ConfChangeCommand> {
    entries
        .filter(|entry| entry.kind == EntryKind::ConfChange)
        .filter_map(|entry| ConfChangeCommand::decode(entry.data.clone()).ok())
        .filter(|change| change.member_id != 0)
}

/// Returns the voters and the possible voters that have not reported, or else such witnesses.
pub(super) fn missing_members(
    raft: &Raft,
    reports: &BTreeMap<MemberId, Position>,
    witnesses: &BTreeMap<MemberId, LogIndex>,
) -> Vec<MemberId> {
    let conf = newest_conf(raft, reports);
    let voters = conf.voters.union(&conf.voters_outgoing).copied();
    let missing = voters.filter(|id| *id != raft.id() && !reports.contains_key(id));
    let missing = Vec::from_iter(missing.chain(possible_voters(raft, reports)));
    match missing.is_empty() {
        true => missing_witnesses(raft, reports, witnesses),
        false => missing,
    }
}

/// Returns the witnesses that have not reported, and whose index no log reaches. All reports may
/// then come from removed members, whose configuration lacks the voters with the data.
pub(super) fn missing_witnesses(
    raft: &Raft,
    reports: &BTreeMap<MemberId, Position>,
    witnesses: &BTreeMap<MemberId, LogIndex>,
) -> Vec<MemberId> {
    let ends = reports.values().map(|report| last_entry(report).index);
    let end = ends.fold(raft.last().index, LogIndex::max);
    witnesses
        .iter()
        .filter(|(id, applied)| **applied > end && !reports.contains_key(*id))
        .map(|(id, _)| *id)
        .collect()
}
