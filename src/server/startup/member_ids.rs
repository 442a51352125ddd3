//! Determines the ids and the peers of a member without data: from its flags, from its identity
//! file, or by requests to a running cluster.

use fated_core::{
    kernel::{ClusterId, Fault, MemberId},
    membership::{
        BootstrapError, InitialCluster, Member, parse_initial_cluster, parse_urls, verify_local,
    },
    node::{InitialMember, NodeConfig},
};

use super::{
    admission::{self, JoiningMember, Placement, RunningCluster, StartRefusal},
    boot::{INITIAL_TIMEOUT, JOIN_TIMEOUT, configured_members, ids},
    bootstrap,
    cluster_info::{self, PeerAccess},
    duplicates,
    fallback::{InitialPeers, StartPath},
    identity::{MemberIdentity, has_served},
    join,
    resolve::PeerUrlResolver,
};
use crate::{
    config::{ClusterState, ServerConfig, bootstrap::Bootstrap, security::LoadedTls},
    host::log::Log,
};

/// Determines the ids of a member without a log. Returns true if it has run before.
pub(super) fn start_without_data(
    config: &ServerConfig,
    tls: &LoadedTls,
    access: PeerAccess<'_>,
    node: &mut NodeConfig,
    log: &Log,
) -> Result<bool, Fault> {
    if has_served(&config.data_dir)? {
        return Err(Fault::State(format!(
            "the member in {} has run before, and its store and log are missing; restore the \
             directory, or move it away to start without data{}",
            config.data_dir.display(),
            super::aside::salvage_advice(&config.data_dir)
        )));
    }
    let path = match (config.join_options.is_fallback, has_join_urls(config)) {
        (true, _) => {
            let (peers, own) = (InitialPeers::new(config)?, &config.advertise_client);
            // Only the fallback URLs can show that the cluster of a single initial member runs.
            match peers.is_alone() && join::responds(members(config, tls), own)? {
                true => StartPath::Join,
                false => peers.choose_path(access, log),
            }
        }
        (false, true) => StartPath::Join,
        (false, false) => StartPath::Flags,
    };
    let has_run = match path {
        StartPath::Join => add_self_to_cluster(config, tls, node, log)?,
        StartPath::Return(slot) => {
            let (running, member) = (&slot.running, slot.member);
            enter_cluster(Placement { running, member }, node)
        }
        StartPath::Flags => bootstrap_member(config, tls, access, node, log)?,
    };
    if has_run {
        duplicates::reject_duplicate(node, access)?;
    }
    Ok(has_run)
}

/// Determines the peers of a member that has an id in its log, but no data yet.
pub(super) fn find_peers(
    config: &ServerConfig,
    tls: &LoadedTls,
    access: PeerAccess<'_>,
    node: &mut NodeConfig,
    log: &Log,
) -> Result<(), Fault> {
    let taken_over = super::takeover::initial_members(&config.data_dir)?;
    let mut initial = node.initial_members.iter();
    let has_joined = has_join_urls(config) && initial.all(|other| other.id != node.member);
    if !taken_over.is_empty() {
        (node.joining, node.initial_members) = (true, taken_over);
    } else if config.cluster_state == ClusterState::Existing || has_joined {
        refresh_peer_addresses(config, tls, access, node, log)?;
    } else {
        let resolved = bootstrap::resolve(config, log)?;
        if !matches!(config.bootstrap, Bootstrap::Static) {
            (_, node.initial_members) =
                configured_members(&resolved, None).map_err(Fault::State)?;
        }
        if let Ok(peers) = InitialPeers::new(&resolved) {
            peers.refresh_members(node, access, log);
        }
    }
    Ok(())
}

/// Takes the other voters from the identity file, and also the ids if there is no log.
pub(super) fn resume_identity(identity: &MemberIdentity, takes_ids: bool, node: &mut NodeConfig) {
    if takes_ids {
        node.cluster = ClusterId::new(identity.cluster);
        node.member = MemberId::new(identity.member);
    }
    node.joining = true;
    let voters = identity.voters.iter().map(|(id, urls)| InitialMember {
        id: MemberId::new(*id),
        name: String::new(),
        peer_urls: urls.clone(),
    });
    node.initial_members = voters.collect();
}

/// Determines the ids and members of a new cluster, or joins an existing one. Returns true if this
/// member has run before.
fn bootstrap_member(
    config: &ServerConfig,
    tls: &LoadedTls,
    access: PeerAccess<'_>,
    node: &mut NodeConfig,
    log: &Log,
) -> Result<bool, Fault> {
    let config = &bootstrap::resolve(config, log)?;
    let resolver = &mut PeerUrlResolver::new(log);
    if config.cluster_state == ClusterState::Existing {
        return join_cluster(config, access, node, resolver);
    }
    let (cluster, mut members) =
        configured_members(config, Some(resolver)).map_err(Fault::State)?;
    let local = members.iter().find(|it| it.name == config.node.name);
    let local = local.expect("the local name was verified");
    (node.cluster, node.member) = (cluster, local.id);
    let others = members.iter().filter(|member| member.id != node.member);
    let urls: Vec<String> = others.flat_map(|other| other.peer_urls.clone()).collect();
    let mut reports = cluster_info::fetch(&urls, access, INITIAL_TIMEOUT).unwrap_or_default();
    // A cluster that lacks one of the initial members is being replaced.
    reports.retain(|it| it.cluster == cluster || it.expects(node.member) || it.has_urls(&urls));
    let may_return = config.settings.auto_repair;
    match admission::place_initial(&reports, (cluster, node.member), may_return) {
        Ok(Some(placement)) => {
            // After two members have exchanged their URLs, the flags define the id of the other.
            let is_other = |it: &Member| {
                it.id == local.id && it.name != local.name && it.peer_urls != local.peer_urls
            };
            if placement.running.members.iter().any(is_other) {
                return Err(Fault::State(format!(
                    "these flags define the id of member {:x}, which now has another name and \
                     other peer URLs; start with --initial-cluster-state=existing or --join",
                    local.id.get()
                )));
            }
            // That member may run at an address that the cluster has not recorded.
            if reports.iter().any(|it| it.has_other_owner(local)) {
                return Err(Fault::State(format!(
                    "the cluster has this peer URL for member {:x}, and the name {:?} for another \
                     member; start at the earlier peer URL, or remove the member with this name, \
                     correct the URL of the other with `fatedctl member update`, and use --join",
                    local.id.get(),
                    local.name
                )));
            }
            return Ok(enter_cluster(placement, node));
        }
        Ok(None) => {}
        // `choose_path` has missed these reports, and would have selected a join.
        Err(_) if config.join_options.is_fallback => {
            return add_self_to_cluster(config, tls, node, log);
        }
        Err(refusal) => return Err(Fault::State(refusal.to_string())),
    }
    if matches!(config.bootstrap, Bootstrap::Srv { .. }) {
        // The records have no names, and the numbers that replace them differ between members.
        members.iter_mut().for_each(|member| member.name.clear());
    }
    node.initial_members = members;
    Ok(false)
}

/// Makes this process a member of a running cluster. Returns true if that member has run before.
fn enter_cluster(placement: Placement<'_>, node: &mut NodeConfig) -> bool {
    placement.configure(node);
    placement.has_run()
}

/// Determines the id and the peers of a member that was added to a running cluster, by a request to
/// that cluster. Returns true if this member has run before.
fn join_cluster(
    config: &ServerConfig,
    access: PeerAccess<'_>,
    node: &mut NodeConfig,
    resolver: &mut PeerUrlResolver<'_>,
) -> Result<bool, Fault> {
    let to_fault = |error: BootstrapError| Fault::State(error.to_string());
    let mut initial = parse_initial_cluster(&config.initial_cluster).map_err(to_fault)?;
    verify_local(&initial, &node.name).map_err(to_fault)?;
    let reports = fetch_running_cluster(&initial, access, &node.name)?;
    let place = |initial: &InitialCluster| {
        admission::place_added(&reports, initial, &node.name, config.settings.auto_repair)
    };
    let mut unresolved = None;
    // Resolving takes long if an outdated report names a host that no longer exists.
    let placement = place(&initial).or_else(|refusal| match refusal {
        StartRefusal::Flags(_) => {
            unresolved = adopt_running_urls(&mut initial, &reports[0].members, resolver);
            place(&initial)
        }
        refusal => Err(refusal),
    });
    match (placement, unresolved) {
        (Ok(placement), _) => Ok(enter_cluster(placement, node)),
        (Err(StartRefusal::Flags(error)), Some(reason)) => Err(Fault::State(format!(
            "{error}, last resolver error ({reason})"
        ))),
        (Err(refusal), _) => Err(Fault::State(refusal.to_string())),
    }
}

/// Replaces URLs in `initial` by those of the running members if both resolve to the same
/// addresses. Returns the reason of the last comparison that failed.
fn adopt_running_urls(
    initial: &mut InitialCluster,
    running: &[Member],
    resolver: &mut PeerUrlResolver<'_>,
) -> Option<String> {
    let sorted = |member: &Member| {
        let mut urls = member.peer_urls.clone();
        urls.sort_unstable();
        urls
    };
    let running_urls: Vec<Vec<String>> = running.iter().map(sorted).collect();
    let mut last_error = None;
    for urls in &running_urls {
        if initial.values().any(|local| local == urls) {
            continue;
        }
        let unknown = initial
            .values_mut()
            .filter(|local| !running_urls.contains(local));
        for local in unknown {
            match resolver.compare(local, urls) {
                Ok(()) => {
                    local.clone_from(urls);
                    break;
                }
                Err(reason) => last_error = Some(reason),
            }
        }
    }
    last_error
}

/// Returns true if neither the flags nor a takeover name a member that could refill this one.
pub(super) fn lacks_peers(config: &ServerConfig) -> bool {
    matches!(config.bootstrap, Bootstrap::Static)
        && !has_join_urls(config)
        && parse_initial_cluster(&config.initial_cluster).is_ok_and(|initial| initial.len() == 1)
        && super::takeover::initial_members(&config.data_dir).is_ok_and(|it| it.is_empty())
}

fn has_join_urls(config: &ServerConfig) -> bool {
    !config.join.is_empty()
}

/// Returns access to the members that `--join` names.
fn members<'a>(config: &'a ServerConfig, tls: &'a LoadedTls) -> join::JoinEndpoints<'a> {
    join::JoinEndpoints {
        urls: &config.join,
        tls: tls.clients.as_ref(),
        login: config.join_options.login.as_ref(),
    }
}

/// Has this member added to a running cluster, and takes its id and its peers from the response.
/// Returns true if the cluster has it already, and it has run before.
fn add_self_to_cluster(
    config: &ServerConfig,
    tls: &LoadedTls,
    node: &mut NodeConfig,
    log: &Log,
) -> Result<bool, Fault> {
    let advertised = config.peer_urls();
    let peer_urls = parse_urls(&advertised).map_err(|error| Fault::State(error.to_string()))?;
    let applicant = JoiningMember {
        name: &node.name,
        peer_urls: &peer_urls,
        may_return: config.settings.auto_repair,
    };
    let slot = join::join_cluster(members(config, tls), &applicant, log)?;
    let (running, member) = (&slot.running, slot.member);
    let has_run = enter_cluster(Placement { running, member }, node);
    if !has_run {
        log.info("the cluster has added this member", &ids(node));
    }
    Ok(has_run)
}

/// Requests the addresses of the other members, for a member that has an id but no state yet.
fn refresh_peer_addresses(
    config: &ServerConfig,
    tls: &LoadedTls,
    access: PeerAccess<'_>,
    node: &mut NodeConfig,
    log: &Log,
) -> Result<(), Fault> {
    let reports = if has_join_urls(config) {
        // A load balancer at the URL of `--join-fallback` has no backend without a quorum.
        let peers = (config.join_options.is_fallback).then(|| InitialPeers::new(config));
        let peers = peers.transpose()?;
        let inquire = || peers.as_ref()?.find_cluster(node, access).ok();
        vec![join::list_members(
            members(config, tls),
            node.member,
            inquire,
            log,
        )?]
    } else {
        let initial = parse_initial_cluster(&bootstrap::resolve(config, log)?.initial_cluster);
        let initial = initial.map_err(|error| Fault::State(error.to_string()))?;
        fetch_running_cluster(&initial, access, &node.name)?
    };
    let Some(running) = admission::find_contacts(&reports, (node.cluster, node.member)) else {
        return Err(Fault::State(
            "the running members and this data directory belong to different clusters; correct \
             --initial-cluster or --join, or move the directory away"
                .to_owned(),
        ));
    };
    node.joining = true;
    node.initial_members = running.initial_members();
    Ok(())
}

fn fetch_running_cluster(
    initial: &InitialCluster,
    access: PeerAccess<'_>,
    local: &str,
) -> Result<Vec<RunningCluster>, Fault> {
    let others = initial.iter().filter(|(name, _)| *name != local);
    let urls: Vec<String> = others.flat_map(|(_, urls)| urls.clone()).collect();
    cluster_info::fetch(&urls, access, JOIN_TIMEOUT).map_err(|reasons| {
        Fault::State(format!(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
             the given URLs ({reasons}); start a member of the running cluster, or correct \
             --initial-cluster. With a discovery service, replace its flags by --join"
        ))
    })
}

#[cfg(test)]
mod tests;
