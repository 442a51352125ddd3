//! `backup`: lists and verifies a continuous backup, and creates its key. Also the access to a
//! backup for `snapshot restore` and `fatedctl revert`.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::{Args, Subcommand, value_parser};
use fated_backup::{
    BackupError, Catalog, Moment, RestorableRange, RestorePlan, RestoreProgress, RestoreTarget,
    RestoredState, parse_time, time_text,
};
use fated_lmdb::{Lmdb, sync_path};
use fated_objects::{BackupKeys, BackupStore, BackupUrl};
use indicatif::ProgressBar;
use serde_json::json;

use super::{ReportFormat, certificates::create_key_file, export::directory_of};
use crate::{progress, table::table};

/// Time between two lines of progress if standard error is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Works on the continuous backups that --backup-url and `fatedctl snapshot backup` write
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Shows the ranges of revisions and times that can be restored
    List(BackupLocation),
    /// Reads every file, and shows the ranges that are intact
    Verify(BackupLocation),
    /// Creates a key for --backup-key-file, in the format of age
    Key {
        /// File to create
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub struct BackupLocation {
    /// The backup: file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    url: String,
    #[command(flatten)]
    key: KeyFlag,
}

/// Flag with the keys of a backup.
#[derive(Args, Clone, Debug)]
pub(crate) struct KeyFlag {
    /// File with the key of an encrypted backup
    #[arg(long, value_name = "FILE")]
    pub backup_key_file: Option<PathBuf>,
}

/// Flags that select a moment in the history.
#[derive(Args, Clone, Debug)]
pub(crate) struct MomentFlags {
    /// Selects the state right after this revision
    #[arg(long, value_parser = value_parser!(i64).range(1..), conflicts_with = "to_time")]
    to_revision: Option<i64>,
    /// Selects the state at this time, such as 2026-01-31T08:00:00Z
    #[arg(long, value_parser = parse_time)]
    to_time: Option<u64>,
    /// Uses only this timeline of `fatedutl backup list`; by default the newest one with the state
    #[arg(long)]
    pub timeline: Option<u64>,
}

impl MomentFlags {
    /// Returns the selected moment.
    pub fn target(&self) -> RestoreTarget {
        match (self.to_revision, self.to_time) {
            (Some(revision), _) => RestoreTarget::Revision(revision),
            (None, Some(time_ms)) => RestoreTarget::Time(time_ms),
            (None, None) => RestoreTarget::Latest,
        }
    }
}

impl KeyFlag {
    /// Prepares the access to a backup.
    pub fn open(&self, url: &str) -> Result<BackupStore, String> {
        let url = url.parse::<BackupUrl>();
        let url = url.map_err(|error| format!("invalid URL of a backup: {error}"))?;
        let keys = self.backup_key_file.as_deref().map(BackupKeys::read);
        BackupStore::open(&url, keys.transpose()?)
    }
}

impl BackupCommand {
    /// Runs the command. `verify` fails if a file is damaged, and `list` warns of those it notices.
    /// Both fail after their output if it lacks a timeline.
    pub(super) fn run(&self, format: ReportFormat) -> Result<(), String> {
        let (location, verifies) = match self {
            Self::List(location) => (location, false),
            Self::Verify(location) => (location, true),
            Self::Key { file } => return create_key(file),
        };
        let store = location.key.open(&location.url)?;
        let (mut catalog, refusals) = block_on(Catalog::load_readable(&store, None))?;
        if verifies {
            let count =
                |range: &RestorableRange| range.snapshot_count() as u64 + range.segment_count();
            let bar = progress::count("verifying", Some(catalog.ranges().map(count).sum()));
            let verified = block_on(catalog.verify(&store, || bar.inc(1)));
            bar.finish_and_clear();
            verified?;
        }
        print!("{}", ranges_text(&catalog, format));
        for damage in catalog.damage() {
            eprintln!("Warning: {damage}");
        }
        if !refusals.is_empty() {
            return Err(Vec::from_iter(refusals.iter().map(BackupError::to_string)).join("; "));
        }
        match (verifies, catalog.damage().count()) {
            (false, _) => {}
            (true, 0) => eprintln!("all files are intact"),
            (true, count) => {
                return Err(format!(
                    "{count} of the files cannot be used; the ranges above remain restorable"
                ));
            }
        }
        Ok(())
    }
}

fn create_key(path: &Path) -> Result<(), String> {
    let written = create_key_file(path, BackupKeys::generate().as_bytes());
    written.map_err(|error| format!("cannot create {}: {error}", path.display()))?;
    sync_path(directory_of(path)).map_err(|error| error.to_string())?;
    println!(
        "Key saved at {}; keep a copy outside of the cluster, because no restore works without it",
        path.display()
    );
    Ok(())
}

fn ranges_text(catalog: &Catalog, format: ReportFormat) -> String {
    let ranges: Vec<&RestorableRange> = catalog.ranges().collect();
    let rows = ranges.iter().enumerate().map(|(at, range)| {
        let is_gap = |earlier: &&RestorableRange| range.continues(earlier);
        let (start, end) = (range.start, range.end());
        [
            ("timeline", json!(range.timeline())),
            ("cluster", json!(format!("{:x}", range.cluster().get()))),
            ("first_revision", json!(start.revision)),
            ("first_time", json!(time_text(start.time_ms))),
            ("last_revision", json!(end.revision)),
            ("last_time", json!(time_text(end.time_ms))),
            ("snapshots", json!(range.snapshot_count())),
            ("after_gap", json!(ranges[..at].iter().any(is_gap))),
        ]
    });
    let rows: Vec<_> = rows.collect();
    let plain = |value: &serde_json::Value| value.to_string().replace('"', "");
    match format {
        ReportFormat::Json => {
            let objects = rows.into_iter().map(serde_json::Value::from_iter);
            format!("{}\n", serde_json::Value::from_iter(objects))
        }
        ReportFormat::Fields => {
            let lines = rows.iter().map(|row| {
                let fields = row
                    .iter()
                    .map(|(name, value)| format!("{name:?} : {value}\n"));
                fields.collect::<String>()
            });
            lines.collect::<Vec<_>>().join("\n")
        }
        ReportFormat::Table => {
            let names = rows.first().into_iter().flatten().map(|(name, _)| *name);
            let cells = rows
                .iter()
                .map(|row| row.iter().map(|(_, value)| plain(value)).collect());
            table(&names.collect::<Vec<_>>(), &cells.collect::<Vec<_>>())
        }
        ReportFormat::Simple => {
            let line = |(range, row): (&&RestorableRange, &[(&str, serde_json::Value); 8])| {
                let gap = if row[7].1 == true {
                    ", after a gap"
                } else {
                    ""
                };
                let (timeline, cluster) = (range.timeline(), range.cluster().get());
                let (start, end) = (range.start, range.end());
                format!("timeline {timeline} of cluster {cluster:x}: {start} to {end}{gap}\n")
            };
            ranges.iter().zip(&rows).map(line).collect()
        }
    }
}

/// Runs a future of a backup in a program without a runtime.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, BackupError>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
    runtime.block_on(work).map_err(|error| error.to_string())
}

/// Restores a state into an empty store, and reports the progress on standard error.
pub(crate) async fn restore(
    backup: &BackupStore,
    plan: &RestorePlan,
    store: &Lmdb,
    bump: i64,
) -> Result<RestoredState, BackupError> {
    let (started, mut bar) = (Instant::now(), ProgressBar::hidden());
    let (mut printed, mut stage) = (started, "");
    let on_progress = |progress| {
        let (label, done, total) = match progress {
            RestoreProgress::Snapshot(done, total) => ("loading the snapshot", done, total),
            RestoreProgress::Segments(done, total) => ("replaying the changes", done, total),
        };
        if stage != label {
            bar.finish_and_clear();
            (stage, bar) = (label, progress::count(label, Some(total)));
        }
        bar.set_position(done);
        if bar.is_hidden() && printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            eprintln!("{label}: {done} of {total} files");
        }
    };
    let restored = fated_backup::restore(backup, plan, store, bump, on_progress).await;
    bar.finish_and_clear();
    let restored = restored?;
    for damage in &restored.skipped {
        eprintln!("Warning: {damage}; an older snapshot was used");
    }
    let (moment, timeline): (Moment, _) = (restored.moment, restored.timeline);
    let (changes, seconds) = (restored.changes, started.elapsed().as_secs_f64());
    eprintln!(
        "read {moment} from timeline {timeline}, with {changes} changes after its snapshot, in \
         {seconds:.1} s"
    );
    Ok(restored)
}
