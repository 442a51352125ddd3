//! `alarm`, `move-leader` and `downgrade`: commands for the whole cluster.

use clap::Subcommand;
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DowngradeRequest, MoveLeaderRequest, StatusRequest,
    alarm_request::AlarmAction, downgrade_request::DowngradeAction,
};

use super::{
    Context,
    print::{Alarms, Said},
};
use crate::{failure::Failure, go};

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
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        let (words, name) = match &self {
            Self::Disarm { words } => (words, "disarm"),
            Self::List { words } => (words, "list"),
        };
        if !words.is_empty() {
            let text = format!("alarm {name} command accepts no arguments");
            return Err(Failure::arguments(text));
        }
        let client = context.open().await?;
        let listed = context.call(&client, AlarmRequest::default()).await?;
        let answer = match self {
            Self::List { .. } => listed,
            Self::Disarm { .. } => {
                let mut whole = AlarmResponse::default();
                for alarm in listed.alarms {
                    let request = AlarmRequest {
                        action: AlarmAction::Deactivate.into(),
                        member_id: alarm.member_id,
                        alarm: alarm.alarm,
                    };
                    let answer = context.call(&client, request).await?;
                    whole.alarms.extend(answer.alarms);
                }
                whole
            }
        };
        context.printer.print(&Alarms(answer))
    }
}

/// Transfers leadership to another etcd cluster node.
pub async fn move_leader(context: &Context, words: &[String]) -> Result<(), Failure> {
    let [target] = words else {
        return Err(Failure::arguments("move-leader command needs 1 argument"));
    };
    let target_id = go::parse_uint(target, 16).map_err(Failure::arguments)?;
    let login = context.global.login()?;
    for endpoint in &context.global.endpoints {
        let client = context.global.connect_endpoint(endpoint, &login).await?;
        let status = context.call(&client, StatusRequest {}).await?;
        let own = status.header.map_or(0, |header| header.member_id);
        if own != status.leader {
            continue;
        }
        let request = MoveLeaderRequest { target_id };
        let answer = context.call(&client, request).await?;
        let line = format!("Leadership transferred from {own:x} to {target_id:x}");
        return context
            .printer
            .print(&Said::new("MoveLeaderResponse", answer, line));
    }
    let given = context.global.endpoints.join(" ");
    Err(Failure::arguments(format!(
        "no leader endpoint given at [{given}]"
    )))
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
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        let (action, name, version) = match self {
            Self::Validate { target_version } => {
                (DowngradeAction::Validate, "validate", one(target_version)?)
            }
            Self::Enable { target_version } => {
                (DowngradeAction::Enable, "enable", one(target_version)?)
            }
            Self::Cancel { .. } => (DowngradeAction::Cancel, "cancel", String::new()),
        };
        let client = context.open().await?;
        let request = DowngradeRequest {
            action: action.into(),
            version,
        };
        let answer = context.call(&client, request).await?;
        let line = format!(
            "Downgrade {name} success, cluster version {}",
            answer.version
        );
        context
            .printer
            .print(&Said::new("DowngradeResponse", answer, line))
    }
}

fn one(mut words: Vec<String>) -> Result<String, Failure> {
    let text = match words.len() {
        0 => "TARGET_VERSION not provided",
        1 if words[0].is_empty() => "target version not provided",
        1 => return Ok(words.remove(0)),
        _ => "too many arguments",
    };
    Err(Failure::arguments(text))
}
