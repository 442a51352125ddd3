//! `lock` and `elect`: each participant creates a key with a lease that it keeps alive. The one
//! with the oldest key holds the lock or leads. The keys are compatible with all clients that
//! follow etcd's recipes.

use std::{ffi::OsString, io::ErrorKind, os::unix::process::ExitStatusExt};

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
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
    task::{JoinError, JoinHandle},
};

use super::{CommandContext, kv::bytes, lease, range::prefix_end, resumable_watch::ResumableWatch};
use crate::{failure::Failure, flags::number, go};

const DEFAULT_TTL: i64 = 60;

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
        let lease = lease::grant(context, &client, ttl).await?.id;
        let own = client.clone();
        let renewal =
            tokio::spawn(async move { lease::renew_until_expired(&own, lease, |_| Ok(())).await });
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

    /// Waits until no older key exists under the prefix. Returns true if it had to wait.
    async fn wait_for_predecessors(
        &self,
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
            let response = self.client.call(request).await?;
            let Some(predecessor) = response.kvs.into_iter().next() else {
                return Ok(has_waited);
            };
            has_waited = true;
            let revision = response.header.unwrap_or_default().revision;
            let mut events = self.watch(predecessor.key, Bytes::new(), revision);
            loop {
                let response = events.next().await?;
                let is_delete =
                    |event: &fated_proto::mvccpb::Event| event.r#type() == EventType::Delete;
                // A cancelled watch may have missed the deletion, so read again.
                if response.canceled || response.events.iter().any(is_delete) {
                    break;
                }
            }
        }
    }

    fn watch(&self, key: Bytes, range_end: Bytes, start_revision: i64) -> ResumableWatch {
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        };
        ResumableWatch::new(&self.client, create, false)
    }

    async fn get(&self, key: &Bytes) -> Result<RangeResponse, Failure> {
        let request = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        Ok(self.client.call(request).await?)
    }

    /// Deletes the key of this participant.
    async fn delete_key(&self, participant: &ParticipantKey) -> Result<(), Failure> {
        let request = DeleteRangeRequest {
            key: participant.key.clone(),
            ..Default::default()
        };
        // Limited by the command timeout, because the process may have to exit. If the call fails,
        // the lease expires.
        self.context.call(&self.client, request).await?;
        Ok(())
    }
}

/// Returns the failure of an expired session, with the reason why its lease was not renewed.
fn expiry_failure(text: &str, exit: Result<Result<(), Failure>, JoinError>) -> Failure {
    let failure = Failure::error(text);
    match exit {
        Ok(Err(cause)) => failure.with_advice(cause.reason()),
        Ok(Ok(())) | Err(_) => failure,
    }
}

fn created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create.into(),
        key,
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Returns when this process receives SIGINT or SIGTERM.
pub async fn termination_signal() {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    if let (Ok(mut interrupt), Ok(mut terminate)) = (interrupt, terminate) {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

/// Acquires a named lock
///
/// With a command, the lock is held while that runs, with ETCD_LOCK_KEY and ETCD_LOCK_REV in its
/// environment; without one, until a signal comes.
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
        let participant = session.create_key(&prefix, Bytes::new()).await?;
        let result = tokio::select! {
            result = session.wait_for_predecessors(&prefix, &participant) => result,
            () = termination_signal() => Err(Failure::error("context canceled")),
        };
        let has_waited = match result {
            Ok(has_waited) => has_waited,
            Err(failure) => {
                session.delete_key(&participant).await?;
                return Err(failure);
            }
        };
        let own = session.get(&participant.key).await?;
        if own.kvs.is_empty() {
            return Err(Failure::error("mutex: session is expired"));
        }
        if command.is_empty() {
            context.printer.print(&own)?;
            return tokio::select! {
                () = termination_signal() => session.delete_key(&participant).await,
                exit = &mut session.renewal => Err(expiry_failure("session expired", exit)),
            };
        }
        let header = own
            .header
            .filter(|_| has_waited)
            .unwrap_or(participant.header);
        let status = Command::new(&command[0])
            .args(&command[1..])
            .env(
                "ETCD_LOCK_KEY",
                OsString::from(String::from_utf8_lossy(&participant.key).into_owned()),
            )
            .env("ETCD_LOCK_REV", header.revision.to_string())
            .status()
            .await;
        session.delete_key(&participant).await?;
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => {
                let code = status.code().and_then(|code| u8::try_from(code).ok());
                let text = match (code, status.signal()) {
                    (None, Some(signal)) => format!("signal: {signal}"),
                    (code, _) => format!("exit status {}", code.unwrap_or(1)),
                };
                Err(Failure {
                    code: code.unwrap_or(1),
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
            Some(proposal) => campaign(context, session, &prefix, proposal).await,
            None => tokio::select! {
                exit = observe(context, &session, &prefix) => exit,
                () = termination_signal() => Ok(()),
            },
        }
    }
}

async fn campaign(
    context: &CommandContext,
    mut session: Session,
    prefix: &Bytes,
    proposal: Bytes,
) -> Result<(), Failure> {
    let participant = session.create_key(prefix, proposal).await?;
    let result = tokio::select! {
        result = session.wait_for_predecessors(prefix, &participant) => result,
        () = termination_signal() => Err(Failure::error("context canceled")),
    };
    if let Err(failure) = result {
        session.delete_key(&participant).await?;
        return Err(failure);
    }
    context
        .printer
        .print(&session.get(&participant.key).await?)?;
    tokio::select! {
        () = termination_signal() => session.delete_key(&participant).await,
        exit = &mut session.renewal => Err(expiry_failure("elect: session expired", exit)),
    }
}

/// Prints each leader with its proposal, and each change of the proposal.
async fn observe(
    context: &CommandContext,
    session: &Session,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let end: Bytes = prefix_end(prefix).into();
    loop {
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
                let mut events = session.watch(prefix.clone(), end.clone(), header.revision);
                let first = loop {
                    let response = events.next().await?;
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
        let mut events = session.watch(key, Bytes::new(), header.revision + 1);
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
