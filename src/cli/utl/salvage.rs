//! `salvage`: saves the intact records of a damaged store as a snapshot, and lists what is lost.
//!
//! The records are copied to a temporary store, to which the entries of the log are applied. A
//! history with gaps would give watches and reads of earlier revisions wrong results, so after a
//! loss only the newest record of each key is kept, and the rest counts as compacted.

mod auth;
mod replay;
mod segments;

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, RangeInclusive},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use fated_core::{
    backend::{Backend, Bucket, View, WriteBatch},
    kernel::{DiskError, DiskErrorKind, EntryId, Fault, SnapshotId},
    mvcc,
};
use fated_lmdb::{DataFormat, Lmdb, StoreItem, StoreReport};
use fated_server::startup::data_dir::{explain_missing_log, salvage_advice};

use super::{
    damage::{DamagedRecord, StoreDamage, key_of},
    export,
    file::{keep_better_snapshot, partial_path},
    offline::{self, MemberDirs},
    scratch::temporary_store,
};

/// Bytes of one commit to the temporary store.
const BATCH_BYTES: usize = 16 << 20;
/// Number of entries of the log that are applied before a commit to the temporary store.
const ENTRIES_PER_COMMIT: usize = 1000;

/// Saves the intact records of a damaged member as a snapshot, and lists the lost keys
///
/// Use it if no other member and no backup has the data. The store is not changed.
#[derive(Args, Debug)]
pub struct Salvage {
    /// File to create. Its directory needs twice the space of the data.
    filename: PathBuf,
    #[command(flatten)]
    dirs: MemberDirs,
}

/// The newest intact record of a key.
struct NewestRecord {
    stored_key: Bytes,
    revision: i64,
    is_deletion: bool,
}

/// The intact part of a history.
#[derive(Default)]
struct IntactHistory {
    newest: BTreeMap<Bytes, NewestRecord>,
    /// Stored keys of the earlier records.
    superseded: Vec<Bytes>,
    /// Revisions above the compact revision without any record.
    gaps: Vec<RangeInclusive<i64>>,
    revision: i64,
}

impl Salvage {
    /// Writes the file and prints the losses.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let text = |error: DiskError| error.to_string();
        partial_path(&self.filename)?;
        let _lock = offline::lock_member(&self.dirs, lock_timeout)?;
        let (_scratch, store) = temporary_store(export::directory_of(&self.filename))?;
        let (report, damage) = copy_best_commit(&self.dirs, &store).map_err(text)?;
        let is_incomplete = |bucket| report.incomplete.iter().any(|(lost, _)| *lost == bucket);
        if is_incomplete(Bucket::Key) || is_incomplete(Bucket::Meta) {
            let mut history = IntactHistory::read(&store).map_err(text)?;
            if is_incomplete(Bucket::Meta) {
                // Without the compact revision, the gaps may be those of a compaction.
                history.gaps.clear();
            }
            remove_history(&store, history, &damage).map_err(text)?;
        }
        // An outdated record of a key may name a lease that has ended since.
        if is_incomplete(Bucket::Lease) || is_incomplete(Bucket::Key) {
            detach_lost_leases(&store).map_err(text)?;
        }
        print_incomplete_tables(&report, &store);
        let replaced = auth::replace_lost_records(&store, &report).map_err(Fault::Disk);
        warn_of_damage("users and roles cannot be read", replaced)?;
        let is_lost = report.position.is_none() || offline::lacks_members(&store);
        let applied = self.apply_log(&store, &report);
        if let Some(newest) = fated_lmdb::newest_of_several_stores(&self.dirs.store()) {
            println!(
                "warning: only {0} was read, and a store with a lower number may have more of the \
                 data; to compare, move {0} away and salvage to another file",
                newest.display()
            );
        }
        let lacks_writes = is_lost || applied.is_err();
        warn_of_damage(
            "the last writes may be missing, and their keys outdated",
            applied,
        )?;
        // Only the operator can compare the results, because no log has restored data.
        if !report.incomplete.is_empty()
            && let Ok(Some(log)) = self.dirs.read_log(EntryId::ZERO)
            && !log.entries.is_empty()
        {
            println!(
                "warning: the log has all writes since the cluster was founded or restored, so \
                 also move the folders store-* out of {} and salvage to another file",
                self.dirs.store().display()
            );
        }
        let view = View::new(store).map_err(text)?;
        auth::print_state(&view, &report, lacks_writes);
        let revision = mvcc::Store::load(&view).map_err(text)?.revision();
        if revision == 1 && is_lost {
            let earlier_files = salvage_advice(&self.dirs.data_dir);
            return Err(format!(
                "the store has no intact keys; restore a backup{earlier_files}"
            ));
        }
        if lacks_writes || !report.incomplete.is_empty() {
            println!(
                "warning: clients may have received other values and higher revisions; restore \
                 with --bump-revision and --mark-compacted, so that they read all keys again"
            );
        }
        if is_lost || !report.incomplete.is_empty() {
            let kept = keep_better_snapshot(&self.filename, || None);
            kept.map_err(|error| format!("{}: {error}", self.filename.display()))?;
        }
        export::save(view.base(), &self.filename, revision)
    }

    /// Applies the entries that the store lacks. Returns the reason if some may be missing. Only
    /// the temporary store causes a `Fault::Disk`.
    fn apply_log(&self, store: &Lmdb, report: &StoreReport) -> Result<(), Fault> {
        let Some((applied, _)) = report.position else {
            let reason = "the log cannot be applied without the state record";
            return Err(Fault::State(reason.to_owned()));
        };
        let log = self.dirs.read_own_log(Some(store), false);
        let (mut log, damage) = match log.and_then(|log| Ok(log.finish(applied)?)) {
            Ok(log) => (log, None),
            Err(fault) => {
                let reason = explain_missing_log(&self.dirs.log(), fault).to_string();
                let Some(part) = segments::read_intact_part(&self.dirs, store, applied) else {
                    return Err(Fault::Log(reason));
                };
                (Some(part), Some(reason))
            }
        };
        let was_empty = offline::lacks_members(store);
        if let Some(log) = &mut log {
            replay::replace_lost_members(store, report, log)?;
            // A log records a commit only with a later write, so any entry may be acknowledged.
            let last = log.entries.last().map(|entry| entry.id.index);
            log.hard_state.commit = last.unwrap_or(log.hard_state.commit);
        }
        let machine =
            offline::replay(store, log.as_ref(), ENTRIES_PER_COMMIT, |entry, outcome| {
                if !report.incomplete.is_empty() {
                    replay::print_if_uncertain(entry, outcome);
                }
            })?;
        if machine.applied() != applied && was_empty {
            println!(
                "warning: the store was lost, so the file has only the writes of the log; if the \
                 cluster was restored, it lacks the restored data, users and authentication"
            );
        }
        if machine.applied() != applied && !report.incomplete.is_empty() {
            println!(
                "warning: the entries of the log after index {} were applied without the lost \
                 records, so their results and revisions may differ from those that clients \
                 received",
                applied.index
            );
        }
        let last = machine.applied().index;
        damage
            .map(|reason| format!("{reason}; its intact writes were applied up to entry {last}"))
            .or_else(|| self.dirs.recorded_loss())
            .or_else(|| offline::missing_writes(log.as_ref(), machine.applied()))
            .or_else(|| offline::torn_write(log.as_ref()))
            .map_or(Ok(()), |reason| Err(Fault::Log(reason)))
    }
}

/// Prints a warning if damage has ended a step. Fails if the temporary store cannot be used,
/// because the file would lack records that another run can save.
fn warn_of_damage(consequence: &str, result: Result<(), Fault>) -> Result<(), String> {
    use DiskErrorKind::{Full, Io, Refused};
    match result {
        Ok(()) => {}
        Err(Fault::Disk(error)) if matches!(error.kind, Io | Full | Refused) => {
            return Err(format!("cannot write the temporary store: {error}"));
        }
        Err(fault) => println!("warning: {consequence}: {fault}"),
    }
    Ok(())
}

/// Checks the store with which the member would start. That is a received snapshot if the log has
/// recorded it, and an empty store if there is none or nothing of it can be read.
fn inspect_current(
    dirs: &MemberDirs,
    visit: &mut dyn FnMut(StoreItem<'_>),
) -> Result<StoreReport, DiskError> {
    let dir = dirs.store();
    if let Ok(sealed) = fated_lmdb::inspect_sealed(&dir, &mut |_| {})
        && let Some((position, _)) = sealed.position
        && let Ok(log) = dirs.read_own_log(None, false)
        && log.snapshot().is_some_and(|it| it.id == position)
    {
        return fated_lmdb::inspect_sealed(&dir, visit);
    }
    match fated_lmdb::inspect(&dir, visit) {
        Err(error) if error.kind == DiskErrorKind::Missing => {}
        Err(error) if error.kind == DiskErrorKind::Corrupt => {
            visit(StoreItem::Damage(&error.detail));
        }
        result => return result,
    }
    Ok(StoreReport {
        format: None,
        position: Some((EntryId::ZERO, 0)),
        incomplete: Vec::new(),
    })
}

/// Copies the last commit of the store of a member, and prints its damage. Replaces it by the
/// previous commit if only that one is complete and the log has the entries between the two.
fn copy_best_commit(
    dirs: &MemberDirs,
    store: &Lmdb,
) -> Result<(StoreReport, StoreDamage), DiskError> {
    let (last, damage) = copy_records(store, |visit| inspect_current(dirs, visit))?;
    for line in damage.lines() {
        println!("damaged: {line}");
    }
    let is_in_log = |(applied, _): (EntryId, u64)| matches!(dirs.read_log(applied), Ok(Some(_)));
    let dir = dirs.store();
    let prefers_previous = !last.incomplete.is_empty()
        && last.position.is_none_or(is_in_log)
        && fated_lmdb::inspect_previous(&dir, &mut |_| {})
            .is_ok_and(|it| it.incomplete.is_empty() && it.position.is_some_and(is_in_log));
    if !prefers_previous {
        return Ok((last, damage));
    }
    println!("the last commit of the store is rebuilt from the previous one and the log");
    // An empty snapshot also resets the position, which a commit cannot decrease.
    let id = SnapshotId::new(1);
    store.stage_open(id)?;
    store.stage_seal(id)?;
    store.stage_install(id)?;
    store.remove_replaced()?;
    copy_records(store, |visit| fated_lmdb::inspect_previous(&dir, visit))
}

/// Copies the intact records that `inspect` finds, with their position in the log.
fn copy_records(
    store: &Lmdb,
    inspect: impl FnOnce(&mut dyn FnMut(StoreItem<'_>)) -> Result<StoreReport, DiskError>,
) -> Result<(StoreReport, StoreDamage), DiskError> {
    let (mut damage, mut batch, mut written) =
        (StoreDamage::default(), WriteBatch::default(), Ok(()));
    let mut report = inspect(&mut |item: StoreItem<'_>| {
        damage.add(item);
        if let (StoreItem::Record(bucket, key @ [_, ..], value), Ok(())) = (item, &written) {
            batch.put(
                bucket,
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            );
            if batch.bytes >= BATCH_BYTES {
                written = store.commit(&std::mem::take(&mut batch)).map(drop);
            }
        }
    })?;
    written?;
    (batch.consistent, batch.state_hash) = report.position.unwrap_or((EntryId::ZERO, 0));
    store.commit(&batch)?;
    // Without checksums, only a load detects a changed record.
    if report.format == Some(DataFormat::Plain)
        && (report.incomplete.iter()).all(|(bucket, _)| *bucket != Bucket::Key)
        && let Err(error) = mvcc::Store::load(&View::new(store.clone())?)
    {
        damage.others.push(error.to_string());
        report.incomplete.push((Bucket::Key, None));
    }
    Ok((report, damage))
}

/// Keeps only the newest record of each key, and prints the keys and revisions that are affected.
fn remove_history(
    store: &Lmdb,
    mut history: IntactHistory,
    damage: &StoreDamage,
) -> Result<(), DiskError> {
    for gap in &history.gaps {
        println!("lost: revisions {} to {}", gap.start(), gap.end());
    }
    for record in &damage.records {
        let DamagedRecord::Change { revision, key } = record else {
            continue;
        };
        // Any other number is damaged itself.
        if *revision - 1 == history.revision {
            history.revision = *revision;
        }
        match history.newest.get(key) {
            _ if key.is_empty() => {}
            Some(newest) if newest.revision > *revision => {}
            Some(newest) if !newest.is_deletion => println!(
                "outdated: key \"{}\" has its value of revision {}, and changed later",
                key.escape_ascii(),
                newest.revision
            ),
            Some(_) | None => println!("lost: key \"{}\"", key.escape_ascii()),
        }
    }
    println!(
        "warning: the history up to revision {} is marked as compacted",
        history.revision
    );
    let mut batch = WriteBatch::default();
    let deletions = history
        .newest
        .into_values()
        .filter(|newest| newest.is_deletion);
    for stored_key in deletions
        .map(|newest| newest.stored_key)
        .chain(history.superseded)
    {
        batch.delete(Bucket::Key, stored_key);
    }
    for name in [mvcc::SCHEDULED_KEY, mvcc::FINISHED_KEY] {
        batch.put(
            Bucket::Meta,
            name.into(),
            mvcc::compaction_record(history.revision),
        );
    }
    store.commit(&batch).map(drop)
}

impl IntactHistory {
    fn read(store: &Lmdb) -> Result<Self, DiskError> {
        let view = View::new(store.clone())?;
        let mut history = Self::default();
        // After a restore with a raised revision, only these marks have the current revision.
        for name in [mvcc::SCHEDULED_KEY, mvcc::FINISHED_KEY, mvcc::RAISED_KEY] {
            let mark = view.find(Bucket::Meta, name)?;
            let revision = mark.map_or(Ok(1), mvcc::compaction_of)?;
            history.revision = history.revision.max(revision).max(1);
        }
        view.range(Bucket::Key, b"", None, &mut |stored_key, record| {
            history.add(Bytes::copy_from_slice(stored_key), record);
            ControlFlow::Continue(())
        })?;
        Ok(history)
    }

    fn add(&mut self, stored_key: Bytes, record: &[u8]) {
        // Only a store without checksums can have passed a record that cannot be decoded.
        let Ok(outline) = mvcc::outline(&stored_key, record) else {
            return self.superseded.push(stored_key);
        };
        if outline.revision - 1 > self.revision {
            self.gaps.push(self.revision + 1..=outline.revision - 1);
        }
        self.revision = self.revision.max(outline.revision);
        let newest = NewestRecord {
            stored_key,
            revision: outline.revision,
            is_deletion: outline.is_deletion,
        };
        let earlier = self.newest.insert(key_of(record), newest);
        self.superseded
            .extend(earlier.map(|earlier| earlier.stored_key));
    }
}

/// Removes the lost leases from their keys, and prints these keys.
fn detach_lost_leases(store: &Lmdb) -> Result<(), DiskError> {
    let mut view = View::new(store.clone())?;
    let (keys, leases) = mvcc::Store::load_with_leases(&view)?;
    for (key, lease) in leases {
        if view.find(Bucket::Lease, &lease.to_be_bytes())?.is_none() {
            println!(
                "lost: lease {lease:x} of key \"{}\", which no longer expires",
                key.escape_ascii()
            );
            keys.forget_lease(&mut view, &key)?;
        }
    }
    view.cut()
        .map_or(Ok(()), |batch| store.commit(&batch).map(drop))
}

fn print_incomplete_tables(report: &StoreReport, store: &Lmdb) {
    if report.format == Some(DataFormat::Plain) {
        println!("warning: the store has data format 1, so changed keys and values go undetected");
    } else if report.incomplete.is_empty() && !offline::lacks_members(store) {
        // A lost store is empty, so it has no damaged record either.
        println!("all records of the store are intact");
    }
    for (bucket, missing) in &report.incomplete {
        let consequence = match bucket {
            Bucket::Key => {
                "; names in damaged records can be wrong and others are unknown, so any key can be \
                 missing, have an older value, or exist although it was deleted"
            }
            Bucket::Auth | Bucket::AuthUsers | Bucket::AuthRoles => {
                "; check users, roles and whether authentication is enabled before clients connect"
            }
            _ => "",
        };
        let name = bucket.name();
        match missing.filter(|missing| *missing > 0) {
            Some(missing) => {
                println!("warning: table {name} lacks {missing} of its records{consequence}")
            }
            None => {
                println!("warning: table {name} may differ from what was committed{consequence}")
            }
        }
    }
}
