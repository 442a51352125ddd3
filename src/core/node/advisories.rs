//! Logs warnings for operators: members that are missing while this one waits for a quorum, and
//! members whose clocks differ.
//!
//! Warnings do not change the behavior of a member.

use std::time::Duration;

use super::{Node, mail::Mail, respond::MemberNames};
use crate::{
    backend::Backend,
    kernel::{
        Context, Effect, Instant, MemberId,
        effect::{Caller, LogLevel, LogLine},
        redact::redact_and_cut,
    },
};

/// Time between two reports of a member that waits for a quorum.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Length after which the URLs of a member are cut, so that the log has room for the other members.
const URLS_BYTES_MAX: usize = 4096;

/// Timer of the reports, and the names of members.
#[derive(Debug)]
pub(super) struct Advisories {
    /// Names from the configuration, for members that have not published theirs.
    names: MemberNames,
    /// Time of the next report of missing members. `None` while there is a leader.
    report_at: Option<Instant>,
}

impl Advisories {
    /// Creates the timer state without a pending report.
    pub fn new(names: MemberNames) -> Self {
        Self {
            names,
            report_at: None,
        }
    }

    /// Returns the time at which `log_missing_members` is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.report_at
    }
}

impl<B: Backend> Node<B> {
    /// Starts or stops the report timer depending on the leader, and logs clock drift. Called at
    /// the end of each step.
    pub(super) fn check_advisories(&mut self, cx: &mut Context<'_, Mail>) {
        let advisories = &mut self.advisories;
        match self.consensus.raft().leader() {
            Some(_) => advisories.report_at = None,
            None => {
                let first = cx.now.after(REPORT_INTERVAL);
                advisories.report_at.get_or_insert(first);
            }
        }
        for drift in self.peers.take_drifts() {
            let sign = if drift.is_ahead { "-" } else { "" };
            let fields = vec![
                ("remote-peer-id", format!("{:x}", drift.peer.get())),
                ("remote-peer-name", self.member_name(drift.peer).to_owned()),
                (
                    "clock-drift",
                    format!("{sign}{:?}", truncate_to_millis(drift.offset)),
                ),
                ("rtt", format!("{:?}", drift.round_trip)),
            ];
            let relation = if drift.is_ahead { "ahead of" } else { "behind" };
            let message = format!(
                "prober found high clock drift: the clock of the member is {:?} {relation} the \
                 local one; synchronize both, for example with NTP",
                truncate_to_millis(drift.offset)
            );
            warn(cx, message, fields);
        }
    }

    /// Logs the missing members if the connected ones form no quorum.
    pub(super) fn log_missing_members(&mut self, cx: &mut Context<'_, Mail>) {
        self.advisories.report_at = Some(cx.now.after(REPORT_INTERVAL));
        let missing: Vec<_> = self.peers.unreachable().collect();
        let is_connected = |id: &&MemberId| missing.iter().all(|(lost, ..)| lost != *id);
        let conf = self.consensus.raft().conf_state();
        let mut quorums = [&conf.voters, &conf.voters_outgoing].into_iter();
        // A member that joins has no configuration and waits for any other member.
        let lacks_quorum = match conf.voters.is_empty() {
            true => !missing.is_empty(),
            false => quorums.any(|voters| {
                let connected = voters.iter().filter(is_connected).count();
                !voters.is_empty() && connected <= voters.len() / 2
            }),
        };
        if !lacks_quorum {
            return;
        }
        let describe = |(id, urls, error): &(MemberId, &[String], &str)| {
            let error = match error.is_empty() {
                true => "no answer yet",
                false => error,
            };
            let (name, urls) = (self.member_name(*id), urls.join(","));
            let urls = redact_and_cut(&urls, URLS_BYTES_MAX);
            format!("{name} ({:x}) at {urls}: {error}", id.get())
        };
        let missing: Vec<String> = missing.iter().map(describe).collect();
        let message = "waiting for a quorum; start the missing members, or repair the connections \
                       to them";
        let mut fields = vec![("missing-members", missing.join("; "))];
        // A joining member has no data with which it could continue the cluster.
        if conf.voters.contains(&self.member) || conf.learners.contains(&self.member) {
            let remedy = "only if they are permanently lost: stop all members, compare the line \
                          `last entry` of `fatedutl doctor`, start the member with the highest \
                          term and then the highest index as `fated --force-new-cluster`, and add \
                          new members; or restore a backup with `fatedutl snapshot restore`";
            fields.push(("remedy", remedy.to_owned()));
        }
        warn(cx, message.to_owned(), fields);
    }

    /// Returns the published name of a member, else its configured name, else `?`.
    fn member_name(&self, id: MemberId) -> &str {
        let mut members = self.applier.machine().cluster().members();
        let published = members.find(|member| member.id == id);
        let published = published.map(|member| &member.name[..]);
        let published = published.filter(|name| !name.is_empty());
        published.or(self.advisories.names.get(id)).unwrap_or("?")
    }
}

/// Rounds a clock drift down to milliseconds for display.
fn truncate_to_millis(drift: Duration) -> Duration {
    Duration::from_millis(u64::try_from(drift.as_millis()).unwrap_or(u64::MAX))
}

/// Logs a warning with the location of the caller.
#[track_caller]
pub(super) fn warn(
    cx: &mut Context<'_, Mail>,
    message: String,
    fields: Vec<(&'static str, String)>,
) {
    cx.emit(Effect::Log(LogLine {
        level: LogLevel::Warn,
        caller: Caller::here(),
        message,
        fields,
    }));
}
