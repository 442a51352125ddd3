//! `snapshot backup`: saves a snapshot under the current time, and deletes the oldest ones. For a
//! URL, `upload` writes a backup like that of a member.
//!
//! Invariants: snapshots are deleted only after the new one is complete and synced, and never the
//! new one. Files with other names are not changed.

mod changes;
mod upload;

use std::{ffi::OsString, fs, io, os::unix::fs::symlink, path::Path, time::Duration};

use chrono::{NaiveDateTime, Utc};
use clap::{Args, value_parser};
use fated_backup::UploadSettings;
use fated_objects::{BackupUrl, create_durable, sync_name};
use fated_server::config::files::reject_url;
use tokio::sync::watch;

use super::{
    CommandContext,
    print::print_line,
    retry::RetryFlag,
    snapshot::{connect_to_current_member, reject_corrupt, save_with},
};
use crate::{
    failure::Failure,
    flags::duration,
    signals::termination_signal,
    utl::{backup::KeyFlag, status},
};

/// Name of a snapshot, with the time in UTC. Names sort by age.
const NAME_FORMAT: &str = "snapshot-%Y%m%dT%H%M%SZ.db";
/// Defaults of --keep, --backup-interval and --backup-retention.
const KEEP: u32 = 7;
const INTERVAL: Duration = Duration::from_hours(1);
const RETENTION: Duration = Duration::from_hours(72);
/// Name of the symbolic link to the newest snapshot.
const LATEST_NAME: &str = "latest.db";
/// Time without a write after which an incomplete file belongs to a process that was killed.
const PARTIAL_FILE_AGE_MAX: Duration = Duration::from_secs(600);

#[derive(Args, Clone, Debug)]
pub struct Backup {
    /// Directory of the snapshots, which is created if it does not exist; or the URL of a backup:
    /// file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    #[arg(value_name = "DIR|URL")]
    directory: OsString,
    /// Number of snapshots to keep in a directory, including the new one [default: 7]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Uploads every change to the URL until the command is stopped
    #[arg(long)]
    continuous: bool,
    /// Time between two snapshots with --continuous [default: 1h]
    #[arg(long, value_parser = duration)]
    backup_interval: Option<Duration>,
    /// Time for which each moment at the URL remains restorable; 0 keeps all files [default: 72h]
    #[arg(long, value_parser = duration)]
    backup_retention: Option<Duration>,
    #[command(flatten)]
    key: KeyFlag,
    /// Continues at a URL that holds the backup of another cluster, as needed after a restore
    #[arg(long)]
    new_cluster: bool,
    #[command(flatten)]
    retry: RetryFlag,
}

impl Backup {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let directory = Path::new(&self.directory);
        if let Some(url) = directory.to_str().filter(|text| BackupUrl::is_url(text)) {
            return self.upload(context, url).await;
        }
        reject_url(directory).map_err(Failure::error)?;
        if self.continuous
            || self.new_cluster
            || self.backup_interval.or(self.backup_retention).is_some()
            || self.key.backup_key_file.is_some()
        {
            return Err(Failure::arguments(
                "--continuous, --new-cluster and the flags --backup-* need a URL, such as \
                 file:///var/backups/etcd",
            ));
        }
        let to_failure =
            |error: io::Error| Failure::error(format!("{}: {error}", directory.display()));
        create_durable(directory, 0o777).map_err(to_failure)?;
        delete_partial_files(directory).map_err(to_failure)?;
        let login = context.global.login()?;
        let attempt = async |context: &CommandContext| {
            // Snapshots of old data must not replace others.
            let client = connect_to_current_member(context, &login).await?;
            reject_corrupt(&client).await?;
            let name = Utc::now().format(NAME_FORMAT).to_string();
            // Once the new snapshot has its name, a later run detects no fall of the revision.
            let keep = |part: &Path| {
                keep_before_setback(directory, &name, part, status::revision).map_err(to_failure)
            };
            save_with(&client, &directory.join(&name), keep).await?;
            Ok(name)
        };
        let name = self.retry.run(context, attempt).await?;
        let path = directory.join(&name);
        print_line(&format!("Snapshot saved at {}", path.display()))?;
        // A concurrent job may have replaced the snapshot by a later one.
        if path.try_exists().map_err(to_failure)?
            && let Err(error) = link_latest(directory, &name)
        {
            eprintln!("Warning: cannot create the link {LATEST_NAME}: {error}");
        }
        let mut older = file_names(directory).map_err(to_failure)?;
        older.retain(|other| is_snapshot_name(other) && *other != name);
        // A later name is that of a concurrent job, or from a wrong clock. It must not take the
        // place of an older snapshot.
        for later in older.split_off(older.partition_point(|other| *other < name)) {
            eprintln!("Warning: {later} is later than the new snapshot, and is not counted");
        }
        for (position, other) in (1..).zip(older.iter().rev()) {
            if position < self.keep.unwrap_or(KEEP) {
                print_line(&format!("Kept {other}"))?;
            } else {
                fs::remove_file(directory.join(other)).map_err(to_failure)?;
                print_line(&format!("Deleted {other}"))?;
            }
        }
        Ok(())
    }

    async fn upload(&self, context: &CommandContext, url: &str) -> Result<(), Failure> {
        if self.keep.is_some() {
            return Err(Failure::arguments(
                "--keep is for a directory; for a URL, give --backup-retention",
            ));
        }
        let interval = self.backup_interval.unwrap_or(INTERVAL);
        if interval < Duration::from_secs(1) || (self.backup_interval.is_some() && !self.continuous)
        {
            return Err(Failure::arguments(
                "--backup-interval needs --continuous, and at least 1s",
            ));
        }
        let settings = UploadSettings {
            is_external: true,
            accepts_other_cluster: self.new_cluster,
            ..UploadSettings::new(interval, self.backup_retention.unwrap_or(RETENTION))
        };
        let login = context.global.login()?;
        let open_store = || self.key.open(url).map_err(Failure::arguments);
        let stop = watch::Sender::new(());
        let attempt = async |context: &CommandContext| {
            // An invalid URL is reported before an unreachable cluster.
            let store = open_store()?;
            let current = connect_to_current_member(context, &login).await?;
            let timeout = context.global.command_timeout;
            match self.continuous {
                // This client moves to another endpoint when its member fails.
                true => {
                    let client = context.global.connect(&login).await?;
                    let stop = stop.subscribe();
                    upload::upload_continuously(&client, open_store, settings, timeout, stop).await
                }
                false => upload::upload_once(&current, store, settings, timeout).await,
            }
        };
        // A signal also ends the repetition. Its handlers are installed before the first attempt.
        tokio::select! {
            biased;
            result = upload::stop_on_signal(&stop), if self.continuous => result,
            () = termination_signal(), if !self.continuous => {
                Err(Failure::interrupted("interrupted"))
            }
            result = self.retry.run(context, attempt) => result,
        }
    }
}

/// Renames the previous snapshot if the new one has a lower or unreadable revision, so that it is
/// never deleted. The cluster may have lost its data. The new one is still in the file `part`.
fn keep_before_setback(
    directory: &Path,
    name: &str,
    part: &Path,
    mut read_revision: impl FnMut(&Path) -> Option<i64>,
) -> io::Result<()> {
    // After a single failed read, an intact snapshot would count as damaged and be deleted.
    let mut revision = |path: &Path| read_revision(path).or_else(|| read_revision(path));
    let names = file_names(directory)?.into_iter().rev();
    let is_older = |other: &String| is_snapshot_name(other) && other.as_str() < name;
    // A snapshot that is damaged, or belongs to another user, must not hide the fall.
    let mut with_revision = |other: String| Some((revision(&directory.join(&other))?, other));
    let Some(last_named) = names.filter(is_older).find_map(&mut with_revision) else {
        return Ok(());
    };
    // The last snapshot has an earlier name if the clock of its job was behind.
    let linked = fs::read_link(directory.join(LATEST_NAME)).ok();
    let linked = linked.and_then(|target| target.into_os_string().into_string().ok());
    let linked = linked.filter(|other| is_older(other) && *other != last_named.1);
    let linked = linked.and_then(with_revision);
    let (before, previous) = linked.into_iter().fold(last_named, Ord::max);
    let now = revision(part);
    if now.is_none_or(|now| now < before) {
        let kept = format!("kept-{previous}");
        fs::rename(directory.join(previous), directory.join(&kept))?;
        sync_name(&directory.join(&kept))?;
        let cause = match now {
            Some(now) => format!(
                "the revision has fallen from {before} to {now}, as after a loss of data or a \
                 restore"
            ),
            None => "the revision of the new snapshot cannot be read".to_owned(),
        };
        eprintln!("Warning: {cause}; the previous snapshot remains as {kept} until you delete it");
    }
    Ok(())
}

fn is_snapshot_name(name: &str) -> bool {
    NaiveDateTime::parse_from_str(name, NAME_FORMAT).is_ok()
}

/// Returns the names in a directory in ascending order.
fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

fn delete_partial_files(directory: &Path) -> io::Result<()> {
    for name in file_names(directory)? {
        if name.strip_suffix(".part").is_some_and(is_snapshot_name) {
            let path = directory.join(name);
            let age = fs::metadata(&path)?.modified()?.elapsed();
            if age.is_ok_and(|age| age > PARTIAL_FILE_AGE_MAX) {
                fs::remove_file(path)?;
            }
        }
    }
    Ok(())
}

/// Points the link to a snapshot, durably. Fails on file systems without symbolic links.
fn link_latest(directory: &Path, name: &str) -> io::Result<()> {
    let link = directory.join(LATEST_NAME);
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(name, &link)?;
    sync_name(&link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_snapshot_is_kept_although_its_clock_was_behind() {
        let home = tempfile::tempdir().unwrap();
        let (dir, name) = (home.path(), |day| {
            format!("snapshot-2020010{day}T000000Z.db")
        });
        for (file, revision) in [(name(2), "2"), (name(1), "7"), ("part".to_owned(), "5")] {
            fs::write(dir.join(file), revision).unwrap();
        }
        link_latest(dir, &name(1)).unwrap();
        let revision = |path: &Path| fs::read_to_string(path).ok()?.parse().ok();
        keep_before_setback(dir, &name(3), &dir.join("part"), revision).unwrap();
        assert!(dir.join(format!("kept-{}", name(1))).exists());
    }

    #[test]
    fn a_failed_read_does_not_hide_a_fall_of_the_revision() {
        let (previous, name) = (
            "snapshot-20200101T000000Z.db",
            "snapshot-20200102T000000Z.db",
        );
        // The previous snapshot is read first.
        for (reads, is_kept) in [
            ([None, Some(9), Some(1)], true),
            ([Some(9), None, None], true),
            ([Some(9), None, Some(9)], false),
        ] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path();
            fs::write(dir.join(previous), "").unwrap();
            let mut results = reads.into_iter();
            keep_before_setback(dir, name, &dir.join("part"), |_| results.next().unwrap()).unwrap();
            assert_eq!(dir.join(format!("kept-{previous}")).exists(), is_kept);
        }
    }
}
