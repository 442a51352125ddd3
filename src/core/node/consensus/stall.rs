//! Transfers leadership away from a member whose disk is stalled or too slow.
//!
//! A leader with a stalled disk still sends heartbeats, so no other member campaigns. Meanwhile all
//! responses, reads and lease renewals that depend on its disk are blocked. After one election
//! timeout, the leader therefore searches for a transferee. It appends an empty entry. Once that
//! entry is committed, a quorum has written it without this member's disk. Leadership goes to the
//! voter with the longest log among those that wrote the entry.
//!
//! A voter that waits for a snapshot cannot write the entry, and a stalled disk cannot provide the
//! snapshot. Such a voter can still vote, so it counts towards the quorum. The same search starts
//! if only the backend is stalled, once so many writes wait for it that this member rejects new
//! ones.
//!
//! The search also starts if the log is written, but has been behind the commit index for an
//! election timeout; see `lag`. Leadership then moves only if the quorum writes the empty entry
//! before this member has written the entries that were committed when it was appended. If all
//! disks are equally slow, the quorum has a longer backlog than that, and the leader stays.
//!
//! Writes and linearizable reads through the member with the stalled disk still wait for it after
//! the transfer, because a member applies only entries that are durable in its own log.
//!
//! Invariants:
//! - Leadership goes only to a member that has written an entry since the search began.
//! - Without a quorum of other members with working disks, the leader stays. No other member could
//!   be elected, and requests that need no disk are still served.
//! - A member whose log write is stalled does not campaign. Its vote for itself would not be
//!   durable, and the campaign would only disrupt the current leader.

use std::{cmp::Reverse, collections::BTreeSet};

use bytes::Bytes;

use super::Consensus;
use crate::{
    kernel::{
        Context, Effect, Instant, LogIndex, MemberId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
    node::mail::Mail,
    raft::{
        ProgressState, ProgressView, Raft, Role,
        quorum::{self, VoteResult},
    },
};

/// Maximum number of times that failed attempts double the pause before the next one. Bounded
/// because proposals wait while a transfer is in progress.
const PAUSE_DOUBLINGS: u32 = 3;

/// Start times of the current disk stalls.
#[derive(Clone, Copy, Debug)]
pub struct DiskStalls {
    /// Time since which the log write has made no progress. `None` if nothing waits to be written.
    pub log_since: Option<Instant>,
    /// Whether the log is writing a vote, or the term before it.
    pub is_writing_vote: bool,
    /// Time since which the backend has made no progress. Set only while so many writes wait for it
    /// that new ones are rejected.
    pub store_since: Option<Instant>,
}

/// Reason for a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SearchCause {
    StalledLog,
    StalledStore,
    LaggingLog,
}

/// The entry that other members must have written.
#[derive(Clone, Copy, Debug)]
struct ProbeEntry {
    term: Term,
    index: LogIndex,
    /// Commit index at the time at which the entry was appended.
    committed: LogIndex,
}

/// A leader's search for a transferee.
#[derive(Debug)]
pub(super) struct TransfereeSearch {
    cause: SearchCause,
    probe: Option<ProbeEntry>,
    /// Transferee of the last attempt, which failed.
    last_transferee: Option<MemberId>,
    attempts: u32,
    /// End of the pause before the next attempt.
    pub(super) retry_at: Option<Instant>,
}

impl Consensus {
    /// Ticks raft, which starts no campaign if the log write is stalled. The election timer can
    /// expire one tick before a full timeout has passed. A candidate whose term is not durable by
    /// then would enter a second term that no other member receives, and would ignore the leader
    /// that they elect.
    pub(super) fn tick_raft(&mut self, disk: DiskStalls, now: Instant) {
        let limit = self.election.saturating_sub(self.heartbeat);
        let is_stalled = disk
            .log_since
            .is_some_and(|since| now.since(since) >= limit);
        self.raft.set_stalled(is_stalled);
        // An election needs two writes on the candidate, and then two on each voter. On slow disks,
        // no election would end if the timer counted all four.
        let is_paused = disk.is_writing_vote && self.raft.leader().is_none() && !is_stalled;
        if !is_paused {
            self.raft.tick();
        }
    }

    /// Checks at each tick whether the disk is stalled, and starts or ends the search.
    pub(super) fn check_disk_stall(&mut self, disk: DiskStalls, cx: &mut Context<'_, Mail>) {
        let is_overdue = |since| cx.now.since(since) >= self.election;
        let log_stalled = disk.log_since.is_some_and(is_overdue);
        let cause = if log_stalled {
            SearchCause::StalledLog
        } else if disk.store_since.is_some_and(is_overdue) {
            SearchCause::StalledStore
        } else if self.lagging_since().is_some_and(is_overdue) {
            SearchCause::LaggingLog
        } else {
            self.search = None;
            return;
        };
        if !self.can_transfer_leadership() {
            return;
        }
        // An existing search keeps its pause. A member that regains leadership with a stalled disk
        // does not transfer it again at once.
        let search = self.search.get_or_insert_with(|| {
            let message = match cause {
                SearchCause::StalledLog | SearchCause::StalledStore => {
                    "the disk is stalled; looking for another leader"
                }
                SearchCause::LaggingLog => "the disk is too slow; looking for another leader",
            };
            warn(message, None, cx);
            TransfereeSearch {
                cause,
                probe: None,
                last_transferee: None,
                attempts: 0,
                retry_at: None,
            }
        });
        search.cause = cause;
        self.continue_search(cx);
    }

    /// Samples the commit index and the durable index of a leader.
    pub(super) fn update_lag(&mut self, now: Instant) {
        if self.raft.role() == Role::Leader {
            let durable = self.raft.durable().index;
            self.lag.update(self.raft.committed(), durable, now);
        } else {
            self.lag.clear();
        }
    }

    /// Returns the time since which the durable log of this leader has been behind its commit
    /// index. `None` on other members.
    pub fn lagging_since(&self) -> Option<Instant> {
        self.lag.since()
    }

    fn can_transfer_leadership(&self) -> bool {
        let own_id = self.raft.id();
        let mut voters = self.raft.conf_state().voters.iter();
        self.raft.role() == Role::Leader
            && voters.any(|id| *id != own_id)
            && !mutant!("stalled-leader-stays")
    }

    /// Continues the search. Called whenever other members may have written more entries.
    pub(super) fn continue_search(&mut self, cx: &mut Context<'_, Mail>) {
        let Some(search) = &mut self.search else {
            return;
        };
        search.retry_at = search.retry_at.filter(|at| cx.now < *at);
        let is_leader = self.raft.role() == Role::Leader;
        if !is_leader || self.raft.transferee().is_some() || search.retry_at.is_some() {
            return;
        }
        let term = self.raft.term();
        let Some(entry) = search.probe.filter(|entry| entry.term == term) else {
            // After a rejection, the next tick proposes again.
            if self.raft.propose(Bytes::new()).is_ok() {
                search.probe = Some(ProbeEntry {
                    term,
                    index: self.raft.last().index,
                    committed: self.raft.committed(),
                });
            }
            return;
        };
        let (probe, durable) = (entry.index, self.raft.durable().index);
        if search.cause == SearchCause::LaggingLog && durable >= entry.committed {
            // The quorum is not much faster than this member, so a transfer would not help now.
            search.probe = None;
            search.retry_at = Some(cx.now.after(self.heartbeat));
            return;
        }
        if search.cause == SearchCause::StalledLog && durable >= probe {
            // The disk has written the entry, so the stall is over.
            self.search = None;
            return;
        }
        if self.raft.committed() < probe && !others_can_elect_leader(&self.raft, probe) {
            return;
        }
        let own_id = self.raft.id();
        let conf = self.raft.conf_state();
        let others = self.raft.progress();
        let others = others.filter(|(id, _)| *id != own_id && conf.voters.contains(id));
        let has_probe = |view: &ProgressView| view.matched >= probe;
        let best = others
            .filter(|(_, view)| has_probe(view))
            .max_by_key(|(id, view)| {
                (
                    search.last_transferee != Some(*id),
                    view.matched,
                    Reverse(*id),
                )
            });
        let Some((to, _)) = best else { return };
        let pause = self.election.saturating_mul(2 << search.attempts);
        *search = TransfereeSearch {
            cause: search.cause,
            probe: None,
            last_transferee: Some(to),
            attempts: (search.attempts + 1).min(PAUSE_DOUBLINGS),
            retry_at: Some(cx.now.after(pause)),
        };
        self.raft.transfer_leadership(to);
        warn("transferring leadership", Some(to), cx);
    }
}

/// Returns true if a quorum without this member can elect a leader that has written `probe`.
fn others_can_elect_leader(raft: &Raft, probe: LogIndex) -> bool {
    let own_id = raft.id();
    let electors = raft.progress().filter(|(id, view)| {
        let needs_snapshot = view.state == ProgressState::Snapshot && view.recent_active;
        *id != own_id && (view.matched >= probe || needs_snapshot)
    });
    let electors: BTreeSet<MemberId> = electors.map(|(id, _)| id).collect();
    let votes = |id| Some(electors.contains(&id));
    quorum::vote(raft.conf_state(), votes) == VoteResult::Won
}

#[track_caller]
fn warn(message: &str, to: Option<MemberId>, cx: &mut Context<'_, Mail>) {
    let to = to.map(|to| ("transferee-member-id", format!("{:x}", to.get())));
    cx.emit(Effect::Log(LogLine {
        level: LogLevel::Warn,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: to.into_iter().collect(),
    }));
}
