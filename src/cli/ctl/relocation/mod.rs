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

mod leases;
mod replay;

use std::{
    io::IsTerminal,
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::Args;
use fated_client::Client;
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthStatusRequest, CompactionRequest, HashKvRequest, HashKvResponse,
    RangeRequest, StatusRequest, alarm_request::AlarmAction,
};
use indicatif::ProgressBar;
use tokio::io::{AsyncBufReadExt, BufReader};

use self::{
    leases::Leases,
    replay::{Progress, Replay},
};
use super::{
    Context, global::Global, mirror::Access, print::say, session::termination_signal, snapshot,
};
use crate::{failure::Failure, progress};

/// Timeout of each attempt to connect to the new cluster, and interval of progress updates.
const LOOK: Duration = Duration::from_millis(500);
/// Time without changes before the clusters are compared.
const QUIET: Duration = Duration::from_millis(300);
/// Timeout of the cutover. It is reverted then, because the old cluster rejects writes meanwhile.
const CUT_TIME: Duration = Duration::from_secs(30);
const WORD: &str = "cut";

/// Moves a running cluster to another one, with its revisions, leases and users
///
/// Saves a snapshot of the old cluster, waits until a new one has begun with it, and keeps the new
/// one equal while clients go on writing to the old one. Type `cut` to cut over: from then on, the
/// old cluster rejects writes, and the new one has all data. To go back, use the same command with
/// the clusters exchanged.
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
    access: Access,
}

/// Clients of the old and the new cluster.
struct Ends {
    from: Client,
    to: Client,
}

async fn revision(client: &Client) -> Result<i64, Failure> {
    let request = RangeRequest {
        key: "\0".into(),
        count_only: true,
        ..Default::default()
    };
    let answer = client.call(request).await?;
    Ok(answer.header.map_or(0, |header| header.revision))
}

async fn hash(client: &Client, revision: i64) -> Result<HashKvResponse, Failure> {
    Ok(client.call(HashKvRequest { revision }).await?)
}

async fn users(client: &Client) -> Result<u64, Failure> {
    let status = client.call(AuthStatusRequest {}).await?;
    Ok(status.auth_revision)
}

impl Move {
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        let login = context.global.login()?;
        let from = context.global.connect_endpoint(&self.from, &login).await?;
        let ends = match self.find(context).await {
            Some(to) => Ends { from, to },
            None => {
                let version = snapshot::save(&from, &self.snapshot).await?;
                let file = self.snapshot.display();
                say(&format!(
                    "saved the old cluster ({version}) in {file}. Make the members of the new one \
                     of it, and start them:\n  fatedutl snapshot restore {file} --data-dir DIR \
                     (or etcdutl, for etcd; with --name, --initial-cluster and \
                     --initial-advertise-peer-urls for several)\nwaiting for {}",
                    self.to
                ))?;
                loop {
                    if let Some(to) = self.find(context).await {
                        break Ends { from, to };
                    }
                }
            }
        };
        let begun = ends.check_start().await?;
        say(&format!(
            "the new cluster has all up to revision {begun}; following"
        ))?;
        self.follow(&ends, begun).await
    }

    /// Returns a client of the new cluster, or `None` if that does not respond.
    async fn find(&self, context: &Context) -> Option<Client> {
        let hasty = Global {
            command_timeout: LOOK,
            ..context.global.clone()
        };
        self.access.clone().open(&self.to, &hasty).await.ok()
    }

    async fn follow(&self, ends: &Ends, begun: i64) -> Result<(), Failure> {
        let users_before = users(&ends.from).await?;
        if users(&ends.to).await? != users_before {
            return Err(Failure::error(USERS));
        }
        let leases = Leases::begin(&ends.from, &ends.to).await?;
        let mut replay = Replay::new(&ends.from, &ends.to, leases, begun);
        let progress = replay.progress();
        let bar = progress::count("following", None);
        let asked = self.word(&ends.from, &progress, &bar);
        tokio::select! {
            ended = replay.run() => return Err(ended),
            asked = asked => asked?,
        }
        bar.finish_and_clear();
        if users(&ends.from).await? != users_before {
            return Err(Failure::error(USERS));
        }
        let member = fence(&ends.from, AlarmAction::Activate, None).await?;
        let cut = async {
            tokio::select! {
                ended = replay.run() => Err(ended),
                settled = settle(ends, &progress) => settled,
                () = termination_signal() => Err(Failure::interrupted("interrupted")),
            }
        };
        let cut = tokio::time::timeout(CUT_TIME, cut).await;
        let cut = cut.unwrap_or_else(|_| Err(Failure::error("the last writes did not arrive")));
        let done = match cut {
            Ok(revision) => match replay.into_leases().settle().await {
                Ok(()) if users(&ends.from).await? == users_before => Ok(revision),
                Ok(()) => Err(Failure::error(USERS)),
                Err(failure) => Err(failure),
            },
            Err(failure) => Err(failure),
        };
        match done {
            Ok(revision) => say(&format!(
                "cut over at revision {revision}, with equal hashes. Send all clients to {}. The \
                 old cluster refuses writes: stop it, or take it back with fatedctl --endpoints {} \
                 alarm disarm",
                self.to, self.from
            )),
            Err(failure) => {
                fence(&ends.from, AlarmAction::Deactivate, Some(member)).await?;
                Err(failure.with_advice("the old cluster serves on as before"))
            }
        }
    }

    /// Updates the progress, and returns when the user requests the cutover, or with `--yes` when
    /// the clusters are equal.
    async fn word(
        &self,
        from: &Client,
        progress: &Progress,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let mut lines = BufReader::new(tokio::io::stdin()).lines();
        let mut is_open = !self.yes;
        let mut equal_since = None;
        if is_open && std::io::stdin().is_terminal() {
            eprintln!("type {WORD} and Enter to cut over");
        }
        loop {
            tokio::select! {
                line = lines.next_line(), if is_open => match line? {
                    Some(line) if line.trim() == WORD => return Ok(()),
                    Some(line) if line.trim().is_empty() => {}
                    Some(_) => eprintln!("type {WORD} to cut over, or press Ctrl-C to give up"),
                    None => is_open = false,
                },
                () = tokio::time::sleep(LOOK) => {
                    let newest = revision(from).await?;
                    let written = progress.written();
                    bar.set_position(written.unsigned_abs());
                    let behind = newest.saturating_sub(written);
                    bar.set_message(format!("{behind} revisions behind"));
                    // Under constant load, some revisions are always in flight.
                    let is_near = progress.is_current(newest);
                    let since = *equal_since.get_or_insert_with(Instant::now);
                    match is_near {
                        true if self.yes && since.elapsed() >= QUIET => return Ok(()),
                        true => {}
                        false => equal_since = None,
                    }
                }
            }
        }
    }
}

const USERS: &str = "users or roles were changed since the snapshot was taken, and the new cluster \
     does not have that; begin anew with another snapshot";

/// Raises or clears the alarm that makes all members reject puts. Returns the id of the member for
/// which it is raised.
async fn fence(client: &Client, action: AlarmAction, member: Option<u64>) -> Result<u64, Failure> {
    let member = match member {
        Some(member) => member,
        None => {
            let status = client.call(StatusRequest {}).await?;
            status.header.map_or(0, |header| header.member_id)
        }
    };
    let request = AlarmRequest {
        action: action.into(),
        member_id: member,
        alarm: AlarmType::Nospace.into(),
    };
    client.call(request).await?;
    Ok(member)
}

/// Waits until the old cluster has no new revisions, then compares both. Returns the last revision.
async fn settle(ends: &Ends, progress: &Progress) -> Result<i64, Failure> {
    let mut last = revision(&ends.from).await?;
    loop {
        while progress.written() < last {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        tokio::time::sleep(QUIET).await;
        // Leases may still expire.
        let now = revision(&ends.from).await?;
        if now == last {
            return ends.compare(last).await.map(|()| last);
        }
        last = now;
    }
}

impl Ends {
    /// Verifies that the new cluster has the history of the old one. Returns its revision.
    async fn check_start(&self) -> Result<i64, Failure> {
        let begun = revision(&self.to).await?;
        let newest = revision(&self.from).await?;
        if begun > newest || (begun <= 1 && newest > 1) {
            let text = format!(
                "the new cluster is at revision {begun} and the old one at {newest}: it did not \
                 begin with a snapshot of the old one"
            );
            return Err(Failure::error(text).with_advice(
                "stop it, remove its data, and run this again: it says how to make the new members",
            ));
        }
        self.compare(begun).await?;
        Ok(begun)
    }

    /// Compares the hashes of both histories up to a revision.
    async fn compare(&self, revision: i64) -> Result<(), Failure> {
        let old = hash(&self.from, revision).await?;
        let mut new = hash(&self.to, revision).await?;
        if new.compact_revision < old.compact_revision {
            let request = CompactionRequest {
                revision: old.compact_revision,
                physical: true,
            };
            self.to.call(request).await?;
            new = hash(&self.to, revision).await?;
        }
        if old.hash == new.hash {
            return Ok(());
        }
        Err(Failure::error(format!(
            "the clusters differ at revision {revision}: hash {} of the old one, {} of the new one",
            old.hash, new.hash
        )))
    }
}
