//! Decides when the file of the store is defragmented automatically.
//!
//! A file is too large if it exceeds the size of its records in full pages by more than a quarter.
//! This includes free pages and the unused space in other pages. After a defragmentation, the next
//! one waits until clients have written as many bytes as the last one did. It starts earlier if it
//! would halve the file, or after `rest_unpaid`. Defragmentation therefore stays a share of the
//! write load.
//!
//! While a download, a transfer or a backup pins a snapshot, commits cannot reuse the pages that
//! they free, and the quota does not limit the growth of the file. A defragmentation ends it,
//! because the snapshot pins only the old file. A large file that is mostly free therefore does not
//! wait for the pause after the previous defragmentation.
//!
//! The quota counts whole pages, and scattered removals leave them partly filled. During the
//! NOSPACE alarm, no writes repack them. A compaction then requires one defragmentation, whatever
//! the waste is: `packed_bytes` is too rough an estimate to show the 5 % that clear the alarm.
//!
//! Invariant: this module reads no clock. Callers pass the current time.

use std::time::Duration;

use crate::{
    kernel::{BackendSize, Instant},
    node::DefragmentRules,
};

/// Divisor for the tolerated waste, as a share of the packed size.
const WASTE_SHARE: u64 = 4;
/// Pause after a defragmentation, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
/// Factor for the usual pause if the file system had no space for the copy.
const FULL_DISK_PAUSE_FACTOR: u32 = 10;
/// Bytes of free pages that end the pause after a defragmentation, if they also exceed the packed
/// size. An eighth of the smallest recommended disk.
const URGENT_FREE_BYTES_MIN: u64 = 128 << 20;

/// Wasted space of the file, and the schedule of automatic defragmentations.
#[derive(Debug)]
pub struct DefragmentSchedule {
    rules: DefragmentRules,
    /// Time of the next automatic defragmentation.
    due: Option<Instant>,
    /// End of the pause after the last defragmentation.
    not_before: Instant,
    /// End of the pause after a copy that did not fit. It also delays an urgent defragmentation.
    retry_at: Instant,
    /// Number of bytes that clients must write before the next defragmentation.
    write_debt_bytes: u64,
    /// Time from which `write_debt_bytes` no longer delays a defragmentation.
    debt_expires_at: Instant,
    /// Whether the NOSPACE alarm requires a defragmentation, which is then urgent.
    is_required: bool,
}

impl DefragmentSchedule {
    /// Creates a schedule without a planned defragmentation.
    pub fn new(rules: DefragmentRules) -> Self {
        Self {
            rules,
            due: None,
            not_before: Instant::ZERO,
            retry_at: Instant::ZERO,
            write_debt_bytes: 0,
            debt_expires_at: Instant::ZERO,
            is_required: false,
        }
    }

    /// Returns the configured rules.
    pub fn rules(&self) -> &DefragmentRules {
        &self.rules
    }

    /// Counts bytes that clients have written.
    pub fn on_written(&mut self, put_bytes: usize) {
        self.write_debt_bytes = self.write_debt_bytes.saturating_sub(put_bytes as u64);
    }

    /// Sets whether the NOSPACE alarm requires a defragmentation. Takes effect with `update`.
    pub(super) fn set_required(&mut self, is_required: bool) {
        self.is_required = is_required && self.rules.free_bytes_min.is_some();
    }

    /// Returns true if a file of this size needs a defragmentation.
    pub fn is_too_large(&self, size: BackendSize) -> bool {
        let wasted = size.file_bytes.saturating_sub(size.packed_bytes);
        self.rules.free_bytes_min.is_some_and(|min| wasted >= min)
            && wasted > size.packed_bytes / WASTE_SHARE
    }

    /// Updates the schedule for the current size of the file.
    pub fn update(&mut self, size: BackendSize, now: Instant) {
        if !self.is_required && !self.is_too_large(size) {
            self.due = None;
            return;
        }
        let free = size.file_bytes.saturating_sub(size.used_bytes);
        let is_urgent = self.is_required || free >= size.packed_bytes.max(URGENT_FREE_BYTES_MIN);
        let paused_until = match is_urgent {
            true => self.retry_at,
            false => self.not_before,
        };
        let earliest = now.after(self.rules.settle).max(paused_until);
        let at = self.due.unwrap_or(earliest);
        let debt_cleared = self.write_debt_bytes == 0 || size.file_bytes / 2 >= size.packed_bytes;
        self.due = Some(if debt_cleared || self.is_required {
            at.min(earliest)
        } else {
            at.max(self.debt_expires_at)
        });
    }

    /// Returns the time of the next automatic defragmentation, if one is planned.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Clears the schedule, because a requested or automatic defragmentation starts or ends.
    pub fn clear(&mut self) {
        self.due = None;
    }

    /// Plans the next defragmentation after one that took `took` and left a file of this size.
    pub fn on_defragmented(&mut self, duration: Duration, size: BackendSize, now: Instant) {
        let rest = duration.saturating_mul(PAUSE_FACTOR).max(self.rules.rest);
        self.not_before = now.after(rest);
        self.retry_at = Instant::ZERO;
        self.write_debt_bytes = size.packed_bytes;
        self.debt_expires_at = now.after(self.rules.rest_unpaid);
        self.due = None;
        self.update(size, now);
    }

    /// Delays the next defragmentation, because there was not enough space for the copy.
    pub fn on_disk_full(&mut self, now: Instant) {
        self.not_before = now.after(self.rules.rest.saturating_mul(FULL_DISK_PAUSE_FACTOR));
        self.retry_at = self.not_before;
        self.due = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(file: u64, packed: u64) -> BackendSize {
        BackendSize {
            file_bytes: file * MIB,
            used_bytes: packed * MIB,
            packed_bytes: packed * MIB,
        }
    }

    fn at(seconds: u64) -> Instant {
        Instant::ZERO.after(Duration::from_secs(seconds))
    }

    /// Goal: a defragmentation is due only after the file has been too large for the configured
    /// time.
    #[test]
    fn defragmentation_waits_for_lasting_waste() {
        let mut waste = DefragmentSchedule::new(DefragmentRules::default());
        let settle = DefragmentRules::default().settle;
        waste.update(size(125, 100), at(1));
        assert_eq!(waste.due(), None);
        waste.update(size(127, 100), at(2));
        assert_eq!(waste.due(), Some(at(2).after(settle)));
        waste.update(size(127, 100), at(3));
        assert_eq!(waste.due(), Some(at(2).after(settle)), "it went on");
        waste.update(size(124, 100), at(4));
        assert_eq!(waste.due(), None);
        waste.update(size(5, 2), at(5));
        assert_eq!(waste.due(), None, "a small file");
    }

    /// Goal: the next defragmentation waits until clients have written as many bytes as the last
    /// one did, unless half of the file is waste or an hour has passed.
    #[test]
    fn defragmentation_waits_for_new_writes() {
        let mut waste = DefragmentSchedule::new(DefragmentRules::default());
        let duration = Duration::from_secs(1);
        waste.on_defragmented(duration, size(100, 100), at(0));
        waste.update(size(140, 100), at(100));
        assert_eq!(waste.due(), Some(at(3600)));
        waste.on_written((99 * MIB) as usize);
        waste.update(size(140, 100), at(110));
        assert_eq!(waste.due(), Some(at(3600)));
        waste.on_written(MIB as usize);
        waste.update(size(140, 100), at(120));
        assert_eq!(waste.due(), Some(at(123)));
        waste.on_defragmented(duration, size(100, 100), at(130));
        waste.update(size(200, 100), at(131));
        assert_eq!(waste.due(), Some(at(190)), "it rests all the same");
    }

    /// Goal: the NOSPACE alarm overrides the tolerated waste, the pause and the write debt, but not
    /// the pause after a copy that did not fit.
    #[test]
    fn a_required_defragmentation_waits_only_for_disk_space() {
        let mut waste = DefragmentSchedule::new(DefragmentRules::default());
        waste.on_defragmented(Duration::from_secs(30), size(100, 100), at(0));
        waste.set_required(true);
        waste.update(size(100, 100), at(10));
        assert_eq!(waste.due(), Some(at(13)));
        waste.on_disk_full(at(15));
        waste.update(size(100, 100), at(15));
        assert_eq!(waste.due(), Some(at(615)));
        waste.set_required(false);
        waste.update(size(100, 100), at(16));
        assert_eq!(waste.due(), None);
    }

    /// Goal: a file that grows beside a pinned snapshot is replaced without the usual pause, unless
    /// the last copy did not fit.
    #[test]
    fn a_large_and_mostly_free_file_ends_the_pause() {
        let mut waste = DefragmentSchedule::new(DefragmentRules::default());
        let duration = Duration::from_secs(30);
        waste.on_defragmented(duration, size(200, 200), at(0));
        waste.on_written((200 * MIB) as usize);
        waste.update(size(399, 200), at(10));
        assert_eq!(waste.due(), Some(at(600)));
        waste.update(size(400, 200), at(11));
        assert_eq!(waste.due(), Some(at(14)));
        waste.on_disk_full(at(15));
        waste.update(size(500, 200), at(16));
        assert_eq!(waste.due(), Some(at(615)));
        waste.on_defragmented(duration, size(10, 10), at(50));
        waste.update(size(137, 10), at(51));
        assert_eq!(waste.due(), Some(at(650)));
        waste.update(size(138, 10), at(52));
        assert_eq!(waste.due(), Some(at(55)));
    }
}
