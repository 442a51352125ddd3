//! Determines the initial members of a cluster from flags, DNS or a discovery service. Used only by
//! a member without data.

use fated_core::{
    kernel::Fault,
    membership::{BootstrapError, initial_members, parse_initial_cluster},
};

use super::{discovery, srv};
use crate::{
    config::{ClusterState, ServerConfig, bootstrap::Bootstrap, single_member_cluster, urls::Url},
    host::{dns::resolve_address, log::Log},
};

/// Returns the configuration with the initial members of any source in `initial_cluster`.
pub(crate) fn resolve(config: &ServerConfig, log: &Log) -> Result<ServerConfig, Fault> {
    let mut resolved = config.clone();
    let name = &config.node.name;
    match &config.bootstrap {
        Bootstrap::Static => {}
        Bootstrap::Srv {
            domain,
            suffix,
            resolver,
        } => {
            let settings = srv::SrvQuery {
                domain,
                suffix,
                resolver,
                name,
                advertised: &config.advertise_peer,
                resolve_address,
            };
            let members = srv::initial_cluster(&settings, log).map_err(Fault::State)?;
            // The other members use the name in the DNS record of this one.
            let local = parse(&members)?.remove(name).unwrap_or_default();
            let local: Vec<&str> = local.iter().map(String::as_str).collect();
            resolved.advertise_peer = Url::parse_all(&local).map_err(Fault::State)?;
            resolved.initial_cluster = members;
        }
        Bootstrap::Discovery(_) if config.cluster_state == ClusterState::Existing => {}
        Bootstrap::Discovery(settings) => {
            let local = single_member_cluster(name, &config.advertise_peer);
            let to_fault = |error: BootstrapError| Fault::State(error.to_string());
            let single = initial_members(&parse(&local)?, &settings.token).map_err(to_fault)?;
            let id = single.first().expect("the list contains this member").id;
            let tls = config.security.discovery.as_ref();
            resolved.initial_cluster = discovery::join(settings, tls, id, &local, log)?;
            resolved.token.clone_from(&settings.token);
        }
    }
    Ok(resolved)
}

fn parse(cluster: &str) -> Result<std::collections::BTreeMap<String, Vec<String>>, Fault> {
    parse_initial_cluster(cluster).map_err(|error| Fault::State(error.to_string()))
}
