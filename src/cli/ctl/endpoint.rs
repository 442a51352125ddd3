//! `endpoint` and `defrag`: commands that address each member separately.

use std::time::Instant;

use clap::{Args, Subcommand};
use fated_client::{Client, Login};
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, MemberListRequest,
    MemberListResponse, RangeRequest, ResponseHeader, StatusRequest, StatusResponse,
};
use tonic::{Code, Status};

use super::{
    CommandContext,
    connect::with_command_timeout,
    print::{EndpointHash, EndpointStatus, Health, print_line},
};
use crate::{failure::Failure, flags::number, go};

/// Endpoint related commands
#[derive(Args, Clone, Debug)]
pub struct Endpoint {
    #[command(subcommand)]
    command: EndpointCommand,
    /// use all endpoints from the cluster member list
    #[arg(long, global = true)]
    cluster: bool,
}

#[derive(Subcommand, Clone, Debug)]
enum EndpointCommand {
    /// Checks the healthiness of endpoints specified in `--endpoints` flag
    Health,
    /// Prints out the status of endpoints specified in `--endpoints` flag
    Status,
    /// Prints the KV history hash for each endpoint in --endpoints
    #[command(name = "hashkv")]
    HashKv {
        /// maximum revision to hash (default: latest revision)
        #[arg(long, default_value = "0", value_parser = number)]
        rev: i64,
    },
}

/// Defragments the storage of the etcd members with given endpoints
#[derive(Args, Clone, Debug)]
pub struct Defrag {
    /// use all endpoints from the cluster member list
    #[arg(long)]
    cluster: bool,
}

/// Returns the endpoints of the flags, or with `--cluster` those of all members and the cluster id.
async fn endpoints(
    context: &CommandContext,
    login: &Login,
    all_members: bool,
) -> Result<(Vec<String>, Option<u64>), Failure> {
    if !all_members {
        return Ok((context.global.endpoints.clone(), None));
    }
    let client = context.global.connect(login).await?;
    let request = MemberListRequest { linearizable: true };
    let response = context.call(&client, request).await.map_err(|failure| {
        let reason = failure.text.unwrap_or_default();
        let summary = "failed to fetch endpoints from etcd cluster member list";
        let text = Some(format!("{summary}: {reason}"));
        Failure { text, ..failure }
    })?;
    let members = response.members.into_iter();
    let urls = members.flat_map(|member| member.client_ur_ls).collect();
    Ok((urls, cluster_id(response.header)))
}

/// Returns the cluster id of a response. A proxy may omit it.
fn cluster_id(header: Option<ResponseHeader>) -> Option<u64> {
    header.map(|header| header.cluster_id).filter(|id| *id != 0)
}

impl Endpoint {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let (endpoints, cluster) = endpoints(context, &login, self.cluster).await?;
        match self.command {
            EndpointCommand::Health => health(context, &login, endpoints, cluster).await,
            EndpointCommand::Status => status(context, &login, endpoints).await,
            EndpointCommand::HashKv { rev } => hashes(context, &login, endpoints, rev).await,
        }
    }
}

async fn health(
    context: &CommandContext,
    login: &Login,
    endpoints: Vec<String>,
    cluster: Option<u64>,
) -> Result<(), Failure> {
    let attempt = endpoints.into_iter().map(|endpoint| {
        let (context, login) = (context.clone(), login.clone());
        tokio::spawn(async move { read_endpoint_health(&context, &login, endpoint, cluster).await })
    });
    let (mut list, mut causes) = (Vec::new(), Vec::new());
    for attempt in attempt.collect::<Vec<_>>() {
        let (health, cause) = attempt.await.map_err(Failure::error)?;
        list.push(health);
        causes.extend(cause);
    }
    let all_healthy = list.iter().all(|health| health.error.is_empty());
    context.printer.print(&list)?;
    match all_healthy {
        true => Ok(()),
        false if causes.is_empty() => Err(Failure::error("unhealthy cluster")),
        false => Err(Failure::error("unhealthy cluster").with_advice(causes.join("\n"))),
    }
}

/// Returns the health of one endpoint, and the cause if it cannot be reached. An endpoint of
/// another cluster than `cluster` is not healthy.
async fn read_endpoint_health(
    context: &CommandContext,
    login: &Login,
    endpoint: String,
    cluster: Option<u64>,
) -> (Health, Option<String>) {
    let mut start = Instant::now();
    let attempt = async {
        let client = context.global.connect_endpoint(&endpoint, login).await?;
        start = Instant::now();
        // Any key is suitable, because a linearizable read needs a quorum.
        let request = RangeRequest {
            key: "health".into(),
            ..Default::default()
        };
        let call = client.call(request);
        let allowed = async {
            match call.await {
                Err(status) if status.code() == Code::PermissionDenied => Ok(None),
                response => response.map(|response| cluster_id(response.header)),
            }
        };
        let found = with_command_timeout(&context.global, &client, allowed).await?;
        match cluster.zip(found).filter(|(listed, found)| listed != found) {
            Some((listed, found)) => Err(Failure::error(format!(
                "cluster ID mismatch: the endpoint serves cluster {found:x}, not {listed:x}"
            ))),
            None => Ok(client),
        }
    };
    let attempt = attempt.await;
    let took = go::duration(start.elapsed());
    let (error, cause) = match attempt {
        Ok(client) => (alarms(context, &client).await, None),
        Err(failure) => (failure.text.unwrap_or_default(), failure.advice),
    };
    let health = Health {
        endpoint,
        is_healthy: error.is_empty(),
        took,
        error,
    };
    (health, cause)
}

/// Returns the alarms of the cluster as `etcdctl` prints them. Empty if there are none.
async fn alarms(context: &CommandContext, client: &Client) -> String {
    let attempt = context.call(client, AlarmRequest::default()).await;
    match attempt {
        Ok(response) if response.alarms.is_empty() => String::new(),
        Ok(response) => {
            let mut error = "Active Alarm(s): ".to_owned();
            for alarm in &response.alarms {
                error += match alarm.alarm() {
                    AlarmType::Nospace => "NOSPACE ",
                    AlarmType::Corrupt => "CORRUPT ",
                    AlarmType::None => "UNKNOWN ",
                };
            }
            error
        }
        Err(_) => "Unable to fetch the alarm list".to_owned(),
    }
}

/// Prints the line of `etcdctl` for a failure at one endpoint, then the cause.
fn print_failure(line: &str, failure: &Failure) {
    let reason = failure.text.as_deref().unwrap_or_default();
    eprintln!("{line} ({reason})");
    if let Some(cause) = &failure.advice {
        eprintln!("Cause: {cause}");
    }
}

/// Version and commit of a server that runs fated.
#[derive(Clone, Debug)]
pub struct FatedBuild {
    pub version: String,
    pub commit: String,
}

/// Returns the status of a member. etcd and early versions of fated report no build.
pub(super) async fn status_and_build(
    client: &Client,
) -> Result<(StatusResponse, Option<FatedBuild>), Status> {
    let response = client.call_with_metadata(StatusRequest {}).await?;
    let text = |name| Some(response.metadata().get(name)?.to_str().ok()?.to_owned());
    let build = text("fated-version").zip(text("fated-commit"));
    let build = build.map(|(version, commit)| FatedBuild { version, commit });
    Ok((response.into_inner(), build))
}

/// Returns true if a member list is that of a proxy, whose entries have no peer URLs.
pub(super) fn lists_proxies(list: &MemberListResponse) -> bool {
    list.members.iter().all(|it| it.peer_ur_ls.is_empty())
}

/// Rejects a proxy with a namespace, whose keys have other names than those in a backup.
pub(super) async fn reject_namespace(client: &Client) -> Result<(), Failure> {
    let metadata = match client.call_with_metadata(StatusRequest {}).await {
        Ok(response) => response.into_parts().0,
        // Some releases of etcd permit this call only to root.
        Err(status) if status.code() == tonic::Code::PermissionDenied => status.metadata().clone(),
        Err(status) => return Err(status.into()),
    };
    match metadata.contains_key(crate::proxy::upstream::NAMESPACE_HEADER) {
        true => Err(Failure::error("the endpoint is a proxy with --namespace")
            .with_advice("the command needs the full names of keys, so connect to the members")),
        false => Ok(()),
    }
}

async fn status(
    context: &CommandContext,
    login: &Login,
    endpoints: Vec<String>,
) -> Result<(), Failure> {
    let mut list = Vec::new();
    let mut all_succeeded = true;
    for endpoint in endpoints {
        let attempt = async {
            let client = context.global.connect_endpoint(&endpoint, login).await?;
            with_command_timeout(&context.global, &client, status_and_build(&client)).await
        };
        match attempt.await {
            Ok((status, build)) => list.push(EndpointStatus {
                endpoint,
                status,
                build: build.filter(|_| !context.is_etcdctl),
            }),
            Err(failure) => {
                let line = format!("Failed to get the status of endpoint {endpoint}");
                print_failure(&line, &failure);
                all_succeeded = false;
            }
        }
    }
    context.printer.print(&list)?;
    if all_succeeded {
        Ok(())
    } else {
        Err(Failure::silent(1))
    }
}

async fn hashes(
    context: &CommandContext,
    login: &Login,
    endpoints: Vec<String>,
    revision: i64,
) -> Result<(), Failure> {
    let mut list = Vec::new();
    let mut last = Ok(());
    for endpoint in endpoints {
        let attempt = async {
            let client = context.global.connect_endpoint(&endpoint, login).await?;
            context.call(&client, HashKvRequest { revision }).await
        };
        match attempt.await {
            Ok(hash) => list.push(EndpointHash { endpoint, hash }),
            Err(failure) => {
                let line = format!("Failed to get the hash of endpoint {endpoint}");
                print_failure(&line, &failure);
                last = Err(Failure {
                    advice: None,
                    ..failure
                });
            }
        }
    }
    context.printer.print(&list)?;
    last
}

impl Defrag {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let mut result = Ok(());
        for endpoint in endpoints(context, &login, self.cluster).await?.0 {
            let start = Instant::now();
            let attempt = match context.global.connect_endpoint(&endpoint, &login).await {
                Ok(client) => context.call(&client, DefragmentRequest {}).await,
                Err(failure) if failure.is_timeout() || failure.is_learner_rejection() => {
                    Err(failure)
                }
                Err(failure) => return Err(failure),
            };
            let took = go::duration(start.elapsed());
            match attempt {
                Ok(_) => {
                    let summary = "Finished defragmenting etcd member";
                    print_line(&format!("{summary}[{endpoint}]. took {took}"))?;
                }
                Err(failure) => {
                    let summary = "Failed to defragment etcd member";
                    print_failure(&format!("{summary}[{endpoint}]. took {took}."), &failure);
                    result = Err(Failure::silent(failure.code));
                }
            }
        }
        result
    }
}
