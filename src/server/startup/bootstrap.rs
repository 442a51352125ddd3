//! Determines the initial members of a cluster from flags, DNS or a discovery service. Used only by
//! a member without data.

use fated_core::{
    kernel::Fault,
    membership::{BootstrapError, initial_members, parse_initial_cluster},
};

use super::{discovery, srv};
use crate::{
    config::{ClusterState, ServerConfig, bootstrap::Bootstrap, own_cluster, urls::Url},
    host::log::Log,
};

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
            let wanted = &discovery::Discovery {
                endpoints: wanted.endpoints.clone(),
                token: wanted.token.clone(),
                dial_timeout: wanted.dial_timeout,
                request_timeout: wanted.request_timeout,
                keepalive_time: wanted.keepalive_time,
                keepalive_timeout: wanted.keepalive_timeout,
                user: wanted.user.clone(),
            };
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
