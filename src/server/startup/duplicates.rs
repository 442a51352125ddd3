//! Rejects a start that would give two processes one member id, or two clusters one cluster id.
//!
//! Other processes show this in their replies to inquiries. Earlier runs leave files in `member`:
//!
//! | file | content |
//! | --- | --- |
//! | `FORCED` | ids of the members at the last start, which had `--force-new-cluster` |
//! | `FORCED.earlier` | the same, after a start without that flag |
//! | `REMOVED` | nothing; the cluster has removed this member |
//! | `OUTDATED` | the reason why the cluster has continued without these data |
//!
//! If that start had no data, the flag had no effect, and `FORCED` has the line `unused` and the
//! member's own id. Earlier versions reject the flag unless they find that id.

use std::{
    fs,
    path::{Path, PathBuf},
};

use fated_core::{
    backend::View,
    kernel::{DiskError, Fault, MemberId},
    membership::{Cluster, Member, parse_initial_cluster},
    node::{NodeConfig, OUTDATED_PREFIX},
    raft::EntryKind,
    wal::RecoveredLog,
};
use fated_lmdb::{disk_error, if_present, is_present, sync_path};
use fated_proto::fated::command::{ConfChangeCommand, conf_change_command::Kind};
use prost::Message;
use serde_json::json;

use super::{
    aside::salvage_advice,
    boot::{INITIAL_TIMEOUT, JOIN_TIMEOUT},
    cluster_info::{self, IS_FORCED, PeerAccess},
    identity::{read_marker, replace_file, write_marker},
    storage::Store,
};
use crate::{
    config::ServerConfig,
    host::{log::Log, socket::NO_TLS_ERROR},
};

const FORCED: &str = "FORCED";
const FORCED_EARLIER: &str = "FORCED.earlier";
const UNUSED_LINE: &str = "unused\n";
const REMOVED: &str = "REMOVED";
const OUTDATED: &str = "OUTDATED";

fn marker(data_dir: &Path, name: &str) -> PathBuf {
    data_dir.join("member").join(name)
}

/// Records a fault after which this member must not serve again. Its data do not show the fault,
/// so it would accept writes while the rest of its cluster is unreachable.
pub(super) fn record_fault(data_dir: &Path, fault: &Fault, log: &Log) {
    let (name, text) = match fault {
        Fault::Removed => (REMOVED, ""),
        Fault::State(text) if text.starts_with(OUTDATED_PREFIX) => (OUTDATED, text.as_str()),
        Fault::Disk(_) | Fault::Log(_) | Fault::State(_) | Fault::Stopped => return,
    };
    if let Err(error) = write_marker(&marker(data_dir, name), text) {
        let message = "cannot record that this member must not start again";
        log.warn(message, &[("error", json!(error.to_string()))]);
    }
}

/// Returns the fault that [`record_fault`] has recorded. An outdated member may be forced.
pub(super) fn reject_recorded(config: &ServerConfig, log: &Log) -> Result<(), Fault> {
    let (data_dir, is_forced) = (&config.data_dir, config.node.force_new_cluster);
    let removed = marker(data_dir, REMOVED);
    if is_present(&removed)? {
        let message = "an earlier run was notified of its removal; to undo a mistaken \
                       --force-new-cluster, stop the forced member and delete this file";
        log.warn(message, &[("path", json!(removed))]);
        return Err(match is_forced {
            true => Fault::State(format!("{message}: {}", removed.display())),
            false => Fault::Removed,
        });
    }
    match read_exclusion(data_dir)? {
        Some(text) if !is_forced => Err(Fault::State(text)),
        Some(_) | None => Ok(()),
    }
}

/// Returns a description if an earlier run has found that the cluster continues without this
/// member, or if the disk cannot report that.
pub fn recorded_exclusion(data_dir: &Path) -> Option<String> {
    read_exclusion(data_dir).unwrap_or_else(|error| Some(error.to_string()))
}

fn read_exclusion(data_dir: &Path) -> Result<Option<String>, DiskError> {
    let removed = marker(data_dir, REMOVED);
    if is_present(&removed)? {
        let path = removed.display();
        let text = format!("the cluster has removed this member, as {path} records");
        return Ok(Some(text));
    }
    let unreadable = |error| format!("these data are outdated; cannot read why ({error})");
    let text = read_marker(&marker(data_dir, OUTDATED))?.map(|it| it.unwrap_or_else(unreadable));
    Ok(text.map(|text| format!("an earlier run found that {text}")))
}

/// Returns true if an operator has ever declared the other members of these data lost.
pub(super) fn was_forced(data_dir: &Path) -> Result<bool, DiskError> {
    let texts = read_forces(data_dir)?;
    Ok(texts.iter().any(|text| !text.starts_with(UNUSED_LINE)))
}

/// Returns the texts of `FORCED` and `FORCED.earlier`. That of an unreadable file is empty.
fn read_forces(data_dir: &Path) -> Result<Vec<String>, DiskError> {
    let read = |name| read_marker(&marker(data_dir, name));
    let texts = read(FORCED)?.into_iter().chain(read(FORCED_EARLIER)?);
    Ok(texts.map(Result::unwrap_or_default).collect())
}

/// Rejects a member without data whose id belongs to a process that still runs. Both could vote.
pub(super) fn reject_duplicate(node: &NodeConfig, access: PeerAccess<'_>) -> Result<(), Fault> {
    let own = node.initial_members.iter().find(|it| it.id == node.member);
    let urls = own.into_iter().flat_map(|own| &own.peer_urls);
    match find_process(urls, node, access) {
        Some(url) => Err(Fault::State(format!(
            "member {:x} has already been bootstrapped, and runs at {url}; give this process its \
             own --name and --initial-advertise-peer-urls",
            node.member.get()
        ))),
        None => Ok(()),
    }
}

/// Returns the first URL at which a process with the ids of `node` responds. An outdated address of
/// a name can lead to any other member.
fn find_process<'a>(
    urls: impl Iterator<Item = &'a String>,
    node: &NodeConfig,
    access: PeerAccess<'_>,
) -> Option<&'a String> {
    /// Each silent URL delays the start, and one member update can store thousands.
    const URLS_MAX: usize = 16;
    urls.take(URLS_MAX).find(|url| {
        cluster_info::inquire(url, access, INITIAL_TIMEOUT)
            .is_ok_and(|(running, id)| (running.cluster, id) == (node.cluster, node.member))
    })
}

/// Returns the members of the store after the changes that only the log has. A removal counts only
/// if it is known to be committed, because its member may still vote. The store remains unchanged.
pub(super) fn with_logged_changes(
    mut cluster: Cluster,
    mut view: View<Store>,
    log: &RecoveredLog,
) -> Result<Cluster, Fault> {
    // The node rejects a log without a store.
    if cluster.members().next().is_none() {
        return Ok(cluster);
    }
    let applied = view.consistent_durable()?.index;
    let later = log.entries.iter().filter(|entry| entry.id.index > applied);
    for entry in later.filter(|entry| entry.kind == EntryKind::ConfChange) {
        let Ok(change) = ConfChangeCommand::decode(entry.data.clone()) else {
            continue;
        };
        let (kind, id) = (change.kind(), MemberId::new(change.member_id));
        // The state machine skips an invalid change too.
        let _ = match kind {
            Kind::AddVoter | Kind::AddLearner => {
                let member = Member {
                    id,
                    name: change.name,
                    peer_urls: change.peer_urls,
                    client_urls: change.client_urls,
                    learner: kind == Kind::AddLearner,
                };
                cluster.apply_add(&mut view, member)
            }
            Kind::Promote => cluster.apply_promote(&mut view, id),
            Kind::Update => cluster.apply_update(&mut view, id, change.peer_urls),
            Kind::Remove | Kind::ForceNewCluster if entry.id.index > log.hard_state.commit => {
                continue;
            }
            Kind::Remove => cluster.apply_remove(&mut view, id),
            Kind::ForceNewCluster => cluster.apply_force_new_cluster(&mut view, id),
        };
    }
    Ok(cluster)
}

/// Rejects a copy of the directory of a member that still runs at its own peer URLs, and a
/// directory that is started with the flags of another member.
pub(super) fn reject_copy(
    config: &ServerConfig,
    cluster: &Cluster,
    node: &NodeConfig,
    access: PeerAccess<'_>,
) -> Result<(), Fault> {
    let advertised = config.peer_urls();
    // After a force, the removal of the other members may be only in the log.
    let forced = read_forces(&config.data_dir)?.join("\n");
    let is_lost = |id: MemberId| forced.lines().any(|it| it == format!("{:x}", id.get()));
    // The original may be stopped now, and start later.
    if let Some(own) = cluster.get(node.member).map(|own| member_name(own, node))
        && own != node.name
        && !node.force_new_cluster
        && cluster.members().any(|other| {
            member_name(other, node) == node.name
                && !is_lost(other.id)
                && other.peer_urls.iter().any(|url| advertised.contains(url))
        })
    {
        return Err(Fault::State(format!(
            "{} holds the data of member {own}, but the name and the peer URL are those of member \
             {}; give each member its own directory. If {own} still has the original, move this \
             copy away so that the leader refills this member. To move {own} here, set \
             --name={own}",
            config.data_dir.display(),
            node.name
        )));
    }
    let stored = cluster.get(node.member).map(|own| &own.peer_urls);
    let former = (stored.into_iter().flatten()).filter(|url| !advertised.contains(url));
    find_process(former, node, access).map_or(Ok(()), |url| {
        Err(Fault::State(format!(
            "{} holds the data of member {:x}, but another process runs with that id at {url}; \
             keep this directory until you have checked the keys of that process. If it has \
             started empty or from older data, stop it. If this directory is a copy, move it away \
             to add a member, or create a separate cluster with `fatedutl snapshot export` and \
             `snapshot restore`",
            config.data_dir.display(),
            node.member.get()
        )))
    })
}

/// Returns the stored name of a member, or else that of `--initial-cluster`, or else its id. The
/// store has no name until it has committed the member's first publication.
fn member_name(member: &Member, node: &NodeConfig) -> String {
    let initial = node.initial_members.iter().find(|it| it.id == member.id);
    match (member.name.as_str(), initial) {
        ("", Some(initial)) if !initial.name.is_empty() => initial.name.clone(),
        ("", _) => format!("{:x}", member.id.get()),
        (stored, _) => stored.to_owned(),
    }
}

/// Rejects a single or newly forced member if a separate cluster with the same id runs at a URL of
/// `--initial-cluster`. Neither side has that URL of the other, so no ping would show the split.
pub(super) fn reject_split(
    config: &ServerConfig,
    cluster: &Cluster,
    node: &NodeConfig,
    access: PeerAccess<'_>,
) -> Result<(), Fault> {
    // After a force, the removal of the other members may be only in the log.
    let is_forced = node.force_new_cluster || is_present(&marker(&config.data_dir, FORCED))?;
    if !is_forced && !cluster.members().map(|it| it.id).eq([node.member]) {
        return Ok(());
    }
    let advertised = config.peer_urls();
    let initial = parse_initial_cluster(&config.initial_cluster).unwrap_or_default();
    let own_urls = initial.get(&node.name).cloned().unwrap_or_default();
    let inquire = |url: &str| {
        // No later check finds the split, so a busy member gets more time. An own URL in another
        // spelling leads to this process, which does not reply during its boot.
        let reply_timeout = match own_urls.iter().any(|own| own == url) {
            true => INITIAL_TIMEOUT,
            false => JOIN_TIMEOUT,
        };
        cluster_info::inquire_with_timeouts(url, access, INITIAL_TIMEOUT, reply_timeout)
    };
    // Members that start together all miss the replies of the first round. The one whose name sorts
    // first then completes its start, and replies to the second round of the others.
    let earlier = initial.iter().filter(|(name, _)| **name < node.name);
    let rounds = [
        Vec::from_iter(initial.values().flatten().cloned()),
        Vec::from_iter(earlier.flat_map(|(_, urls)| urls.clone())),
    ];
    let replies = rounds.into_iter().flat_map(|mut urls| {
        urls.retain(|url| !advertised.contains(url));
        let replies = cluster_info::inquire_all(&urls, inquire);
        urls.into_iter().zip(replies)
    });
    for (url, reply) in replies {
        let Ok((running, id)) = reply else {
            continue;
        };
        // The list of a new member is incomplete until that has applied its own publication.
        let is_omitted =
            running.has_run(id) && running.members.iter().all(|it| it.id != node.member);
        if running.cluster == node.cluster && (id == node.member || is_omitted) {
            return Err(Fault::State(format!(
                "member {:x} at {url} still runs as a separate cluster with the same id, so both \
                 would accept writes; if the restore lacked --initial-cluster, restore all members \
                 again with it. Otherwise stop that member permanently, or move {} away and start \
                 this member with --join",
                id.get(),
                config.data_dir.display()
            )));
        }
    }
    Ok(())
}

/// Records `--force-new-cluster` at a start without data, so that [`check_force`] rejects the flag
/// if it is still set when the cluster has other members.
pub(super) fn record_unused_force(data_dir: &Path, own: MemberId, log: &Log) -> Result<(), Fault> {
    let message = "--force-new-cluster has no effect on a member without data; remove the flag";
    log.warn(message, &[("data-dir", json!(data_dir))]);
    let text = format!("{UNUSED_LINE}{:x}", own.get());
    Ok(replace_file(&marker(data_dir, FORCED), &text)?)
}

/// Rejects `--force-new-cluster` if it would remove members that are not lost. Both sides would
/// continue as separate clusters. Without the flag, permits its next use.
pub(super) fn check_force(
    config: &ServerConfig,
    cluster: &Cluster,
    node: &NodeConfig,
    access: PeerAccess<'_>,
) -> Result<(), Fault> {
    let path = marker(&config.data_dir, FORCED);
    let earlier = read_marker(&path)?;
    if !node.force_new_cluster {
        let cleared = match earlier {
            // Earlier versions would take any `FORCED.earlier` for a real force.
            Some(Ok(text)) if text.starts_with(UNUSED_LINE) => fs::remove_file(&path),
            Some(Ok(_)) => fs::rename(&path, marker(&config.data_dir, FORCED_EARLIER)),
            Some(Err(_)) | None => Ok(()),
        };
        return Ok(cleared.map_err(|error| disk_error(&path, &error))?);
    }
    let ids = Vec::from_iter(cluster.members().map(|it| format!("{:x}", it.id.get())));
    // The node rejects this start too, but only after the marker is written.
    if ids.is_empty() {
        return Err(Fault::State(format!(
            "--force-new-cluster: this member has no data of its cluster yet; force one that has, \
             or restore a backup{}. If the cluster runs, remove the flag",
            salvage_advice(&config.data_dir)
        )));
    }
    let earlier = earlier.transpose().map_err(|error| {
        Fault::State(format!(
            "--force-new-cluster: cannot read the members of its last use ({error}); remove the \
             flag, or delete that file if all other members are lost"
        ))
    })?;
    let has_grown = |earlier: String| ids.iter().any(|id| earlier.lines().all(|it| it != id));
    if earlier.is_some_and(has_grown) {
        return Err(Fault::State(format!(
            "--force-new-cluster is still set, and would remove the members that were added since \
             its last use; remove the flag, or delete {} if they are lost as well",
            path.display()
        )));
    }
    // A URL of a lost member can lead to this process without being an advertised one.
    let own_reply = cluster_info::forced_reason(crate::host::starting::reply_token(node));
    let advertised = config.peer_urls();
    for other in cluster.members().filter(|other| other.id != node.member) {
        // The disk of this member may have been moved to the machine of a lost one.
        let mut urls = other.peer_urls.clone();
        urls.retain(|url| !advertised.contains(url));
        let runs = match cluster_info::fetch(&urls, access, JOIN_TIMEOUT) {
            Err(reasons) if reasons.contains(NO_TLS_ERROR) => {
                return Err(Fault::State(format!(
                    "--force-new-cluster: cannot check whether member {:x} has stopped ({reasons})",
                    other.id.get()
                )));
            }
            Ok(reports) => reports[0].cluster == node.cluster,
            Err(reasons) => reasons.replace(&own_reply, "").contains(IS_FORCED),
        };
        if runs {
            return Err(Fault::State(format!(
                "--force-new-cluster: member {:x} at {} still runs; if the cluster can be saved, \
                 remove the flag, otherwise stop that member permanently first",
                other.id.get(),
                other.peer_urls.join(",")
            )));
        }
    }
    replace_file(&path, &ids.join("\n"))?;
    let outdated = marker(&config.data_dir, OUTDATED);
    if if_present(&outdated, fs::remove_file(&outdated))?.is_some() {
        // After a loss of power, the marker would reject the writes of the forced cluster too.
        sync_path(&config.data_dir.join("member"))?;
    }
    Ok(())
}
