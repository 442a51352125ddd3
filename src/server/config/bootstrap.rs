//! Settings that select the source of the initial members: flags, DNS or a discovery service.

use std::time::Duration;

use super::args::Args;

const CONFLICT_ERROR: &str = "multiple discovery or bootstrap flags are set. Choose one of \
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

/// Settings of the discovery service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Discovery {
    /// Value of `--discovery-endpoints`.
    pub endpoints: Vec<String>,
    /// Value of `--discovery-token`.
    pub token: String,
    /// Value of `--discovery-dial-timeout`.
    pub dial_timeout: Duration,
    /// Value of `--discovery-request-timeout`.
    pub request_timeout: Duration,
    /// Value of `--discovery-keepalive-time`.
    pub keepalive_time: Duration,
    /// Value of `--discovery-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// Values of `--discovery-user` and `--discovery-password`.
    pub user: Option<(String, String)>,
}

impl Bootstrap {
    /// Validates the flags. Errors have etcd's texts.
    pub(crate) fn from_args(args: &Args) -> Result<Self, String> {
        let endpoints = args.text("discovery-endpoints");
        let domain = args.text("discovery-srv");
        let sources = [args.text("initial-cluster"), endpoints, domain];
        if sources.iter().filter(|source| !source.is_empty()).count() > 1 {
            return Err(CONFLICT_ERROR.to_owned());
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
            Duration::ZERO => Duration::from_hours(1),
            value => value,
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
                CONFLICT_ERROR,
            ),
            (&["--discovery-srv=x", endpoints], CONFLICT_ERROR),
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
        let value = bootstrap(&["--discovery-token=t", endpoints, "--discovery-user=u:p:q"]);
        let Ok(Bootstrap::Discovery(value)) = value else {
            panic!("{value:?}");
        };
        assert_eq!(value.endpoints, ["a:1", "b:2"]);
        assert_eq!(value.user, Some(("u".to_owned(), "p:q".to_owned())));
        assert_eq!(value.dial_timeout, Duration::from_secs(2));
    }
}
