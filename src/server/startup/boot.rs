//! Creates a node from a validated configuration: locks the data directory, recovers the log and
//! determines the ids.

use std::{net::IpAddr, ops::ControlFlow, thread, time::Duration};

use fated_core::{
    backend::{Backend, Bucket, View},
    kernel::{ClusterId, Entropy, EntryId, Fault, MemberId},
    membership::{
        BootstrapError, Cluster, InitialCluster, cluster_id, initial_members,
        parse_initial_cluster, verify_advertised, verify_local,
    },
    node::{
        InitialMember, Node, NodeConfig,
        boot::{LoadedStore, finish_recovery},
    },
    wal::{RecoveredLog, Remains, read_log},
};
use fated_platform::failpoint;
use serde_json::{Value, json};

use super::{
    api_layer,
    aside::{aside_dirs, last_discarded_entry},
    cluster_info::{self, PeerAccess},
    displacement::OpenDirectories,
    duplicates,
    fallback::{InitialPeers, extend_inquiries},
    identity::{MemberIdentity, check_log_owner, has_served},
    log_location,
    member_ids::{find_peers, lacks_peers, resume_identity, start_without_data},
    outage, repair,
    resolve::PeerUrlResolver,
    start::thread_error,
    storage::{self, Store, UploadPins},
};
use crate::{
    config::{ServerConfig, security::LoadedTls, urls::Url},
    host::{
        io_queues::IoWorkers,
        lock::DirLock,
        log::Log,
        metrics::Metrics,
        seed::random_seed,
        wal::{WalDir, create_private},
    },
    size_text,
};

/// Timeout for requests to the members of a running cluster, which may be busy.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an initial member for requests to members that may have founded the cluster before.
/// Initial members that start together do not respond to each other, so each of them waits this
/// long.
pub(super) const INITIAL_TIMEOUT: Duration = Duration::from_millis(200);

/// A node with the resources that it needs.
pub struct NodeResources {
    /// The node.
    pub node: Node<Store>,
    /// Settings of the node, including its ids.
    pub config: NodeConfig,
    /// Workers for its disk operations.
    pub io_queues: IoWorkers,
    /// Lock that prevents other processes from using the data.
    pub lock: DirLock,
    /// The store, for scrubs.
    pub store: Store,
    /// The directory of the log, for scrubs.
    pub wal: WalDir,
    /// Unix times of the repairs of this member, in seconds.
    pub(super) repairs: Vec<u64>,
    /// Limit for the snapshots that the backup pins.
    pub(super) pins: UploadPins,
}

/// Creates a node from the data directory, or founds a new member there.
pub fn boot(
    config: &ServerConfig,
    tls: &LoadedTls,
    source: Option<IpAddr>,
    log: &Log,
    metrics: &Metrics,
) -> Result<NodeResources, Fault> {
    boot_locked(lock_data_dir(config)?, config, tls, source, log, metrics)
}

/// Creates the data directory if it is missing, and locks it.
pub(super) fn lock_data_dir(config: &ServerConfig) -> Result<DirLock, Fault> {
    create_private(&config.data_dir.join("member"))?;
    DirLock::acquire(&config.data_dir)
}

/// Runs [`boot`] in a data directory that is already locked.
pub(super) fn boot_locked(
    mut lock: DirLock,
    config: &ServerConfig,
    tls: &LoadedTls,
    source: Option<IpAddr>,
    log: &Log,
    metrics: &Metrics,
) -> Result<NodeResources, Fault> {
    let access = PeerAccess {
        tls: tls.peers.as_ref(),
        source,
        extra_time: cluster_info::extra_time(&config.node),
    };
    let member_dir = config.data_dir.join("member");
    create_private(&config.wal_dir)?;
    lock.lock_log(&config.wal_dir)?;
    super::data_dir::remove_restore_claim(&config.wal_dir)?;
    let wal = WalDir::open(&config.wal_dir, config.fsync)?;
    let dirs = OpenDirectories::at_start(&member_dir, &wal)?;
    // Damage of a covered directory must not mark the data that have taken its place.
    let explain = |fault: Fault| dirs.check_at_start().err().unwrap_or(fault);
    if config.fsync {
        super::data_dir::sync_with_parents(&[&config.data_dir, &member_dir, &config.wal_dir])?;
    }
    duplicates::reject_recorded(config, log)?;
    log_location::check(config, log)?;
    let identify = |access| identify_member(config, tls, access, (&wal, &dirs), log);
    let identified = match identify(access).map_err(explain)? {
        Some(identified) => identified,
        None => {
            repair::set_aside_unfounded(config, log)?;
            let identified = identify(extend_inquiries(access)).map_err(explain)?;
            identified.expect("an empty directory belongs to no cluster")
        }
    };
    let IdentifiedMember {
        store,
        recovered,
        loaded,
        node_config,
        remains,
    } = identified;
    super::data_dir::warn_of_hard_links(config, log);
    let (io_queues, pins) = storage::io_queues(&wal, &store, metrics, log);
    let io_queues = match failpoint::ENABLED {
        true => super::failpoints::io_queues(io_queues),
        false => io_queues,
    };
    let entropy = Entropy::from_seed(random_seed());
    let mut node = Node::boot_loaded(&node_config, recovered, loaded, entropy).map_err(explain)?;
    node.read_pages_in_parallel(api_layer::parallel_calls_min(&config.settings));
    node.keep_log_for_transfers(config.settings.transfer_log_bytes);
    if duplicates::was_forced(&config.data_dir)? {
        node = node.with_lost_members();
    }
    if let Some(remains) = remains {
        let message = "this member has run before and has no data; the leader will refill it";
        log.warn(message, &ids(&node_config));
        node = node.with_remains(remains);
    }
    let aside = aside_dirs(&member_dir)?;
    node = node.with_discarded_entry(|| last_discarded_entry(&aside, &config.wal_dir, log));
    dirs.check_at_start()?;
    store.remove_older()?;
    // The boot may have installed a snapshot.
    store.remove_replaced()?;
    repair::unmark(&config.data_dir)?;
    log_location::record(config, log);
    // Each record has been read once, and most of them will not be needed soon.
    store.release_map_pages();
    let identity = MemberIdentity::load(&config.data_dir).unwrap_or_default();
    let is_same_cluster = identity.cluster == node_config.cluster.get();
    let progress = identity.applied.into_iter().filter(|_| is_same_cluster);
    Ok(NodeResources {
        node: node.with_peer_progress(progress.map(|(id, index)| (MemberId::new(id), index))),
        config: node_config,
        io_queues,
        lock,
        store,
        wal,
        repairs: identity.repairs,
        pins,
    })
}

/// Data of a member, with the ids under which it starts.
struct IdentifiedMember {
    store: Store,
    recovered: Option<RecoveredLog>,
    loaded: LoadedStore<Store>,
    node_config: NodeConfig,
    /// Set if the member has run before and has no data.
    remains: Option<Remains>,
}

/// Reads the data and determines the ids. Returns `None` if the files have at most the initial
/// members of a cluster, and this member enters a running one or must join with a new id.
fn identify_member(
    config: &ServerConfig,
    tls: &LoadedTls,
    access: PeerAccess<'_>,
    (wal, dirs): (&WalDir, &OpenDirectories),
    log: &Log,
) -> Result<Option<IdentifiedMember>, Fault> {
    let mut identity = repair::repairable_identity(config);
    let mut remains = match &mut identity {
        Some(identity) => repair::discard_if_marked(config, identity, (wal, dirs), access, log)?,
        None => repair::reject_lost_writes(&config.data_dir).map(|()| None)?,
    };
    // The log of a restore has no entries, so a member without peers would wait for a refill.
    if identity.is_some() || lacks_peers(config) {
        outage::reject_missing_store(&config.data_dir, &config.wal_dir)?;
    }
    let (store, recovered, loaded) = read_data(config, wal, log)?;
    let mut node_config = config.node.clone();
    if let Some(stored) = &recovered {
        restart_member(config, stored, &mut node_config, log);
    }
    let is_empty =
        |stored: &RecoveredLog| stored.first == EntryId::ZERO && stored.entries.is_empty();
    let has_entries = !recovered.as_ref().is_none_or(is_empty);
    // A restored store has members. That of a member that awaits its first snapshot has none.
    let view = View::new(store.clone())?;
    let cluster = Cluster::load(&view)?;
    let has_members = cluster.members().next().is_some();
    let has_data = has_entries || has_members;
    let has_served = has_served(&config.data_dir)?;
    match (&recovered, &identity) {
        (None, _) if has_data && has_served => {
            let fault = Fault::Log("the log is blank, but this member has run before".to_owned());
            return Err(repair::explain_missing_log(&config.wal_dir, fault));
        }
        // As a joining member, it would apply the log of another cluster to the restored keys.
        (None, _) if is_restored(&view)? => {
            return Err(Fault::State(format!(
                "{} holds a restored store, but its log is not in {}; give the --wal-dir of the \
                 restore, or move the data directory away and restore with this one",
                config.data_dir.display(),
                config.wal_dir.display()
            )));
        }
        (_, Some(identity)) if !has_data => {
            resume_identity(identity, recovered.is_none(), &mut node_config);
            remains = recovered.is_none().then(|| remains.unwrap_or_default());
        }
        (Some(_), _) if has_data => {}
        (Some(_), _) => find_peers(config, tls, access, &mut node_config, log)?,
        (None, _) => {
            let access = match has_members {
                true => extend_inquiries(access),
                false => access,
            };
            let has_run = start_without_data(config, tls, access, &mut node_config, log)?;
            remains = has_run.then(Default::default);
        }
    }
    if !has_entries && !has_served && is_unwritten(&view)? {
        let belongs_elsewhere = match &recovered {
            Some(_) => InitialPeers::new(config).is_ok_and(|peers| {
                (has_members && peers.belongs_elsewhere(cluster.id(), access))
                    || peers.must_join(&node_config, access)
            }),
            // Also with the same cluster id, the stored members may lack the voters with the data.
            None => has_members && node_config.joining,
        };
        if belongs_elsewhere {
            return Ok(None);
        }
    }
    if let Some(stored) = &recovered {
        let cluster = duplicates::with_logged_changes(cluster, view, stored)?;
        duplicates::reject_copy(config, &cluster, &node_config, access)?;
        duplicates::reject_split(config, &cluster, &node_config, access)?;
        duplicates::check_force(config, &cluster, &node_config, access)?;
        warn_of_cluster_flags(config, &cluster, &node_config, log)?;
    } else if config.node.force_new_cluster {
        duplicates::record_unused_force(&config.data_dir, node_config.member, log)?;
    }
    Ok(Some(IdentifiedMember {
        store,
        recovered,
        loaded,
        node_config,
        remains,
    }))
}

/// Logs a warning if a member with data is forced, has stored peer URLs with another scheme, or is
/// alone although its flags name others.
fn warn_of_cluster_flags(
    config: &ServerConfig,
    cluster: &Cluster,
    node: &NodeConfig,
    log: &Log,
) -> Result<(), Fault> {
    if config.node.force_new_cluster {
        log.warn("forcing restart member", &ids(node));
    }
    let stored = cluster.get(node.member).map_or(&[][..], |it| &it.peer_urls);
    let is_secure = |url: &String| Url::parse(url).is_ok_and(|url| url.is_secure());
    let configured = || config.advertise_peer.iter().chain(&config.listen_peer);
    let is_configured = |url| configured().any(|it| it.is_secure() == is_secure(url));
    if !stored.is_empty() && !stored.iter().any(is_configured) {
        let message = "the cluster stores peer URLs for this member with another scheme than \
                       --initial-advertise-peer-urls, and the others dial those; run `fatedctl \
                       member update` before you change the next member";
        log.warn(message, &[("stored-peer-urls", json!(stored))]);
    }
    if !cluster.members().map(|it| it.id).eq([node.member]) {
        return Ok(());
    }
    if !config.join.is_empty() && !config.join_options.is_fallback {
        let message = "--join has no effect, because the data directory holds a cluster with only \
                       this member; to join another cluster, stop this member and move its data \
                       away";
        log.warn(message, &ids(node));
    } else if node.initial_members.len() > 1 && !duplicates::was_forced(&config.data_dir)? {
        let message = "--initial-cluster has no effect, because the data directory holds a cluster \
                       with only this member; the other members in that flag do not receive its \
                       writes until they join this cluster";
        log.warn(message, &ids(node));
    }
    Ok(())
}

fn is_restored(view: &View<Store>) -> Result<bool, Fault> {
    Ok(view.get(Bucket::Meta, Bucket::RESTORED_KEY)?.is_some())
}

/// Returns true if neither an entry nor a restore has written to the store.
fn is_unwritten(view: &View<Store>) -> Result<bool, Fault> {
    let mut has_keys = false;
    view.range(Bucket::Key, &[], None, &mut |_, _| {
        has_keys = true;
        ControlFlow::Break(())
    })?;
    Ok(view.consistent_durable()? == EntryId::ZERO && !is_restored(view)? && !has_keys)
}

/// Opens and loads the store, while another thread reads the log.
fn read_data(
    config: &ServerConfig,
    wal: &WalDir,
    log: &Log,
) -> Result<(Store, Option<RecoveredLog>, LoadedStore<Store>), Fault> {
    thread::scope(|scope| {
        let reader = thread::Builder::new().spawn_scoped(scope, || read_log(&mut wal.files()));
        let reader = reader.map_err(|error| thread_error("a thread for the log", &error))?;
        let member_dir = config.data_dir.join("member");
        let store = storage::open_store(&member_dir, config.node.quota_bytes, log)?;
        let load = || {
            maybe_defragment(config, &store, log)?;
            LoadedStore::load(&config.node, store.clone())
        };
        let loaded = store.sealed()?.is_none().then(load);
        // An error of the log comes first, because a repair then keeps less of it.
        let recovery = reader.join().expect("reading the log does not panic")?;
        check_log_owner(
            (&config.data_dir, Some(&store)),
            (&config.wal_dir, &recovery),
        )?;
        let recovered = finish_recovery::<Fault>(recovery, &store);
        let recovered = recovered.map_err(|it| repair::explain_missing_log(&config.wal_dir, it))?;
        let loaded = loaded.unwrap_or_else(load)?;
        Ok((store, recovered, loaded))
    })
}

/// Takes the ids from the log of a member that has run before.
fn restart_member(config: &ServerConfig, stored: &RecoveredLog, node: &mut NodeConfig, log: &Log) {
    (node.cluster, node.member) = stored.header;
    let [cluster, member] = ids(node);
    let commit = ("commit-index", json!(stored.hard_state.commit.get()));
    let message = "restarting local member; bootstrap flags are ignored";
    log.info(message, &[cluster, member, commit]);
    if let Some(torn) = &stored.torn {
        log.warn(&torn.to_string(), &[]);
    }
    // Ids are derived from URLs and the token, so flags for another cluster match no member of this
    // one.
    if let Ok((_, initial)) = configured_members(config, None) {
        node.initial_members = initial;
    }
}

/// Defragments the store if that frees at least `--bootstrap-defrag-threshold-megabytes`.
fn maybe_defragment(config: &ServerConfig, store: &Store, log: &Log) -> Result<(), Fault> {
    let megabytes = config.settings.bootstrap_defrag_megabytes;
    if megabytes == 0 {
        return Ok(());
    }
    let size = store.size()?;
    let free = size.file_bytes.saturating_sub(size.used_bytes);
    let threshold = megabytes.saturating_mul(1024 * 1024);
    let fields = [
        ("current-db-size-bytes", json!(size.file_bytes)),
        ("current-db-size", json!(size_text(size.file_bytes))),
        ("current-db-size-in-use-bytes", json!(size.used_bytes)),
        ("current-db-size-in-use", json!(size_text(size.used_bytes))),
        ("bootstrap-defrag-threshold-bytes", json!(threshold)),
        ("bootstrap-defrag-threshold", json!(size_text(threshold))),
    ];
    if free < threshold {
        log.info("Skipping defragmentation", &fields);
        return Ok(());
    }
    log.info("defragmenting before the start", &fields);
    match store.defragment() {
        Err(error) if error.is_shortage() => {
            log.warn(
                "failed to defragment",
                &[("error", json!(error.to_string()))],
            );
            Ok(())
        }
        result => Ok(result.map(drop)?),
    }
}

pub(super) fn ids(node: &NodeConfig) -> [(&'static str, Value); 2] {
    [
        ("cluster-id", json!(format!("{:x}", node.cluster.get()))),
        ("local-member-id", json!(format!("{:x}", node.member.get()))),
    ]
}

/// Returns the id and the members of the initial cluster, validated by etcd's rules: this member is
/// among them at the URLs that it advertises, and no URL occurs twice. A member that has data
/// passes no `resolver`, because its URLs may have changed since.
pub(super) fn configured_members(
    config: &ServerConfig,
    resolver: Option<&mut PeerUrlResolver<'_>>,
) -> Result<(ClusterId, Vec<InitialMember>), String> {
    let text = |error: BootstrapError| error.to_string();
    let initial = parse_initial_cluster(&config.initial_cluster).map_err(text)?;
    let local = &config.node.name;
    verify_local(&initial, local).map_err(text)?;
    if let Some(resolver) = resolver {
        let advertised = config.peer_urls();
        if let Err(error) = verify_advertised(&initial, local, &advertised) {
            let same = resolver.compare(&advertised, &initial[local]);
            same.map_err(|reason| format!("{error} ({reason})"))?;
        }
    }
    derive_ids(&initial, &config.token).map_err(text)
}

/// Derives the ids of a new cluster and its members from their URLs and the token.
pub fn derive_ids(
    initial: &InitialCluster,
    token: &str,
) -> Result<(ClusterId, Vec<InitialMember>), BootstrapError> {
    let members = initial_members(initial, token)?;
    let cluster = cluster_id(members.iter().map(|member| member.id));
    let members = members.into_iter().map(|member| InitialMember {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_urls,
    });
    Ok((cluster, members.collect()))
}
