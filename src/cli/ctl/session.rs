//! `lock` and `elect`: each participant creates a key with a lease that it keeps alive. The one
//! with the oldest key holds the lock or leads. The keys are compatible with all clients that
//! follow etcd's recipes.
//!
//! Invariant: a participant exits with 0 only if its key existed until it deleted the key itself.

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    process::ExitStatus,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use fated_client::Client;
use fated_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
        TxnRequest, WatchCreateRequest,
        compare::{CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::{KeyValue, event::EventType},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::Command,
    signal::unix::{Signal as SignalListener, SignalKind, signal},
    task::{JoinHandle, spawn_blocking},
};

use super::{
    CommandContext,
    kv::bytes,
    lease,
    range::prefix_end,
    resumable_watch::{OTHER_CLUSTER_REASON, ResumableWatch, SET_BACK_REASON},
};
use crate::{
    failure::Failure,
    flags::number,
    go, output,
    signals::{listen_for_hangup, termination_signal},
};

const DEFAULT_TTL: i64 = 60;
/// Pause before a participant reads its key again after an error or a cancelled watch.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for a read before the deletion of a key goes to the next endpoint. A member with a quorum
/// usually replies sooner.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);
const KEY_DELETED: &str = "its key was deleted, or its lease has expired or was revoked";

/// A lease that is kept alive, with the client of the command.
struct Session {
    context: CommandContext,
    client: Client,
    lease: i64,
    /// Task that renews the lease. It ends when the lease has expired.
    renewal: JoinHandle<Result<(), Failure>>,
}

/// Key of this participant, with its create revision.
struct ParticipantKey {
    key: Bytes,
    created: i64,
    header: ResponseHeader,
}

impl Session {
    async fn new(context: &CommandContext, ttl: i64) -> Result<Self, Failure> {
        let client = context.connect().await?.wait_for_ready();
        let ttl = if ttl > 0 { ttl } else { DEFAULT_TTL };
        let granted = lease::grant(context, &client, ttl).await?;
        let (own, lease) = (client.clone(), granted.id);
        let ttl = Some(Duration::from_secs(granted.ttl.unsigned_abs()));
        let renewal =
            tokio::spawn(async move { lease::renew_until_expired(&own, lease, ttl, |_| ()).await });
        Ok(Self {
            context: context.clone(),
            client,
            lease,
            renewal,
        })
    }

    /// Creates the key of this participant under a prefix.
    async fn create_key(&self, prefix: &Bytes, value: Bytes) -> Result<ParticipantKey, Failure> {
        let key: Bytes = [&prefix[..], format!("{:x}", self.lease).as_bytes()]
            .concat()
            .into();
        let put = PutRequest {
            key: key.clone(),
            value,
            lease: self.lease,
            ..Default::default()
        };
        let get = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![created_at(key.clone(), 0)],
            success: vec![Request::RequestPut(put).into()],
            failure: vec![Request::RequestRange(get).into()],
        };
        let response = self.client.call(request).await?;
        let header = response.header.unwrap_or_default();
        let own = response
            .responses
            .into_iter()
            .find_map(|response| match response.response {
                Some(Response::ResponseRange(found)) => found.kvs.into_iter().next(),
                _ => None,
            });
        Ok(ParticipantKey {
            key,
            created: own.map_or(header.revision, |own| own.create_revision),
            header,
        })
    }

    /// Creates the key of this participant and waits until it is the oldest one. Returns it with
    /// the response of reading it. `recipe` is the prefix of etcd's error texts. Deletes the key
    /// and fails if `interrupted` completes first.
    async fn acquire(
        &mut self,
        recipe: &str,
        prefix: &Bytes,
        value: Bytes,
        interrupted: impl Future<Output = ()>,
    ) -> Result<(ParticipantKey, RangeResponse), Failure> {
        let mut participant = self.create_key(prefix, value).await?;
        let text = format!("{recipe}: session is expired");
        let client = &self.client;
        let wait = async {
            let has_waited = wait_for_predecessors(client, prefix, &participant).await?;
            Ok::<_, Failure>((has_waited, get(client, &participant.key).await?))
        };
        // Signal handlers stay installed, so a signal is lost if its branch is dropped unread.
        let result = tokio::select! {
            biased;
            () = interrupted => Err(Failure::error("context canceled")),
            result = wait => result,
            cause = wait_for_loss(&self.client, &mut self.renewal, &participant) => {
                return Err(Failure::error(text).with_advice(cause));
            }
        };
        let (has_waited, own) = match result {
            Ok(acquired) => acquired,
            Err(failure) => {
                self.delete_key(&participant).await?;
                return Err(failure);
            }
        };
        if !participant.is_in(&own) {
            return Err(Failure::error(text).with_advice(KEY_DELETED));
        }
        if has_waited {
            participant.header = own.header.unwrap_or(participant.header);
        }
        Ok((participant, own))
    }

    /// Prints the key and keeps it until a signal arrives. Fails with `text` if the key is lost.
    async fn hold(
        &mut self,
        participant: &ParticipantKey,
        own: &RangeResponse,
        text: &str,
    ) -> Result<(), Failure> {
        // Another thread prints, so that renewals continue while standard output is not read.
        let (printer, own) = (self.context.printer, own.clone());
        let printed = spawn_blocking(move || printer.print(&own));
        let cause = tokio::select! {
            Ok(Err(failure)) = printed => {
                return self.delete_key(participant).await.and(Err(failure));
            }
            () = termination_signal() => match self.delete_key(participant).await? {
                true => return Ok(()),
                false => KEY_DELETED.to_owned(),
            },
            cause = wait_for_loss(&self.client, &mut self.renewal, participant) => cause,
        };
        Err(Failure::error(text).with_advice(cause))
    }

    /// Runs a command while this participant holds the lock, and releases the lock. If the lock is
    /// lost, the command receives SIGTERM.
    async fn run_command(
        &mut self,
        participant: &ParticipantKey,
        command: &[OsString],
    ) -> Result<io::Result<ExitStatus>, Failure> {
        let key = String::from_utf8_lossy(&participant.key);
        let mut process = Command::new(&command[0]);
        // SIGKILL cannot be forwarded, and the lock expires after it.
        fated_platform::terminate_with_parent(process.as_std_mut());
        // Installs the handler. A SIGHUP would otherwise end this process until it is forwarded.
        let _hangup = listen_for_hangup();
        let spawned = process
            .args(&command[1..])
            .env("ETCD_LOCK_KEY", OsStr::from_bytes(&participant.key))
            .env("ETCD_LOCK_REV", participant.header.revision.to_string())
            .spawn();
        let lost = |cause: &str| {
            Failure::interrupted(format!(
                "lost the lock {key} while the command ran: {cause}"
            ))
            .with_advice("another holder may have run at the same time")
        };
        let status = match spawned {
            Err(error) => Err(error),
            Ok(mut child) => {
                let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
                // The command may have exited.
                let send = |signal| {
                    let _ = pid.map(|pid| kill_process(pid, signal));
                };
                tokio::select! {
                    status = child.wait() => status,
                    never = forward_signals(send) => match never {},
                    cause = wait_for_loss(&self.client, &mut self.renewal, participant) => {
                        let text = format!("lost the lock {key}; sending SIGTERM to the command");
                        output::warn(&text);
                        send(Signal::TERM);
                        tokio::select! {
                            status = child.wait() => status?,
                            never = forward_signals(send) => match never {},
                        };
                        return Err(lost(&cause));
                    }
                }
            }
        };
        match self.delete_key(participant).await? {
            true => Ok(status),
            false => Err(lost(KEY_DELETED)),
        }
    }

    /// Deletes the key of this participant. Returns false if it was lost before.
    async fn delete_key(&self, participant: &ParticipantKey) -> Result<bool, Failure> {
        // The member may have failed since the last renewal. A repeated deletion would not show
        // whether the key existed, so a read selects the member first.
        for _ in 1..self.context.global.endpoints.len() {
            let channel = self.client.channel_number();
            let read = get(&self.client, &participant.key);
            match tokio::time::timeout(PROBE_TIME_MAX, read).await {
                Ok(_) => break,
                Err(_) => self.client.replace_channel(channel),
            }
        }
        let request = DeleteRangeRequest {
            key: participant.key.clone(),
            ..Default::default()
        };
        // Limited by the command timeout, because the process may have to exit. If the call fails,
        // the lease expires.
        Ok(self.context.call(&self.client, request).await?.deleted > 0)
    }
}

/// Passes SIGTERM and SIGHUP to a command, which would otherwise outlast its lock. A terminal sends
/// SIGINT to the command itself.
async fn forward_signals(send: impl Fn(Signal)) -> Infallible {
    let forward = async |listener: Option<SignalListener>, forwarded: Signal| {
        if let Some(mut received) = listener {
            while received.recv().await.is_some() {
                send(forwarded);
            }
        }
    };
    tokio::join!(
        forward(signal(SignalKind::terminate()).ok(), Signal::TERM),
        forward(listen_for_hangup().ok().flatten(), Signal::HUP)
    );
    std::future::pending().await
}

impl ParticipantKey {
    /// Returns true if the response contains this key, and not a later one of the same name.
    fn is_in(&self, response: &RangeResponse) -> bool {
        let mut keys = response.kvs.iter();
        keys.any(|kv| kv.create_revision == self.created)
    }
}

/// Waits until no older key exists under the prefix. Returns true if it had to wait.
async fn wait_for_predecessors(
    client: &Client,
    prefix: &Bytes,
    participant: &ParticipantKey,
) -> Result<bool, Failure> {
    let mut has_waited = false;
    loop {
        let request = RangeRequest {
            key: prefix.clone(),
            range_end: prefix_end(prefix).into(),
            max_create_revision: participant.created - 1,
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            ..Default::default()
        };
        let response = client.call(request).await?;
        let Some(predecessor) = response.kvs.into_iter().next() else {
            return Ok(has_waited);
        };
        has_waited = true;
        let revision = response.header.unwrap_or_default().revision;
        wait_for_deletion(client, predecessor.key, revision).await?;
    }
}

/// Waits until the key of a participant is deleted or its lease may have expired. Returns the
/// cause. It must not be called again afterwards.
async fn wait_for_loss(
    client: &Client,
    renewal: &mut JoinHandle<Result<(), Failure>>,
    participant: &ParticipantKey,
) -> String {
    // Errors are not reported: the renewal fails too if they last.
    let deletion = async {
        loop {
            if let Ok(own) = get(client, &participant.key).await {
                if !participant.is_in(&own) {
                    return;
                }
                let revision = own.header.unwrap_or_default().revision;
                let watched = wait_for_deletion(client, participant.key.clone(), revision);
                if matches!(watched.await, Ok(true)) {
                    return;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = deletion => KEY_DELETED.to_owned(),
        exit = renewal => match exit {
            Ok(Err(failure)) => failure.reason(),
            Ok(Ok(())) | Err(_) => "its lease has expired or was revoked".to_owned(),
        },
    }
}

/// Waits for the deletion of a key from a revision on. Returns false if the watch is cancelled,
/// which may have missed the deletion.
async fn wait_for_deletion(client: &Client, key: Bytes, revision: i64) -> Result<bool, Failure> {
    let mut responses = watch(client, key, Bytes::new(), revision);
    loop {
        let response = responses.next().await?;
        let mut events = response.events.iter();
        let is_deleted = events.any(|event| event.r#type() == EventType::Delete);
        if is_deleted || response.canceled {
            return Ok(is_deleted);
        }
    }
}

fn watch(client: &Client, key: Bytes, range_end: Bytes, start_revision: i64) -> ResumableWatch {
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..Default::default()
    };
    ResumableWatch::new(client, create, false)
}

async fn get(client: &Client, key: &Bytes) -> Result<RangeResponse, Failure> {
    let request = RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    Ok(client.call(request).await?)
}

fn created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create.into(),
        key,
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Acquires a named lock
///
/// With a command, the lock is held while that runs, with ETCD_LOCK_KEY and ETCD_LOCK_REV in its
/// environment; without one, until a signal comes. If the lock is lost, the command receives
/// SIGTERM and the exit code is 5.
#[derive(Args, Clone, Debug)]
pub struct Lock {
    /// Name of the lock, and the command
    #[arg(value_name = "LOCKNAME [COMMAND]")]
    words: Vec<OsString>,
    /// Seconds until the lock is free after a crash of this process
    #[arg(long, default_value = "10", value_parser = number)]
    ttl: i64,
}

impl Lock {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let Some((name, command)) = self.words.split_first() else {
            let text = "lock takes a lock name argument and an optional command to execute";
            return Err(Failure::arguments(text));
        };
        let mut session = Session::new(context, self.ttl).await?;
        let prefix: Bytes = [&bytes(name)[..], b"/"].concat().into();
        let acquired = session.acquire("mutex", &prefix, Bytes::new(), termination_signal());
        let (participant, own) = acquired.await?;
        if command.is_empty() {
            return session.hold(&participant, &own, "session expired").await;
        }
        match session.run_command(&participant, command).await? {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => {
                let code = status.code().and_then(|code| u8::try_from(code).ok());
                let text = match (code, status.signal()) {
                    (None, Some(signal)) => format!("signal: {signal}"),
                    (code, _) => format!("exit status {}", code.unwrap_or(1)),
                };
                Err(Failure {
                    // etcdctl exits with -1 if a signal has ended the command.
                    code: code.unwrap_or(u8::MAX),
                    ..Failure::error(text)
                })
            }
            Err(error) => {
                let reason = match error.kind() {
                    ErrorKind::NotFound => "executable file not found in $PATH".to_owned(),
                    _ => error.to_string(),
                };
                let command = go::quoted(command[0].as_encoded_bytes());
                Err(Failure::error(format!("exec: {command}: {reason}")))
            }
        }
    }
}

/// Observes and participates in leader election
#[derive(Args, Clone, Debug)]
pub struct Elect {
    /// Name of the election, and the value that this candidate proposes
    #[arg(value_name = "ELECTION [PROPOSAL]")]
    words: Vec<OsString>,
    /// observation mode
    #[arg(short, long)]
    listen: bool,
}

impl Elect {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let (name, proposal) = match &self.words[..] {
            [name] => (name, None),
            [name, proposal] => (name, Some(bytes(proposal))),
            _ => {
                return Err(Failure::arguments(
                    "elect takes one election name argument and an optional proposal argument",
                ));
            }
        };
        let text = match (&proposal, self.listen) {
            (None, false) => "no proposal argument but -l not set",
            (Some(_), true) => "proposal given but -l is set",
            (None, true) | (Some(_), false) => "",
        };
        if !text.is_empty() {
            return Err(Failure::arguments(text));
        }
        let session = Session::new(context, DEFAULT_TTL).await?;
        let prefix: Bytes = [&bytes(name)[..], b"/"].concat().into();
        match proposal {
            Some(proposal) => campaign(session, &prefix, proposal).await,
            None => tokio::select! {
                exit = observe(context, &session, &prefix) => exit,
                () = termination_signal() => Ok(()),
            },
        }
    }
}

async fn campaign(mut session: Session, prefix: &Bytes, proposal: Bytes) -> Result<(), Failure> {
    let acquired = session.acquire("elect", prefix, proposal, termination_signal());
    let (participant, own) = acquired.await?;
    session
        .hold(&participant, &own, "elect: session expired")
        .await
}

/// Prints each leader with its proposal, and each change of the proposal.
async fn observe(
    context: &CommandContext,
    session: &Session,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let end: Bytes = prefix_end(prefix).into();
    'election: loop {
        let request = RangeRequest {
            key: prefix.clone(),
            range_end: end.clone(),
            limit: 1,
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..Default::default()
        };
        let found = session.client.call(request).await?;
        let mut header = found.header.unwrap_or_default();
        let leader = match found.kvs.into_iter().next() {
            Some(leader) => leader,
            None => {
                let mut events = watch(
                    &session.client,
                    prefix.clone(),
                    end.clone(),
                    header.revision,
                );
                let first = loop {
                    let response = events.next().await?;
                    // After an outage, the watch resumes at a revision that may be compacted, or in
                    // a restored cluster.
                    if response.compact_revision != 0
                        || response.cancel_reason == OTHER_CLUSTER_REASON
                        || response.cancel_reason == SET_BACK_REASON
                    {
                        continue 'election;
                    }
                    if response.canceled {
                        return Err(Failure::error("elect: observer lost"));
                    }
                    let is_put =
                        |event: &&fated_proto::mvccpb::Event| event.r#type() == EventType::Put;
                    if let Some(event) = response.events.iter().find(is_put) {
                        header = response.header.unwrap_or_default();
                        break event.kv.clone().unwrap_or_default();
                    }
                };
                header.revision = first.mod_revision;
                first
            }
        };
        let key = leader.key.clone();
        print_leader(context, header, leader)?;
        let events = watch(&session.client, key, Bytes::new(), header.revision + 1);
        // A cancelled watch would print the same leader again.
        let mut events = events.with_progress();
        'leader: loop {
            let response = events.next().await?;
            if response.canceled {
                break;
            }
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    break 'leader;
                }
                let header = response.header.unwrap_or_default();
                print_leader(context, header, event.kv.unwrap_or_default())?;
            }
        }
    }
}

fn print_leader(
    context: &CommandContext,
    header: ResponseHeader,
    leader: KeyValue,
) -> Result<(), Failure> {
    context.printer.print(&RangeResponse {
        header: Some(header),
        kvs: vec![leader],
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use fated_client::ClientOptions;
    use tokio::sync::watch::Sender;
    use tonic::Status;

    use super::*;
    use crate::ctl::mock::{context, with_server};

    /// Goal: a signal ends the read of the own key. Method: the first read finds no predecessor.
    /// All others are repeated, and the signal arrives after a few of them.
    #[tokio::test]
    async fn a_signal_ends_the_read_of_the_own_key() {
        let reads = Sender::new(0_u32);
        let mut seen = reads.subscribe();
        let respond = move |path: &str| {
            if path.ends_with("/Range") {
                reads.send_modify(|count| *count += 1);
                if *reads.borrow() > 1 {
                    return Err(Status::unavailable("etcdserver: no leader"));
                }
            }
            Ok(Vec::new())
        };
        let test = async move |options: ClientOptions| {
            let mut session = Session {
                context: context(&options),
                client: Client::connect_lazy(&options).unwrap(),
                lease: 1,
                renewal: tokio::spawn(std::future::pending()),
            };
            let interrupted = async {
                seen.wait_for(|count| *count > 3).await.unwrap();
            };
            let prefix = Bytes::from_static(b"a/");
            let acquired = session.acquire("mutex", &prefix, Bytes::new(), interrupted);
            let reason = acquired.await.err().map(|failure| failure.reason());
            assert_eq!(reason.as_deref(), Some("context canceled"));
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
