//! Applies committed entries, and passes their results to the other actors.
//!
//! A step deletes about `SLICE_KEYS` keys, or reads or copies a corresponding size. If entries
//! remain, the applier pauses: it holds them and most later inputs, and continues in the next step.
//! The other actors keep working, so that a large deletion delays no heartbeat and no log write.
//!
//! Invariant: the applier is paused while the state machine has an unfinished entry. It then serves
//! no read, cuts no batch and runs no compaction. It does all three in a pause between two entries,
//! which lasts as long as clients send writes with large results.

use std::{collections::VecDeque, mem, time::Duration};

use fated_proto::mvccpb::{Event, event::EventType};

use super::Applier;
use crate::{
    apply::{AppliedEntry, Notice, Origin, envelope, read_limits::Callers},
    backend::Backend,
    bound,
    kernel::{CallId, Context, Fault, Instant, LogIndex, Response},
    mvcc::{bytes_per_key, key_weight},
    node::mail::{
        ApplierInput, ConsensusInput, FrontendInput, IntegrityInput, LeasesInput, Mail,
        MaintenanceInput, TokensInput, WatchesInput,
    },
    raft::Entry,
};

/// Number of keys that one slice deletes or lists, in one or two milliseconds. Kubernetes attaches
/// at most 1,000 keys to a lease. A long key counts as several; see `key_weight`.
const SLICE_KEYS: usize = 1024;
/// Time from the start of one slice to the next, which lets waiting events in.
const SLICE_INTERVAL: Duration = Duration::from_micros(100);
/// Number of entries whose keys are looked up together. A processor has about as many loads in
/// flight.
const PRELOAD_ENTRIES: usize = 32;

/// Work that waits for the next slice.
#[derive(Debug)]
pub(super) struct DeletionSlices {
    keys_max: usize,
    /// Time of the latest step that has applied entries, and their weight in deleted keys.
    deleted: (Instant, usize),
    /// Remaining entries, followed by the inputs since the pause. Empty unless paused.
    held: VecDeque<ApplierInput>,
    /// Last index of each list of entries in `held`, and the time since which it has waited.
    held_at: VecDeque<(LogIndex, Instant)>,
    /// Time of the next slice.
    pub resume_at: Instant,
    /// Time of the first slice of the unfinished entry.
    unfinished_since: Option<Instant>,
    /// Whether a delivery of the watches is paused.
    waits_for_watches: bool,
    /// Highest revision to which a compaction need not wait for the watches.
    compact_revision_max: i64,
}

impl DeletionSlices {
    pub fn new() -> Self {
        Self {
            keys_max: bound!("apply slice_keys", SLICE_KEYS),
            deleted: (Instant::ZERO, 0),
            held: VecDeque::new(),
            held_at: VecDeque::new(),
            resume_at: Instant::ZERO,
            unfinished_since: None,
            waits_for_watches: false,
            compact_revision_max: i64::MAX,
        }
    }

    /// Returns true if the pause applies to the input. Two exceptions carry the present state of
    /// raft, and read neither keys nor leases. Reads wait in `WaitingReads`, which drops ended
    /// ones.
    fn holds(&self, input: &ApplierInput) -> bool {
        use ApplierInput::{CallEnded, Read, Reconfigure, Status};
        !self.held.is_empty()
            && !matches!(
                input,
                Status { .. } | Reconfigure(_) | Read { .. } | CallEnded { .. }
            )
    }

    fn is_used_up(&self, now: Instant) -> bool {
        self.waits_for_watches || (self.deleted.0 == now && self.deleted.1 >= self.keys_max)
    }

    /// Counts a slice that has compared, read or copied stored data with the weight `stored_keys`.
    fn count(&mut self, applied: &AppliedEntry, stored_keys: usize, now: Instant) {
        let result_bytes = applied.result.as_ref().map_or(0, Response::payload_bytes);
        let events = applied.revisions.iter().flat_map(|(_, events)| events);
        let deleted = events.filter(|it| it.r#type() == EventType::Delete);
        let count: usize = deleted
            .flat_map(|it| &it.kv)
            .map(|kv| key_weight(&kv.key))
            .sum();
        let earlier = if self.deleted.0 == now {
            self.deleted.1
        } else {
            0
        };
        let weight = stored_keys.max(count + result_bytes / bytes_per_key());
        self.deleted = (now, earlier + weight);
    }
}

impl<B: Backend> Applier<B> {
    pub(super) fn on_apply(
        &mut self,
        entries: Vec<Entry>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        self.record_committed(&entries);
        if self.install.is_some() {
            self.deferred_entries.extend(entries);
            return Ok(());
        }
        self.apply_all(entries, cx)
    }

    /// Returns true if the input must wait for the held ones. The result of a read worker passes
    /// between two entries, because each part of a range would otherwise wait for all held entries.
    /// Workers complete in any order with other disk operations, so no held input must precede it.
    pub(super) fn must_hold(&self, input: &ApplierInput) -> bool {
        if let ApplierInput::Done { ticket, .. } = input
            && self.reads.contains(*ticket)
            && !self.machine.has_unfinished_entry()
        {
            return false;
        }
        self.slices.holds(input)
    }

    /// Keeps an input until the earlier ones are handled.
    pub(super) fn hold(&mut self, input: ApplierInput, now: Instant) {
        if let ApplierInput::Apply(entries) = &input {
            self.record_committed(entries);
            let known = self.slices.held_at.back().map(|(index, _)| *index);
            if let Some(last) = entries.last().filter(|last| Some(last.id.index) > known) {
                self.slices.held_at.push_back((last.id.index, now));
            }
        }
        self.slices.held.push_back(input);
    }

    fn record_committed(&mut self, entries: &[Entry]) {
        // Held entries pass here more than once.
        if let Some(last) = entries.last().filter(|last| last.id.index > self.committed) {
            self.committed = last.id.index;
            self.unapplied_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        }
    }

    /// Sets whether entries wait, so that their events do not collect before the watches.
    pub(in crate::node) fn wait_for_watches(&mut self, waits: bool, compact_revision_max: i64) {
        self.slices.waits_for_watches = waits;
        self.slices.compact_revision_max = compact_revision_max;
    }

    /// Returns true if the entry may be applied in this step. A compaction waits for the delivery
    /// of the events up to its revision, because it removes their previous values. One to a future
    /// revision fails, and does not wait.
    fn may_apply(&self, entry: &Entry, now: Instant) -> bool {
        let (limit, current) = (
            self.slices.compact_revision_max,
            self.machine.store().revision(),
        );
        let removes_previous = limit < current
            && envelope::compact_revision(&entry.data)
                .is_some_and(|it| limit < it && it <= current);
        !removes_previous && !self.slices.is_used_up(now)
    }

    /// Returns true if further entries have to wait for an installation or a deletion.
    pub(super) fn holds_entries(&self) -> bool {
        self.install.is_some() || self.is_paused()
    }

    /// Returns the number of committed entries that are not applied yet.
    pub(in crate::node) fn apply_gap(&self) -> u64 {
        self.machine.applied_index().distance_to(self.committed)
    }

    /// Returns true if committed entries wait for the next slice.
    pub(in crate::node) fn is_paused(&self) -> bool {
        !self.slices.held.is_empty()
    }

    /// Returns the time since which one entry has delayed all reads and lease renewals.
    pub(in crate::node) fn unfinished_since(&self) -> Option<Instant> {
        self.slices.unfinished_since
    }

    /// Returns the time since which the oldest held entry has delayed lease renewals.
    pub(in crate::node) fn held_since(&self) -> Option<Instant> {
        self.slices.held_at.front().map(|(_, at)| *at)
    }

    /// Runs the next slice, and then handles the held inputs unless that has paused again.
    pub(in crate::node) fn resume(&mut self, cx: &mut Context<'_, Mail>) {
        self.slices.deleted.1 = 0;
        if !self.is_paused() {
            return;
        }
        let mut held = mem::take(&mut self.slices.held);
        while !self.is_paused()
            && let Some(input) = held.pop_front()
        {
            self.on_input(input, cx);
        }
        if let Some(entries) = self.slices.held.pop_front() {
            held.push_front(entries);
            self.slices.held = held;
        }
        if !self.has_failed && !self.machine.has_unfinished_entry() {
            // A range that has ended during the pause may have freed the budget.
            self.continue_ranges(cx);
        }
    }

    pub(super) fn apply_all(
        &mut self,
        entries: Vec<Entry>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let mut revisions = Vec::new();
        let (mut applied_bytes, term, auth) = (0, self.term, self.auth_state());
        let mut hashes = Vec::with_capacity(entries.len());
        let mut callers = Callers::new(Some(Origin {
            proposer: self.member,
            request: self.first_request,
        }));
        let mut entries = VecDeque::from(entries);
        while let Some(entry) = entries.front().filter(|it| self.may_apply(it, cx.now)) {
            if hashes.len().is_multiple_of(PRELOAD_ENTRIES) && entries.len() > 2 {
                self.preload_keys(&entries);
            }
            self.apply_slice(entry, &mut callers, &mut revisions, cx)?;
            if self.machine.has_unfinished_entry() {
                self.slices.unfinished_since.get_or_insert(cx.now);
                break;
            }
            if self.slices.unfinished_since.take().is_some() {
                // Otherwise a series of long entries would leave no step for the timers.
                self.slices.deleted = (cx.now, self.slices.keys_max);
            }
            hashes.push(self.machine.state_hash());
            applied_bytes += entry.data.len() as u64;
            self.unapplied_bytes -= entry.data.len();
            self.open_entry_bytes += entry.data.len();
            entries.pop_front();
            self.commit_checkpoint(cx);
        }
        if !entries.is_empty() {
            self.hold(ApplierInput::Apply(entries.into()), cx.now);
            self.slices.resume_at = cx.now.after(SLICE_INTERVAL);
        }
        if self.term != term {
            // Follows the results, so that the applied proposals are not resent.
            cx.send(Mail::Frontend(FrontendInput::Term(self.term)));
        }
        if self.auth_state() != auth {
            // The commit index in the log may be behind the change. After a restart without a
            // quorum, local reads would then be authorized by the earlier users.
            self.commit_at = Some(cx.now);
        }
        let index = self.machine.applied_index();
        let held_at = &mut self.slices.held_at;
        held_at.drain(..held_at.partition_point(|(last, _)| *last <= index));
        self.log_bytes.applied(index, applied_bytes);
        if !revisions.is_empty() {
            cx.send(Mail::Watches(WatchesInput::Revisions(revisions)));
        }
        cx.send(Mail::Integrity(IntegrityInput::Applied { index, hashes }));
        cx.send(Mail::Consensus(ConsensusInput::Applied { index }));
        if !self.machine.has_unfinished_entry() {
            self.run_ready_reads(cx)?;
            self.commit_or_schedule_batch(cx);
        }
        Ok(())
    }

    /// Returns whether authentication is enabled, and the revision of users and roles.
    fn auth_state(&self) -> (bool, u64) {
        let auth = self.machine.auth();
        (auth.is_enabled(), auth.revision())
    }

    /// Looks up the keys of the next entries together, so that their waits for memory overlap.
    fn preload_keys(&self, entries: &VecDeque<Entry>) {
        let next = entries.iter().take(PRELOAD_ENTRIES);
        let found = next.filter_map(|entry| envelope::first_key(&entry.data));
        let mut keys = Vec::with_capacity(PRELOAD_ENTRIES);
        // No budget counts this work, which a long key would multiply.
        keys.extend(found.filter(|key| key_weight(key) == 1));
        self.machine.store().preload(&keys);
    }

    /// Applies an entry or its next slice, and appends the revisions that are complete in it.
    fn apply_slice(
        &mut self,
        entry: &Entry,
        callers: &mut Callers,
        revisions: &mut Vec<(i64, Vec<Event>)>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let (machine, keys_max) = (&mut self.machine, self.slices.keys_max);
        let leases = machine.lessor().len();
        let read_before = machine.view().read_bytes();
        let (_, written_before) = machine.view().open_size();
        let mut applied = machine.apply_for(entry, cx.now, callers, keys_max)?;
        let read = machine.view().read_bytes().wrapping_sub(read_before);
        // `APPLY_BYTES_MAX` limits the data that entries contain themselves.
        let (_, written) = machine.view().open_size();
        let copied = written.saturating_sub(written_before + entry.data.len());
        (self.metrics).on_applied(&applied, leases, machine.lessor().len());
        let hashed = mem::take(&mut machine.hashed_bytes);
        let stored_keys = (machine.txn_keys()).max((read + copied + hashed) / bytes_per_key());
        self.slices.count(&applied, stored_keys, cx.now);
        machine.drop_divided_events(&mut applied.revisions);
        if entry.id.term != self.term && !machine.has_unfinished_entry() {
            self.term = entry.id.term;
            cx.send(Mail::Leases(LeasesInput::Term(self.term)));
            cx.send(Mail::Maintenance(MaintenanceInput::Term(self.term)));
        }
        self.distribute(applied, revisions, cx);
        Ok(())
    }

    /// Retries the waiting keep-alives if entries have changed leases. Called when the mailbox is
    /// empty, because a retry after each entry would cost entries times keep-alives in one step.
    pub(in crate::node) fn flush_keep_alives(&mut self, cx: &mut Context<'_, Mail>) {
        let is_incomplete = self.has_failed || self.machine.has_unfinished_entry();
        if !is_incomplete && mem::take(&mut self.has_lease_changes) {
            self.retry_expired_keep_alives(cx);
        }
    }

    /// Drops the keep-alives that wait for a revoke although their calls have ended. No limit
    /// counts them, and a CORRUPT alarm rejects all revokes for as long as it is raised.
    pub(in crate::node) fn drop_ended_keep_alives(&mut self, is_waiting: impl Fn(CallId) -> bool) {
        let lessor = self.machine.lessor();
        self.expired_keep_alives
            .retain(|(call, lease)| is_waiting(*call) || !lessor.is_revoking(lease.id));
    }

    fn distribute(
        &mut self,
        applied: AppliedEntry,
        revisions: &mut Vec<(i64, Vec<Event>)>,
        cx: &mut Context<'_, Mail>,
    ) {
        revisions.extend(applied.revisions);
        if let Some(change) = applied.conf_change {
            cx.send(Mail::Consensus(ConsensusInput::ConfChange(change)));
        }
        for notice in applied.notices {
            match notice {
                Notice::Compacted { revision, physical } => {
                    if physical {
                        self.removals.physical = Some(revision);
                    }
                    self.compaction_at = Some(cx.now);
                    cx.send(Mail::Watches(WatchesInput::Compacted));
                }
                Notice::Leases => self.has_lease_changes = true,
                Notice::Members => self.send_member_set(cx),
                Notice::RemovalsAcknowledged { up_to } => {
                    self.send_member_set(cx);
                    cx.send(Mail::Frontend(FrontendInput::RemovalsAcknowledged {
                        up_to,
                    }));
                }
                Notice::Alarms => {}
                Notice::TokensUsed(tokens) => cx.send(Mail::Tokens(TokensInput::Used(tokens))),
            }
        }
        if let Some(origin) = applied.origin
            && origin.proposer == self.member
        {
            cx.send(Mail::Frontend(FrontendInput::Applied {
                request: origin.request,
                index: applied.id.index,
                result: applied.result,
            }));
        }
    }
}
