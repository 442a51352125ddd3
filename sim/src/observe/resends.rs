//! Decides which committed entries take effect, without the duplicate filter of the members.
//!
//! The observer records each command without its envelope, and a skipped one as an empty entry. The
//! expected store and the history derive from that log, so their checks fail if a member applies a
//! command twice, or skips one for another reason than those counted here.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use fated_core::{
    apply::decode_command,
    bound,
    kernel::{LogIndex, MemberId},
    raft::{Entry, EntryKind},
};
use fated_proto::fated::command::{ConfChangeCommand, conf_change_command::Kind};
use prost::Message as _;

use super::{Verdict, Violation, roster::Roster};
use crate::counters::Counters;

/// Guarantee that older versions can read the log while they are members.
pub(crate) const OLD_MEMBERS_READ_THE_LOG: &str = "no envelope is logged before all support it";

/// Committed commands with an envelope.
#[derive(Default, Debug)]
pub(crate) struct ResendModel {
    sessions: BTreeMap<MemberId, SessionModel>,
    /// Proposer, session and request id by log index, except those of removed members.
    commands: BTreeMap<LogIndex, (MemberId, LogIndex, u64)>,
    /// Index of the first occurrence, by index of the duplicate.
    duplicates: BTreeMap<LogIndex, LogIndex>,
    removed_at: BTreeMap<MemberId, LogIndex>,
    /// Initial members that have never run with support for envelopes.
    pub old_members: BTreeSet<MemberId>,
    /// Index of the state that each member last loaded, and the counter for its origin.
    loaded: BTreeMap<MemberId, (LogIndex, &'static str)>,
}

#[derive(Default, Debug)]
struct SessionModel {
    session: LogIndex,
    applied_at: BTreeMap<u64, LogIndex>,
    /// Ids that are rejected because the session had too many gaps.
    expired: Range<u64>,
    /// Last id of each run of consecutive used ids.
    run_ends: BTreeSet<u64>,
}

impl SessionModel {
    fn insert(&mut self, id: u64, index: LogIndex) {
        self.applied_at.insert(id, index);
        self.run_ends.remove(&id.wrapping_sub(1));
        if !self.applied_at.contains_key(&id.wrapping_add(1)) {
            self.run_ends.insert(id);
        }
        if self.run_ends.len() > bound!(limits::APPLIED_ID_RANGES_MAX) {
            self.run_ends.pop_first();
            let lowest = self.applied_at.keys().next().expect("an id was inserted");
            self.expired = *lowest..*self.run_ends.first().expect("the limit is positive");
        }
    }
}

impl ResendModel {
    /// Replaces the data of a newly committed entry by the command that takes effect, if any.
    pub fn resolve(
        &mut self,
        entry: &mut Entry,
        roster: &Roster,
        counters: &mut Counters,
    ) -> Verdict {
        if entry.kind == EntryKind::ConfChange {
            self.record_removal(entry, roster, counters);
            return Ok(());
        }
        let Ok((command, Some(session))) = decode_command(&entry.data) else {
            return Ok(());
        };
        let (index, proposer) = (entry.id.index, MemberId::new(command.proposer));
        let reason = match self.removed_at.contains_key(&proposer) {
            true => Some("resend: write of a removed member skipped"),
            false => self.record_command(index, (proposer, session, command.request_id)),
        };
        counters.hit(reason.unwrap_or("resend: write with an envelope applied"));
        entry.data = match reason {
            Some(_) => Bytes::new(),
            None => command.encode_to_vec().into(),
        };
        match self.old_members.iter().find(|id| !roster.has_left(**id)) {
            Some(old) => {
                let message = format!("entry {index} has an envelope, which {old:x?} cannot read");
                Err(Violation::new(OLD_MEMBERS_READ_THE_LOG, message))
            }
            None => Ok(()),
        }
    }

    /// Records a command. Returns the reason, as a counter, if it must be skipped.
    fn record_command(
        &mut self,
        index: LogIndex,
        command: (MemberId, LogIndex, u64),
    ) -> Option<&'static str> {
        self.commands.insert(index, command);
        let (proposer, session, id) = command;
        let latest = self.sessions.entry(proposer).or_default();
        if session < latest.session {
            return Some("resend: write of an earlier run skipped");
        }
        if session > latest.session {
            *latest = SessionModel {
                session,
                ..SessionModel::default()
            };
        }
        if let Some(first) = latest.applied_at.get(&id) {
            self.duplicates.insert(index, *first);
            return Some("resend: duplicate skipped");
        }
        if latest.expired.contains(&id) {
            return Some("resend: write in the oldest gap skipped");
        }
        latest.insert(id, index);
        None
    }

    /// Records a valid removal. The roster contains the previous change, because a leader appends a
    /// change only after it has applied that one.
    fn record_removal(&mut self, entry: &Entry, roster: &Roster, counters: &mut Counters) {
        let Ok(change) = ConfChangeCommand::decode(entry.data.clone()) else {
            return;
        };
        let (id, cluster) = (MemberId::new(change.member_id), roster.cluster());
        let keeps_voter = cluster.members().any(|one| one.id != id && !one.learner);
        if change.kind() != Kind::Remove || !keeps_voter || cluster.get(id).is_none() {
            return;
        }
        // A new leader can append a removal before it has left a joint configuration.
        if cluster.conf_state().is_joint() {
            return counters.hit("resend: removal in a joint configuration rejected");
        }
        self.removed_at.entry(id).or_insert(entry.id.index);
    }

    /// Drops the entries after `last`, which were lost with their members.
    pub fn truncate(&mut self, last: LogIndex) {
        self.removed_at.retain(|_, index| *index <= last);
        self.sessions.clear();
        self.duplicates.clear();
        for (index, command) in std::mem::take(&mut self.commands).range(..=last) {
            self.record_command(*index, *command);
        }
    }

    /// Records that a member has loaded the state after `index` from its store or a snapshot.
    pub fn on_loaded(&mut self, member: MemberId, index: LogIndex, counter: &'static str) {
        self.loaded.insert(member, (index, counter));
    }

    /// Counts the duplicates among applied entries that only the loaded ids identify.
    pub fn on_applied(&self, member: MemberId, applied: Range<LogIndex>, counters: &mut Counters) {
        if let Some((loaded, counter)) = self.loaded.get(&member) {
            for (duplicate, first) in self.duplicates.range(applied) {
                counters.add(counter, u64::from(first <= loaded && loaded < duplicate));
            }
        }
    }
}
