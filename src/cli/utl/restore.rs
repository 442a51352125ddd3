//! `snapshot restore`: creates the data directory of a member of a new cluster from a snapshot or
//! a backup.

use std::{
    ffi::OsString,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use clap::{
    Args, ValueHint,
    builder::{OsStringValueParser, TypedValueParser},
};
use fated_backup::mark_origin;
use fated_core::{
    apply::{InitialMember, StateMachine, import::Import},
    backend::{WriteBatch, stream::Decoder},
    kernel::{ClusterId, Fault, MemberId},
    membership::{
        Backup, parse_initial_cluster, restored_cluster_id, verify_advertised, verify_local,
    },
    raft::HardState,
    wal::{Format, Record},
};
use fated_lmdb::Lmdb;
use fated_server::{
    config::files::reject_url,
    host::wal::WalDir,
    startup::{
        boot::derive_ids,
        data_dir::{
            default_data_dir, etcd_default_data_dir, has_incomplete_restore, has_member,
            record_log_location,
        },
        takeover::member_dir,
    },
};

use super::{
    etcd_dir,
    etcd_log::{EtcdLogFlags, FileUse},
    file::{self, SnapshotFile},
    offline::required_format,
    one_file,
    restore_backup::{BackupFlags, BackupRestore},
    restore_target::RestoreTarget,
};
use crate::{failure::Failure, go::parse_uint};

const CHUNK_BYTES: usize = 1 << 20;

/// Makes the data directory of a member of a new cluster.
///
/// Restore each member from the same file or URL, with the same --initial-cluster. Start the
/// members as always. The new cluster has an id of its own, so members of the old one cannot join
/// it.
#[derive(Args, Debug)]
pub struct Restore {
    /// The snapshot, the URL of a backup, or the data directory of a stopped etcd.
    filename: Vec<OsString>,
    #[command(flatten)]
    backup: BackupFlags,
    /// Directory to create; NAME.etcd by default, which a server without --data-dir finds.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory for the log, if not in the data directory.
    #[arg(long, value_parser = optional_path(), value_hint = ValueHint::AnyPath)]
    wal_dir: Option<OsString>,
    /// The member's name.
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster.
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Distinguishes clusters that have the same addresses.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Accepts a file without a checksum, such as one from a data directory.
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    etcd_log: EtcdLogFlags,
    /// Number added to the revision, so that no client sees it decrease.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_parser = revisions)]
    bump_revision: u64,
    /// Marks the history before the raised revision as compacted. Required with --bump-revision.
    #[arg(long)]
    mark_compacted: bool,
    /// Succeeds without a change if the data directory already holds a member.
    #[arg(long)]
    skip_existing: bool,
    /// Has no effect.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// Returns a parser that accepts an empty path, which scripts pass for a variable that is not set.
fn optional_path() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|path: OsString| reject_url(&path).map(|()| path))
}

fn revisions(text: &str) -> Result<u64, String> {
    parse_uint(text, 10)
}

/// Identity of the restored member.
struct RestoredIdentity {
    /// Id that a new cluster of the same members gets.
    initial_cluster: ClusterId,
    member: MemberId,
    members: Vec<InitialMember>,
}

impl Restore {
    /// Creates the directory. Removes incomplete files on failure.
    pub fn run(&self) -> Result<(), Failure> {
        if (self.bump_revision > 0) != self.mark_compacted {
            return Err(Failure::arguments(
                "--mark-compacted required if --revision-bump > 0; give both --bump-revision and \
                 --mark-compacted, or neither",
            ));
        }
        let filename: Vec<PathBuf> = self.filename.iter().map(PathBuf::from).collect();
        let filename = one_file(&filename, "snapshot restore")?;
        let url = self.backup.url_of(filename).map_err(Failure::arguments)?;
        let restored = match (url, &self.backup.snapshot_file) {
            (Some(url), Some(file)) => {
                (self.backup.open(url, None)).and_then(|backup| backup.save(file, self.bump()))
            }
            (Some(_), None) => self.restore(filename, url),
            (None, _) => {
                reject_url(filename).map_err(Failure::error)?;
                self.restore(filename, None)
            }
        };
        restored.map_err(Failure::error)
    }

    fn bump(&self) -> i64 {
        i64::try_from(self.bump_revision).unwrap_or(i64::MAX)
    }

    fn restore(&self, filename: &Path, url: Option<&str>) -> Result<(), String> {
        let identity = self.identity()?;
        let data_dir = self.data_dir.clone();
        let data_dir = data_dir.unwrap_or_else(|| etcd_default_data_dir(&self.name));
        let text = |fault: Fault| fault.to_string();
        // A server without --data-dir prefers its own default directory.
        let server_dir = self.data_dir.clone();
        let server_dir = server_dir.unwrap_or_else(|| default_data_dir(&self.name));
        for dir in [&data_dir, &server_dir] {
            let has_member = has_member(&member_dir(dir)).map_err(text)?;
            if !has_member || has_incomplete_restore(dir).map_err(text)? {
                continue;
            }
            if self.skip_existing {
                eprintln!("not restored: {} holds a member", dir.display());
                return Ok(());
            }
            if *dir != data_dir {
                return Err(format!(
                    "{} holds a member, which a server without --data-dir would start in place of \
                     the restored one; move it away, or give --data-dir",
                    dir.display()
                ));
            }
        }
        let wal_dir = self.wal_dir.as_deref().filter(|dir| !dir.is_empty());
        let target = RestoreTarget::prepare(&data_dir, wal_dir.map(Path::new)).map_err(text)?;
        let peer =
            (identity.members.len() > 1).then_some((identity.initial_cluster, identity.member));
        let backup = url.map(|url| self.backup.open(url, peer)).transpose();
        let result = (backup.as_ref().map_err(String::clone))
            .and_then(|backup| self.build_member(&target, filename, backup.as_ref(), &identity));
        let result = result.and_then(|built| target.complete().map(|()| built).map_err(text));
        if result.is_err() {
            // A directory of etcd is converted in a temporary store.
            target.discard(filename.is_dir());
        } else if let Err(error) = record_log_location(&data_dir, &target.wal_dir) {
            eprintln!("Warning: the restore is complete, but the disk then failed: {error}");
        }
        let (revision, cluster) = result?;
        backup?.inspect(BackupRestore::complete);
        for member in &identity.members {
            let (id, urls) = (member.id.get(), member.peer_urls.join(","));
            eprintln!("added member {id:x} ({}) at {urls}", member.name);
        }
        eprintln!(
            "restored revision {revision} into {}, as a member of cluster {:x}",
            data_dir.display(),
            cluster.get()
        );
        Ok(())
    }

    fn identity(&self) -> Result<RestoredIdentity, String> {
        let text = |error: fated_core::membership::BootstrapError| error.to_string();
        let initial = parse_initial_cluster(&self.initial_cluster).map_err(text)?;
        verify_local(&initial, &self.name).map_err(text)?;
        let advertised = self.initial_advertise_peer_urls.split(',');
        let advertised: Vec<String> = advertised.map(|url| url.trim().to_owned()).collect();
        verify_advertised(&initial, &self.name, &advertised).map_err(text)?;
        let (initial_cluster, members) =
            derive_ids(&initial, &self.initial_cluster_token).map_err(text)?;
        let local = members.iter().find(|member| member.name == self.name);
        Ok(RestoredIdentity {
            initial_cluster,
            member: local.expect("the local name was verified").id,
            members,
        })
    }

    /// Creates the store and the log. Returns the revision and the id of the restored cluster.
    fn build_member(
        &self,
        target: &RestoreTarget,
        filename: &Path,
        backup: Option<&BackupRestore>,
        identity: &RestoredIdentity,
    ) -> Result<(i64, ClusterId), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (store, imported) = match backup {
            Some(backup) => {
                let store = Lmdb::open(&target.staging_dir()).map_err(|error| text(&error))?;
                let restored = backup.fill(&store, self.bump())?;
                (store, restored.backup)
            }
            None => self.import(filename, &target.staging_dir())?,
        };
        let cluster = restored_cluster_id(identity.initial_cluster, &imported);
        let mut machine = StateMachine::load(store, 1).map_err(|error| text(&error))?;
        if let Some(backup) = backup.filter(|_| self.bump() > 0) {
            backup.warn_of_reused_revisions(machine.store().revision(), Some(cluster));
        }
        machine
            .bootstrap(cluster, identity.member, &identity.members)
            .map_err(|error| text(&error))?;
        machine.commit_now().map_err(|error| text(&error))?;
        let store = machine.view().backend();
        store.repeat_commit().map_err(|error| text(&error))?;
        // With the ids in its log, the member ignores the flags for a new cluster.
        let wal = WalDir::open(&target.wal_dir, true).map_err(|error| text(&error))?;
        let hard_state = HardState::default();
        let mut records = vec![Record::HardState(&hard_state)];
        // A version without users would otherwise serve the keys to every client.
        let format = required_format(machine.view()).map_err(|error| text(&error))?;
        records.extend((format > Format::First).then_some(Record::Format(format)));
        let created = wal.create_log((cluster, identity.member), &records);
        created.map_err(|error| text(&error))?;
        Ok((machine.store().revision(), cluster))
    }

    /// Creates a store in `dir` from a snapshot or a directory of etcd.
    fn import(&self, filename: &Path, dir: &Path) -> Result<(Lmdb, Backup), String> {
        let snapshot = match filename.is_dir() {
            true => etcd_dir::snapshot(filename, &self.etcd_log, dir)?,
            false => {
                let snapshot = file::open(filename, !self.skip_hash_check)?;
                self.etcd_log.check(filename, FileUse::Restore)?;
                snapshot
            }
        };
        let text = |error: fated_core::kernel::DiskError| error.to_string();
        let store = Lmdb::open(dir).map_err(text)?;
        let mut import = Import::new(&store);
        import_file(&mut import, snapshot, filename)?;
        let backup = import.finish(self.bump()).map_err(text)?;
        mark_origin(&store, &backup).map_err(text)?;
        Ok((store, backup))
    }
}

/// Passes the records of a snapshot file to an import, and warns of a missing revision.
pub(crate) fn import_file(
    import: &mut Import<'_, Lmdb>,
    snapshot: SnapshotFile,
    filename: &Path,
) -> Result<(), String> {
    match snapshot {
        SnapshotFile::Etcd(mut reader) => {
            let read = import.read(&mut reader);
            read.map_err(|error| format!("{}: {error}", filename.display()))
        }
        SnapshotFile::Stream(file, bytes) => for_each_batch(file, bytes, &mut |batch| {
            import.add(&batch).map_err(|error| error.to_string())
        }),
    }?;
    // The file may be the last copy, so its other records are used.
    if let Some(revision) = import.lost_revision() {
        eprintln!(
            "Warning: {} lacks revision {revision}, so keys may be missing or outdated unless \
             `etcdctl migrate` wrote the next one; prefer a snapshot of another member",
            filename.display()
        );
    }
    Ok(())
}

/// Reads a snapshot in the stream format of earlier versions.
pub(super) fn for_each_batch(
    file: File,
    bytes: u64,
    take: &mut dyn FnMut(WriteBatch) -> Result<(), String>,
) -> Result<(), String> {
    let mut decoder = Decoder::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut rest = std::io::BufReader::new(file).take(bytes);
    std::io::Seek::rewind(rest.get_mut()).map_err(|error| error.to_string())?;
    loop {
        let read = rest.read(&mut chunk).map_err(|error| error.to_string())?;
        if read == 0 {
            return decoder
                .finish()
                .map(drop)
                .map_err(|error| error.to_string());
        }
        let pushed = decoder.push(&chunk[..read]);
        pushed.map_err(|error| error.to_string())?;
        take(decoder.take())?;
    }
}
