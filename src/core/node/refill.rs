//! The actor that brings back a member that may have lost votes or acknowledged entries.
//!
//! Such a member has [`Amnesia`]: after a repair, with an incomplete last write, with an empty
//! directory, or when a peer has seen it further than its log reaches. It requests the term and the
//! last entry of the other voters. Their highest values are bounds of what it has lost, once
//! - all voters have reported, or
//! - the leader of the highest term has reported, and each quorum contains a member whose report is
//!   reliable.
//!
//! A voter without a report may still count a lost vote. A member that has lost its term therefore
//! waits one more election timeout for the missing reports, and then skips terms (`skip`).
//!
//! If a majority has lost its logs, no remaining log may have the last acknowledged writes. A
//! member without bounds therefore reports the last entry that its discarded files show, and
//! includes it in its own bound unless each quorum has a reliable report. For the case that these
//! files are lost too, the bound of a member without entries is at least the index that it has
//! recorded as applied.
//!
//! An empty directory may also belong to a new cluster. Its member therefore accepts the reports of
//! a quorum after the founding timeout, unless one of them shows that it has run before, or a
//! member of another cluster runs in place of an initial one. A member with a torn write does the
//! same only if the operator has set a timeout for that. Members of an earlier version send no
//! reports, so `earlier` derives them. Their entries disable each founding timeout except zero.
//!
//! The bound of a torn write may be an uncommitted entry that its reporter loses in a crash. So the
//! member does not store that bound, and starts over if no voter reports the entry any more.
//!
//! An added member without a log may have run before, even if no member has applied its
//! publication. It uses the founding timeout, and treats its bound like that of a torn write, so
//! that the loss of the leader during a join does not block the cluster.
//!
//! Inputs: `RefillInput`. Timers: the repetition of the requests.
//! Invariants: only reports that were made after the loss count. Each change of the amnesia reaches
//! the log before any record that depends on it.

mod earlier;
mod reports;
mod skip;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_proto::fated::peer::{Position, PositionRequest, peer_message};

pub(super) use self::reports::{added_voters, promoted_members};
use self::reports::{
    drop_redundant_learners, is_learner, last_entry, missing_members, missing_witnesses,
    newest_conf, position, possible_voters, promised_entry,
};
use super::{
    NodeConfig,
    mail::{JournalInput, Mail, PeersInput, RefillInput},
};
use crate::{
    kernel::{
        Context, Effect, EntryId, Instant, LogIndex, MemberId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    membership::Cluster,
    mutant,
    raft::{
        Amnesia, Body, ConfState, Message, Raft,
        quorum::{self, VoteResult},
    },
};

/// Interval of the warnings about members whose reports are missing.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The actor that ends the amnesia of this member, and reports its position to others.
#[derive(Debug)]
pub struct Refill {
    request_interval: Duration,
    election_timeout: Duration,
    /// Ids of the other members at the start of this one.
    known: Vec<u64>,
    /// Time for which this member waits for all voters. `None` unless it has started without a log
    /// and no report shows that it has run before.
    founding_timeout: Option<Duration>,
    /// Whether this member takes its first state from a leader.
    is_joining: bool,
    /// Whether a member of another cluster runs at the URL of a peer. It may have the data.
    pub(super) has_foreign_peer: bool,
    torn_write_timeout: Option<Duration>,
    /// Number of the current requests. It is random for each boot and grows with each loss.
    round: u64,
    inquiry: Option<Inquiry>,
    /// Members that have responded as an earlier version during the founding, and not as a later.
    earlier_peers: BTreeSet<MemberId>,
    /// Highest index that has shown a loss. If no member has that entry any more, the same evidence
    /// must not stop this member again.
    evidence: LogIndex,
    /// Highest index that the pings of each peer have reported as applied by this member. Has only
    /// indexes that were beyond the log at that time, and is cleared when the amnesia ends.
    witnesses: BTreeMap<MemberId, LogIndex>,
    /// Highest index that another member has reported as applied to an earlier process of this one.
    pub(super) peer_applied: LogIndex,
    /// Last entry that the discarded files of this member show. Zero once it has bounds.
    pub(super) discarded: EntryId,
    /// Amnesia in the log.
    pub(super) recorded: Option<Amnesia>,
}

/// Requests and reports since the loss.
#[derive(Debug)]
struct Inquiry {
    since: Instant,
    request_at: Instant,
    warn_at: Instant,
    /// Latest report of each member. `None` once the bounds are set.
    reports: Option<BTreeMap<MemberId, Position>>,
    /// First reports that were sufficient for a skip of terms, and the end of the wait for the
    /// missing ones. They remain valid, whereas later ones may lack a leader. Set only meanwhile.
    sufficient: Option<(Instant, BTreeMap<MemberId, Position>)>,
    /// Time of the last report that covers the bound. Set only if the bound can expire.
    covered_at: Option<Instant>,
    /// Members of an earlier version that have responded to a ping since the last warning.
    earlier_versions: BTreeSet<MemberId>,
    /// Latest end of a log that a voter has reported since the last warning.
    voter_end: EntryId,
}

impl Refill {
    /// Creates the actor. `is_new` is set for a member without a log.
    pub fn new(config: &NodeConfig, recorded: Option<Amnesia>, is_new: bool, round: u64) -> Self {
        Self {
            request_interval: config.heartbeat,
            election_timeout: config.election,
            known: Vec::new(),
            founding_timeout: is_new.then_some(config.founding_timeout),
            is_joining: config.joining,
            has_foreign_peer: false,
            torn_write_timeout: config.torn_write_timeout,
            round,
            inquiry: None,
            earlier_peers: BTreeSet::new(),
            evidence: LogIndex::ZERO,
            witnesses: BTreeMap::new(),
            peer_applied: LogIndex::ZERO,
            discarded: EntryId::ZERO,
            recorded,
        }
    }

    /// Sets the other members that this one has at its start.
    pub fn with_known(mut self, known: impl Iterator<Item = MemberId>) -> Self {
        self.known = known.map(MemberId::get).collect();
        self
    }

    /// Records that this member has run before, although it has no log.
    pub fn exclude_founding(&mut self) {
        self.founding_timeout = None;
    }

    /// Returns true if this is an added member with amnesia, but without evidence of a loss.
    pub(super) fn is_newcomer(&self) -> bool {
        self.is_joining && self.founding_timeout.is_some()
    }

    /// Returns true if the next bound holds only while a voter reports its entry.
    fn bound_can_expire(&self, raft: &Raft) -> bool {
        raft.amnesia() == Some(Amnesia::LastWrite) || self.is_newcomer()
    }

    /// Handles one input.
    pub fn on_input(
        &mut self,
        input: RefillInput,
        raft: &mut Raft,
        cluster: &Cluster,
        cx: &mut Context<'_, Mail>,
    ) {
        match input {
            RefillInput::Request { from, request } => {
                raft.report_log_end(from, LogIndex::new(request.last_index));
                let position = position(raft, cluster, self.discarded, (from, request));
                let body = peer_message::Body::Position(position);
                let to = Some(from);
                cx.send(Mail::Peers(PeersInput::Refill { to, body }));
            }
            RefillInput::Report { from, position } if position.round == self.round => {
                self.earlier_peers.remove(&from);
                self.on_report(from, position, raft, cx);
            }
            RefillInput::Report { .. } => {}
            RefillInput::Seen { from, applied } => {
                self.on_evidence(applied, raft);
                if applied > raft.last().index {
                    let highest = self.witnesses.entry(from).or_insert(applied);
                    *highest = applied.max(*highest);
                }
                if self.inquiry.is_some() {
                    self.request(Some(from), raft, cx);
                }
            }
            RefillInput::Unsupported { from } => self.on_unsupported(from, raft, cx),
        }
    }

    /// Checks the commit index of a heartbeat, which never exceeds what this member acknowledged.
    pub fn check_heartbeat(&mut self, message: &mut Message, raft: &mut Raft) {
        let Body::Heartbeat { commit, .. } = &mut message.body else {
            return;
        };
        self.on_evidence(*commit, raft);
        // An older copy of the log may have another entry at this index. Appends also carry the
        // commit index, and compare the entries.
        if raft.term_at(*commit) != Some(message.term) {
            *commit = LogIndex::ZERO;
        }
    }

    /// Handles the evidence that this member once had the committed entry at `index`.
    fn on_evidence(&mut self, index: LogIndex, raft: &mut Raft) {
        let covered = match self.is_newcomer() {
            true => raft.last(),
            false => raft.last_promised(),
        };
        if index <= covered.index.max(self.evidence) {
            return;
        }
        self.evidence = index;
        self.exclude_founding();
        // The bound may be the end of a discarded log, which no other member has.
        if let (Some(Amnesia::UpTo(lost)), None) = (raft.amnesia(), self.covered_at()) {
            self.discarded = self.discarded.max(lost);
        }
        if raft.amnesia() != Some(Amnesia::Total) {
            raft.set_amnesia(Amnesia::Total);
            self.inquiry = None;
        }
    }

    fn on_report(
        &mut self,
        from: MemberId,
        mut position: Position,
        raft: &mut Raft,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(inquiry) = &mut self.inquiry else {
            return;
        };
        if !is_learner(from, &position) {
            inquiry.voter_end = inquiry.voter_end.max(last_entry(&position));
        }
        let Some(reports) = &mut inquiry.reports else {
            if last_entry(&position) >= raft.last_promised() && !is_learner(from, &position) {
                inquiry.covered_at = inquiry.covered_at.and(Some(cx.now));
            }
            return;
        };
        // With a term, this process may have proposed the publication.
        if position.has_seen_requester && raft.term().is_zero() {
            self.founding_timeout = None;
        }
        // An added voter has entries only after a snapshot, whose sender has it in its store.
        if raft.amnesia() == Some(Amnesia::LastWrite) {
            let conf = position.conf_state.as_ref().map(ConfState::from);
            let learners = conf.map(|conf| conf.learners).unwrap_or_default();
            (position.non_voters)
                .retain(|id| self.known.contains(id) || learners.contains(&MemberId::new(*id)));
        }
        reports.insert(from, position);
        self.maybe_set_bounds(raft, cx);
    }

    fn maybe_set_bounds(&mut self, raft: &mut Raft, cx: &mut Context<'_, Mail>) {
        let latest = self.inquiry.as_mut().and_then(|inquiry| {
            let (_, reports) = (inquiry.sufficient).take_if(|(until, _)| cx.now >= *until)?;
            inquiry.reports.replace(reports)
        });
        self.evaluate_reports(raft, latest.is_some(), cx);
        if let Some(latest) = latest.filter(|_| raft.has_bounds()) {
            skip::request_election(raft, &latest, cx);
        }
    }

    /// Sets the bounds if the reports are sufficient, unless that needs a skip before `may_skip`.
    fn evaluate_reports(&mut self, raft: &mut Raft, may_skip: bool, cx: &mut Context<'_, Mail>) {
        let (is_newcomer, can_expire) = (self.is_newcomer(), self.bound_can_expire(raft));
        let (Some(inquiry), Some(amnesia)) = (&mut self.inquiry, raft.amnesia()) else {
            return;
        };
        let Some(reports) = &mut inquiry.reports else {
            return;
        };
        if self.founding_timeout.is_none() && amnesia != Amnesia::LastWrite {
            // Reports without content have no round. They must not bound a real loss.
            reports.retain(|_, report| report.round != 0);
        }
        let (own, conf) = (raft.id(), newest_conf(raft, reports));
        // The rest of the replay may add the voters whose reports are needed.
        if conf.voters.is_empty() || (conf.voters.len() == 1 && raft.applied() < raft.committed()) {
            return;
        }
        let term = reports.values().map(|report| Term::new(report.term));
        let mut term = term.fold(raft.term(), Term::max);
        let is_reliable = |id| match reports.get(&id) {
            Some(report) => report.has_bounds,
            // The term of a lost vote is in an earlier write.
            None => id == own && amnesia == Amnesia::LastWrite && !is_newcomer,
        };
        let covers_quorums = quorum::vote(&conf, |id| Some(!is_reliable(id))) == VoteResult::Lost;
        let leads = |report: &Position| report.has_led_term && report.term == term.get();
        let has_reported = |id| Some(id == own || reports.contains_key(&id));
        let timeout = match amnesia {
            // The reports have all committed entries. By then, a leader or candidate that has no
            // contact to their senders has stopped counting the replies of an earlier process.
            _ if is_newcomer && covers_quorums => {
                (self.founding_timeout).min(Some(self.election_timeout.saturating_mul(2)))
            }
            _ if is_newcomer => self.founding_timeout,
            Amnesia::Total if reports.values().any(earlier::has_entries) => (self.founding_timeout)
                .filter(|timeout| timeout.is_zero() && !self.has_foreign_peer),
            Amnesia::Total => self.founding_timeout.filter(|_| !self.has_foreign_peer),
            Amnesia::LastWrite => self.torn_write_timeout,
            Amnesia::UpTo(_) if covers_quorums => None,
            Amnesia::UpTo(_) => return,
        };
        let is_late = timeout.is_some_and(|limit| cx.now.since(inquiry.since) >= limit)
            && (quorum::vote(&conf, has_reported) == VoteResult::Won
                || (is_newcomer && reports.values().any(leads)));
        let missing = missing_members(raft, reports, &self.witnesses);
        // A leader that lacks the entry of a witness may lead removed members.
        let has_leader = covers_quorums
            && reports.values().any(leads)
            && missing_witnesses(raft, reports, &self.witnesses).is_empty();
        let is_certain =
            missing.is_empty() || (has_leader && possible_voters(raft, reports).is_empty());
        if !is_certain && !is_late && !mutant!("refill-without-reports") {
            return;
        }
        let has_lost_term = amnesia == Amnesia::Total && self.founding_timeout.is_none();
        let candidates = skip::possible_candidates(own, &conf, reports);
        if !is_certain {
            let message = "taking part in elections without the reports of these members";
            log(LogLevel::Warn, message, &missing, cx);
        } else if has_lost_term && !candidates.is_empty() {
            if !may_skip {
                let wait = skip::wait_time(self.election_timeout, &candidates, &self.known);
                (inquiry.sufficient).get_or_insert_with(|| (cx.now.after(wait), reports.clone()));
                return;
            }
            term = skip::skip_terms(term, &candidates, cx);
        }
        // A learner cannot lead, so a bound that only its log reaches would block all elections.
        // Its entries are committed only if voters have them, unless it may have been promoted.
        // A timeout accepts that loss. It would never expire here, because no report is missing.
        if can_expire {
            reports.retain(|id, report| {
                !is_learner(*id, report) || (report.has_pending_change && timeout.is_none())
            });
        } else if covers_quorums {
            drop_redundant_learners(&conf, reports);
        }
        let reports = inquiry.reports.take().unwrap_or_default();
        (inquiry.sufficient, inquiry.covered_at) = (None, can_expire.then_some(cx.now));
        // An entry that the reliable reports of all quorums lack is not committed.
        let discarded = (!covers_quorums).then_some(std::mem::take(&mut self.discarded));
        let last = self.bound(raft, &reports, discarded, cx);
        // The vote for itself excludes a second vote in that term.
        let vote = (!raft.has_bounds()).then_some(own);
        raft.bound_amnesia(term.max(last.term), vote, last);
    }

    /// Returns the last entry that may be committed. Logs an error if no log has a committed one.
    fn bound(
        &self,
        raft: &Raft,
        reports: &BTreeMap<MemberId, Position>,
        discarded: Option<EntryId>,
        cx: &mut Context<'_, Mail>,
    ) -> EntryId {
        // A bound at an entry that another member has lost would expire, because no log has it.
        let can_expire = self.bound_can_expire(raft);
        let entry_of = match can_expire {
            true => last_entry,
            false => promised_entry,
        };
        let entries = reports.values().map(entry_of).chain(discarded);
        let mut last = entries.max().unwrap_or_default();
        // A member with entries may belong to a cluster that has already continued after a loss.
        let floor = match raft.last() == EntryId::ZERO && !can_expire {
            true => self.peer_applied,
            false => LogIndex::ZERO,
        };
        let committed = floor.max(self.evidence);
        let end = reports.values().map(last_entry).max().unwrap_or_default();
        if end.index < committed {
            let message = format!(
                "acknowledged writes are missing: index {committed} was committed, but the other \
                 members end at index {}; copy member/damaged-* of all repaired members, which \
                 may have the only copy",
                end.index
            );
            log(LogLevel::Error, &message, &[], cx);
        }
        last.index = last.index.max(floor);
        last
    }

    fn request(&self, to: Option<MemberId>, raft: &Raft, cx: &mut Context<'_, Mail>) {
        let body = peer_message::Body::PositionRequest(PositionRequest {
            round: self.round,
            last_index: raft.last().index.get(),
            known: self.known.clone(),
        });
        cx.send(Mail::Peers(PeersInput::Refill { to, body }));
    }

    /// Starts or ends the requests, and writes a changed amnesia to the log. Called before the
    /// output of raft is taken.
    pub fn flush(&mut self, raft: &Raft, cx: &mut Context<'_, Mail>) {
        // A bound that may expire is not stored. After a restart, it would count as a real loss.
        let amnesia = match self.covered_at() {
            Some(_) => raft.amnesia().and(Some(Amnesia::LastWrite)),
            None => raft.amnesia(),
        };
        if amnesia.is_some() && self.inquiry.is_none() {
            self.round += 1;
            self.inquiry = Some(Inquiry {
                since: cx.now,
                request_at: cx.now.after(self.request_interval),
                warn_at: cx.now.after(WARNING_INTERVAL),
                reports: Some(BTreeMap::new()),
                sufficient: None,
                covered_at: None,
                earlier_versions: BTreeSet::new(),
                voter_end: EntryId::ZERO,
            });
            self.request(None, raft, cx);
        }
        if amnesia.is_none() {
            (self.inquiry, self.founding_timeout) = (None, None);
            self.witnesses.clear();
        }
        // A new member creates its log with its first vote or entry. Until then, its flags apply.
        let is_founding = self.founding_timeout.is_some();
        let is_unrecorded = self.is_newcomer() || (is_founding && amnesia == Some(Amnesia::Total));
        if amnesia == self.recorded || is_unrecorded {
            return;
        }
        match (std::mem::replace(&mut self.recorded, amnesia), amnesia) {
            (None, Some(_)) if !is_founding => {
                let message = "this member may have lost writes; it cannot lead, and its missing \
                               entries help no candidate, until it is refilled";
                log(LogLevel::Warn, message, &[], cx);
            }
            (Some(_), None) => {
                let message = "this member has all entries that it may have acknowledged";
                log(LogLevel::Info, message, &[], cx);
            }
            _ => {}
        }
        let (term, vote) = (raft.term(), raft.vote());
        cx.send(Mail::Journal(JournalInput::Amnesia {
            term,
            vote,
            amnesia,
        }));
    }

    fn covered_at(&self) -> Option<Instant> {
        self.inquiry.as_ref()?.covered_at
    }

    /// Returns the time of the next requests.
    pub fn deadline(&self) -> Option<Instant> {
        self.inquiry.as_ref().map(|inquiry| inquiry.request_at)
    }

    /// Repeats the requests. They continue after the bounds are set, because they also reset the
    /// leader's record of this member's log.
    pub fn on_deadline(&mut self, raft: &mut Raft, cx: &mut Context<'_, Mail>) {
        if let Some(covered_at) = self.covered_at()
            && cx.now.since(covered_at) > self.election_timeout
            && raft.amnesia().is_some()
            && let Some(inquiry) = &mut self.inquiry
        {
            // `warn_at` is kept, so that a bound that expires repeatedly is still logged.
            raft.set_amnesia(Amnesia::LastWrite);
            self.round += 1;
            (inquiry.since, inquiry.covered_at) = (cx.now, None);
            inquiry.reports = Some(BTreeMap::new());
        }
        self.request(None, raft, cx);
        self.maybe_set_bounds(raft, cx);
        let is_newcomer = self.is_newcomer();
        let Some(inquiry) = &mut self.inquiry else {
            return;
        };
        inquiry.request_at = cx.now.after(self.request_interval);
        if cx.now < inquiry.warn_at || inquiry.sufficient.is_some() {
            return;
        }
        inquiry.warn_at = cx.now.after(WARNING_INTERVAL);
        // Such a member does not report. As leader, it does not resend acknowledged entries.
        let earlier = Vec::from_iter(std::mem::take(&mut inquiry.earlier_versions));
        let has_lost_data =
            self.founding_timeout.is_none() && raft.amnesia() != Some(Amnesia::LastWrite);
        if has_lost_data && !earlier.is_empty() {
            let message = "the refill may not end while these members run an earlier version; \
                           upgrade them, or remove this member and add it again";
            log(LogLevel::Warn, message, &earlier, cx);
        }
        let voter_end = std::mem::take(&mut inquiry.voter_end);
        if raft.last_promised() > raft.last() && raft.leader().is_none() && !is_newcomer {
            let message = missing_entries_text(raft.last_promised(), voter_end);
            log(LogLevel::Warn, &message, &[], cx);
        }
        if let Some(reports) = inquiry.reports.as_ref().filter(|_| !raft.has_bounds()) {
            let message = match self.founding_timeout {
                Some(_) if is_newcomer => {
                    "waiting for the other voters, because this added member may have run before; \
                     after --founding-timeout, the leader or a majority is enough"
                }
                Some(_) if self.has_foreign_peer => {
                    "not founding a cluster while a member of another one runs at an initial URL; \
                     to enter that cluster, move the data directory away and start with \
                     --initial-cluster-state=existing; to replace it, stop that member"
                }
                Some(_) if reports.values().any(earlier::has_entries) => earlier::WAITING_TEXT,
                Some(_) => {
                    "waiting for the other initial members, which may have data; after \
                     --founding-timeout, a majority is enough"
                }
                None => {
                    "this member does not vote until these members report, because they may have \
                     the only copy of a write; start them, or if they are lost, stop all members, \
                     and start the one with the latest `last entry` in `fatedutl doctor` with \
                     --force-new-cluster"
                }
            };
            let missing = missing_members(raft, reports, &self.witnesses);
            // Beside earlier versions, all may have replied. A force would then be wrong.
            if self.founding_timeout.is_some() || !missing.is_empty() {
                log(LogLevel::Warn, message, &missing, cx);
            }
        }
    }

    /// Asserts every invariant.
    pub fn check(&self, raft: &Raft) {
        assert!(
            self.inquiry.is_none() || raft.amnesia().is_some(),
            "a member without amnesia requests positions"
        );
        assert!(
            (self.inquiry.as_ref()).is_none_or(|it| it.sufficient.is_none() || !raft.has_bounds()),
            "a member with bounds waits for a skip of terms"
        );
        assert!(
            self.discarded == EntryId::ZERO || raft.amnesia() == Some(Amnesia::Total),
            "a member with bounds reports a discarded entry"
        );
    }
}

/// Returns the warning of a member that has no leader and lacks the entries up to `bound`. Remedies
/// that can discard writes are omitted while a voter has the entries, because it can be elected.
fn missing_entries_text(bound: EntryId, voter_end: EntryId) -> String {
    let index = bound.index;
    if voter_end >= bound {
        return format!(
            "waiting for the election of a voter that has the entries up to index {index}; at \
             least one voter has them, so keep all data, and start the members that are stopped"
        );
    }
    format!(
        "this member has lost the entries up to index {index}, and votes only for a member that \
         has them; start all members, and do nothing else if they elect a leader. If they elect \
         none and only a learner has the entries, stop all members and start the learner with \
         --force-new-cluster. If no member has them, save them from member/damaged-* with \
         `fatedutl salvage`, or give them up, stop all members, and start the one with the latest \
         `last entry` in `fatedutl doctor` with --force-new-cluster"
    )
}

#[track_caller]
fn log(level: LogLevel, message: &str, missing: &[MemberId], cx: &mut Context<'_, Mail>) {
    let ids: Vec<String> = missing.iter().map(|id| format!("{:x}", id.get())).collect();
    let fields = (!ids.is_empty()).then(|| ("missing-member-ids", ids.join(",")));
    cx.emit(Effect::Log(LogLine {
        level,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: fields.into_iter().collect(),
    }));
}
