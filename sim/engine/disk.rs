//! Simulates the disk of a member's log: inodes, names, the page cache and its durable part.
//!
//! A write reaches the page cache immediately, and the durable image at the next successful sync of
//! its file. A name becomes durable at the next sync of the directory. A power cut keeps a random
//! subset of the unsynced sectors and names, because the system may have written back any of them.
//!
//! Invariant: without pending writes, page cache and durable image are equal, except for pages that
//! a failed sync marked clean.

use std::{collections::BTreeMap, sync::Arc};

use fated_core::{
    kernel::{DiskError, DiskErrorKind, Entropy, SegmentId},
    wal::{SECTOR_BYTES, parse_segment_name},
};

use crate::{counters::Counters, draw};

const SECTOR: usize = SECTOR_BYTES as usize;

type InodeId = u64;

/// Log directory of one member.
#[derive(Clone, Default, Debug)]
pub struct Disk {
    /// Copies of a disk share each file until it changes.
    inodes: BTreeMap<InodeId, Arc<Inode>>,
    names: BTreeMap<String, InodeId>,
    durable_names: BTreeMap<String, InodeId>,
    pending_names: Vec<NameChange>,
    next_inode: InodeId,
    /// Maximum number of bytes in use. `None` means no limit.
    pub capacity: Option<u64>,
}

#[derive(Clone, Default, Debug)]
struct Inode {
    cache: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<UnsyncedWrite>,
}

/// Write that is not synced yet.
#[derive(Clone, Debug)]
struct UnsyncedWrite {
    offset: usize,
    bytes: Vec<u8>,
}

#[derive(Clone, Debug)]
enum NameChange {
    Set { name: String, inode: InodeId },
    Remove { name: String },
}

impl Disk {
    /// Creates an empty file. Replaces an existing one with the same name.
    pub fn create(&mut self, name: &str) {
        self.next_inode += 1;
        let inode = self.next_inode;
        self.inodes.insert(inode, Arc::default());
        self.set_name(name, inode);
    }

    /// Writes to the page cache.
    pub fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let offset = usize::try_from(offset).expect("simulated files are small");
        let grows = (offset + bytes.len()).saturating_sub(self.inode(name)?.cache.len()) as u64;
        if self
            .capacity
            .is_some_and(|capacity| grows > 0 && self.used_bytes() + grows > capacity)
        {
            return Err(DiskError::new(DiskErrorKind::Full, name));
        }
        let inode = self.inode(name)?;
        overlay(&mut inode.cache, offset, bytes);
        inode.pending.push(UnsyncedWrite {
            offset,
            bytes: bytes.to_vec(),
        });
        Ok(())
    }

    /// Makes the content of a file durable.
    pub fn sync(&mut self, name: &str) -> Result<(), DiskError> {
        let inode = self.inode(name)?;
        for write in inode.pending.drain(..) {
            overlay(&mut inode.durable, write.offset, &write.bytes);
        }
        Ok(())
    }

    /// Simulates a failed sync. Any part of the pending writes may become durable. The system marks
    /// all pages clean, so the next sync succeeds without writing them. With `revert`, the system
    /// also drops the pages, and readers get the old content.
    pub fn fail_sync(&mut self, name: &str, revert: bool, entropy: &mut Entropy) {
        if let Ok(inode) = self.inode(name) {
            for write in std::mem::take(&mut inode.pending) {
                persist_random_part(
                    &mut inode.durable,
                    &write,
                    PowerLoss::draw(entropy),
                    entropy,
                );
            }
            if revert {
                inode.cache = inode.durable.clone();
            }
        }
    }

    /// Renames a file. Replaces an existing one with the new name.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let inode = *self.names.get(from).ok_or_else(|| not_found(from))?;
        self.unlink(from)?;
        self.set_name(to, inode);
        Ok(())
    }

    /// Removes a name.
    pub fn unlink(&mut self, name: &str) -> Result<(), DiskError> {
        self.names.remove(name).ok_or_else(|| not_found(name))?;
        let name = name.to_owned();
        self.pending_names.push(NameChange::Remove { name });
        Ok(())
    }

    /// Makes all names durable.
    pub fn sync_names(&mut self) {
        self.pending_names.clear();
        self.durable_names = self.names.clone();
        let live = &self.names;
        self.inodes
            .retain(|inode, _| live.values().any(|linked| linked == inode));
    }

    /// Returns the visible names.
    pub fn names(&self) -> Vec<String> {
        self.names.keys().cloned().collect()
    }

    /// Returns the content of a file as seen through the page cache.
    pub fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError> {
        let inode = self.names.get(name).ok_or_else(|| not_found(name))?;
        Ok(self.inodes[inode].cache.clone())
    }

    /// Cuts the power: drops the page cache and a random part of everything that is not synced.
    pub fn power_cut(&mut self, entropy: &mut Entropy, counters: &mut Counters) {
        let loss = PowerLoss::draw(entropy);
        let is_dirty = |it: &&mut Arc<Inode>| !it.pending.is_empty() || it.cache != it.durable;
        for inode in self.inodes.values_mut().filter(is_dirty).map(Arc::make_mut) {
            let mut lost_before = false;
            for write in std::mem::take(&mut inode.pending) {
                let kept = persist_random_part(&mut inode.durable, &write, loss, entropy);
                count_loss(&kept, &mut lost_before, counters);
            }
            inode.cache = inode.durable.clone();
        }
        for change in std::mem::take(&mut self.pending_names) {
            let keep = match loss {
                PowerLoss::Nothing => true,
                PowerLoss::Everything => false,
                PowerLoss::Writes | PowerLoss::Sectors => entropy.one_in(2),
            };
            if !keep {
                counters.hit(match change {
                    NameChange::Set { .. } => "power cut: new name lost",
                    NameChange::Remove { .. } => "power cut: removed name came back",
                });
                continue;
            }
            match change {
                NameChange::Set { name, inode } => self.durable_names.insert(name, inode),
                NameChange::Remove { name } => self.durable_names.remove(&name),
            };
        }
        self.names = self.durable_names.clone();
        let live = &self.names;
        self.inodes
            .retain(|inode, _| live.values().any(|linked| linked == inode));
    }

    /// Returns true if a power cut could lose data now.
    pub fn is_pending(&self) -> bool {
        let mut inodes = self.inodes.values();
        !self.pending_names.is_empty() || inodes.any(|inode| !inode.pending.is_empty())
    }

    /// Returns the log segments that remain after a power cut in the worst case, in which no
    /// unsynced data is written back.
    pub fn worst_case(&self) -> BTreeMap<SegmentId, &[u8]> {
        let names = self.durable_names.iter();
        names
            .filter_map(|(name, inode)| {
                let segment = parse_segment_name(name)?;
                let inode = self.inodes.get(inode)?;
                Some((segment, inode.durable.as_slice()))
            })
            .collect()
    }

    /// Writes to an earlier sector than requested and returns its offset. Returns `None` and writes
    /// nothing if there is no earlier sector.
    pub fn write_to_wrong_sector(
        &mut self,
        name: &str,
        offset: u64,
        bytes: &[u8],
        entropy: &mut Entropy,
    ) -> Option<u64> {
        let sectors = offset / SECTOR_BYTES;
        let blank = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
        if sectors == 0 || bytes.chunks(SECTOR).any(blank) {
            return None;
        }
        let place = entropy.below(sectors) * SECTOR_BYTES;
        let length = draw::usize(offset - place).min(bytes.len());
        self.write(name, place, &bytes[..length]).ok()?;
        Some(place)
    }

    /// Flips a bit of a random nonzero byte. Returns the file and the offset, or `None` if all
    /// files are empty.
    pub fn rot(&mut self, entropy: &mut Entropy) -> Option<(String, usize)> {
        let written: Vec<(String, InodeId)> = self
            .names
            .iter()
            .filter(|(_, inode)| self.inodes[inode].cache.iter().any(|byte| *byte != 0))
            .map(|(name, inode)| (name.clone(), *inode))
            .collect();
        if written.is_empty() {
            return None;
        }
        let (name, inode) = &written[draw::index(written.len(), entropy)];
        let inode = Arc::make_mut(self.inodes.get_mut(inode).expect("names point to inodes"));
        let places: Vec<usize> = (0..inode.cache.len())
            .filter(|at| inode.cache[*at] != 0)
            .collect();
        let at = places[draw::index(places.len(), entropy)];
        let bit = 1 << entropy.below(8);
        inode.cache[at] ^= bit;
        if let Some(byte) = inode.durable.get_mut(at) {
            *byte ^= bit;
        }
        Some((name.clone(), at))
    }

    /// Returns the number of bytes in use.
    pub fn used_bytes(&self) -> u64 {
        self.inodes
            .values()
            .map(|inode| inode.cache.len() as u64)
            .sum()
    }

    fn inode(&mut self, name: &str) -> Result<&mut Inode, DiskError> {
        let inode = self.names.get(name).ok_or_else(|| not_found(name))?;
        let inode = self.inodes.get_mut(inode).expect("names point to inodes");
        Ok(Arc::make_mut(inode))
    }

    fn set_name(&mut self, name: &str, inode: InodeId) {
        self.names.insert(name.to_owned(), inode);
        let name = name.to_owned();
        self.pending_names.push(NameChange::Set { name, inode });
    }
}

/// Replaces a random written sector within the first `known` bytes by another one. Returns the
/// numbers of the source and the replaced sector, or `None` if no two sectors differ.
pub fn misread(content: &mut [u8], known: usize, entropy: &mut Entropy) -> Option<(usize, usize)> {
    let sector = |number: usize| number * SECTOR..(number + 1) * SECTOR;
    let is_written = |number: &usize| content[sector(*number)].iter().any(|byte| *byte != 0);
    let written: Vec<usize> = (0..content.len() / SECTOR).filter(is_written).collect();
    let known = written.partition_point(|number| (number + 1) * SECTOR <= known);
    if known == 0 || written.len() < 2 {
        return None;
    }
    let right = written[draw::index(known, entropy)];
    let others: Vec<usize> = written
        .into_iter()
        .filter(|other| *other != right)
        .collect();
    let wrong = others[draw::index(others.len(), entropy)];
    if content[sector(right)] == content[sector(wrong)] {
        return None;
    }
    content.copy_within(sector(wrong), right * SECTOR);
    Some((wrong, right))
}

/// Effect of a power cut on unsynced data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PowerLoss {
    Nothing,
    Everything,
    /// Each write is kept or lost completely.
    Writes,
    /// Each sector is kept or lost individually.
    Sectors,
}

impl PowerLoss {
    fn draw(entropy: &mut Entropy) -> Self {
        match entropy.below(5) {
            0 => Self::Nothing,
            1 => Self::Everything,
            2 => Self::Writes,
            _ => Self::Sectors,
        }
    }
}

/// Makes a random part of a write durable. Returns for each sector whether it was kept.
fn persist_random_part(
    durable: &mut Vec<u8>,
    write: &UnsyncedWrite,
    loss: PowerLoss,
    entropy: &mut Entropy,
) -> Vec<bool> {
    let whole = match loss {
        PowerLoss::Nothing => Some(true),
        PowerLoss::Everything => Some(false),
        PowerLoss::Writes => Some(entropy.one_in(2)),
        PowerLoss::Sectors => None,
    };
    let mut kept = Vec::new();
    for (number, sector) in write.bytes.chunks(SECTOR).enumerate() {
        let keeps = whole.unwrap_or_else(|| entropy.one_in(2));
        if keeps {
            overlay(durable, write.offset + number * SECTOR, sector);
        }
        kept.push(keeps);
    }
    kept
}

/// Counts lost sectors, and cases in which a later sector was kept and an earlier one lost.
fn count_loss(kept: &[bool], lost_before: &mut bool, counters: &mut Counters) {
    let count = kept.iter().filter(|kept| **kept).count();
    counters.add("power cut: sectors lost", (kept.len() - count) as u64);
    if 0 < count && count < kept.len() {
        counters.hit("power cut: write torn");
    }
    let mut lost = *lost_before;
    let mut reordered = false;
    for kept in kept {
        reordered |= lost && *kept;
        lost |= !kept;
    }
    *lost_before = lost;
    if reordered {
        counters.hit("power cut: later sector kept, earlier one lost");
    }
}

fn overlay(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

fn not_found(name: &str) -> DiskError {
    DiskError::new(DiskErrorKind::Missing, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> Disk {
        let mut disk = Disk::default();
        disk.create("a");
        disk.write("a", 0, &[1; 2048]).unwrap();
        disk.sync("a").unwrap();
        disk.sync_names();
        disk
    }

    /// Goal: synced data survives every power cut. Method: cuts the power with many seeds after
    /// unsynced writes to one file.
    #[test]
    fn synced_data_survives_power_cuts() {
        let mut torn = 0;
        for seed in 0..300 {
            let mut disk = disk();
            disk.write("a", 2048, &[2; 2048]).unwrap();
            disk.create("b");
            disk.rename("b", "c").unwrap();
            let mut counters = Counters::default();
            disk.power_cut(&mut Entropy::from_seed(seed), &mut counters);
            let content = disk.read("a").unwrap();
            assert_eq!(&content[..2048], &[1; 2048]);
            let rest: u32 = content[2048..].iter().map(|byte| u32::from(*byte)).sum();
            torn += u32::from(rest > 0 && rest < 2 * 2048);
        }
        assert!(torn > 10, "no write was torn");
    }

    #[test]
    fn names_are_durable_only_after_a_directory_sync() {
        let lost = (0..100).filter(|seed| {
            let mut disk = disk();
            disk.create("b");
            disk.sync("b").unwrap();
            disk.power_cut(&mut Entropy::from_seed(*seed), &mut Counters::default());
            disk.read("b").is_err()
        });
        let lost = lost.count();
        assert!(lost > 10 && lost < 90, "{lost} of 100 names were lost");
    }

    #[test]
    fn a_sync_after_a_failed_sync_persists_nothing() {
        let mut lost = 0;
        for seed in 0..50 {
            let mut entropy = Entropy::from_seed(seed);
            let mut disk = disk();
            disk.write("a", 0, &[9; 512]).unwrap();
            disk.fail_sync("a", false, &mut entropy);
            disk.sync("a").unwrap();
            assert_eq!(disk.read("a").unwrap()[0], 9, "the cache still shows it");
            disk.power_cut(&mut entropy, &mut Counters::default());
            lost += u32::from(disk.read("a").unwrap()[0] == 1);
        }
        assert!(lost > 5);
    }

    #[test]
    fn a_full_disk_accepts_only_overwrites() {
        let mut disk = disk();
        disk.capacity = Some(disk.used_bytes());
        assert!(disk.write("a", 0, &[3; 2048]).is_ok());
        let refused = disk.write("a", 2048, &[3; 1]).unwrap_err();
        assert_eq!(refused.kind, DiskErrorKind::Full);
    }
}
