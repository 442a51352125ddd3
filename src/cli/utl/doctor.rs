//! `doctor`: reports the state of a data directory and recommends actions.

use std::{fmt::Display, fs, path::Path, time::Duration};

use clap::Args;
use fated_core::{
    apply::StateMachine,
    backend::Backend,
    kernel::{DiskErrorKind, Fault, MemberId, limits},
    wal::RecoveredLog,
};
use fated_lmdb::{DataFormat, Lmdb, available_bytes, disk_error, is_present};
use fated_proto::etcdserverpb::{AlarmType, RangeRequest};
use fated_server::{
    etcd::EtcdPaths,
    size_text,
    startup::data_dir::{
        etcd_data_error, find_etcd_data, has_incomplete_restore, has_member, outdated_log,
        reject_lost_writes, salvage_advice,
    },
};
use rustix::{
    fs::{Access, access},
    io::Errno,
};

use super::{
    damage::StoreDamage,
    etcd_dir::{ConvertedDirectory, V2_WARNING},
    offline::{MemberDirs, OfflineMember, lock_member},
};

/// Advice for a disk on which the member cannot write.
const EXPORT_ADVICE: &str = "fatedutl snapshot export saves the data to another disk.";
/// Percentage of data in a store below which a defragmentation is recommended.
const USED_MIN_PERCENT: u64 = 50;
/// Size in bytes up to which a store needs no defragmentation.
const SMALL_BYTES: u64 = 64 << 20;
/// Maximum number of damages that are listed.
const DAMAGES_LISTED_MAX: usize = 50;
/// Advice for a damaged member. It has no line `last entry`, so a comparison of these lines skips
/// it.
const COMPARISON_ADVICE: &str = "This member may have writes that the others lack. Before you use \
                                 --force-new-cluster on another member, run fatedutl salvage on \
                                 both and compare the revisions";

/// Checks a data directory and recommends what to do
#[derive(Args, Debug)]
pub struct Doctor {
    #[command(flatten)]
    dirs: MemberDirs,
}

/// Results of the examination.
#[derive(Default)]
struct Findings {
    facts: Vec<(&'static str, String)>,
    /// Recommended actions.
    advice: Vec<String>,
}

impl Findings {
    fn add_fact(&mut self, name: &'static str, value: impl Display) {
        self.facts.push((name, value.to_string()));
    }

    fn print(&self, next_step: &str) {
        for (name, value) in &self.facts {
            println!("  {name:<12} {value}");
        }
        if self.advice.is_empty() {
            println!("No problems found: {next_step}.");
        }
        self.advice.iter().for_each(|advice| println!("- {advice}"));
    }
}

impl Doctor {
    /// Prints the findings. Returns an error if the directory has no usable member.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let directory = &self.dirs.data_dir;
        println!("{}", directory.display());
        let text = |fault: Fault| match fault.is_damage() {
            true => format!("{fault}. {COMPARISON_ADVICE}"),
            false => fault.to_string(),
        };
        if !has_member(directory).map_err(text)?
            && !has_incomplete_restore(directory).map_err(text)?
            && !self.dirs.has_separate_log().map_err(text)?
        {
            let paths = EtcdPaths::new(directory, self.dirs.wal_dir.as_deref());
            if is_present(&paths.store()).map_err(|error| error.to_string())? {
                return examine_etcd(&paths);
            }
            return Err(match find_etcd_data(directory).map_err(text)? {
                Some(found) => etcd_data_error(directory, &found, ""),
                None => format!(
                    "{} holds no member: starting the server creates a new, empty member there",
                    directory.display()
                ),
            });
        }
        let lock = lock_member(&self.dirs, lock_timeout)?;
        self.check_store()?;
        reject_lost_writes(directory).map_err(|fault| {
            format!("{fault}. If the cluster has a healthy voter, this one repairs itself instead")
        })?;
        let member = OfflineMember::open_locked(&self.dirs, lock).map_err(text)?;
        let mut findings = Findings::default();
        let outdated = || outdated_log(directory, &self.dirs.log());
        if let Some(loss) = self.dirs.recorded_loss().or_else(outdated) {
            (findings.advice).push(format!("The member does not start: {loss}."));
        } else {
            findings.advice.extend(marker_advice(directory));
        }
        log(&mut findings, member.log.as_ref());
        let machine = member.state().map_err(text)?;
        let local_id = member.log.as_ref().map(|log| log.header.1);
        store(&mut findings, &machine, local_id.unwrap_or_default());
        let earlier_files = salvage_advice(directory);
        if machine.members().next().is_none() && !earlier_files.is_empty() {
            (findings.advice).push(format!("Keep this directory{earlier_files}."));
        }
        size(&mut findings, member.store.files(), &self.dirs);
        let dirs = [self.dirs.store(), self.dirs.log()];
        (findings.advice).extend(dirs.iter().find_map(|dir| space_advice(dir)));
        let write_error = dirs.iter().find_map(|dir| write_error(dir));
        if write_error.is_some() {
            let advice = format!("The member cannot write to its disk. {EXPORT_ADVICE}");
            findings.advice.push(advice);
        }
        findings.print("start the member as usual");
        write_error.map_or(Ok(()), Err)
    }

    /// Verifies every page and record of the store. If one is damaged, lists the damage, checks the
    /// log too, and returns an error with the ways out.
    fn check_store(&self) -> Result<(), String> {
        let mut damage = StoreDamage::default();
        let position = match fated_lmdb::inspect(&self.dirs.store(), &mut |item| damage.add(item)) {
            Ok(report) => report.position,
            Err(error) if error.kind == DiskErrorKind::Corrupt => {
                damage.others.push(error.detail);
                None
            }
            // The recovery reports it in its context.
            Err(_) => None,
        };
        let lines = damage.lines();
        if lines.is_empty() {
            return Ok(());
        }
        for line in lines.iter().take(DAMAGES_LISTED_MAX) {
            println!("  {:<12} {line}", "damaged");
        }
        if let Some(more @ 1..) = lines.len().checked_sub(DAMAGES_LISTED_MAX) {
            println!(
                "  {:<12} {more} more, which fatedutl salvage lists",
                "damaged"
            );
        }
        if let Some(Err(fault)) = position.map(|(applied, _)| self.dirs.read_log(applied)) {
            println!("  {:<12} {fault}", "log");
        }
        Err(format!(
            "the store is damaged; check the disk. If the cluster has a healthy voter, start this \
             member, which then repairs itself. If it has only learners, restart an up-to-date \
             one with --force-new-cluster. Otherwise restore a backup, or save the intact records \
             with fatedutl salvage FILE {}\n{COMPARISON_ADVICE}",
            self.dirs.flags()
        ))
    }
}

/// Returns advice for a member that is marked as damaged although its files pass the checks. The
/// caller has already rejected an unreadable marker.
fn marker_advice(data_dir: &Path) -> Option<String> {
    let path = data_dir.join("member/DAMAGED");
    let reason = fs::read(&path).ok()?;
    Some(format!(
        "An earlier run found damage ({}); check the disk. If the cluster has other voters, the \
         next start may wait for them and copy their data. To start with the present files \
         instead, remove {}.",
        String::from_utf8_lossy(&reason).trim(),
        path.display()
    ))
}

/// Returns the reason why a directory is not writable, which the other steps do not show.
fn write_error(dir: &Path) -> Option<String> {
    let errno = access(dir, Access::WRITE_OK).err()?;
    let is_denied = errno == Errno::ROFS || errno == Errno::ACCESS;
    is_denied.then(|| disk_error(dir, &std::io::Error::from(errno)).detail)
}

/// Returns advice if a directory has no space for another segment of the log.
fn space_advice(dir: &Path) -> Option<String> {
    let free = available_bytes(dir).ok()??;
    (free < limits::SEGMENT_BYTES).then(|| {
        let (dir, free) = (dir.display(), size_text(free));
        format!("The member needs more space: {dir} has only {free} free. {EXPORT_ADVICE}")
    })
}

/// Examines a directory of etcd by converting it into a temporary store.
fn examine_etcd(paths: &EtcdPaths) -> Result<(), String> {
    let converted = ConvertedDirectory::new(paths, &std::env::temp_dir())?;
    let etcd = &converted.directory;
    let mut findings = Findings::default();
    findings.add_fact("written by", format_args!("etcd {}", etcd.version()));
    findings.add_fact("cluster", format_args!("{:x}", etcd.cluster.get()));
    findings.add_fact("member", format_args!("{:x}", etcd.member.get()));
    let (last, later) = (etcd.last.index, etcd.tail_entries());
    let log = format!(
        "entries up to {last}, term {}, committed up to {}, {later} not in the store",
        etcd.term, etcd.commit
    );
    findings.add_fact("log", log);
    let term = etcd.last.term;
    findings.add_fact("last entry", format_args!("term {term}, index {last}"));
    if etcd.is_torn {
        findings.add_fact("torn end", "the last write, which was not acknowledged");
    }
    let machine = StateMachine::load(converted.store.clone(), 1);
    let machine = machine.map_err(|fault| fault.to_string())?;
    store(&mut findings, &machine, etcd.member);
    let size = converted.store.size().map_err(|error| error.to_string())?;
    let used = size_text(size.used_bytes);
    findings.add_fact("quota", format_args!("{used} used after the switch"));
    (findings.advice).extend(etcd.has_v2_keys().then(|| V2_WARNING.to_owned()));
    findings.print("start fated with --from-etcd to take over this member");
    Ok(())
}

fn log(findings: &mut Findings, log: Option<&RecoveredLog>) {
    let Some(log) = log else {
        findings.add_fact("log", "none");
        findings.advice.push(
            "There is a store but no log: what was written last may be missing. Give the --wal-dir \
             of the member, or mount its volume. If the log is lost and other voters have the \
             data, move the directory away and let the member join again. Otherwise save the store \
             with fatedutl salvage."
                .to_owned(),
        );
        return;
    };
    let (cluster, member) = log.header;
    findings.add_fact("cluster", format_args!("{:x}", cluster.get()));
    findings.add_fact("member", format_args!("{:x}", member.get()));
    let last = log.entries.last().map_or(log.first, |entry| entry.id);
    findings.add_fact(
        "log",
        format_args!(
            "entries {} to {}, term {}, committed up to {}",
            log.first.index.next(),
            last.index,
            log.hard_state.term,
            log.hard_state.commit
        ),
    );
    let (term, index) = (last.term, last.index);
    findings.add_fact("last entry", format_args!("term {term}, index {index}"));
    if let Some(reason) = super::offline::missing_writes(Some(log), last) {
        let advice = format!("Writes may be missing: {reason}. Start it with the other members.");
        findings.advice.push(advice);
    }
    if let Some(torn) = &log.torn {
        findings.add_fact("torn end", torn);
        findings.advice.push(
            "The last write is incomplete, and the member discards it at startup. It was not \
             acknowledged, unless the disk has damaged it later. In a cluster, the member then \
             waits for the members that may have it."
                .to_owned(),
        );
    }
}

fn store<B: Backend>(findings: &mut Findings, machine: &StateMachine<B>, local_id: MemberId) {
    let everything = RangeRequest {
        key: b"\0"[..].into(),
        range_end: b"\0"[..].into(),
        count_only: true,
        ..Default::default()
    };
    let keys = machine
        .range(&everything)
        .map_or(0, |response| response.count);
    let store = machine.store();
    let compacted = match store.compact_revision() {
        none if none <= 0 => String::new(),
        revision => format!(", history from {revision} on"),
    };
    findings.add_fact("revision", format_args!("{}{compacted}", store.revision()));
    findings.add_fact("keys", keys);
    findings.add_fact("leases", machine.lessor().len());
    let users = machine.auth().users().count();
    let state = if machine.auth().is_enabled() {
        "have to log in"
    } else {
        "need not log in"
    };
    findings.add_fact("users", format_args!("{users}, clients {state}"));
    let members: Vec<String> = machine
        .cluster()
        .members()
        .map(|member| {
            let mark = if member.id == local_id {
                " (this one)"
            } else {
                ""
            };
            format!(
                "{:x} {} {}{mark}",
                member.id.get(),
                member.name,
                member.peer_urls.join(",")
            )
        })
        .collect();
    findings.add_fact("members", members.join("; "));
    if machine.cluster().is_removed(local_id) {
        findings.advice.push(
            "This member was removed from its cluster and does not start again. Keep the directory \
             until you have checked that the cluster has its data. To bring the member back, move \
             the directory away and add the member again."
                .to_owned(),
        );
    } else if members.is_empty() {
        findings
            .advice
            .push("The member list is empty: the member waits for its first snapshot.".to_owned());
    }
    for (kind, advice) in [
        (
            AlarmType::Nospace,
            "The NOSPACE alarm is active, and puts are rejected: compact, \
            defragment, and then fatedctl alarm disarm.",
        ),
        (
            AlarmType::Corrupt,
            "The CORRUPT alarm is active: the data of members differs. Restore a backup, or stop \
            all members and restore the file that fatedutl snapshot export saves from one of them.",
        ),
    ] {
        if machine.alarms().any(kind) {
            findings.advice.push(advice.to_owned());
        }
    }
}

fn size(findings: &mut Findings, store: &Lmdb, dirs: &MemberDirs) {
    let Ok(size) = store.size() else {
        return;
    };
    let used = size.packed_bytes.min(size.file_bytes);
    let text = format!(
        "{}, about {} of it data",
        size_text(size.file_bytes),
        size_text(used)
    );
    findings.add_fact("store", text);
    let format = match store.data_format() {
        DataFormat::Plain => "1, without checksums; the next start of the member adds them",
        DataFormat::Checksummed => "2, all checksums and digests are correct",
    };
    findings.add_fact("data format", format);
    if size.file_bytes > SMALL_BYTES && used * 100 < size.file_bytes * USED_MIN_PERCENT {
        findings.advice.push(format!(
            "More than half of the store is free space: fatedutl defrag {}",
            dirs.flags()
        ));
    }
}
