//! Settings with which a member adds itself to a running cluster.

use std::path::PathBuf;

use super::{args::Args, urls::Url};

/// Condition and credentials for joining a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JoinOptions {
    /// Whether this is an initial member, which joins only if the cluster runs without it.
    pub is_fallback: bool,
    /// Credentials for a cluster with authentication.
    pub login: Option<JoinLogin>,
}

/// Values of `--join-user` and `--join-password-file`. The file is read only for joining.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JoinLogin {
    pub user: String,
    pub password_file: PathBuf,
}

impl JoinOptions {
    /// Validates the flags.
    pub(crate) fn from_args(args: &Args) -> Result<Self, String> {
        let (user, file) = (args.text("join-user"), args.text("join-password-file"));
        if user.is_empty() != file.is_empty() {
            return Err("both --join-user and --join-password-file must be set".to_owned());
        }
        Ok(Self {
            is_fallback: !args.text("join-fallback").is_empty(),
            login: (!user.is_empty()).then(|| JoinLogin {
                user: user.to_owned(),
                password_file: file.into(),
            }),
        })
    }
}

/// Returns the URLs of `--join` or `--join-fallback`. Rejects flags that conflict with them.
pub(super) fn join_urls(args: &Args) -> Result<Vec<Url>, String> {
    let name = if !args.text("join").is_empty() {
        reject_conflicting_flags(args)?;
        "join"
    } else if args.text("join-fallback").is_empty() {
        return Ok(Vec::new());
    } else if args.text("initial-cluster").is_empty() {
        let text = "--join-fallback requires --initial-cluster; use --join for a member that \
                    never founds a cluster";
        return Err(text.to_owned());
    } else {
        "join-fallback"
    };
    let join = super::urls(args, name)?;
    match join.iter().find(|url| !url.is_tcp()) {
        None => Ok(join),
        Some(url) => Err(format!(
            "--{name}: {url}: unsupported scheme; use http:// or https://"
        )),
    }
}

/// Rejects flags that name members beside `--join`.
fn reject_conflicting_flags(args: &Args) -> Result<(), String> {
    if args.bool("force-new-cluster") {
        let text = "--join and --force-new-cluster exclude each other: joining requires an empty \
                    data directory, and forcing a cluster requires data; remove one of the two \
                    flags";
        return Err(text.to_owned());
    }
    let others = [
        "initial-cluster",
        "initial-cluster-state",
        "discovery-srv",
        "discovery-endpoints",
        "join-fallback",
    ];
    match others.into_iter().find(|other| args.is_set(other)) {
        None => Ok(()),
        Some(other) => Err(format!(
            "--join and --{other} exclude each other: the member list is fetched from the URLs of \
             --join; remove one of the two flags"
        )),
    }
}
