//! `lease`: commands that grant, revoke, show and renew leases.

use std::time::Duration;

use clap::{Args, Subcommand};
use fated_client::{Client, normalize_status};
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tonic::{Code, Status};

use super::{
    Context,
    print::{Form, Leases, Renewed, Said, TimeToLive, say},
};
use crate::{failure::Failure, flags::number, go};

/// Pause after a failed renewal.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout of the first renewal, before the TTL is known. Equals that of etcd's client.
const FIRST_RENEWAL: Duration = Duration::from_secs(5);

/// Lease related commands
#[derive(Subcommand, Clone, Debug)]
pub enum Lease {
    /// Creates leases
    Grant {
        /// Seconds
        #[arg(value_name = "TTL")]
        ttl: Vec<String>,
    },
    /// Revokes leases
    Revoke {
        /// Id in hexadecimal
        lease: Vec<String>,
    },
    /// Get lease information
    #[command(name = "timetolive")]
    TimeToLive(Remaining),
    /// List all active leases
    List,
    /// Keeps leases alive (renew)
    KeepAlive(KeepAlive),
}

#[derive(Args, Clone, Debug)]
pub struct Remaining {
    /// Id in hexadecimal
    lease: Vec<String>,
    /// Get keys attached to this lease
    #[arg(long)]
    keys: bool,
}

#[derive(Args, Clone, Debug)]
pub struct KeepAlive {
    /// Id in hexadecimal
    lease: Vec<String>,
    /// Renew it once and end
    #[arg(long)]
    once: bool,
}

fn one(lease: &[String], few: &str) -> Result<i64, Failure> {
    let [lease] = lease else {
        return Err(Failure::arguments(few));
    };
    let told = |reason| format!("bad lease ID arg ({reason}), expecting ID in Hex");
    go::parse_int(lease, 16).map_err(|reason| Failure::arguments(told(reason)))
}

impl Lease {
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        match self {
            Self::Grant { ttl } => {
                let [ttl] = &ttl[..] else {
                    return Err(Failure::arguments("lease grant command needs TTL argument"));
                };
                let told = |reason| Failure::arguments(format!("bad TTL ({reason})"));
                let ttl = number(ttl).map_err(told)?;
                let client = context.open().await?;
                let asked = grant(context, &client, ttl).await;
                context
                    .printer
                    .print(&asked.map_err(|it| about("grant", it))?)
            }
            Self::Revoke { lease } => {
                let id = one(&lease, "lease revoke command needs 1 argument")?;
                let client = context.open().await?;
                let request = LeaseRevokeRequest { id };
                let asked = context.call(&client, request).await;
                let answer = asked.map_err(|it| about("revoke", it))?;
                let line = format!("lease {id:016x} revoked");
                let said = Said::with_header("LeaseRevokeResponse", answer, line);
                context.printer.print(&said)
            }
            Self::TimeToLive(Remaining { lease, keys }) => {
                let id = one(
                    &lease,
                    "lease timetolive command needs lease ID as argument",
                )?;
                let client = context.open().await?;
                let request = LeaseTimeToLiveRequest { id, keys };
                let asked = client.call(request).await;
                let answer = asked.map_err(unreachable)?;
                context.printer.print(&TimeToLive { answer, keys })
            }
            Self::List => {
                let client = context.open().await?;
                let request = LeaseLeasesRequest {};
                let asked = client.call(request).await;
                context.printer.print(&Leases(asked.map_err(unreachable)?))
            }
            Self::KeepAlive(KeepAlive { lease, once }) => {
                let id = one(
                    &lease,
                    "lease keep-alive command needs lease ID as argument",
                )?;
                keep_alive(context, id, once).await
            }
        }
    }
}

fn about(what: &str, failure: Failure) -> Failure {
    let text = failure
        .text
        .map(|reason| format!("failed to {what} lease ({reason})"));
    Failure { text, ..failure }
}

fn unreachable(status: Status) -> Failure {
    Failure {
        code: 2,
        ..Failure::from(status)
    }
}

/// Requests a new lease.
pub async fn grant(
    context: &Context,
    client: &Client,
    ttl: i64,
) -> Result<LeaseGrantResponse, Failure> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    context.call(client, request).await
}

async fn keep_alive(context: &Context, id: i64, once: bool) -> Result<(), Failure> {
    if once {
        let client = context.open().await?;
        let renewed = renew(&client, id).await.map_err(unreachable)?;
        if renewed.ttl <= 0 {
            return Err(Failure::connection("etcdserver: requested lease not found"));
        }
        return context.printer.print(&Renewed(renewed));
    }
    let client = context.global.connect_without_timeout().await?;
    let printer = context.printer;
    keep(&client, id, |renewed| printer.print(&Renewed(renewed))).await?;
    match context.printer.form {
        Form::Simple => say(&format!("lease {id:016x} expired or revoked.")),
        Form::Json | Form::Fields | Form::Protobuf | Form::Table => Ok(()),
    }
}

async fn renew(client: &Client, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    loop {
        let token = client.token_number();
        let renewed = async {
            let request = tokio_stream::once(LeaseKeepAliveRequest { id });
            let mut answers = client.streaming(request, false).await?;
            let answer = answers.message().await.map_err(normalize_status)?;
            answer.ok_or_else(|| Status::unavailable("the stream ended"))
        };
        match renewed.await {
            Err(status) if client.recover(token, status.message()).await? => {}
            renewed => return renewed,
        }
    }
}

/// Renews a lease three times per TTL until the cluster reports that it no longer exists. Returns
/// an error if the lease may have expired because no renewal succeeded within its TTL.
pub async fn keep(
    client: &Client,
    id: i64,
    mut renewed: impl FnMut(LeaseKeepAliveResponse) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut left = FIRST_RENEWAL;
    let mut since = tokio::time::Instant::now();
    let mut outage = client.outage_report();
    loop {
        let rest = left.saturating_sub(since.elapsed());
        let failure = match tokio::time::timeout(rest, renew(client, id)).await {
            Ok(Ok(answer)) if answer.ttl <= 0 => return Ok(()),
            Ok(Ok(answer)) => {
                left = Duration::from_secs(answer.ttl.unsigned_abs());
                since = tokio::time::Instant::now();
                outage.on_success();
                renewed(answer)?;
                tokio::time::sleep(left / 3).await;
                continue;
            }
            Ok(Err(status)) if is_refused(&status) => return Err(unreachable(status)),
            Ok(Err(status)) => Failure::from(status),
            Err(_) => client.timeout_error().into(),
        };
        let reason = failure.reason();
        if since.elapsed() + PAUSE >= left {
            let text = format!("lease {id:016x} was not renewed for {left:?}: {reason}");
            let advice = format!(
                "it may have expired; `lease timetolive {id:x}` tells once the cluster answers"
            );
            return Err(Failure::connection(text).with_advice(advice));
        }
        outage.on_failure(&reason);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns true if further renewals would fail with the same error.
fn is_refused(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated
            | Code::PermissionDenied
            | Code::InvalidArgument
            | Code::Unimplemented
    )
}
