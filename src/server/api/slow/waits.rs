//! The kinds of waits of a call, and the time that one call has spent in each.

use std::{
    ops::{Index, IndexMut},
    time::Duration,
};

use fated_core::kernel::MemberId;

/// A kind of wait.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitKind {
    /// The write of the log on this member.
    LogWrite,
    /// The commit of an entry by other members.
    Quorum,
    /// A quorum or a read index, while there was no leader or the term changed.
    Election,
    /// The confirmation of a linearizable read.
    ReadIndex,
    /// Other calls that occupy the core, the API thread or the permits for large reads.
    Queue,
    /// Applying the entry, or the maintenance that the call requests.
    Apply,
    /// Reading records.
    Read,
    /// The client, which has not taken this response or earlier ones.
    Client,
    /// A processor, while the member had work.
    Processor,
}

impl WaitKind {
    /// All kinds, in the order of their declaration.
    pub const ALL: [Self; 9] = [
        Self::LogWrite,
        Self::Quorum,
        Self::Election,
        Self::ReadIndex,
        Self::Queue,
        Self::Apply,
        Self::Read,
        Self::Client,
        Self::Processor,
    ];

    /// Returns the name in logs, metrics and traces.
    pub fn name(self) -> &'static str {
        match self {
            Self::LogWrite => "log-write",
            Self::Quorum => "quorum",
            Self::Election => "election",
            Self::ReadIndex => "read-index",
            Self::Queue => "queue",
            Self::Apply => "apply",
            Self::Read => "read",
            Self::Client => "client",
            Self::Processor => "processor",
        }
    }

    /// Returns the remedy for an operator.
    pub fn advice(self) -> &'static str {
        match self {
            Self::LogWrite => {
                "The disk of this member was slow; move the log to a faster or less busy disk with \
                 --wal-dir."
            }
            Self::Quorum => {
                "Other members were slow to store the write; check the disk of the slowest member \
                 and the network to it."
            }
            Self::Election => {
                "The cluster had no leader; check that a majority of the members runs and is \
                 connected."
            }
            Self::ReadIndex => {
                "Other members were slow to confirm the read; check the network to the slowest \
                 member, or use serializable reads."
            }
            Self::Queue => {
                "Other calls kept this member busy; look for large calls at the same time, or \
                 spread the clients over the members."
            }
            Self::Apply => {
                "The change itself took long; split large transactions and deletions, and run \
                 maintenance at quiet times."
            }
            Self::Read => {
                "Reading the records took long; read large ranges in pages, or give the member \
                 more memory for its file cache."
            }
            Self::Client => {
                "The client took its responses slowly; check its load and its network, or send \
                 fewer calls at once on each connection."
            }
            Self::Processor => {
                "This member was not given a processor; raise its CPU limit, or move other work \
                 off the machine."
            }
        }
    }
}

/// The duration of a call, divided among the kinds of waits.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CallWaits {
    times: [Duration; WaitKind::ALL.len()],
    /// Member on which the wait for a quorum or a read index depended.
    pub(super) member: Option<MemberId>,
}

impl CallWaits {
    /// Returns the waits of a call that has spent all its time in one.
    pub(super) fn only(kind: WaitKind, time: Duration) -> Self {
        let mut waits = Self::default();
        waits[kind] = time;
        waits
    }

    /// Returns the kinds in which the call has spent time, with that time.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WaitKind, Duration)> {
        let all = WaitKind::ALL.into_iter().zip(self.times);
        all.filter(|(_, time)| !time.is_zero())
    }

    /// Returns the longest wait.
    pub(crate) fn cause(&self) -> WaitKind {
        let longest = self.iter().max_by_key(|(_, time)| *time);
        longest.map_or(WaitKind::Queue, |(kind, _)| kind)
    }

    /// Returns the hexadecimal id of the member that delayed the call, if another member did.
    pub(crate) fn slowest_member(&self) -> Option<String> {
        let is_remote = matches!(self.cause(), WaitKind::Quorum | WaitKind::ReadIndex);
        let member = self.member.filter(|_| is_remote)?;
        Some(format!("{:x}", member.get()))
    }

    /// Moves at most `time` from one kind to another.
    pub(super) fn transfer(&mut self, from: WaitKind, to: WaitKind, time: Duration) {
        let time = time.min(self[from]);
        self[from] -= time;
        self[to] += time;
    }
}

impl Index<WaitKind> for CallWaits {
    type Output = Duration;

    fn index(&self, kind: WaitKind) -> &Duration {
        &self.times[kind as usize]
    }
}

impl IndexMut<WaitKind> for CallWaits {
    fn index_mut(&mut self, kind: WaitKind) -> &mut Duration {
        &mut self.times[kind as usize]
    }
}
