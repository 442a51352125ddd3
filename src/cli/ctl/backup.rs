//! `snapshot backup`: saves a snapshot under the current time, and deletes the oldest ones.
//!
//! Invariants: snapshots are deleted only after the new one is complete and synced, and never the
//! new one. Files with other names are not changed.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use chrono::{NaiveDateTime, Utc};
use clap::{Args, value_parser};

use super::{
    CommandContext,
    print::print_line,
    retry::RetryFlag,
    snapshot::{connect_to_current_member, save},
};
use crate::failure::Failure;

/// Name of a snapshot, with the time in UTC. Names sort by age.
const NAME_FORMAT: &str = "snapshot-%Y%m%dT%H%M%SZ.db";
/// Name of the symbolic link to the newest snapshot.
const LATEST_NAME: &str = "latest.db";
/// Time without a write after which an incomplete file belongs to a process that was killed.
const PARTIAL_FILE_AGE_MAX: Duration = Duration::from_secs(600);

#[derive(Args, Clone, Debug)]
pub struct Backup {
    /// Directory of the snapshots; it is created if it does not exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Number of snapshots to keep, including the new one
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u32).range(1..))]
    keep: u32,
    #[command(flatten)]
    retry: RetryFlag,
}

impl Backup {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let directory = &self.directory;
        let to_failure =
            |error: io::Error| Failure::error(format!("{}: {error}", directory.display()));
        fs::create_dir_all(directory).map_err(to_failure)?;
        delete_partial_files(directory).map_err(to_failure)?;
        let login = context.global.login()?;
        let attempt = async || {
            // Snapshots of old data must not replace others.
            let client = connect_to_current_member(context, &login).await?;
            let name = Utc::now().format(NAME_FORMAT).to_string();
            save(&client, &directory.join(&name)).await?;
            Ok(name)
        };
        let name = self.retry.run(attempt).await?;
        let path = directory.join(&name);
        print_line(&format!("Snapshot saved at {}", path.display()))?;
        if let Err(error) = link_latest(directory, &name) {
            eprintln!("Warning: cannot create the link {LATEST_NAME}: {error}");
        }
        let mut older = file_names(directory).map_err(to_failure)?;
        older.retain(|other| is_snapshot_name(other) && *other != name);
        for (position, other) in (1..).zip(older.iter().rev()) {
            if position < self.keep {
                print_line(&format!("Kept {other}"))?;
            } else {
                fs::remove_file(directory.join(other)).map_err(to_failure)?;
                print_line(&format!("Deleted {other}"))?;
            }
        }
        Ok(())
    }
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

/// Points the link to a snapshot. Fails on file systems without symbolic links.
fn link_latest(directory: &Path, name: &str) -> io::Result<()> {
    let link = directory.join(LATEST_NAME);
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(name, link)
}
