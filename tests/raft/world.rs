//! A simulated cluster for the Raft core: members with a modelled disk and state machine, and a
//! network that keeps every message until the test delivers, drops or duplicates it.
//!
//! The disk is asynchronous: each output becomes a write job, and `persist` completes the oldest
//! one. A crash loses all incomplete jobs and everything in memory.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use fated_core::{
    kernel::{Digest, Entropy, EntryId, LogIndex, MemberId, ReadId, Term},
    raft::{
        Body, ConfChange, ConfState, Config, Entry, EntryKind, HardState, Message, Output, Raft,
        ReadState, RecoveredState, SnapshotMeta,
    },
};

/// Marks a configuration change in a format that only the application knows.
pub const APPLICATION_FORMAT: u8 = 0xee;

/// Model of the state machine, which is also the content of snapshots.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct AppliedState {
    pub id: EntryId,
    pub digest: u64,
    pub conf: ConfState,
}

/// Durable state of a member.
#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub hard_state: HardState,
    pub first: EntryId,
    pub entries: Vec<Entry>,
    pub state: AppliedState,
}

impl Disk {
    /// Returns the id of the entry at an index, or `None` if the disk does not contain it.
    pub fn id_at(&self, index: LogIndex) -> Option<EntryId> {
        if index == self.first.index {
            return Some(self.first);
        }
        let slot = self.first.index.next().get();
        let slot = usize::try_from(index.get().checked_sub(slot)?).expect("small");
        self.entries.get(slot).map(|entry| entry.id)
    }

    fn write(&mut self, job: &WriteJob) {
        if let Some(state) = &job.install {
            self.first = state.id;
            self.entries.clear();
            self.state = state.clone();
        }
        if let Some(entry) = job.append.first() {
            let keep = self.first.index.distance_to(entry.id.index.prev());
            let keep = usize::try_from(keep).expect("small");
            assert!(
                keep <= self.entries.len(),
                "a write leaves a gap in the log"
            );
            self.entries.truncate(keep);
            self.entries.extend_from_slice(&job.append);
        }
        if let Some(hard_state) = job.hard_state {
            assert!(
                hard_state.term >= self.hard_state.term,
                "a term goes back on disk"
            );
            self.hard_state = hard_state;
        }
    }
}

/// An output that is being written to disk.
#[derive(Clone, Debug)]
pub struct WriteJob {
    pub append: Vec<Entry>,
    pub hard_state: Option<HardState>,
    pub install: Option<AppliedState>,
    pub then: Vec<Message>,
}

/// A member, running or crashed.
pub struct Member {
    pub config: Config,
    /// `None` while crashed.
    pub raft: Option<Raft>,
    pub boots: u64,
    pub disk: Disk,
    pub jobs: VecDeque<WriteJob>,
    pub to_apply: VecDeque<Entry>,
    pub state: AppliedState,
    pub reads: Vec<ReadState>,
    staged: Option<AppliedState>,
    /// Commit index at the last output. Entries up to it must not be written again.
    reported_commit: Option<LogIndex>,
}

/// A snapshot in transit from a leader to a member.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub from: MemberId,
    pub to: MemberId,
    pub term: Term,
    pub state: AppliedState,
}

/// An applied entry, for the observer.
pub struct AppliedEntry {
    pub member: MemberId,
    pub entry: Entry,
    pub state: AppliedState,
}

/// The simulated cluster.
#[derive(Default)]
pub struct SimCluster {
    pub members: BTreeMap<MemberId, Member>,
    pub network: Vec<Message>,
    pub snapshots: Vec<Snapshot>,
    /// Entries applied since the last check by the observer.
    pub applied: Vec<AppliedEntry>,
    /// Messages sent since the last check by the observer.
    pub left: Vec<Message>,
    /// Entries passed to a member's disk since the last check by the observer.
    pub written: Vec<(MemberId, Vec<Entry>, Option<LogIndex>)>,
    /// Entries that became durable since the last check by the observer.
    pub persisted: Vec<Vec<Entry>>,
    seed: u64,
}

/// Applies an entry to a state. Returns the configuration change that it contains, or `None`.
fn advance(state: &mut AppliedState, entry: &Entry) -> Option<ConfChange> {
    assert!(
        entry.id.index == state.id.index.next(),
        "applied out of order: {:?} after {:?}",
        entry.id,
        state.id
    );
    let mut digest = Digest::resume(state.digest);
    digest.number(entry.id.term.get());
    digest.number(entry.kind as u64);
    digest.bytes(&entry.data);
    state.digest = digest.value();
    state.id = entry.id;
    match entry.kind {
        EntryKind::Normal | EntryKind::Auth => None,
        // The application may use its own format for changes. Here it is a prefix byte.
        EntryKind::ConfChange => {
            let wrapped = entry.data.first() == Some(&APPLICATION_FORMAT);
            ConfChange::decode(&entry.data[usize::from(wrapped)..])
        }
    }
}

impl SimCluster {
    /// Creates an empty cluster. The seed determines the election timeouts.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }

    /// Adds a member with this disk and starts it.
    pub fn add(&mut self, config: Config, disk: Disk) {
        let id = config.id;
        let member = Member {
            config,
            raft: None,
            boots: 0,
            state: AppliedState::default(),
            disk,
            jobs: VecDeque::new(),
            to_apply: VecDeque::new(),
            reads: Vec::new(),
            staged: None,
            reported_commit: None,
        };
        assert!(self.members.insert(id, member).is_none(), "added twice");
        self.restart(id);
    }

    /// Crashes a member. Only its disk remains.
    pub fn crash(&mut self, id: MemberId) {
        let member = self.member_mut(id);
        member.raft = None;
        member.jobs.clear();
        member.to_apply.clear();
        member.reads.clear();
        member.staged = None;
        member.reported_commit = None;
    }

    /// Restarts a crashed member from its disk.
    pub fn restart(&mut self, id: MemberId) {
        let seed = self.seed;
        let member = self.member_mut(id);
        assert!(member.raft.is_none(), "only a crashed member restarts");
        member.boots += 1;
        let entropy = Entropy::from_seed(seed ^ (id.get() << 32) ^ member.boots);
        member.state = member.disk.state.clone();
        let recovered = RecoveredState {
            hard_state: member.disk.hard_state,
            first: member.disk.first,
            entries: member.disk.entries.clone(),
            applied: member.state.id.index,
            conf_state: member.state.conf.clone(),
        };
        member.raft = Some(Raft::new(member.config.clone(), recovered, entropy));
    }

    /// Takes the output of a member: sends its messages and queues its writes and the entries to
    /// apply. Returns the output for printing.
    pub fn process(&mut self, id: MemberId) -> Output {
        let member = self.members.get_mut(&id).expect("a known member");
        let Some(raft) = &mut member.raft else {
            return Output::default();
        };
        let had_output = raft.has_output();
        let before = member.reported_commit;
        let raft = member.raft.as_mut().expect("running");
        let output = raft.take_output();
        assert!(had_output || output.is_empty(), "output without has_output");
        member.reported_commit = Some(raft.committed());
        let mut install = None;
        if let Some(meta) = &output.install {
            let staged = member.staged.take().expect("a snapshot was staged");
            assert!(staged.id == meta.id && staged.conf == meta.conf_state);
            member.to_apply.clear();
            member.state = staged.clone();
            install = Some(staged);
        }
        member.to_apply.extend(output.apply.iter().cloned());
        member.jobs.push_back(WriteJob {
            append: output.append.clone(),
            hard_state: output.hard_state,
            install,
            then: output.after_append.clone(),
        });
        member.reads.extend(output.read_states.iter().copied());
        if !output.append.is_empty() {
            self.written.push((id, output.append.clone(), before));
        }
        let term = raft.term();
        self.release_empty_jobs(id);
        for &to in &output.snapshot_wanted {
            let state = self.members[&id].state.clone();
            self.snapshots.push(Snapshot {
                from: id,
                to,
                term,
                state,
            });
        }
        self.send_messages(output.messages.clone());
        output
    }

    /// Completes the oldest write. Returns false if there is none.
    pub fn persist(&mut self, id: MemberId) -> bool {
        let member = self.member_mut(id);
        let Some(job) = member.jobs.pop_front() else {
            return false;
        };
        member.disk.write(&job);
        let raft = member.raft.as_mut().expect("a crashed member has no jobs");
        if let Some(entry) = job.append.last() {
            raft.on_durable(entry.id);
        }
        self.persisted.push(job.append);
        self.send_messages(job.then);
        self.release_empty_jobs(id);
        true
    }

    /// Applies up to `count` entries.
    pub fn apply(&mut self, id: MemberId, count: usize) -> usize {
        let mut done = 0;
        while done < count {
            let member = self.members.get_mut(&id).expect("a known member");
            // A node installs a snapshot and processes the resulting output in one step, so no
            // earlier entry may be applied to the configuration of the snapshot.
            if member.staged.is_some() {
                break;
            }
            let Some(entry) = member.to_apply.pop_front() else {
                break;
            };
            let raft = member.raft.as_mut().expect("running");
            let change = advance(&mut member.state, &entry);
            if let Some(change) = change {
                member.state.conf = raft.apply_conf_change(&change);
            }
            raft.on_applied(entry.id.index);
            let state = member.state.clone();
            self.applied.push(AppliedEntry {
                member: id,
                entry,
                state,
            });
            done += 1;
        }
        done
    }

    /// Makes the applied state durable, as a backend commit does.
    pub fn checkpoint(&mut self, id: MemberId) {
        let member = self.member_mut(id);
        // An installed snapshot becomes durable in the backend only after its marker is in the log.
        let installing = member.jobs.iter().any(|job| job.install.is_some());
        if member.raft.is_some() && !installing {
            member.disk.state = member.state.clone();
        }
    }

    /// Compacts the log up to `upto`, as far as the durable state allows. Returns the compacted
    /// index.
    pub fn compact(&mut self, id: MemberId, upto: LogIndex) -> LogIndex {
        let member = self.member_mut(id);
        let upto = upto.min(member.disk.state.id.index);
        let Some(raft) = &mut member.raft else {
            return upto;
        };
        let upto = upto.min(raft.applied());
        raft.compact(upto);
        if let Some(first) = member.disk.id_at(upto)
            && upto > member.disk.first.index
        {
            let dropped = member.disk.first.index.distance_to(upto);
            let dropped = usize::try_from(dropped).expect("small");
            member.disk.entries.drain(..dropped);
            member.disk.first = first;
        }
        upto
    }

    /// Delivers the message at index `slot`.
    pub fn deliver(&mut self, slot: usize) -> Message {
        let message = self.network.remove(slot);
        if let Some(member) = self.members.get_mut(&message.to)
            && let Some(raft) = &mut member.raft
        {
            raft.step(message.clone());
        }
        message
    }

    /// Delivers the snapshot at index `slot` and stages it at the receiver. Returns true if it is
    /// installed.
    pub fn deliver_snapshot(&mut self, slot: usize) -> (Snapshot, bool) {
        let snapshot = self.snapshots.remove(slot);
        let mut accepted = false;
        if let Some(member) = self.members.get_mut(&snapshot.to)
            && let Some(raft) = &mut member.raft
        {
            let meta = SnapshotMeta {
                id: snapshot.state.id,
                conf_state: snapshot.state.conf.clone(),
            };
            accepted = raft.restore(meta, snapshot.from, snapshot.term);
            if accepted {
                member.staged = Some(snapshot.state.clone());
            }
        }
        (snapshot, accepted)
    }

    /// Returns a member, which must exist.
    pub fn member(&self, id: MemberId) -> &Member {
        &self.members[&id]
    }

    /// Returns a member, which must exist.
    pub fn member_mut(&mut self, id: MemberId) -> &mut Member {
        self.members.get_mut(&id).expect("a known member")
    }

    /// Returns the Raft core of a running member.
    pub fn raft(&mut self, id: MemberId) -> &mut Raft {
        let member = self.member_mut(id);
        member.raft.as_mut().expect("the member runs")
    }

    /// Calls `action` with the Raft core of a member if it is running.
    pub fn raft_if_running(&mut self, id: MemberId, action: impl FnOnce(&mut Raft)) {
        if let Some(raft) = &mut self.member_mut(id).raft {
            action(raft);
        }
    }

    /// Returns the ids of all members, running or not.
    pub fn ids(&self) -> Vec<MemberId> {
        self.members.keys().copied().collect()
    }

    /// Requests a read index with this id. Returns false if the request is rejected.
    pub fn read(&mut self, id: MemberId, read: ReadId) -> bool {
        self.raft(id).read_index(read).is_ok()
    }

    /// Proposes a text.
    pub fn propose(
        &mut self,
        id: MemberId,
        text: &str,
    ) -> Result<(), fated_core::raft::ProposeError> {
        self.raft(id)
            .propose(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// Completes jobs without writes as soon as no write is queued before them, as the real log
    /// does.
    fn release_empty_jobs(&mut self, id: MemberId) {
        let member = self.member_mut(id);
        let mut then = Vec::new();
        while let Some(job) = member.jobs.front() {
            if !job.append.is_empty() || job.hard_state.is_some() || job.install.is_some() {
                break;
            }
            then.extend(member.jobs.pop_front().expect("just seen").then);
        }
        self.send_messages(then);
    }

    fn send_messages(&mut self, messages: Vec<Message>) {
        for message in messages {
            let copy = reencoded(&message);
            self.left.push(copy.clone());
            self.network.push(copy);
        }
    }
}

/// Copies a message as if it had been encoded, so that members share no buffers.
fn reencoded(message: &Message) -> Message {
    let mut copy = message.clone();
    if let Body::Append { entries, .. } = &mut copy.body {
        for entry in entries {
            entry.data = Bytes::copy_from_slice(&entry.data);
        }
    }
    copy
}
