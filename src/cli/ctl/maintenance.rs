//! `alarm`, `move-leader` and `downgrade`: commands for the whole cluster.

use clap::Subcommand;
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DowngradeRequest, MoveLeaderRequest, StatusRequest,
    alarm_request::AlarmAction, downgrade_request::DowngradeAction,
};

use super::{
    CommandContext, member,
    print::{AlarmList, Confirmation},
};
use crate::failure::Failure;

/// Alarm related commands
#[derive(Subcommand, Clone, Debug)]
pub enum Alarm {
    /// Disarms all alarms
    Disarm {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Lists all alarms
    List {
        #[arg(hide = true)]
        words: Vec<String>,
    },
}

impl Alarm {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let (words, name) = match &self {
            Self::Disarm { words } => (words, "disarm"),
            Self::List { words } => (words, "list"),
        };
        if !words.is_empty() {
            let text = format!("alarm {name} command accepts no arguments");
            return Err(Failure::arguments(text));
        }
        let client = context.connect().await?;
        let listed = context.call(&client, AlarmRequest::default()).await?;
        let response = match self {
            Self::List { .. } => listed,
            Self::Disarm { .. } => {
                let mut disarmed = AlarmResponse::default();
                for alarm in listed.alarms {
                    let request = AlarmRequest {
                        action: AlarmAction::Deactivate.into(),
                        member_id: alarm.member_id,
                        alarm: alarm.alarm,
                    };
                    let response = context.call(&client, request).await?;
                    disarmed.alarms.extend(response.alarms);
                }
                disarmed
            }
        };
        context.printer.print(&AlarmList(response))
    }
}

/// Transfers leadership to another etcd cluster node.
pub async fn move_leader(context: &CommandContext, words: &[String]) -> Result<(), Failure> {
    let [target] = words else {
        return Err(Failure::arguments("move-leader command needs 1 argument"));
    };
    let login = context.global.login()?;
    let mut unreachable = None;
    for endpoint in &context.global.endpoints {
        let client = match context.global.connect_endpoint(endpoint, &login).await {
            Err(failure) if failure.is_timeout() => {
                unreachable.get_or_insert(failure);
                continue;
            }
            // A learner accepts no login, and is never the leader.
            Err(failure) if failure.is_learner_rejection() => continue,
            connected => connected?,
        };
        let status = context.call(&client, StatusRequest {}).await?;
        let member_id = status.header.map_or(0, |header| header.member_id);
        if member_id != status.leader {
            continue;
        }
        let target_id = member::resolve(context, &client, target, |reason| reason).await?;
        let request = MoveLeaderRequest { target_id };
        let response = context.call(&client, request).await?;
        let line = format!("Leadership transferred from {member_id:x} to {target_id:x}");
        return context
            .printer
            .print(&Confirmation::new("MoveLeaderResponse", response, line));
    }
    let given = context.global.endpoints.join(" ");
    let text = format!("no leader endpoint given at [{given}]");
    Err(unreachable.unwrap_or_else(|| Failure::arguments(text)))
}

/// Downgrade related commands
#[derive(Subcommand, Clone, Debug)]
pub enum Downgrade {
    /// Validate downgrade capability before starting downgrade
    Validate {
        /// Such as 3.6
        target_version: Vec<String>,
    },
    /// Start a downgrade action to cluster
    Enable {
        /// Such as 3.6
        target_version: Vec<String>,
    },
    /// Cancel the ongoing downgrade action to cluster
    Cancel {
        #[arg(hide = true)]
        words: Vec<String>,
    },
}

impl Downgrade {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let (action, name, version) = match self {
            Self::Validate { target_version } => (
                DowngradeAction::Validate,
                "validate",
                version_argument(target_version)?,
            ),
            Self::Enable { target_version } => (
                DowngradeAction::Enable,
                "enable",
                version_argument(target_version)?,
            ),
            Self::Cancel { .. } => (DowngradeAction::Cancel, "cancel", String::new()),
        };
        let client = context.connect().await?;
        let request = DowngradeRequest {
            action: action.into(),
            version,
        };
        let response = context.call(&client, request).await?;
        let line = format!(
            "Downgrade {name} success, cluster version {}",
            response.version
        );
        context
            .printer
            .print(&Confirmation::new("DowngradeResponse", response, line))
    }
}

fn version_argument(mut words: Vec<String>) -> Result<String, Failure> {
    let text = match words.len() {
        0 => "TARGET_VERSION not provided",
        1 if words[0].is_empty() => "target version not provided",
        1 => return Ok(words.remove(0)),
        _ => "too many arguments",
    };
    Err(Failure::arguments(text))
}
