//! Quarantines a member that has found damage, and prepares its repair.
//!
//! The member writes the marker `member/DAMAGED` and replaces its process, so that nothing of the
//! damaged state stays in memory. The next start opens no store. It waits for a running member,
//! moves store and log aside, and boots without data. The leader then refills it.
//!
//! Invariants:
//! - No file is moved before another voter with data has responded. A voter with another history
//!   than an intact store does not count.
//! - An outage of shared storage or a late mount marks several members at once, and their files may
//!   have the only copies of a write. So a log that unreadable or absent files have made unreliable
//!   is moved only after a member of each quorum has responded. Until then, the member keeps its
//!   files if they return.
//! - A marker has no effect on a directory that was mounted after the marker was read.
//! - The marker is removed after all files are moved. Segments are moved oldest first, so a
//!   repeated repair finds the end of the log or no log.
//! - The marker names the target before a file is moved, so a repeated repair continues there.

use std::{
    collections::BTreeSet,
    fs, io,
    ops::ControlFlow,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant, SystemTime},
};

use fated_core::{
    backend::{Backend, Bucket, ReadSnapshot},
    kernel::{DiskError, Fault, MemberId},
    membership::{Member, parse_initial_cluster},
    node::STATE_DIFFERS,
    wal::{Recovery, Remains, read_log},
};
use fated_lmdb::{ReadOnlyStore, disk_error, inspect_applied, is_present, sync_path};
use fated_platform::restart;
use serde_json::json;

use super::{
    aside::{aside_dirs, aside_name, move_aside, remove_excess, whole_stores},
    cluster_info::{self, InquiryReply, InquiryResult, PeerAccess},
    data_dir::{has_segments, has_store},
    displacement::OpenDirectories,
    identity::{
        self, MarkerText, MemberIdentity, check_log_owner, read_marker, replace_file, write_marker,
    },
    outage::{has_files_again, lacks_files, may_be_outage, may_keep_files, read_files},
};
use crate::{
    config::ServerConfig,
    host::{
        log::Log,
        wal::{LOST_WRITES, WalDir},
    },
};

/// Start of a marker that was written for the log. Such a log may lack its end.
pub(super) const LOG_PREFIX: &str = "log: ";
/// Part of a marker in a directory that has taken the place of the one with the last writes.
pub(super) const REPLACED: &str = "a replaced directory";
/// Part of the reason of a member that has a store, and no segment in the directory of its log.
pub(super) const NO_LOG: &str = "the data directory holds a store but no log";
/// Part of the reason that replaces an unreadable one, which may have been the loss of writes.
pub(super) const UNREADABLE: &str = "the reason of the damage is unreadable";
/// Separates the reason in a marker from the name of the directory to which the files move.
pub(super) const TARGET_SEPARATOR: &str = "; the files move to ";
/// Time limit of a request to another member, and the pause before the next one.
const INQUIRY_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval of the warnings while no member responds.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which an unreadable store is replaced from a single voter, which may lack entries.
/// Covers the failover of a network volume.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// Number of repairs within an hour that start at once. Each further one waits twice as long.
const PROMPT_REPAIRS_MAX: usize = 3;
/// Longest delay of a repair.
const DELAY_MAX: Duration = Duration::from_secs(300);
/// Maximum number of recorded times of repairs.
const RECORDED_REPAIRS_MAX: usize = 1000;

fn marker(data_dir: &Path) -> PathBuf {
    data_dir.join("member/DAMAGED")
}

/// Returns the reason in the marker, or `None` if the member is not marked.
fn marked_reason(data_dir: &Path) -> Result<Option<String>, DiskError> {
    read_marker(&marker(data_dir))?.map(reason_of).transpose()
}

/// Returns the reason that a marker stands for. Fails if the process lacks a permission or a
/// resource to read it, because the text may name only absent files that have returned.
fn reason_of(text: MarkerText) -> Result<String, DiskError> {
    match text {
        Err(error) if error.is_shortage() => Err(error),
        text => Ok(text.unwrap_or_else(unreadable_reason)),
    }
}

fn unreadable_reason(error: DiskError) -> String {
    format!("{LOG_PREFIX}{UNREADABLE}: {error}")
}

/// Writes the marker, unless it exists. If that is unknown, only a reason that a start cannot find
/// again may replace it.
pub(crate) fn mark(data_dir: &Path, reason: &str) -> Result<(), DiskError> {
    match is_present(&marker(data_dir)) {
        Ok(true) => Ok(()),
        _ if is_undetectable(reason) => write_marker(&marker(data_dir), reason),
        Ok(false) => replace_file(&marker(data_dir), reason),
        Err(error) => Err(error),
    }
}

/// Removes the marker of a member whose files have passed the checks of a start.
pub(super) fn unmark(data_dir: &Path) -> Result<(), DiskError> {
    match fs::remove_file(marker(data_dir)) {
        Ok(()) => sync_path(&data_dir.join("member")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(disk_error(&marker(data_dir), &error)),
    }
}

/// Returns a description if the member was marked for the loss of its last writes, or for a state
/// that differs from the majority's. Its files pass all other checks.
/// Also returns one if the disk cannot report the marker.
pub fn lost_writes(data_dir: &Path) -> Option<String> {
    read_lost_writes(data_dir).unwrap_or_else(|error| Some(error.to_string()))
}

fn read_lost_writes(data_dir: &Path) -> Result<Option<String>, DiskError> {
    let reason = marked_reason(data_dir)?.filter(|reason| is_undetectable(reason));
    let text = "the last run found damage that may include acknowledged writes";
    Ok(reason.map(|reason| format!("{text} ({reason})")))
}

/// Returns true if a start cannot detect this damage without the marker.
pub(super) fn is_undetectable(reason: &str) -> bool {
    let mut causes = [LOST_WRITES, REPLACED, STATE_DIFFERS, UNREADABLE].into_iter();
    causes.any(|cause| reason.contains(cause))
}

/// Rejects a member that has lost its last writes and cannot be repaired.
pub fn reject_lost_writes(data_dir: &Path) -> Result<(), Fault> {
    read_lost_writes(data_dir)?.map_or(Ok(()), |loss| {
        Err(Fault::State(format!(
            "{loss}; restore a backup, or remove {} to start without these writes",
            marker(data_dir).display()
        )))
    })
}

/// Replaces a fault of a log that has no segments by one that names this cause.
pub fn explain_missing_log(wal_dir: &Path, fault: Fault) -> Fault {
    match fault {
        Fault::Log(_) if matches!(has_segments(wal_dir), Ok(false)) => missing_log(wal_dir),
        other => other,
    }
}

pub(super) fn missing_log(wal_dir: &Path) -> Fault {
    Fault::Log(format!(
        "{NO_LOG} in {}; correct --wal-dir, or mount its volume",
        wal_dir.display()
    ))
}

/// Returns the identity of a member that can be repaired from others.
pub(super) fn repairable_identity(config: &ServerConfig) -> Option<MemberIdentity> {
    let is_allowed = config.settings.auto_repair && !config.node.force_new_cluster;
    let identity = MemberIdentity::load(&config.data_dir);
    identity.filter(|identity| is_allowed && !identity.voters.is_empty())
}

/// Saves what only the halted process has: its identity, whose file may be damaged too, and whether
/// the log still has its end. Returns the fault, with the finding of a scrub if there is one.
pub(super) fn save_findings(
    data_dir: &Path,
    fault: Fault,
    identity: Option<MemberIdentity>,
    wal: &WalDir,
) -> Fault {
    // `quarantine` reports a directory that cannot be written.
    let _ = identity.map(|identity| identity.store(data_dir));
    // A marker that cannot be read now must not be overwritten.
    let text = read_marker(&marker(data_dir)).unwrap_or_default();
    let finding = text.map(|text| text.unwrap_or_else(unreadable_reason));
    let cause = finding.clone().unwrap_or_else(|| fault.to_string());
    if !cause.starts_with(LOG_PREFIX)
        && let Err(error) = wal.verify(&mut |_| ControlFlow::Continue(()))
    {
        let _ = replace_file(&marker(data_dir), &format!("{LOG_PREFIX}{cause}; {error}"));
    }
    finding.map_or(fault, Fault::Log)
}

/// Marks a damaged member and restarts its process for the repair. If that is not possible, returns
/// the cause and the remedies.
pub(super) fn quarantine(
    config: &ServerConfig,
    fault: &Fault,
    restarts: bool,
    log: &Log,
) -> String {
    let dir = config.data_dir.display();
    let reason = match fault {
        Fault::Log(text) => format!("{LOG_PREFIX}{text}"),
        other => other.to_string(),
    };
    if let Err(error) = mark(&config.data_dir, &reason) {
        return format!("{fault}; cannot mark the member for a repair ({error})");
    }
    if repairable_identity(config).is_none() {
        let log_dir = match config.wal_dir.starts_with(&config.data_dir) {
            true => String::new(),
            false => format!(" and {}", config.wal_dir.display()),
        };
        let flags = match config.wal_dir == config.data_dir.join("member/wal") {
            true => format!("--data-dir {dir}"),
            false => format!("--data-dir {dir} --wal-dir {}", config.wal_dir.display()),
        };
        // A log without the identity of its member may be intact, and the only copy of some writes.
        let has_served = identity::has_served(&config.data_dir).unwrap_or(false);
        let path_advice = match log_dir.is_empty() || has_served {
            true => "",
            false => "first check that --data-dir is correct and that its volume is mounted; ",
        };
        return format!(
            "{fault}; {path_advice}the files are unchanged, and `fatedutl doctor {flags}` \
             lists the damage. If other voters run and have the data, move the data \
             directory{log_dir} away and start with --auto-repair to copy them, and with --join \
             if the flags name no other member. If the cluster has only learners, restart an \
             up-to-date one with --force-new-cluster. Otherwise keep the files, and save the \
             intact records with `fatedutl salvage` or restore a backup"
        );
    }
    if restarts && restart::is_prepared() {
        let message = "this member is damaged and has stopped serving; restarting for a repair";
        let fields = [
            ("error", json!(fault.to_string())),
            ("data-dir", json!(config.data_dir)),
        ];
        log.error(message, &fields);
        log.flush();
        let error = restart::exec();
        return format!("{fault}; cannot restart ({error}); the next start repairs the member");
    }
    format!("{fault}; the next start repairs the member")
}

/// Moves the files of a marked member aside. Returns what it keeps of its log, or `None` if it
/// keeps its files. Blocks until a copy of the data is available.
pub(super) fn discard_if_marked(
    config: &ServerConfig,
    identity: &mut MemberIdentity,
    (wal, dirs): (&WalDir, &OpenDirectories),
    access: PeerAccess<'_>,
    log: &Log,
) -> Result<Option<Remains>, Fault> {
    let Some(reason) = marked_reason(&config.data_dir)? else {
        return Ok(None);
    };
    // The start checks these files again. Files that appear later may be an incomplete copy.
    let has_files = || has_files_again(&config.data_dir, &config.wal_dir, &reason);
    if has_files() {
        dirs.check_at_start()?;
        return Ok(unmark(&config.data_dir).map(|()| None)?);
    }
    let fields = [
        ("reason", json!(reason)),
        ("data-dir", json!(config.data_dir)),
    ];
    let delay = delay(&identity.repairs, since_epoch().as_secs());
    if !delay.is_zero() {
        let message = format!(
            "this member was damaged repeatedly, so its repair waits {delay:?}; check or replace \
             its disk"
        );
        log.error(&message, &fields);
        thread::sleep(delay);
    }
    let recovery = wait_for_copy(config, (identity, &reason), (wal, dirs), access, log)?;
    dirs.check_at_start()?;
    let Some(recovery) = recovery else {
        log.warn("the files are readable again; starting with them", &fields);
        return Ok(unmark(&config.data_dir).map(|()| None)?);
    };
    if has_files() {
        let text = "the missing files have appeared; start the member again";
        return Err(Fault::State(text.to_owned()));
    }
    check_log_owner((&config.data_dir, None), (&config.wal_dir, &recovery))?;
    let now = since_epoch();
    identity.repairs.push(now.as_secs());
    let excess = identity.repairs.len().saturating_sub(RECORDED_REPAIRS_MAX);
    identity.repairs.drain(..excess);
    identity.store(&config.data_dir)?;
    let aside = move_aside(config, &record_target(&config.data_dir, &reason, now)?)?;
    // A start that fails in the store has not compared it with the log.
    let applied = inspect_applied(&aside.join("member")).unwrap_or_default();
    let mut remains = recovery.remains();
    remains.last.take_if(|last| {
        reason.starts_with(LOG_PREFIX) || applied.index > last.index || applied.term > last.term
    });
    // `fatedutl salvage` reports damage that only the marker shows. The repair does not need it.
    let _ = mark(&aside, &reason);
    unmark(&config.data_dir)?;
    let message = "moved the damaged files aside; copying the data from the other members";
    log.warn(message, &[fields[0].clone(), ("path", json!(aside))]);
    let whole = whole_stores(&config.data_dir.join("member"))?;
    for dir in [config.data_dir.join("member"), config.wal_dir.clone()] {
        remove_excess(&dir, &whole)?;
    }
    Ok(Some(remains))
}

/// Moves aside the files of a cluster that was never founded.
pub(super) fn set_aside_unfounded(config: &ServerConfig, log: &Log) -> Result<(), Fault> {
    let name = aside_name(&config.data_dir.join("member"), since_epoch())?;
    let message = "moved aside the empty store of a cluster that this member had begun to found";
    log.warn(message, &[("path", json!(move_aside(config, &name)?))]);
    Ok(())
}

fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the delay of a repair after the earlier ones at these times.
fn delay(repairs: &[u64], now: u64) -> Duration {
    let recent = repairs.iter().filter(|at| now.abs_diff(**at) < 3600);
    match recent.count().checked_sub(PROMPT_REPAIRS_MAX) {
        Some(excess) => DELAY_MAX.min(Duration::from_secs(2 << excess.min(16))),
        None => Duration::ZERO,
    }
}

/// Returns the number of the `others` voters that includes a member of each quorum.
fn quorum_cover(others: usize) -> usize {
    (others + 1).div_ceil(2)
}

/// Blocks until enough voters respond, and returns what is readable of the log. Returns `None` if
/// the outage that has marked the member ends first.
fn wait_for_copy(
    config: &ServerConfig,
    (identity, reason): (&MemberIdentity, &str),
    (wal, dirs): (&WalDir, &OpenDirectories),
    access: PeerAccess<'_>,
    log: &Log,
) -> Result<Option<Recovery>, Fault> {
    let (is_outage, cover) = (may_be_outage(reason), quorum_cover(identity.voters.len()));
    let may_be_intact = is_outage || lacks_files(reason) || reason.contains(UNREADABLE);
    let mut needed = if may_be_intact { cover } else { 1 };
    // The end of such a log keeps the member from voting for a candidate that lacks its entries.
    // A store on a volume that is not mounted needs this log when it returns.
    let has_whole_log = || {
        !reason.starts_with(LOG_PREFIX)
            && has_store(&config.data_dir.join("member")).unwrap_or(false)
            && read_log(&mut wal.files()).is_ok_and(|log| log.remains().last.is_some())
    };
    let may_pass = |fault: &Fault| !fault.is_damage() || may_be_outage(&fault.to_string());
    // A store that is damaged itself is not opened.
    let is_readable = reason.starts_with(LOG_PREFIX) || reason.contains(REPLACED);
    let history = is_readable.then(|| stored_history(config)).flatten();
    let inquire = |url: &str| {
        let reply = cluster_info::fetch_reply(url, access, INQUIRY_TIMEOUT, INQUIRY_TIMEOUT)?;
        check_source(config, (MemberId::new(identity.member), history), reply)
    };
    let configured = configured_urls(config);
    let (started_at, mut warned_at) = (Instant::now(), None::<Instant>);
    loop {
        dirs.check_at_start()?;
        let mut reasons = match find_sources(identity, &configured, needed, inquire) {
            Err(reasons) => reasons,
            Ok(()) => match read_log(&mut wal.files()) {
                Err(fault) if needed < cover && may_pass(&fault) => {
                    needed = cover;
                    vec![fault.to_string()]
                }
                read => return Ok(Some(read.unwrap_or_default())),
            },
        };
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            if is_outage {
                match read_files(&config.data_dir, &config.wal_dir) {
                    Ok(()) => return Ok(None),
                    Err(fault) => reasons.push(fault.to_string()),
                }
            }
            if needed > 1 && started_at.elapsed() >= OUTAGE_MAX && has_whole_log() {
                needed = 1;
            }
            warned_at = Some(Instant::now());
            let fields = [
                ("reasons", json!(reasons.join("; "))),
                ("needed-voters", json!(needed)),
                ("damage", json!(reason)),
            ];
            log.warn(&waiting_text(&config.data_dir, reason), &fields);
        }
        thread::sleep(INQUIRY_TIMEOUT);
    }
}

/// Returns the id of the history in the store, if that is readable.
fn stored_history(config: &ServerConfig) -> Option<u64> {
    let store = ReadOnlyStore::open(&config.data_dir.join("member")).ok()?;
    let state = store.files().snapshot().ok()?;
    let id = state.find(Bucket::Meta, Bucket::HISTORY_KEY).ok()??;
    id.first_chunk().copied().map(u64::from_be_bytes)
}

/// Rejects a reply whose sender must not refill this member, although it has the same cluster id.
fn check_source(
    config: &ServerConfig,
    (own, history): (MemberId, Option<u64>),
    reply: InquiryReply,
) -> InquiryResult {
    if history.zip(reply.history).is_some_and(|(a, b)| a != b) {
        let text = "has another history than the store of this member, which may be the only copy \
                    of earlier data (mount the log that belongs to this store; to discard the \
                    store, move the data directory and the log away)";
        return Err(text.to_owned());
    }
    let (name, urls) = (&config.node.name, config.peer_urls());
    let members = || reply.running.members.iter();
    let has_flags =
        |it: &Member| it.name == *name && it.peer_urls.iter().any(|it| urls.contains(it));
    if members().any(|it| it.id == own && it.name != *name) && members().any(has_flags) {
        return Err(format!(
            "lists the name and the peer URL of this process for member {name}, but the directory \
             belongs to another one (move this copy away so that the leader refills {name})"
        ));
    }
    Ok((reply.running, reply.sender))
}

/// Returns the warning of a member that waits for a copy. Without its marker, a member whose files
/// pass the checks of a start would vote although it lacks writes, so only others get that advice.
fn waiting_text(data_dir: &Path, reason: &str) -> String {
    let marker = marker(data_dir);
    let advice = match may_keep_files(reason) {
        false => format!(
            "Keep {}, because the files may lack acknowledged writes",
            marker.display()
        ),
        true => format!(
            "To try the present files again, remove {} and restart",
            marker.display()
        ),
    };
    format!(
        "this member is damaged and waits for another voter to copy from; start the others. If \
         they have all moved or were replaced, list the current ones in --initial-cluster. If none \
         has the data, restore a backup, or save the intact records with `fatedutl salvage`. \
         {advice}"
    )
}

/// Returns the peer URLs of the other members in `--initial-cluster`.
fn configured_urls(config: &ServerConfig) -> Vec<String> {
    let mut initial = parse_initial_cluster(&config.initial_cluster).unwrap_or_default();
    initial.remove(&config.node.name);
    initial.into_values().flatten().collect()
}

/// Checks that `needed` voters have the data of a time when this member ran. The recorded voters
/// may be outdated, so those in the reports count too, and are enough if all of them respond. The
/// `configured` URLs are tried as well, in case all recorded voters have moved. The error has the
/// reason for each URL that does not count.
fn find_sources(
    identity: &MemberIdentity,
    configured: &[String],
    needed: usize,
    inquire: impl Fn(&str) -> InquiryResult,
) -> Result<(), Vec<String>> {
    let own = MemberId::new(identity.member);
    let mut urls = Vec::from_iter(identity.voters.iter().flat_map(|(_, urls)| urls.clone()));
    let mut known = BTreeSet::from_iter(urls.iter().cloned());
    let mut unrecorded = configured.to_vec();
    unrecorded.retain(|url| known.insert(url.clone()));
    urls.extend_from_slice(&unrecorded);
    let (mut found, mut listed) = (BTreeSet::new(), BTreeSet::new());
    let (mut next, mut reasons) = (0, Vec::new());
    while let Some(url) = urls.get(next).cloned() {
        next += 1;
        match inquire(&url) {
            Ok((report, _)) if report.cluster.get() != identity.cluster => {
                reasons.push(format!("{url}: belongs to another cluster"));
            }
            Ok((report, sender)) if report.has_run(own) => {
                // The flags can name a learner, which is part of no quorum.
                let mut members = report.members.iter();
                let is_voter = members.any(|it| it.id == sender && !it.learner);
                if is_voter || !unrecorded.contains(&url) {
                    found.insert(sender);
                }
                let voters = report.members.into_iter();
                for mut voter in voters.filter(|it| it.id != own && !it.learner) {
                    listed.insert(voter.id);
                    voter.peer_urls.retain(|url| known.insert(url.clone()));
                    urls.extend(voter.peer_urls);
                }
            }
            Ok(_) => reasons.push(format!(
                "{url}: has no record of this member (if it was removed, move its data directory \
                 and its log away, and start it with --join)"
            )),
            Err(reason) => reasons.push(format!("{url}: {reason}")),
        }
        if found.len() == needed {
            return Ok(());
        }
    }
    match !found.is_empty() && listed.is_subset(&found) {
        true => Ok(()),
        false => Err(reasons),
    }
}

/// Returns the name of the directory for the damaged files, which it records in the marker.
fn record_target(data_dir: &Path, reason: &str, now: Duration) -> Result<String, Fault> {
    let member = data_dir.join("member");
    if let Some((_, name)) = reason.rsplit_once(TARGET_SEPARATOR)
        && let Some((_, aside)) = aside_dirs(&member)?.first()
        && aside.ends_with(name)
        // A start without a repair may have created a store with the name of the moved one.
        && !(has_store(&member)? && has_store(&aside.join("member"))?)
    {
        return Ok(name.to_owned());
    }
    let name = aside_name(&member, now)?;
    let text = format!("{reason}{TARGET_SEPARATOR}{name}");
    replace_file(&marker(data_dir), &text)?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::ClusterId;

    use super::*;
    use crate::startup::{
        admission::RunningCluster, aside::move_files, duplicates::recorded_exclusion,
    };

    /// Method: a directory in place of a marker makes its read fail, also for root.
    #[test]
    fn unreadable_markers_are_not_ignored() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        assert!(reject_lost_writes(dir).is_ok() && recorded_exclusion(dir).is_none());
        for name in ["member/DAMAGED", "member/OUTDATED"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        assert!(reject_lost_writes(dir).is_err());
        assert!(recorded_exclusion(dir).is_some());
    }

    #[test]
    fn a_refused_read_of_the_marker_is_no_loss_of_writes() {
        use rustix::io::Errno;
        let after = |errno: Errno| reason_of(Err(disk_error(Path::new("DAMAGED"), &errno.into())));
        for errno in [Errno::ACCESS, Errno::MFILE, Errno::NOMEM] {
            assert!(after(errno).is_err(), "{errno:?}");
        }
        assert!(is_undetectable(&after(Errno::IO).unwrap()));
    }

    /// Method: a directory in place of the temporary file makes the write of the reason fail.
    #[test]
    fn lost_writes_are_marked_without_space_for_the_reason() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir_all(home.path().join("member/DAMAGED.tmp")).unwrap();
        assert!(mark(home.path(), "a wrong checksum").is_err());
        assert!(reject_lost_writes(home.path()).is_ok());
        mark(home.path(), LOST_WRITES).unwrap();
        assert!(reject_lost_writes(home.path()).is_err());
    }

    #[test]
    fn a_marker_whose_write_is_lost_counts_as_lost_writes() {
        let home = tempfile::tempdir().unwrap();
        mark(home.path(), LOST_WRITES).unwrap();
        fs::write(marker(home.path()), vec![0; LOST_WRITES.len()]).unwrap();
        assert!(reject_lost_writes(home.path()).is_err());
    }

    #[test]
    fn the_removal_of_a_marker_is_advised_only_if_a_start_finds_the_damage_again() {
        let advises = |reason: &str| waiting_text(Path::new("d"), reason).contains("remove d/");
        assert!(advises("a wrong checksum"));
        for reason in [
            LOST_WRITES,
            REPLACED,
            STATE_DIFFERS,
            UNREADABLE,
            TARGET_SEPARATOR,
        ] {
            assert!(!advises(&format!("{LOG_PREFIX}{reason}")), "{reason}");
        }
    }

    #[test]
    fn the_other_voters_of_a_cover_meet_each_quorum() {
        assert_eq!([1, 2, 3, 4, 6].map(quorum_cover), [1, 2, 2, 3, 4]);
    }

    /// Method: member 1 has recorded 2 and 3. The URL of each current voter is given with its id.
    #[test]
    fn outdated_voters_do_not_block_a_repair() {
        let identity = MemberIdentity {
            cluster: 9,
            member: 1,
            voters: vec![(2, vec!["b".to_owned()]), (3, vec!["c".to_owned()])],
            ..MemberIdentity::default()
        };
        let has_sources = |needed: usize, others: &[(u64, &str)], stopped: &str| {
            let voters = [&[(1, "a")][..], others].concat();
            let members = Vec::from_iter(voters.iter().map(|(id, url)| Member {
                id: MemberId::new(*id),
                peer_urls: vec![(*url).to_owned()],
                client_urls: vec![String::new()],
                ..Member::default()
            }));
            let inquire = |url: &str| -> InquiryResult {
                let sender = others.iter().find(|it| it.1 == url && url != stopped);
                let sender = MemberId::new(sender.ok_or("refused")?.0);
                let (cluster, members) = (ClusterId::new(9), members.clone());
                Ok((RunningCluster { cluster, members }, sender))
            };
            find_sources(&identity, &[], needed, inquire).is_ok()
        };
        // Member 3 is unchanged, moved, replaced at its URL, or replaced at another one.
        for third in [(3, "c"), (3, "d"), (4, "c"), (4, "d")] {
            let others = [(2, "b"), third];
            assert!(has_sources(2, &others, "") && has_sources(1, &others, third.1));
            assert!(!has_sources(2, &others, third.1) && !has_sources(2, &others, "b"));
        }
        // Member 3 is removed.
        assert!(has_sources(2, &[(2, "b")], "") && !has_sources(2, &[(2, "b")], "b"));
    }

    #[test]
    fn an_interrupted_move_continues_in_its_directory() {
        let home = tempfile::tempdir().unwrap();
        let (dir, member) = (home.path(), home.path().join("member"));
        let create_store = || fs::create_dir_all(member.join("store-0000000000000001")).unwrap();
        let move_store = || {
            let name =
                record_target(dir, &marked_reason(dir).unwrap().unwrap(), Duration::ZERO).unwrap();
            let to = member.join(&name).join("member");
            move_files(&member, &to, |name| name.starts_with("store-")).unwrap();
            name
        };
        create_store();
        mark(dir, LOST_WRITES).unwrap();
        let first = move_store();
        assert_eq!(move_store(), first);
        assert!(lost_writes(dir).is_some());
        // Neither another store nor a later repair uses that directory.
        create_store();
        let second = move_store();
        assert_ne!(second, first);
        unmark(dir).unwrap();
        mark(dir, LOST_WRITES).unwrap();
        assert_ne!(move_store(), second);
    }

    #[test]
    fn only_repeated_repairs_within_an_hour_are_delayed() {
        let seconds = |recent: usize| {
            let repairs = [vec![1; 50], vec![9000; recent]].concat();
            delay(&repairs, 10_000).as_secs()
        };
        assert_eq!([0, 2, 3, 4, 5, 999].map(seconds), [0, 0, 2, 4, 8, 300]);
    }
}
