//! Verifies the copy of a defragmentation as the disk has it, at once or in parts.
//!
//! The check of `verify` is recursive, so a thread keeps its position between two parts. A reader
//! keeps the commits between the parts from reusing the pages that are being checked.
//!
//! Invariant: the thread reads only during `ReadBack::advance`, so it never competes with a commit.

use std::{
    path::PathBuf,
    sync::mpsc::{self, Receiver, Sender},
    thread,
};

use fated_core::kernel::{DiskError, DiskErrorKind};

use super::{
    environment::Environment,
    layout::DATA_FILE,
    pages::WalkEnd,
    snapshot::LmdbSnapshot,
    tree_walk::PageSet,
    verify::{self, CheckDepth, StoreItem},
};

/// A verification in parts of one commit of a copy. Dropping it ends its thread.
pub struct ReadBack {
    _reader: LmdbSnapshot,
    path: PathBuf,
    /// Bytes to read in each part.
    budgets: Sender<u64>,
    /// Result of each part, which is true for the last one.
    outcomes: Receiver<Result<bool, WalkEnd>>,
}

impl ReadBack {
    /// Starts to verify the last commit of a synced copy.
    pub fn start(copy: &Environment) -> Result<Self, DiskError> {
        let path = copy.dir().join(DATA_FILE);
        let (reader, pages) = open_copy(copy).map_err(|end| verify::disk_error_of(&path, end))?;
        let (budgets, budget_receiver) = mpsc::channel();
        let (outcome_sender, outcomes) = mpsc::channel();
        let run = move || {
            let checked = check_in_parts(&pages, &budget_receiver, &outcome_sender);
            // An aborted defragmentation needs no result.
            let _ = outcome_sender.send(checked.map(|()| true));
        };
        let builder = thread::Builder::new().name("read-back".to_owned());
        builder.spawn(run).map_err(|error| {
            let detail = format!(
                "cannot start a thread to verify {}: {error}; raise the limit of threads or of the \
                 address space",
                path.display()
            );
            DiskError::new(DiskErrorKind::Refused, detail)
        })?;
        Ok(Self {
            _reader: reader,
            path,
            budgets,
            outcomes,
        })
    }

    /// Verifies about `bytes` more bytes. Returns true if the whole commit is verified. Must not be
    /// called again after that, or after an error.
    pub fn advance(&self, bytes: u64) -> Result<bool, DiskError> {
        self.budgets.send(bytes).expect("the check has not ended");
        let outcome = self.outcomes.recv().expect("a check does not panic");
        outcome.map_err(|end| verify::disk_error_of(&self.path, end))
    }
}

/// Verifies the last commit of a synced copy at once.
pub fn check_copy(copy: &Environment, depth: CheckDepth) -> Result<(), DiskError> {
    let checked = open_copy(copy)
        .and_then(|(_reader, pages)| verify::check_pages(&pages, depth, verify::reject_damage));
    checked.map_err(|end| verify::disk_error_of(&copy.dir().join(DATA_FILE), end))
}

fn open_copy(copy: &Environment) -> Result<(LmdbSnapshot, PageSet), WalkEnd> {
    let (reader, mut pages) = verify::open_last_commit(copy)?;
    // Most pages of a copy are in key order.
    pages.file.enable_read_ahead();
    Ok((reader, pages))
}

/// Checks all records, and waits for the next budget whenever one is used up.
fn check_in_parts(
    pages: &PageSet,
    budgets: &Receiver<u64>,
    outcomes: &Sender<Result<bool, WalkEnd>>,
) -> Result<(), WalkEnd> {
    let next_budget = || budgets.recv().map_err(|_| WalkEnd::Cancelled);
    let mut left = next_budget()?;
    verify::check_pages(pages, CheckDepth::Records, |item: StoreItem<'_>| {
        if let StoreItem::Read(bytes) = item {
            left = left.saturating_sub(bytes);
        }
        if left == 0 {
            outcomes.send(Ok(false)).map_err(|_| WalkEnd::Cancelled)?;
            left = next_budget()?;
        }
        verify::reject_damage(item)
    })
}
