//! `member drop` and `member discard-data`: idempotent steps with which an orchestrator shrinks a
//! cluster, and grows it again on the same volumes.
//!
//! Both act only on a linearizable list of members. Invariant: the data of a member is moved only
//! if its own cluster no longer lists it, and has the same history and at least as many entries.

use std::{
    fs, io,
    net::Ipv6Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use fated_client::Client;
use fated_lmdb::{is_present, sync_path};
use fated_net::is_missing_address;
use fated_proto::etcdserverpb::{Member, MemberListResponse, MemberRemoveRequest, StatusRequest};
use fated_server::{
    api::HISTORY_HEADER,
    startup::{data_dir::has_member, takeover::TAKEOVER_FOLDER},
};
use http::Uri;

use super::{
    CommandContext, connect::with_command_timeout, endpoint::lists_proxies, print::print_line,
    retry::RetryFlag,
};
use crate::{
    failure::Failure,
    utl::offline::{MemberDirs, OfflineMember},
};

/// Folder that receives the segments of a discarded log. It exists from before the rename of the
/// data directory until the log has moved, so that the next run can complete an interrupted one.
const LOG_STAGING_FOLDER: &str = ".log.removing";
/// Time to wait for the lock of a data directory, which a stopping member may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time within which a process that waits to join is added, once the cluster has a place for it.
const JOIN_DELAY: Duration = Duration::from_secs(3);

#[derive(Args, Clone, Debug)]
pub struct DropMembers {
    /// Hosts of the members' peer URLs, in the order of removal
    #[arg(value_name = "HOST", required = true, value_parser = parse_host)]
    hosts: Vec<String>,
    /// Succeed without a cluster if the resolver replies that none of the hosts has an address
    #[arg(long)]
    if_resolvable: bool,
    #[command(flatten)]
    retry: RetryFlag,
}

impl DropMembers {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let attempt = async |context: &CommandContext| {
            let client = context.global.connect_with_deadline(&login).await?;
            // A process on one of the hosts may be waiting for the place of a learner.
            if self.remove_all(context, &client).await? {
                tokio::time::sleep(JOIN_DELAY).await;
                self.remove_all(context, &client).await?;
            }
            Ok::<(), Failure>(())
        };
        if self.if_resolvable && self.are_all_hosts_absent().await {
            if let Err(failure) = attempt(context).await {
                let reason = failure.reason();
                eprintln!("Warning: {reason}; ignored, because none of the hosts has an address");
            }
            return Ok(());
        }
        self.retry.run(context, attempt).await
    }

    /// Returns true if no host has an address. A host whose lookup fails may have one.
    async fn are_all_hosts_absent(&self) -> bool {
        for host in &self.hosts {
            match tokio::net::lookup_host((host.as_str(), 0)).await {
                Ok(_) => return false,
                Err(error) if is_missing_address(&error.to_string()) => {}
                Err(error) => {
                    eprintln!("Warning: cannot resolve {host}, so it may have a member: {error}");
                    return false;
                }
            }
        }
        true
    }

    /// Returns true if one of the removed members was a learner.
    async fn remove_all(&self, context: &CommandContext, client: &Client) -> Result<bool, Failure> {
        let members = list_peers(context, client).await?.members;
        let is_dropped = |member: &Member| self.hosts.iter().any(|host| has_host(member, host));
        let mut voters = members.iter().filter(|member| !member.is_learner);
        if voters.all(is_dropped) {
            return Err(Failure::error(
                "no voter would remain in the cluster; name fewer hosts",
            ));
        }
        for host in &self.hosts {
            for member in members.iter().filter(|member| has_host(member, host)) {
                let id = member.id;
                context.call(client, MemberRemoveRequest { id }).await?;
                print_line(&format!("Member {id:x} at {host} removed"))?;
            }
        }
        Ok(members.iter().any(|it| it.is_learner && is_dropped(it)))
    }
}

#[derive(Args, Clone, Debug)]
pub struct DiscardData {
    /// Data directory of a stopped member; it is renamed to DIR.removed
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// Name of the member. Its data is not read while the cluster has a member of this name
    #[arg(long)]
    name: String,
    /// Directory of its log, if not in DIR; the log moves to the folder log.removed in it
    #[arg(long)]
    wal_dir: Option<PathBuf>,
}

impl DiscardData {
    /// Keeps the data if the cluster does not respond, because it may need this member for its
    /// quorum.
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let shown = self.data_dir.display();
        if !has_member(&self.data_dir).map_err(Failure::error)? {
            for dir in self.log_dirs() {
                if is_present(&dir.join(LOG_STAGING_FOLDER)).map_err(Failure::error)? {
                    complete_log_move(&dir)?;
                }
            }
            return print_line(&format!("{shown} holds no member"));
        }
        self.cancel_log_move();
        let login = context.global.login()?;
        let list = async {
            let client = context.global.connect_with_deadline(&login).await?;
            let list = list_peers(context, &client).await?;
            // After that read, the member has every entry that was committed before.
            let client = client.with_marker(HISTORY_HEADER);
            let status = client.call_with_metadata(StatusRequest {});
            let status = with_command_timeout(&context.global, &client, status).await?;
            let history = status.metadata().get(HISTORY_HEADER);
            let history = history.and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
            Ok::<_, Failure>((list, status.get_ref().raft_index, history))
        };
        let dirs = MemberDirs {
            data_dir: fated_server::startup::takeover::member_dir(&self.data_dir),
            wal_dir: self.wal_dir.clone(),
        };
        let reason = match list.await {
            Ok((list, committed, history)) => self.reason_to_keep(&dirs, &list, committed, history),
            Err(failure) => Some(failure.reason()),
        };
        if let Some(reason) = reason {
            return print_line(&format!("Kept {shown}: {reason}"));
        }
        // A relative path could follow the rename.
        let log_dir = self.wal_dir.as_ref().map(|_| dirs.log().canonicalize());
        let log_dir = log_dir
            .transpose()
            .map_err(|error| Failure::error(format!("cannot resolve --wal-dir: {error}")))?;
        if let Some(log_dir) = &log_dir {
            begin_log_move(log_dir).map_err(|error| {
                Failure::error(format!("cannot write to {}: {error}", log_dir.display()))
            })?;
        }
        let target = set_aside(&self.data_dir)
            .inspect_err(|_| self.cancel_log_move())
            .map_err(|error| Failure::error(format!("cannot rename {shown}: {error}")))?;
        // The log moves last, so a store never remains with a part of its log.
        if let Some(log_dir) = log_dir {
            complete_log_move(&log_dir)?;
        }
        print_line(&format!(
            "Moved {shown} to {}: its member was removed from the cluster",
            target.display()
        ))
    }

    /// Removes the empty staging folder of a run that has not renamed the data directory.
    fn cancel_log_move(&self) {
        for dir in self.log_dirs() {
            let _ = fs::remove_dir(dir.join(LOG_STAGING_FOLDER));
        }
    }

    /// Returns the directories in `--wal-dir` that may have the log.
    fn log_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let given = self.wal_dir.iter();
        given.flat_map(|dir| [dir.clone(), dir.join(TAKEOVER_FOLDER)])
    }

    /// `history` is `None` if an earlier version has founded the cluster or has sent the status, or
    /// if the endpoint is a `grpc-proxy`.
    fn reason_to_keep(
        &self,
        dirs: &MemberDirs,
        list: &MemberListResponse,
        committed: u64,
        history: Option<u64>,
    ) -> Option<String> {
        if list.members.iter().any(|member| member.name == self.name) {
            return Some(format!("the cluster has a member {}", self.name));
        }
        let stored = match OfflineMember::open(dirs, LOCK_TIMEOUT) {
            Ok(stored) => stored,
            Err(reason) => return Some(reason),
        };
        let Some(log) = &stored.log else {
            return Some("it has no log".to_owned());
        };
        let ((cluster, id), own_committed) = (log.header, log.hard_state.commit.get());
        if list.header.map(|header| header.cluster_id) != Some(cluster.get()) {
            return Some(format!(
                "it belongs to another cluster, {:x}",
                cluster.get()
            ));
        }
        // This also detects a rollback of the cluster, which keeps the id of its history.
        if own_committed > committed {
            return Some(format!(
                "it has entry {own_committed}, but the cluster has only {committed}, so the \
                 cluster has lost data"
            ));
        }
        // A cluster that was founded again with the same flags has the same cluster id.
        if history.is_some() && own_committed > 0 {
            match stored.state() {
                Ok(own) if own.history_id() == history => {}
                Ok(_) => return Some("the cluster was founded again without its data".to_owned()),
                Err(fault) => return Some(fault.to_string()),
            }
        }
        let is_listed = list.members.iter().any(|member| member.id == id.get());
        is_listed.then(|| format!("the cluster has its member {:x}", id.get()))
    }
}

/// Lists the members. Rejects the list of a proxy, in which every member would seem removed.
async fn list_peers(
    context: &CommandContext,
    client: &Client,
) -> Result<MemberListResponse, Failure> {
    let list = context.global.list_members(client).await?;
    if lists_proxies(&list) {
        return Err(Failure::error(
            "the endpoint lists proxies instead of members; use the endpoint of a member",
        ));
    }
    Ok(list)
}

/// Parses a host. Rejects a URL, a port or a list, which would match no member and so succeed.
fn parse_host(text: &str) -> Result<String, &'static str> {
    let host = text.trim().trim_matches(['[', ']']);
    let is_separator = |it: char| it.is_whitespace() || ":/,".contains(it);
    let address = host
        .split_once('%')
        .map_or(host, |(address, _zone)| address);
    if host.is_empty() || (host.contains(is_separator) && address.parse::<Ipv6Addr>().is_err()) {
        return Err("give one host name or IP address, without a scheme or a port");
    }
    Ok(host.to_owned())
}

/// Returns true if a peer URL of the member has this host.
fn has_host(member: &Member, host: &str) -> bool {
    let urls = member.peer_ur_ls.iter();
    let mut urls = urls.filter_map(|url| url.parse::<Uri>().ok());
    urls.any(|url| {
        let own = url.host().unwrap_or_default().trim_matches(['[', ']']);
        own.eq_ignore_ascii_case(host)
    })
}

/// Renames a directory to `DIR.removed`, in place of an earlier one. Returns the new path.
fn set_aside(directory: &Path) -> io::Result<PathBuf> {
    let directory = directory.canonicalize()?;
    let mut target = directory.clone().into_os_string();
    target.push(".removed");
    let target = PathBuf::from(target);
    if target.try_exists()? {
        fs::remove_dir_all(&target)?;
    }
    fs::rename(&directory, &target)?;
    Ok(target)
}

/// Creates the staging folder in the directory of a log, durably.
fn begin_log_move(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory.join(LOG_STAGING_FOLDER))?;
    sync_path(directory).map_err(io::Error::other)
}

/// Moves the segments of a log to its folder `log.removed`, in place of earlier ones. The directory
/// stays, because it may be a mount point. It is absent if it has moved with the data directory.
fn complete_log_move(directory: &Path) -> Result<(), Failure> {
    let (staging, target) = (
        directory.join(LOG_STAGING_FOLDER),
        directory.join("log.removed"),
    );
    let complete = || -> io::Result<()> {
        if !directory.try_exists()? {
            return Ok(());
        }
        // A concurrent run may have cancelled the move.
        fs::create_dir_all(&staging)?;
        for entry in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
            let name = entry.file_name().to_string_lossy().into_owned();
            // A start gives a temporary segment with intact writes its final name.
            if name.ends_with(".wal") || name.ends_with(".wal.tmp") {
                fs::rename(entry.path(), staging.join(entry.file_name()))?;
            }
        }
        // The folder is empty if a concurrent run has already moved the log to the target.
        if fs::remove_dir(&staging).is_ok() {
            return Ok(());
        }
        if target.try_exists()? {
            fs::remove_dir_all(&target)?;
        }
        fs::rename(&staging, &target)
    };
    complete().map_err(|error| {
        Failure::error(format!(
            "cannot move the log in {}: {error}; move its files *.wal* away",
            directory.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_match_no_host_are_rejected() {
        for text in [
            "",
            "m1:2380",
            "http://m1",
            "m1,m2",
            "m1 m2",
            "[fd00::1]:2380",
        ] {
            assert!(parse_host(text).is_err(), "{text}");
        }
        for (text, host) in [
            ("m1.peers\r", "m1.peers"),
            ("[fd00::1]", "fd00::1"),
            ("fe80::1%eth0", "fe80::1%eth0"),
        ] {
            assert_eq!(parse_host(text).unwrap(), host);
        }
    }

    #[test]
    fn temporary_segments_move_with_the_log() {
        let home = tempfile::tempdir().unwrap();
        let name = "0000000000000001.wal.tmp";
        fs::write(home.path().join(name), "").unwrap();
        for _ in 0..2 {
            complete_log_move(home.path()).unwrap();
            assert!(home.path().join("log.removed").join(name).exists());
        }
    }

    #[test]
    fn hosts_match_completely() {
        let member = Member {
            peer_ur_ls: vec!["https://m1.peers:2380".into(), "http://[fd00::1]:1".into()],
            ..Member::default()
        };
        assert!(has_host(&member, "M1.peers") && has_host(&member, "fd00::1"));
        assert!(!has_host(&member, "m1") && !has_host(&member, "fd00::10"));
    }
}
