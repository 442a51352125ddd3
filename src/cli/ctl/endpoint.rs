//! `endpoint` and `defrag`: commands that address each member separately.

use std::time::Instant;

use clap::{Args, Subcommand};
use fated_client::{Client, Login};
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, MemberListRequest, RangeRequest,
    StatusRequest,
};
use tonic::Code;

use super::{
    Context,
    connect::with_command_timeout,
    print::{EndpointHash, EndpointStatus, Health, say},
};
use crate::{failure::Failure, flags::number, go};

/// Endpoint related commands
#[derive(Args, Clone, Debug)]
pub struct Endpoint {
    #[command(subcommand)]
    command: Command,
    /// use all endpoints from the cluster member list
    #[arg(long, global = true)]
    cluster: bool,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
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

/// Returns the endpoints of the flags, or those of all members with `--cluster`.
async fn endpoints(context: &Context, login: &Login, whole: bool) -> Result<Vec<String>, Failure> {
    if !whole {
        return Ok(context.global.endpoints.clone());
    }
    let client = context.global.connect(login).await?;
    let request = MemberListRequest { linearizable: true };
    let answer = context.call(&client, request).await.map_err(|failure| {
        let reason = failure.text.unwrap_or_default();
        let what = "failed to fetch endpoints from etcd cluster member list";
        let text = Some(format!("{what}: {reason}"));
        Failure { text, ..failure }
    })?;
    Ok(answer
        .members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect())
}

impl Endpoint {
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        let login = context.global.login()?;
        let endpoints = endpoints(context, &login, self.cluster).await?;
        match self.command {
            Command::Health => health(context, &login, endpoints).await,
            Command::Status => status(context, &login, endpoints).await,
            Command::HashKv { rev } => hashes(context, &login, endpoints, rev).await,
        }
    }
}

async fn health(context: &Context, login: &Login, endpoints: Vec<String>) -> Result<(), Failure> {
    let asked = endpoints.into_iter().map(|endpoint| {
        let (context, login) = (context.clone(), login.clone());
        tokio::spawn(async move { read_endpoint_health(&context, &login, endpoint).await })
    });
    let (mut list, mut causes) = (Vec::new(), Vec::new());
    for asked in asked.collect::<Vec<_>>() {
        let (health, cause) = asked.await.map_err(Failure::error)?;
        list.push(health);
        causes.extend(cause);
    }
    let is_well = list.iter().all(|health| health.error.is_empty());
    context.printer.print(&list)?;
    match is_well {
        true => Ok(()),
        false if causes.is_empty() => Err(Failure::error("unhealthy cluster")),
        false => Err(Failure::error("unhealthy cluster").with_advice(causes.join("\n"))),
    }
}

/// Returns the health of one endpoint, and the cause if it cannot be reached.
async fn read_endpoint_health(
    context: &Context,
    login: &Login,
    endpoint: String,
) -> (Health, Option<String>) {
    let mut began = Instant::now();
    let asked = async {
        let client = context.global.connect_endpoint(&endpoint, login).await?;
        began = Instant::now();
        // Any key is suitable, because a linearizable read needs a quorum.
        let request = RangeRequest {
            key: "health".into(),
            ..Default::default()
        };
        let call = client.call(request);
        let allowed = async {
            match call.await {
                Err(status) if status.code() == Code::PermissionDenied => Ok(()),
                answer => answer.map(drop),
            }
        };
        with_command_timeout(&context.global, &client, allowed).await?;
        Ok::<_, Failure>(client)
    };
    let asked = asked.await;
    let took = go::duration(began.elapsed());
    let (error, cause) = match asked {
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
async fn alarms(context: &Context, client: &Client) -> String {
    let asked = context.call(client, AlarmRequest::default()).await;
    match asked {
        Ok(answer) if answer.alarms.is_empty() => String::new(),
        Ok(answer) => {
            let mut error = "Active Alarm(s): ".to_owned();
            for alarm in &answer.alarms {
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

async fn status(context: &Context, login: &Login, endpoints: Vec<String>) -> Result<(), Failure> {
    let mut list = Vec::new();
    let mut is_whole = true;
    for endpoint in endpoints {
        let asked = async {
            let client = context.global.connect_endpoint(&endpoint, login).await?;
            context.call(&client, StatusRequest {}).await
        };
        match asked.await {
            Ok(status) => list.push(EndpointStatus { endpoint, status }),
            Err(failure) => {
                let line = format!("Failed to get the status of endpoint {endpoint}");
                print_failure(&line, &failure);
                is_whole = false;
            }
        }
    }
    context.printer.print(&list)?;
    if is_whole {
        Ok(())
    } else {
        Err(Failure::silent(1))
    }
}

async fn hashes(
    context: &Context,
    login: &Login,
    endpoints: Vec<String>,
    revision: i64,
) -> Result<(), Failure> {
    let mut list = Vec::new();
    let mut last = Ok(());
    for endpoint in endpoints {
        let asked = async {
            let client = context.global.connect_endpoint(&endpoint, login).await?;
            context.call(&client, HashKvRequest { revision }).await
        };
        match asked.await {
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
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        let login = context.global.login()?;
        let mut is_done = true;
        for endpoint in endpoints(context, &login, self.cluster).await? {
            let client = context.global.connect_endpoint(&endpoint, &login).await?;
            let began = Instant::now();
            let asked = context.call(&client, DefragmentRequest {}).await;
            let took = go::duration(began.elapsed());
            match asked {
                Ok(_) => {
                    let what = "Finished defragmenting etcd member";
                    say(&format!("{what}[{endpoint}]. took {took}"))?;
                }
                Err(failure) => {
                    let what = "Failed to defragment etcd member";
                    print_failure(&format!("{what}[{endpoint}]. took {took}."), &failure);
                    is_done = false;
                }
            }
        }
        if is_done {
            Ok(())
        } else {
            Err(Failure::silent(1))
        }
    }
}
