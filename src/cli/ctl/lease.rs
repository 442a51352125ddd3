//! `lease`: commands that grant, revoke, show and renew leases.

use std::time::Duration;

use clap::{Args, Subcommand};
use fated_client::{Client, normalize_status};
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::{sync::mpsc, task::spawn_blocking};
use tonic::{Code, Status};

use super::{
    CommandContext,
    print::{Confirmation, LeaseList, LeaseRenewal, OutputFormat, TimeToLive, print_line},
};
use crate::{failure::Failure, flags::number, go};

/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of the first renewal, before the TTL is known. Equals that of etcd's client.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of renewals that wait for standard output. Further ones are not printed, as in `etcdctl`.
const UNPRINTED_MAX: usize = 16;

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
    TimeToLive(TimeToLiveArgs),
    /// List all active leases
    List,
    /// Keeps leases alive (renew)
    KeepAlive(KeepAlive),
}

#[derive(Args, Clone, Debug)]
pub struct TimeToLiveArgs {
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
    /// Renew the lease once and exit
    #[arg(long)]
    once: bool,
}

fn parse_lease_id(lease: &[String], usage: &str) -> Result<i64, Failure> {
    let [lease] = lease else {
        return Err(Failure::arguments(usage));
    };
    let to_error = |reason| format!("bad lease ID arg ({reason}), expecting ID in Hex");
    go::parse_int(lease, 16).map_err(|reason| Failure::arguments(to_error(reason)))
}

impl Lease {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Grant { ttl } => {
                let [ttl] = &ttl[..] else {
                    return Err(Failure::arguments("lease grant command needs TTL argument"));
                };
                let to_error = |reason| Failure::arguments(format!("bad TTL ({reason})"));
                let ttl = number(ttl).map_err(to_error)?;
                let client = context.connect().await?;
                let result = grant(context, &client, ttl).await;
                context
                    .printer
                    .print(&result.map_err(|failure| with_operation("grant", failure))?)
            }
            Self::Revoke { lease } => {
                let id = parse_lease_id(&lease, "lease revoke command needs 1 argument")?;
                let client = context.connect().await?;
                let request = LeaseRevokeRequest { id };
                let result = context.call(&client, request).await;
                let response = result.map_err(|failure| with_operation("revoke", failure))?;
                let line = format!("lease {} revoked", go::lease_id(id));
                let output = Confirmation::with_header("LeaseRevokeResponse", response, line);
                context.printer.print(&output)
            }
            Self::TimeToLive(TimeToLiveArgs { lease, keys }) => {
                let id = parse_lease_id(
                    &lease,
                    "lease timetolive command needs lease ID as argument",
                )?;
                let client = context.connect().await?;
                let request = LeaseTimeToLiveRequest { id, keys };
                let result = client.call(request).await;
                let response = result.map_err(connection_failure)?;
                context.printer.print(&TimeToLive { response, keys })
            }
            Self::List => {
                let client = context.connect().await?;
                let request = LeaseLeasesRequest {};
                let result = client.call(request).await;
                context
                    .printer
                    .print(&LeaseList(result.map_err(connection_failure)?))
            }
            Self::KeepAlive(KeepAlive { lease, once }) => {
                let id = parse_lease_id(
                    &lease,
                    "lease keep-alive command needs lease ID as argument",
                )?;
                keep_alive(context, id, once).await
            }
        }
    }
}

fn with_operation(operation: &str, failure: Failure) -> Failure {
    let text = failure
        .text
        .map(|reason| format!("failed to {operation} lease ({reason})"));
    Failure { text, ..failure }
}

fn connection_failure(status: Status) -> Failure {
    Failure {
        code: 2,
        ..Failure::from(status)
    }
}

/// Requests a new lease.
pub async fn grant(
    context: &CommandContext,
    client: &Client,
    ttl: i64,
) -> Result<LeaseGrantResponse, Failure> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    context.call(client, request).await
}

async fn keep_alive(context: &CommandContext, id: i64, once: bool) -> Result<(), Failure> {
    if once {
        let client = context.connect().await?;
        let renewed = renew(&client, id).await.map_err(connection_failure)?;
        if renewed.ttl <= 0 {
            return Err(Failure::connection("etcdserver: requested lease not found"));
        }
        return context.printer.print(&LeaseRenewal(renewed));
    }
    let client = context.global.connect_without_timeout().await?;
    let printer = context.printer;
    // Another thread prints, so that renewals continue while standard output is not read.
    let (sender, mut unprinted) = mpsc::channel::<LeaseKeepAliveResponse>(UNPRINTED_MAX);
    let mut printed = spawn_blocking(move || {
        while let Some(renewed) = unprinted.blocking_recv() {
            printer.print(&LeaseRenewal(renewed))?;
        }
        Ok::<_, Failure>(())
    });
    let enqueue = move |renewed: LeaseKeepAliveResponse| {
        let _ = sender.try_send(renewed);
    };
    tokio::select! {
        expired = renew_until_expired(&client, id, None, enqueue) => expired?,
        failed = &mut printed => return failed.map_err(Failure::error)?,
    }
    printed.await.map_err(Failure::error)??;
    match context.printer.format {
        OutputFormat::Simple => {
            print_line(&format!("lease {} expired or revoked.", go::lease_id(id)))
        }
        OutputFormat::Json
        | OutputFormat::Fields
        | OutputFormat::Protobuf
        | OutputFormat::Table => Ok(()),
    }
}

async fn renew(client: &Client, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    loop {
        let (token, channel) = (client.token_number(), client.channel_number());
        let renewed = async {
            let request = tokio_stream::once(LeaseKeepAliveRequest { id });
            let mut responses = client.streaming(request, false).await?;
            let response = responses.message().await.map_err(normalize_status)?;
            response.ok_or_else(|| Status::unavailable("the stream ended"))
        };
        match renewed.await {
            Err(status) if client.reauthenticate(token, status.message()).await? => {}
            renewed => return renewed.inspect_err(|_| client.replace_channel(channel)),
        }
    }
}

/// Renews a lease, also at the next endpoint if no response arrives within `delay`, and at a third
/// one after another half of `delay`. A short lease would otherwise expire before a member that is
/// cut off or frozen causes an error, and a cluster of five serves without two members.
async fn renew_with_failover(
    client: &Client,
    id: i64,
    delay: Duration,
) -> Result<LeaseKeepAliveResponse, Status> {
    let channel = client.channel_number();
    let others = async {
        tokio::time::sleep(delay).await;
        client.replace_channel(channel);
        let second_channel = client.channel_number();
        let third = async {
            tokio::time::sleep(delay / 2).await;
            client.replace_channel(second_channel);
            renew(client, id).await
        };
        tokio::select! {
            renewed = renew(client, id) => renewed,
            renewed = third => renewed,
        }
    };
    tokio::select! {
        renewed = renew(client, id) => renewed,
        renewed = others => renewed,
    }
}

/// Renews a lease three times per TTL until the cluster reports that it no longer exists. Returns
/// an error if the lease may have expired because no renewal succeeded within its TTL. `granted` is
/// the TTL of a lease that has just been granted.
pub async fn renew_until_expired(
    client: &Client,
    id: i64,
    granted: Option<Duration>,
    mut renewed: impl FnMut(LeaseKeepAliveResponse),
) -> Result<(), Failure> {
    let mut lifetime = granted.unwrap_or(FIRST_RENEWAL_TIMEOUT);
    let mut last_renewal = tokio::time::Instant::now();
    let (mut outage, mut is_first) = (client.outage_report(), granted.is_none());
    loop {
        let rest = lifetime.saturating_sub(last_renewal.elapsed());
        // The lease is renewed before the response arrives, so its TTL counts from the request.
        let sent_at = tokio::time::Instant::now();
        let renewal = renew_with_failover(client, id, lifetime / 3);
        let failure = match tokio::time::timeout(rest, renewal).await {
            Ok(Ok(response)) if response.ttl <= 0 => return Ok(()),
            Ok(Ok(response)) => {
                // The first call may have waited for a leader for longer than the TTL.
                let sent_at = match std::mem::take(&mut is_first) {
                    true => tokio::time::Instant::now(),
                    false => sent_at,
                };
                lifetime = Duration::from_secs(response.ttl.unsigned_abs());
                last_renewal = sent_at;
                outage.on_success();
                renewed(response);
                tokio::time::sleep((lifetime / 3).saturating_sub(sent_at.elapsed())).await;
                continue;
            }
            Ok(Err(status)) if is_permanent(&status) => return Err(connection_failure(status)),
            Ok(Err(status)) => Failure::from(status),
            Err(_) => client.timeout_error().into(),
        };
        let reason = failure.reason();
        if last_renewal.elapsed() + RETRY_DELAY >= lifetime {
            let id = go::lease_id(id);
            let text = format!("lease {id} was not renewed for {lifetime:?}: {reason}");
            let advice = format!(
                "it may have expired; `lease timetolive {id}` shows it once the cluster responds"
            );
            return Err(Failure::connection(text).with_advice(advice));
        }
        outage.on_failure(&reason);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns true if further renewals would fail with the same error.
fn is_permanent(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated
            | Code::PermissionDenied
            | Code::InvalidArgument
            | Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use fated_client::ClientOptions;

    use super::*;
    use crate::ctl::mock::with_server;

    /// Goal: a lease outlasts the loss of two members of five. Method: the first two endpoints
    /// accept connections and never reply.
    #[tokio::test]
    async fn a_renewal_passes_two_silent_endpoints() {
        let test = async |mut options: ClientOptions| {
            let silent = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
            for listener in &silent {
                let endpoint = listener.local_addr().unwrap().to_string();
                options.endpoints.insert(0, endpoint);
            }
            let client = Client::connect_lazy(&options).unwrap();
            let renewal = renew_with_failover(&client, 7, Duration::from_millis(50));
            renewal.await.unwrap();
        };
        with_server(Duration::ZERO, |_: &str| Ok(Vec::new()), test).await;
    }

    /// Goal: the holder of a lock notices its loss even if no renewal has ever succeeded.
    #[tokio::test]
    async fn a_new_lease_is_lost_after_its_ttl() {
        let test = async |options| {
            let client = Client::connect_lazy(&options).unwrap();
            let renewal = renew_until_expired(&client, 7, Some(Duration::from_secs(1)), |_| ());
            let reason = renewal.await.unwrap_err().reason();
            assert!(reason.contains("was not renewed for 1s"), "{reason}");
        };
        with_server(2 * FIRST_RENEWAL_TIMEOUT, |_| Ok(Vec::new()), test).await;
    }
}
