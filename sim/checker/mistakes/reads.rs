//! Keeps the recent reads and changes, and finds reads that were outdated when they were used.
//!
//! Programs accept lost updates and stale reads on purpose, so the confidence is low.

use std::collections::VecDeque;

use super::access::{KeyAccess, covers};
use super::programs::Programs;
use super::{Confidence, SECOND, WarningKind, WarningList, push_bounded};
use crate::history::*;

/// Number of recent changes in which a missed one is searched.
const CHANGES_MAX: usize = 4096;
/// Number of recent reads that are compared with writes and watches.
const READS_MAX: usize = 256;
/// Longest time between a read and a write or watch that is based on it.
const USE_WINDOW: Time = 10 * SECOND;

/// Acknowledged write of one key.
#[derive(Clone, Debug)]
pub(super) struct KeyChange {
    pub id: u64,
    pub client: u64,
    pub key: Text,
    pub revision: i64,
    pub is_deletion: bool,
    time: Time,
}

/// Read of the latest revision.
#[derive(Debug)]
pub(super) struct RecentRead {
    pub id: u64,
    pub client: u64,
    pub revision: i64,
    pub time: Time,
    key: Text,
    range_end: Text,
    /// Whether a write of the key has followed.
    is_used: bool,
}

/// Recent reads and changes.
#[derive(Debug, Default)]
pub(super) struct ReadRules {
    changes: VecDeque<KeyChange>,
    reads: VecDeque<RecentRead>,
}

impl ReadRules {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut WarningList) {
        let (op, revision, time) = (access.op, access.revision, access.end());
        for put in &access.puts {
            self.on_put(access, &put.key, programs, found);
        }
        for (range, _) in access.reads.iter().filter(|(range, _)| range.revision == 0) {
            let mut missed = self.changes_in(&range.key, &range.range_end, revision);
            if range.serializable
                && let Some(change) = missed.find(|change| change.time < op.call)
            {
                let text = format!("a serializable read missed a change of {:?}", change.key);
                let (kind, ops) = (WarningKind::StaleRead, [change.id, op.id]);
                found.add(&change.key, kind.at(time, Confidence::Low, &ops, text));
            }
            drop(missed);
            let read = RecentRead {
                id: op.id,
                client: op.client,
                revision,
                time,
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                is_used: false,
            };
            push_bounded(&mut self.reads, read, READS_MAX);
        }
        for key in access.changed_keys() {
            let change = KeyChange {
                id: op.id,
                client: op.client,
                key: key.clone(),
                revision,
                is_deletion: access.puts.iter().all(|put| put.key != *key),
                time,
            };
            push_bounded(&mut self.changes, change, CHANGES_MAX);
        }
    }

    /// Pairs a put with the oldest unused read of its key, because threads may share a client.
    fn on_put(
        &mut self,
        put: &KeyAccess,
        key: &Text,
        programs: &Programs,
        found: &mut WarningList,
    ) {
        let op = put.op;
        let Some(read) = self.reads.iter_mut().find(|read| {
            (read.key == *key && read.range_end.is_empty() && !read.is_used)
                && op
                    .call
                    .checked_sub(read.time)
                    .is_some_and(|it| it < USE_WINDOW)
                && programs.is_same(read.client, op.client)
        }) else {
            return;
        };
        read.is_used = true;
        let (read_id, revision, single) = (read.id, read.revision, Text::default());
        let mut between = self.changes_in(key, &single, revision);
        if put.compares.is_empty()
            && let Some(lost) = between.find(|change| change.revision < put.revision)
        {
            let text = format!(
                "a put of {key:?} without a condition overwrote a change that followed the read"
            );
            let (kind, ops) = (WarningKind::LostUpdate, [read_id, lost.id, op.id]);
            found.add(key, kind.at(put.end(), Confidence::Low, &ops, text));
        }
    }

    /// Returns the changes of a range after a revision, newest first.
    pub fn changes_in<'a>(
        &'a self,
        start: &'a Text,
        end: &'a Text,
        after: i64,
    ) -> impl Iterator<Item = &'a KeyChange> {
        let all = self.changes.iter().rev();
        all.filter(move |change| change.revision > after && covers(start, end, &change.key))
    }

    /// Returns the reads of the whole range of a watch shortly before a time, newest first.
    pub fn reads_of<'a>(
        &'a self,
        watch: &'a WatchRequest,
        before: Time,
    ) -> impl Iterator<Item = &'a RecentRead> {
        self.reads.iter().rev().filter(move |read| {
            before
                .checked_sub(read.time)
                .is_some_and(|it| it < USE_WINDOW)
                && covers(&read.key, &read.range_end, &watch.key)
                && (read.range_end >= watch.range_end || read.range_end.bytes() == [0])
        })
    }
}
