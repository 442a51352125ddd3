//! `member`: commands that list and change the members of the cluster.

use clap::{Args, Subcommand};
use fated_client::Client;
use fated_core::kernel::ApiError;
use fated_proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader,
};
use fated_server::config::urls::Url;

use super::{
    CommandContext,
    kv::is_serializable,
    print::{Confirmation, MemberList, OutputFormat, print_line},
    scaling::{DiscardData, DropMembers},
};
use crate::{failure::Failure, go};

/// Membership related commands
#[derive(Subcommand, Clone, Debug)]
pub enum Member {
    /// Adds a member into the cluster
    Add(Add),
    /// Removes a member from the cluster
    Remove {
        /// Name, or id in hexadecimal
        member: Vec<String>,
    },
    /// Updates a member in the cluster
    Update(Update),
    /// Lists all members in the cluster
    List {
        /// Linearizable(l) or Serializable(s)
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Promotes a non-voting member in the cluster
    Promote {
        /// Name, or id in hexadecimal
        member: Vec<String>,
    },
    /// Removes the members on some hosts, if there are any
    Drop(DropMembers),
    /// Moves a data directory aside if its member was removed from the cluster
    DiscardData(DiscardData),
}

#[derive(Args, Clone, Debug)]
pub struct Add {
    /// Name of the new member
    name: Vec<String>,
    /// comma separated peer URLs for the new member.
    #[arg(long, default_value = "", hide_default_value = true)]
    peer_urls: String,
    /// indicates if the new member is raft learner
    #[arg(long)]
    learner: bool,
}

#[derive(Args, Clone, Debug)]
pub struct Update {
    /// Name, or id in hexadecimal
    member: Vec<String>,
    /// comma separated peer URLs for the updated member.
    #[arg(long, default_value = "", hide_default_value = true)]
    peer_urls: String,
}

fn member_argument(words: &[String]) -> Result<&str, Failure> {
    match words {
        [member] => Ok(member),
        _ => Err(Failure::arguments("member ID is not provided")),
    }
}

fn id_error_text(reason: String) -> String {
    format!("bad member ID arg ({reason}), expecting ID in Hex")
}

/// Returns the id of the member that `word` names. Names such as `db1` are hexadecimal numbers too,
/// so the order is: the id of a member, the name of a member, any other id. `error_text` makes
/// etcdctl's text from the reason why `word` is not an id.
pub(super) async fn resolve(
    context: &CommandContext,
    client: &Client,
    word: &str,
    error_text: fn(String) -> String,
) -> Result<u64, Failure> {
    let id = go::parse_uint(word, 16);
    let request = MemberListRequest {
        linearizable: false,
    };
    let members = match context.call(client, request).await {
        Ok(list) => list.members,
        Err(failure) => return id.map_err(|_| failure),
    };
    let mut found: Vec<_> = members.iter().filter(|it| id == Ok(it.id)).collect();
    if found.is_empty() && !word.is_empty() {
        found.extend(members.iter().filter(|member| member.name == word));
    }
    let described = members.iter().map(|member| match member.name.as_str() {
        "" => format!("{:x} (not started)", member.id),
        name => format!("{:x} ({name})", member.id),
    });
    let listed = described.collect::<Vec<_>>().join(", ");
    match found[..] {
        [member] => Ok(member.id),
        [] => id.map_err(|reason| {
            Failure::arguments(error_text(reason)).with_advice(format!(
                "no member is named {word:?}; the members are {listed}"
            ))
        }),
        _ => Err(
            Failure::arguments(format!("several members are named {word:?}"))
                .with_advice(format!("give one of the ids: {listed}")),
        ),
    }
}

fn urls(text: &str) -> Result<Vec<String>, Failure> {
    if text.is_empty() {
        return Err(Failure::arguments("member peer urls not provided"));
    }
    let urls: Vec<&str> = text.split(',').collect();
    Url::parse_all(&urls).map_err(Failure::error)?;
    Ok(urls.into_iter().map(str::to_owned).collect())
}

fn cluster(header: Option<ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

impl Member {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Add(add) => add.run(context).await,
            Self::Drop(command) => command.run(context).await,
            Self::DiscardData(command) => command.run(context).await,
            Self::Remove { member } => {
                let member = member_argument(&member)?;
                let client = context.connect().await?;
                let id = resolve(context, &client, member, id_error_text).await?;
                let response = context.call(&client, MemberRemoveRequest { id }).await?;
                let cluster = cluster(response.header);
                let line = format!("Member {id:16x} removed from cluster {cluster:16x}");
                context
                    .printer
                    .print(&Confirmation::new("MemberRemoveResponse", response, line))
            }
            Self::Update(Update { member, peer_urls }) => {
                let member = member_argument(&member)?;
                let peer_ur_ls = urls(&peer_urls)?;
                let client = context.connect().await?;
                let id = resolve(context, &client, member, id_error_text).await?;
                let request = MemberUpdateRequest { id, peer_ur_ls };
                let response = context.call(&client, request).await?;
                let cluster = cluster(response.header);
                let line = format!("Member {id:16x} updated in cluster {cluster:16x}");
                context
                    .printer
                    .print(&Confirmation::new("MemberUpdateResponse", response, line))
            }
            Self::List { consistency } => {
                let linearizable = !is_serializable(&consistency)?;
                let client = context.connect_for_read(!linearizable).await?;
                let request = MemberListRequest { linearizable };
                let response = context.call(&client, request).await?;
                context.printer.print(&MemberList(response))
            }
            Self::Promote { member } => {
                let member = member_argument(&member)?;
                let client = context.connect().await?;
                let id = resolve(context, &client, member, id_error_text).await?;
                let response = context.call(&client, MemberPromoteRequest { id }).await;
                let response = response.map_err(with_promotion_advice)?;
                let cluster = cluster(response.header);
                let line = format!("Member {id:16x} promoted in cluster {cluster:16x}");
                context
                    .printer
                    .print(&Confirmation::new("MemberPromoteResponse", response, line))
            }
        }
    }
}

/// Adds the causes of a rejection that etcd's text does not name.
fn with_promotion_advice(failure: Failure) -> Failure {
    match failure.text.as_deref() == Some(ApiError::LearnerNotReady.text()) {
        true => failure.with_advice(
            "the learner is catching up, or the leader cannot connect to it or to too many voters; \
             if a retry fails, check that they are ready and that the leader reaches the peer URLs \
             in `member list`",
        ),
        false => failure,
    }
}

impl Add {
    async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let name = match &self.name[..] {
            [] => return Err(Failure::arguments("member name not provided")),
            [name] => name,
            names => {
                let is_url = |name: &&String| name.to_lowercase().starts_with("http");
                let hints = names.iter().filter(is_url);
                let hints: String = hints
                    .map(|url| format!(", did you mean --peer-urls={url}"))
                    .collect();
                return Err(Failure::arguments(format!("too many arguments{hints}")));
            }
        };
        let request = MemberAddRequest {
            peer_ur_ls: urls(&self.peer_urls)?,
            is_learner: self.learner,
        };
        let client = context.connect().await?;
        let response = context.call(&client, request).await?;
        let (added, cluster) = (
            response.member.clone().unwrap_or_default(),
            cluster(response.header),
        );
        let learner = if added.is_learner {
            " as learner "
        } else {
            " "
        };
        let mut line = format!(
            "Member {:16x} added{learner}to cluster {cluster:16x}",
            added.id
        );
        if context.printer.format == OutputFormat::Simple {
            let mut initial = Vec::new();
            for member in &response.members {
                let name = if member.id == added.id {
                    name
                } else {
                    &member.name
                };
                initial.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
            }
            let quoted = |text: &str| go::quoted(text.as_bytes());
            line += &format!(
                "\n\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
                 ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
                quoted(name),
                quoted(&initial.join(",")),
                quoted(&self.peer_urls)
            );
            return print_line(&line);
        }
        context
            .printer
            .print(&Confirmation::new("MemberAddResponse", response, line))
    }
}
