//! `to-etcd`: writes the data directory with which etcd continues as a stopped member.
//!
//! Invariant: the store gets its name last. etcd refuses a log without a store, but founds a new
//! cluster on a store without a log.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write},
    ops::RangeInclusive,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use fated_core::{
    auth::AuthStore,
    backend::Backend,
    kernel::redact::redact_url,
    membership::{Cluster, Version},
    raft::Amnesia,
};
use fated_lmdb::sync_path;
use fated_server::{
    etcd::{EtcdOutput, EtcdPaths},
    host::wal::create_private,
    startup::{
        data_dir::{is_unrelated_name, reject_lost_writes},
        takeover::etcd_version,
    },
};

use super::{
    export,
    offline::{LAST_WRITE_LOST, MemberDirs, OfflineMember, torn_write},
};

/// Versions of etcd whose directories can be written.
const VERSIONS: RangeInclusive<Version> = Version::new(3, 4, 0)..=Version::new(3, 7, 0);
/// Maximum length of the name of a user or role in etcd. Equals the longest key of bbolt.
const NAME_BYTES_MAX: usize = 32 * 1024;

/// Writes a data directory for etcd from a member that does not run
///
/// etcd continues as the same member of the same cluster, with all writes. Do this for each
/// member, in any order. Do not start fated on the member again after etcd has run.
#[derive(Args, Debug)]
pub struct ToEtcd {
    /// Data directory to create for etcd.
    output: PathBuf,
    #[command(flatten)]
    dirs: MemberDirs,
    /// Directory to create for etcd's log, if etcd is started with --wal-dir.
    #[arg(long, value_name = "DIR")]
    output_wal_dir: Option<PathBuf>,
    /// Version of etcd, from 3.4 to 3.7; by default the one from which the member has taken over.
    #[arg(long, value_parser = version)]
    etcd_version: Option<Version>,
    /// Leaves out the entries that are not known to be committed. Safe only if etcd already accepts
    /// writes without this member.
    #[arg(long)]
    drop_open_entries: bool,
}

fn version(text: &str) -> Result<Version, String> {
    let version = Version::parse_target(text).ok();
    let version = version.filter(|version| VERSIONS.contains(version));
    version.ok_or_else(|| "expected a version from 3.4 to 3.7".to_owned())
}

impl ToEtcd {
    /// Writes the directory. Removes its files on failure.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let mut member = OfflineMember::open(&self.dirs, lock_timeout)?;
        // Another run may have written the output while this one waited for the lock.
        let dirs = [Some(&self.output), self.output_wal_dir.as_ref()];
        dirs.into_iter()
            .flatten()
            .try_for_each(|dir| require_empty(dir))?;
        reject_lost_writes(&self.dirs.data_dir).map_err(|fault| fault.to_string())?;
        self.dirs.recorded_loss().map_or(Ok(()), Err)?;
        let recorded = || version(&etcd_version(&self.dirs.data_dir)?).ok();
        let version = self.etcd_version.or_else(recorded);
        let version = version.ok_or("the version of etcd is not known; give --etcd-version")?;
        let machine = member.state().map_err(|fault| fault.to_string())?;
        if let Some(log) = member.log.as_mut().filter(|_| self.drop_open_entries) {
            let applied = machine.applied_index();
            log.entries.retain(|entry| entry.id.index <= applied);
        }
        let log = member.log.as_ref();
        let log = log.ok_or("the directory has no log; --wal-dir names a log that is elsewhere")?;
        // etcd drops a torn write as well, but has no state for a member that waits for a refill.
        if !matches!(log.amnesia(), None | Some(Amnesia::LastWrite))
            || machine.applied_index().is_zero()
            || machine.cluster().get(log.header.1).is_none()
        {
            return Err(
                "this member has not received the data of its cluster, or was removed; start it \
                 and let it catch up, or remove it and add a new member to etcd"
                    .to_owned(),
            );
        }
        let recorded_loss = log.recorded_amnesia().map(|_| LAST_WRITE_LOST.to_owned());
        if let Some(reason) = recorded_loss.or_else(|| torn_write(Some(log))) {
            eprintln!("Warning: {reason}; etcd does not wait, so go back with the others first");
        }
        reject_long_names(machine.auth())?;
        reject_socket_urls(machine.cluster(), version)?;
        let revision = machine.store().revision();
        let output = EtcdOutput::new(machine, log, version).map_err(|error| error.to_string())?;
        let paths = EtcdPaths::new(&self.output, self.output_wal_dir.as_deref());
        create_private(&self.output).map_err(|error| error.to_string())?;
        // Only the run that creates this folder may write or remove its files.
        let member_dir = self.output.join("member");
        let created = DirBuilder::new().mode(0o700).create(&member_dir);
        created.map_err(|error| format!("cannot create {}: {error}", member_dir.display()))?;
        let written = write(&member, &output, &paths);
        if written.is_err() {
            // The directories were empty, and incomplete files are useless.
            let _ = fs::remove_dir_all(&member_dir);
            for (path, _) in output.files(&paths) {
                let _ = fs::remove_file(&path);
                let _ = fs::remove_file(path.with_extension("tmp"));
            }
        }
        written?;
        if self.dirs.wal_dir.is_some() && self.output_wal_dir.is_none() {
            eprintln!(
                "Warning: the new log is in {}, and etcd loses writes if it starts with its old \
                 --wal-dir; start it without that flag, or repeat this command with \
                 --output-wal-dir",
                paths.wal_dir.display()
            );
        }
        println!(
            "wrote {} for etcd {}: member {:x} at revision {revision}, and {} later entries",
            self.output.display(),
            version.short(),
            log.header.1.get(),
            output.open_entries
        );
        Ok(())
    }
}

/// Rejects a user or role that etcd cannot store. etcd would exit when it writes the record.
fn reject_long_names(auth: &AuthStore) -> Result<(), String> {
    let users = auth.users().map(|name| ("user", name));
    let mut names = users.chain(auth.roles().map(|name| ("role", name)));
    match names.find(|(_, name)| name.len() > NAME_BYTES_MAX) {
        None => Ok(()),
        Some((kind, name)) => Err(format!(
            "the name of {kind} {name:.40}... has {} bytes, and etcd stores at most \
             {NAME_BYTES_MAX}; start the member, run `fatedctl {kind} delete` and try again",
            name.len()
        )),
    }
}

/// Rejects the peer URLs at which the start of etcd would panic. fated accepts any socket name.
fn reject_socket_urls(cluster: &Cluster, version: Version) -> Result<(), String> {
    for member in cluster.members() {
        if let Some(url) = (member.peer_urls.iter()).find(|url| !is_valid_url(url, version)) {
            let url = redact_url(url);
            return Err(format!(
                "this version of etcd cannot parse the peer URL {url:.200}; start the members, \
                 run `fatedctl member update {:x}` with another one and try again",
                member.id.get()
            ));
        }
    }
    Ok(())
}

/// Returns true if etcd parses a peer URL that fated has accepted.
fn is_valid_url(url: &str, version: Version) -> bool {
    let Some(("unix" | "unixs", name)) = url.split_once("://") else {
        return true;
    };
    let (host, path) = name.split_at(name.find('/').unwrap_or(name.len()));
    let ipv6 = host.strip_prefix('[').and_then(|it| it.split_once(']'));
    let host = ipv6.map_or(host, |(_, rest)| rest);
    let port = host.rsplit_once(':').map(|(_, port)| port);
    let is_escape = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    !host.contains(|it| "%[\\^`{|}".contains(it))
        && port.is_none_or(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
        && path.split('%').skip(1).all(is_escape)
        && (version >= Version::new(3, 5, 0) || (port.is_some() && path.is_empty()))
}

fn require_empty(dir: &Path) -> Result<(), String> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
    let entries = match listed {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(format!("cannot list {}: {error}", dir.display())),
    };
    match entries
        .iter()
        .find(|entry| !is_unrelated_name(&entry.file_name().to_string_lossy()))
    {
        None => Ok(()),
        Some(entry) => Err(format!(
            "{} is not empty: it holds {}; give a new directory",
            dir.display(),
            entry.path().display()
        )),
    }
}

fn write(member: &OfflineMember, output: &EtcdOutput, paths: &EtcdPaths) -> Result<(), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    for dir in [&paths.snap_dir, &paths.wal_dir] {
        create_private(dir).map_err(|error| text(&error))?;
    }
    for (path, bytes) in output.files(paths) {
        write_file(&path, bytes).map_err(|error| format!("{}: {error}", path.display()))?;
        for dir in ["", ".."].map(|up| export::directory_of(&path).join(up)) {
            sync_path(&dir).map_err(|error| text(&error))?;
        }
    }
    let (store, snapshot) = (paths.store(), member.store.snapshot());
    let (temporary, snapshot) = (
        store.with_extension("tmp"),
        snapshot.map_err(|it| text(&it))?,
    );
    export::write(&snapshot, &temporary, Some(&output.records))?;
    fs::rename(&temporary, &store).map_err(|error| format!("{}: {error}", store.display()))?;
    // The data directory may be new as well.
    let mut parents = ["", "../..", "../../.."].into_iter();
    parents.try_for_each(|up| sync_path(&paths.snap_dir.join(up)).map_err(|error| text(&error)))
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_urls_must_be_valid_in_the_version_of_etcd() {
        let verdicts = |url| [4, 5].map(|minor| is_valid_url(url, Version::new(3, minor, 0)));
        for url in ["https://a:2380", "unix://[::1]:1", "unix://peer:123456"] {
            assert_eq!(verdicts(url), [true, true], "{url}");
        }
        for url in ["unix://peer", "unixs:///run/a%20b:c", "unix://a:1/b"] {
            assert_eq!(verdicts(url), [false, true], "{url}");
        }
        for url in ["unix://a:b", "unix://a|b:1", "unix://%41:1", "unix:///a%2"] {
            assert_eq!(verdicts(url), [false, false], "{url}");
        }
    }
}
