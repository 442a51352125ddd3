//! `move`: moves a running cluster to another one, of etcd or of fated. Its clients only need a new
//! address.
//!
//! The new cluster begins with a snapshot of the old one. From then on, each revision of the old
//! cluster is written to the new one under the same number (`replay`), with the same lease ids
//! (`leases`), so that the hashes of both histories remain equal. For the cutover, an alarm makes
//! the old cluster reject writes. When the new cluster has the last revision and both hashes are
//! equal, it takes over.
//!
//! Invariant: after a failure before that point, the old cluster continues to serve clients.

mod backlog;
mod leases;
mod operations;
mod outage;
mod pair;
mod position;
mod replay;

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    pin::pin,
    time::{Duration, Instant},
};

use clap::Args;
use fated_client::{Client, Login};
use fated_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthStatusRequest, alarm_request::AlarmAction,
};
use indicatif::ProgressBar;
use tokio::io::{AsyncBufReadExt, BufReader};

use self::{
    backlog::{BacklogMonitor, BacklogSample},
    leases::LeaseMirror,
    outage::retry,
    pair::{ClusterPair, alarms},
    position::{QUIET_PERIOD, ReplayProgress},
    replay::Replay,
};
use super::{
    CommandContext, endpoint::reject_namespace, global::Global, mirror::DestinationFlags,
    print::print_line, range::count_request, snapshot,
};
use crate::{
    failure::Failure,
    progress,
    signals::{listen_for_hangup, listen_for_termination},
};

/// Pause between attempts to connect to the new cluster, and interval of progress updates.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of the cutover, without the time for the hashes. It is reverted then, because the old
/// cluster rejects writes meanwhile.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(30);
const CUTOVER_COMMAND: &str = "cut";
/// Remedy if the new cluster cannot become equal to the old one.
const RESTART_ADVICE: &str = "if --from and --to are right and no client uses the new cluster, \
     stop that and run this command again, which then saves a new snapshot";
/// Member id of the alarm of a cutover: "move" in ASCII. Under the id of a real member, the alarm
/// could coincide with one of the quota, which that member clears when there is space again.
const FENCE_MEMBER_ID: u64 = 0x6d6f_7665;

/// Moves a running cluster to another one, with its revisions, leases and users
///
/// Saves a snapshot of the old cluster, waits until a new one has begun with it, and keeps the new
/// one equal while clients keep writing to the old one. Type `cut` to cut over: from then on, the
/// old cluster rejects writes, and the new one has all data. To go back, stop the old cluster,
/// and move the new one to another new cluster.
#[derive(Args, Clone, Debug)]
pub struct Move {
    /// An endpoint of the old cluster
    #[arg(long)]
    from: String,
    /// An endpoint of the new cluster
    #[arg(long)]
    to: String,
    /// File for the snapshot
    #[arg(long, default_value = "move.db")]
    snapshot: PathBuf,
    /// Cut over as soon as both are equal, without confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    destination_flags: DestinationFlags,
}

/// Returns the timeout of a cutover. It grows with the time that the hashes and the leases have
/// taken before.
fn cutover_timeout(trial_time: Duration) -> Duration {
    CUTOVER_TIMEOUT + 3 * trial_time
}

/// Installs the handlers, and returns a future that waits for a signal to end the command.
fn interruption() -> io::Result<impl Future<Output = ()>> {
    let termination = listen_for_termination()?;
    let hangup = listen_for_hangup()?;
    Ok(async move {
        tokio::select! {
            () = termination => {}
            Some(()) = async { hangup?.recv().await } => {}
        }
    })
}

async fn revision(client: &Client) -> Result<i64, Failure> {
    let response = retry(|| client.call(count_request("\0".into()))).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Returns whether authentication is enabled, and the revision of the users and roles.
async fn auth_state(client: &Client) -> Result<(bool, u64), Failure> {
    let status = match client.call(AuthStatusRequest {}).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            let text = "the server lacks AuthStatus; move needs fated, or etcd 3.5 or later";
            return Err(Failure::error(text).with_advice("upgrade it, or restore a snapshot"));
        }
        response => response?,
    };
    Ok((status.enabled, status.auth_revision))
}

/// Fails if the old cluster has the alarm of a cutover. Its leases expire then, and a replay would
/// delete their keys in the new cluster, where clients renew them.
fn reject_earlier_cutover(raised: &[AlarmMember]) -> Result<(), Failure> {
    if raised.iter().any(|it| it.member_id == FENCE_MEMBER_ID) {
        let failure = Failure::error("the old cluster has the alarm of an earlier cutover");
        return Err(failure.with_advice(
            "if clients use the new cluster, the move is complete already: stop the old one. \
             Otherwise clear the alarm with fatedctl alarm disarm, and run this command again",
        ));
    }
    Ok(())
}

/// Adds to the remedy of a reverted cutover whether the old cluster accepts puts.
fn with_old_cluster_state(mut failure: Failure, earlier: &[AlarmMember]) -> Failure {
    let state = match earlier.is_empty() {
        true => "the old cluster continues to serve clients",
        false => "the old cluster keeps the alarm that it had before, and rejects puts",
    };
    match failure.advice.take() {
        Some(remedy) => failure.with_advice(format!("{state}; {remedy}")),
        None => failure.with_advice(state),
    }
}

fn is_rejected_login(failure: &Failure) -> bool {
    failure.reason().contains("authentication failed")
}

impl Move {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let from = context.global.connect_endpoint(&self.from, &login).await?;
        reject_namespace(&from).await?;
        reject_earlier_cutover(&alarms(&from).await?)?;
        let login = self.destination_flags.login()?;
        let to = match self.try_connect(&login, &context.global).await {
            Ok(to) => to,
            Err(failure) if is_rejected_login(&failure) => return Err(failure),
            Err(_) => {
                // Rejects etcd 3.4 before the snapshot is saved and restored.
                auth_state(&from).await?;
                let version = snapshot::save(&from, &self.snapshot).await?;
                // etcd 3.5 reports no version.
                let version = match version.is_empty() {
                    true => version,
                    false => format!(" ({version})"),
                };
                let file = self.snapshot.display();
                print_line(&format!(
                    "saved the old cluster{version} in {file}. Restore all new members \
                     from it, and start them:\n  fatedutl snapshot restore {file} --data-dir DIR \
                     (or etcdutl, for etcd; with --name, --initial-cluster and \
                     --initial-advertise-peer-urls for several)\nwaiting for {}",
                    self.to
                ))?;
                self.wait_for_new_cluster(&login, &context.global).await?
            }
        };
        reject_namespace(&to).await?;
        let clusters = ClusterPair { from, to };
        let started_at = Instant::now();
        let start_revision = clusters.check_start().await?;
        let comparison_time = started_at.elapsed();
        print_line(&format!(
            "the new cluster has all data up to revision {start_revision}; following"
        ))?;
        self.follow(&clusters, start_revision, comparison_time)
            .await
    }

    /// Connects to the new cluster within `--dial-timeout`.
    async fn try_connect(&self, login: &Login, global: &Global) -> Result<Client, Failure> {
        let flags = Global {
            command_timeout: global.dial_timeout.max(POLL_INTERVAL),
            // The old cluster may accept larger values than a client sends by default.
            max_request_bytes: match global.max_request_bytes {
                ..=0 => i64::from(i32::MAX),
                limit => limit,
            },
            ..global.clone()
        };
        self.destination_flags.open(&self.to, login, &flags).await
    }

    /// Connects to the new cluster as soon as it runs. Prints each new cause of a failure, because
    /// it may be a wrong flag.
    async fn wait_for_new_cluster(
        &self,
        login: &Login,
        global: &Global,
    ) -> Result<Client, Failure> {
        let mut reported = String::new();
        loop {
            let reason = match self.try_connect(login, global).await {
                Err(failure) if !is_rejected_login(&failure) => failure.reason(),
                result => return result,
            };
            if reason != reported {
                eprintln!("still waiting: {reason}");
                reported = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow(
        &self,
        clusters: &ClusterPair,
        start_revision: i64,
        comparison_time: Duration,
    ) -> Result<(), Failure> {
        let initial_auth = auth_state(&clusters.from).await?;
        if auth_state(&clusters.to).await? != initial_auth {
            return Err(Failure::error(AUTH_CHANGED_TEXT));
        }
        // Another run of this command may cut over at any time.
        reject_earlier_cutover(&alarms(&clusters.from).await?)?;
        let leases = LeaseMirror::load(&clusters.from, &clusters.to).await?;
        let replay = Replay::new(&clusters.from, &clusters.to, leases.clone(), start_revision);
        let progress = replay.progress();
        let mut replay = pin!(replay.run());
        let bar = progress::count("following", None);
        let confirmation = async {
            tokio::select! {
                request = self.wait_for_cutover(&clusters.from, &progress, &bar) => request?,
                never = clusters.follow_compactions(&progress) => match never {},
            }
            bar.set_message("preparing the cutover");
            prepare_cutover(clusters, &leases, &progress).await
        };
        let lease_time = tokio::select! {
            failure = &mut replay => return Err(failure),
            confirmation = confirmation => confirmation?,
        };
        bar.finish_and_clear();
        if auth_state(&clusters.from).await? != initial_auth {
            return Err(Failure::error(AUTH_CHANGED_TEXT));
        }
        let earlier = alarms(&clusters.from).await?;
        reject_earlier_cutover(&earlier)?;
        let interruption = interruption()?;
        // A signal must not cancel this call, which could then take effect after the clearing.
        let fenced = fence(&clusters.from, AlarmAction::Activate).await;
        let completion = async {
            fenced?;
            let quiet = progress.wait_until_quiet(&clusters.from).await?;
            let compared = clusters.compare(quiet).await?;
            copy_leases(&clusters.from, &leases, &progress).await?;
            let last = progress.close().await;
            if auth_state(&clusters.from).await? != initial_auth {
                return Err(Failure::error(AUTH_CHANGED_TEXT));
            }
            clusters.check_end(last).await.map(|()| (last, compared))
        };
        let limit = cutover_timeout(comparison_time + lease_time);
        let result = tokio::select! {
            result = completion => result,
            failure = replay => Err(failure),
            () = tokio::time::sleep(limit) => Err(Failure::error(format!(
                "the last writes or the hashes did not arrive in {} s",
                limit.as_secs()
            ))),
            () = interruption => Err(Failure::interrupted("interrupted")),
        };
        match result {
            Ok((revision, compared)) => print_line(&format!(
                "cut over at revision {revision}, with equal {compared}. Send all clients to {}. \
                 The old cluster refuses writes: stop it, or take it back with fatedctl \
                 --endpoints {} alarm disarm",
                self.to, self.from
            )),
            Err(failure) => {
                fence(&clusters.from, AlarmAction::Deactivate)
                    .await
                    .inspect_err(|_| eprintln!("Warning: no cutover: {}", failure.reason()))?;
                Err(with_old_cluster_state(failure, &earlier))
            }
        }
    }

    /// Updates the progress, and returns when the user requests the cutover, or with `--yes` when
    /// the clusters are equal.
    async fn wait_for_cutover(
        &self,
        from: &Client,
        progress: &ReplayProgress,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let mut lines = BufReader::new(tokio::io::stdin()).lines();
        let mut is_open = !self.yes;
        let mut equal_since = None;
        let mut backlog = BacklogMonitor::default();
        if is_open && io::stdin().is_terminal() {
            eprintln!("type {CUTOVER_COMMAND} and Enter to cut over");
        }
        loop {
            tokio::select! {
                line = lines.next_line(), if is_open => match line? {
                    Some(line) if line.trim() == CUTOVER_COMMAND => return Ok(()),
                    Some(line) if line.trim().is_empty() => {}
                    Some(_) => {
                        eprintln!("type {CUTOVER_COMMAND} to cut over, or press Ctrl-C to abort");
                    }
                    None => is_open = false,
                },
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    // The client does not repeat this call after a change of the leader.
                    reject_earlier_cutover(&alarms(from).await.unwrap_or_default())?;
                    let newest = revision(from).await?;
                    let written = progress.written();
                    bar.set_position(written.unsigned_abs());
                    let behind = newest.saturating_sub(written);
                    bar.set_message(format!("{behind} revisions behind"));
                    // Under constant load, some revisions are always in flight.
                    let is_near = progress.is_current(newest);
                    let sample = BacklogSample { at: Instant::now(), newest, written };
                    if let Some(warning) = backlog.observe(sample, is_near) {
                        bar.suspend(|| eprintln!("{warning}"));
                    }
                    let since = *equal_since.get_or_insert_with(Instant::now);
                    match is_near {
                        true if self.yes && since.elapsed() >= QUIET_PERIOD => return Ok(()),
                        true => {}
                        false => equal_since = None,
                    }
                }
            }
        }
    }
}

const AUTH_CHANGED_TEXT: &str = "users or roles were changed since the snapshot was taken, or \
     authentication was enabled or disabled, and the new cluster lacks these changes; start again \
     with a new snapshot";

/// Raises or clears the alarm that makes all members reject puts.
async fn fence(client: &Client, action: AlarmAction) -> Result<(), Failure> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: FENCE_MEMBER_ID,
        alarm: AlarmType::Nospace.into(),
    };
    // A failed call may have taken effect.
    retry(|| client.call(request)).await.map_err(|status| {
        let reason = Failure::from(status).reason();
        Failure::error(format!(
            "cannot change the alarm of the old cluster: {reason}"
        ))
        .with_advice("the old cluster may reject puts; check it with `fatedctl alarm list`")
    })?;
    Ok(())
}

/// Repeats the compactions and the changes of leases while clients can still write. Only later ones
/// remain for the cutover. Returns the time that the leases took.
async fn prepare_cutover(
    clusters: &ClusterPair,
    leases: &LeaseMirror,
    progress: &ReplayProgress,
) -> Result<Duration, Failure> {
    progress.catch_up(&clusters.from).await?;
    // The comparison compacts the new cluster. It also fails if the old one has just been compacted
    // beyond this revision, so only that of the cutover counts.
    let _ = clusters.compare(progress.written()).await;
    copy_leases(&clusters.from, leases, progress).await
}

/// Gives the new cluster the leases and the revisions of the old one. Returns the time that the
/// leases took.
async fn copy_leases(
    from: &Client,
    leases: &LeaseMirror,
    progress: &ReplayProgress,
) -> Result<Duration, Failure> {
    let lists = leases.lists().await?;
    progress.catch_up(from).await?;
    let started_at = Instant::now();
    leases.reconcile(lists).await?;
    let lease_time = started_at.elapsed();
    progress.catch_up(from).await.map(|_| lease_time)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use fated_client::ClientOptions;

    use super::*;
    use crate::ctl::mock::with_server;

    #[derive(Parser)]
    struct MoveLine {
        #[command(flatten)]
        global: Global,
        #[command(flatten)]
        flags: Move,
    }

    #[tokio::test]
    async fn a_slow_connection_to_the_new_cluster_has_the_dial_timeout() {
        let test = async |options: ClientOptions| {
            let to = format!("--to={}", options.endpoints[0]);
            // 0 selects a long timeout.
            let words = ["move", "--from=unused", to.as_str(), "--dial-timeout=0"];
            let MoveLine { global, flags } = MoveLine::try_parse_from(words).unwrap();
            flags.try_connect(&Login::Anonymous, &global).await.unwrap();
        };
        with_server(2 * POLL_INTERVAL, |_: &str| Ok(Vec::new()), test).await;
    }

    #[tokio::test]
    async fn a_server_without_auth_status_is_rejected_with_the_required_version() {
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let reason = auth_state(&client).await.unwrap_err().reason();
            assert!(reason.contains("etcd 3.5 or later"), "{reason}");
        };
        let respond = |_: &str| Err(tonic::Status::unimplemented("unknown method"));
        with_server(Duration::ZERO, respond, test).await;
    }

    /// Goal: clusters whose hashes take minutes can be cut over, also after they have grown.
    #[test]
    fn a_cutover_has_time_for_the_hashes() {
        let comparison_time = Duration::from_secs(160);
        assert!(cutover_timeout(comparison_time) > 2 * comparison_time);
    }
}
