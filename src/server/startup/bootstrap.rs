//! Determines the initial members of a cluster from flags, DNS or a discovery service. Used only by
//! a member without data.

use std::time::Duration;

use fated_core::{
    kernel::Fault,
    membership::{BootstrapError, initial_members, parse_initial_cluster},
};

use super::{
    discovery::{self, Discovery},
    srv,
};
use crate::{
    config::{ClusterState, ServerConfig, args::Args, own_cluster, urls::Url},
    host::log::Log,
};

const CONFLICT: &str = "multiple discovery or bootstrap flags are set. Choose one of \
                        \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";

/// Source of the initial members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Bootstrap {
    /// The flag `--initial-cluster`.
    Static,
    /// The SRV records of a domain.
    Srv {
        /// Value of `--discovery-srv`.
        domain: String,
        /// Value of `--discovery-srv-name`.
        suffix: String,
        /// Value of `--discovery-srv-resolver`.
        resolver: String,
    },
    /// A discovery service, which is another cluster.
    Discovery(Discovery),
}

impl Bootstrap {
    /// Validates the flags. Errors have etcd's texts.
    pub(crate) fn from_args(args: &Args) -> Result<Self, String> {
        let endpoints = args.text("discovery-endpoints");
        let domain = args.text("discovery-srv");
        let ways = [args.text("initial-cluster"), endpoints, domain];
        if ways.iter().filter(|way| !way.is_empty()).count() > 1 {
            return Err(CONFLICT.to_owned());
        }
        let token = args.text("discovery-token");
        if token.is_empty() != endpoints.is_empty() {
            return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
        }
        if !domain.is_empty() {
            return Ok(Self::Srv {
                domain: domain.to_owned(),
                suffix: args.text("discovery-srv-name").to_owned(),
                resolver: args.text("discovery-srv-resolver").to_owned(),
            });
        }
        if endpoints.is_empty() {
            return Ok(Self::Static);
        }
        if endpoints
            .split(',')
            .any(|endpoint| endpoint.trim().is_empty())
        {
            return Err("--discovery-endpoints must not contain empty endpoints".to_owned());
        }
        let time = |name: &str| match args.duration(name) {
            Duration::ZERO => Duration::from_secs(3600),
            given => given,
        };
        Ok(Self::Discovery(Discovery {
            endpoints: args
                .list("discovery-endpoints")
                .into_iter()
                .map(str::to_owned)
                .collect(),
            token: token.to_owned(),
            dial_timeout: time("discovery-dial-timeout"),
            request_timeout: time("discovery-request-timeout"),
            keepalive_time: time("discovery-keepalive-time"),
            keepalive_timeout: time("discovery-keepalive-timeout"),
            user: user(args.text("discovery-user"), args.text("discovery-password")),
        }))
    }
}

/// Returns name and password from `name:password` or from separate flags.
fn user(name: &str, password: &str) -> Option<(String, String)> {
    let (name, password) = match (name.split_once(':'), password) {
        (Some((name, password)), "") => (name, password),
        (_, password) => (name, password),
    };
    (!name.is_empty()).then(|| (name.to_owned(), password.to_owned()))
}

/// Returns the configuration with the initial members of any source in `initial_cluster`.
pub(crate) fn resolved(config: &ServerConfig, log: &Log) -> Result<ServerConfig, Fault> {
    let mut resolved = config.clone();
    let name = &config.node.name;
    match &config.bootstrap {
        Bootstrap::Static => {}
        Bootstrap::Srv {
            domain,
            suffix,
            resolver,
        } => {
            let wanted = srv::Wanted {
                domain,
                suffix,
                resolver,
                name,
                advertised: &config.advertise_peer,
            };
            let found = srv::initial_cluster(&wanted, log).map_err(Fault::State)?;
            // The other members use the name in the DNS record of this one.
            let own = parse(&found)?.remove(name).unwrap_or_default();
            let own: Vec<&str> = own.iter().map(String::as_str).collect();
            resolved.advertise_peer = Url::parse_all(&own).map_err(Fault::State)?;
            resolved.initial_cluster = found;
        }
        Bootstrap::Discovery(_) if config.cluster_state == ClusterState::Existing => {}
        Bootstrap::Discovery(wanted) => {
            let own = own_cluster(name, &config.advertise_peer);
            let state = |error: BootstrapError| Fault::State(error.to_string());
            let single = initial_members(&parse(&own)?, &wanted.token).map_err(state)?;
            let id = single.first().expect("one member was named").id;
            let tls = config.security.discovery.as_ref();
            resolved.initial_cluster = discovery::join(wanted, tls, id, &own, log)?;
            resolved.token.clone_from(&wanted.token);
        }
    }
    Ok(resolved)
}

fn parse(cluster: &str) -> Result<std::collections::BTreeMap<String, Vec<String>>, Fault> {
    parse_initial_cluster(cluster).map_err(|error| Fault::State(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bootstrap(arguments: &[&str]) -> Result<Bootstrap, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        Bootstrap::from_args(&Args::parse(arguments, []).unwrap())
    }

    #[test]
    fn there_is_one_way_to_name_the_initial_members() {
        let endpoints = "--discovery-endpoints=a:1,b:2";
        let cases: [(&[&str], &str); 5] = [
            (
                &["--initial-cluster=a=http://h:1", "--discovery-srv=x"],
                CONFLICT,
            ),
            (&["--discovery-srv=x", endpoints], CONFLICT),
            (
                &[endpoints],
                "both --discovery-token and --discovery-endpoints must be set",
            ),
            (
                &["--discovery-token=t"],
                "both --discovery-token and --discovery-endpoints must be set",
            ),
            (
                &["--discovery-token=t", "--discovery-endpoints=a:1,"],
                "--discovery-endpoints must not contain empty endpoints",
            ),
        ];
        for (arguments, reason) in cases {
            assert_eq!(bootstrap(arguments).unwrap_err(), reason, "{arguments:?}");
        }
        assert_eq!(bootstrap(&[]), Ok(Bootstrap::Static));
        let given = bootstrap(&["--discovery-token=t", endpoints, "--discovery-user=u:p:q"]);
        let Ok(Bootstrap::Discovery(given)) = given else {
            panic!("{given:?}");
        };
        assert_eq!(given.endpoints, ["a:1", "b:2"]);
        assert_eq!(given.user, Some(("u".to_owned(), "p:q".to_owned())));
        assert_eq!(given.dial_timeout, Duration::from_secs(2));
    }
}
