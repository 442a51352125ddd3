//! Relates the responses on a stream to the watches that the watcher has requested.

use fated_proto::etcdserverpb as rpc;

use super::{SimWatch, WatchClient};

/// Time without a response that a stream needs before its progress request is checked.
const QUIET_NANOS_MIN: u64 = 300_000_000;

impl WatchClient {
    /// Records a progress request. Members ignore it while a watch has not begun or catches up.
    pub(super) fn on_progress_request(&mut self, now: u64) {
        let has_begun = |watch: &SimWatch| watch.request.start_revision <= watch.seen;
        if !self.watches.is_empty()
            && self.last_arrival + QUIET_NANOS_MIN < now
            && self.last_arrival < self.idle_at
            && self.watches.values().all(has_begun)
            && self.pending_creates.len() + self.pending_cancels.len() == 0
        {
            self.progress_due = Some(now);
        }
    }

    /// Returns a watch that was cancelled before the answered progress request, if the cancellation
    /// was not confirmed first.
    pub(super) fn unconfirmed_cancellation(
        &mut self,
        response: &rpc::WatchResponse,
    ) -> Option<i64> {
        if response.canceled {
            let before = self.cancels_before_progress.iter_mut();
            for cancels in before.chain([&mut self.pending_cancels]) {
                cancels.retain(|id| *id != response.watch_id);
            }
            return None;
        }
        let is_progress = response.watch_id == -1 && response.events.is_empty();
        if !is_progress || response.created {
            return None;
        }
        // One response may answer several requests, so it covers at least the oldest one.
        let before = self.cancels_before_progress.pop_front()?;
        before.into_iter().find(|id| self.watches.contains_key(id))
    }

    /// Returns the oldest unanswered watch if the response creates a later one.
    pub(super) fn skipped(&self, response: &rpc::WatchResponse) -> Option<SimWatch> {
        let pending_creates = self.pending_creates.front().filter(|watch| watch.id != 0)?;
        let is_next = response.watch_id == pending_creates.id || response.watch_id == -1;
        (response.created && !is_next).then(|| pending_creates.clone())
    }

    /// Updates the resume revisions of the watches. Returns the watch that the response belongs to.
    pub(super) fn record_response(
        &mut self,
        response: &rpc::WatchResponse,
        revision: i64,
    ) -> Option<SimWatch> {
        let id = response.watch_id;
        self.progress_due = None;
        if response.created {
            let mut watch = self.pending_creates.pop_front()?;
            watch.seen = revision;
            watch.next = match watch.request.start_revision {
                0 => revision + 1,
                start => start,
            };
            if response.compact_revision > 0 {
                self.next[watch.plan] = response.compact_revision;
            }
            if !response.canceled {
                self.watches.insert(id, watch.clone());
            }
            return Some(watch);
        }
        if response.canceled {
            let watch = self.watches.remove(&id)?;
            if response.compact_revision > 0 {
                self.next[watch.plan] = response.compact_revision;
            }
            return Some(watch);
        }
        let last = response.events.iter().filter_map(|event| event.kv.as_ref());
        let last = last.map(|kv| kv.mod_revision).max().unwrap_or(revision);
        let affected = self
            .watches
            .iter()
            .filter(|(watch_id, _)| id == -1 || **watch_id == id);
        for (_, watch) in affected {
            let next = &mut self.next[watch.plan];
            *next = (*next).max(last + 1);
        }
        let watch = self.watches.get_mut(&id)?;
        watch.seen = watch.seen.max(revision);
        if !response.events.is_empty() {
            watch.next = watch.next.max(last + i64::from(!response.fragment));
        }
        Some(watch.clone())
    }
}
