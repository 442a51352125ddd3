//! Lets an initial member without data enter the cluster that runs at the initial URLs, instead of
//! founding a second one.
//!
//! The flags define other ids than those of a cluster that has grown or was restored. A member that
//! starts with these ids, because no other one has responded, repeats its inquiries until it
//! serves.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use fated_core::{
    kernel::{ClusterId, Event, Fault, Signal},
    node::{InitialMember, Node, NodeConfig},
};
use fated_platform::restart;
use fated_tls::Tls;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    admission::{Placement, RunningCluster, find_contacts, find_former},
    boot::configured_members,
    cluster_info::{self, PeerAccess},
    join::{AssignedMembership, JoinRetryLog},
    storage::Store,
};
use crate::{api::Handle, config::ServerConfig, host::log::Log};

/// Timeout of a request to the other initial members. The first member waits this long if they are
/// starting too.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two rounds of inquiries.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Extends the inquiries of a member that has begun to found a cluster. They must receive each
/// reply that causes a restart, or the member would restart in a loop.
pub(super) fn extend_inquiries(access: PeerAccess<'_>) -> PeerAccess<'_> {
    PeerAccess {
        extra_time: access.extra_time + INQUIRY_TIMEOUT,
        ..access
    }
}

/// Way in which a member without data gets its id.
pub(super) enum StartPath {
    /// From its flags, as an initial member or as one that was added.
    Flags,
    /// From a request to be added.
    Join,
    /// From the report of a cluster in which it has run.
    Return(AssignedMembership),
}

/// Reason why a member that has started with the ids of its flags must be started again.
#[derive(Clone, Default)]
pub(super) struct RestartFailure {
    /// Fault of a member that belongs to another cluster and cannot restart.
    fault: Arc<OnceLock<Fault>>,
    /// Whether the member has `--join-fallback` and the ids of its flags, and has started without
    /// applied entries.
    can_join: bool,
}

impl RestartFailure {
    /// Sets the fault that replaces the result of the next orderly stop.
    pub fn set(&self, fault: Fault) {
        let _ = self.fault.set(fault);
    }

    /// Returns the reason for the end of a member that has halted with `fault`.
    pub fn explain(&self, fault: Fault, has_served: bool) -> Fault {
        // A recorded removal would keep the next start from joining.
        if fault == Fault::Removed && self.can_join && !has_served {
            let text = "the cluster has removed the member id that --initial-cluster defines; \
                        start this member again, so that it joins the running members";
            return Fault::State(text.to_owned());
        }
        match self.fault.get() {
            Some(failure) if fault == Fault::Stopped => failure.clone(),
            Some(_) | None => fault,
        }
    }
}

/// The cluster that the flags define.
pub(super) struct InitialPeers {
    cluster: ClusterId,
    local: InitialMember,
    others: Vec<InitialMember>,
    may_return: bool,
    is_fallback: bool,
    extra_time: Duration,
}

impl InitialPeers {
    /// Reads `--initial-cluster`.
    pub fn new(config: &ServerConfig) -> Result<Self, Fault> {
        let (cluster, mut others) = configured_members(config, None).map_err(Fault::State)?;
        let at = others.iter().position(|it| it.name == config.node.name);
        Ok(Self {
            cluster,
            local: others.remove(at.expect("the local name was verified")),
            others,
            may_return: config.settings.auto_repair,
            is_fallback: config.join_options.is_fallback,
            extra_time: cluster_info::extra_time(&config.node),
        })
    }

    /// Returns true if the flags name no other member.
    pub fn is_alone(&self) -> bool {
        self.others.is_empty()
    }

    /// Returns true if the flags define this cluster id.
    pub fn defines(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster
    }

    fn urls(&self) -> Vec<String> {
        Vec::from_iter(self.others.iter().flat_map(|it| it.peer_urls.clone()))
    }

    fn inquire(&self, access: PeerAccess<'_>) -> Result<Vec<RunningCluster>, String> {
        cluster_info::fetch(&self.urls(), access, INQUIRY_TIMEOUT)
    }

    /// Decides the start with `--join-fallback`.
    ///
    /// Waits until another initial member responds, unless the name of this one sorts first. New
    /// members that cannot reach a running first member therefore never found a second cluster.
    pub fn choose_path(&self, access: PeerAccess<'_>, log: &Log) -> StartPath {
        let is_first = self.others.iter().all(|it| it.name >= self.local.name);
        let mut retry_log = JoinRetryLog::new(log);
        let mut reports = loop {
            match self.inquire(access) {
                Ok(reports) => break reports,
                Err(_) if is_first => return StartPath::Flags,
                Err(reasons) => {
                    retry_log.log_reason(&format!("no initial member responds ({reasons})"));
                }
            }
            thread::sleep(RETRY_DELAY);
        };
        // An outdated address of a name can lead to an unrelated cluster.
        let urls = self.urls();
        let is_related = |report: &RunningCluster| {
            let mut listed = report.members.iter().flat_map(|it| &it.peer_urls);
            listed.any(|url| urls.contains(url))
        };
        if reports.iter().any(is_related) {
            reports.retain(is_related);
        }
        let expects = |it: &RunningCluster| it.cluster == self.cluster && it.expects(self.local.id);
        // A request to be added needs a quorum, which may depend on this member.
        match find_former(&reports, &self.local).filter(|_| self.may_return) {
            Some(place) => StartPath::Return(AssignedMembership {
                member: place.member,
                running: place.running.clone(),
            }),
            None if reports.iter().all(expects) => StartPath::Flags,
            None => StartPath::Join,
        }
    }

    /// Replaces the initial members of a member that has entered another cluster than that of its
    /// flags, and has stopped before its first snapshot. Waits until that cluster responds.
    ///
    /// The flags may define ids that the cluster never had, whose reports a refill would wait for.
    pub fn refresh_members(&self, node: &mut NodeConfig, access: PeerAccess<'_>, log: &Log) {
        if self.cluster == node.cluster || self.is_alone() {
            return;
        }
        let (member, mut retry_log) = (node.member, JoinRetryLog::new(log));
        loop {
            let reasons = match &self.find_cluster(node, access) {
                Ok(running) => return Placement { running, member }.configure(node),
                Err(reasons) => format!("no member of its cluster responds ({reasons})"),
            };
            retry_log.log_reason(&reasons);
            thread::sleep(RETRY_DELAY);
        }
    }

    /// Returns the report of an initial member that belongs to the cluster of `node`, or the
    /// reasons why there is none.
    pub fn find_cluster(
        &self,
        node: &NodeConfig,
        access: PeerAccess<'_>,
    ) -> Result<RunningCluster, String> {
        let reports = self.inquire(access)?;
        let running = find_contacts(&reports, (node.cluster, node.member)).cloned();
        running.ok_or_else(|| "the running members belong to another cluster".to_owned())
    }

    /// Returns true if this member has the ids of its flags, and has run in another cluster, or as
    /// another member of this one.
    pub fn belongs_elsewhere(&self, own: ClusterId, access: PeerAccess<'_>) -> bool {
        let is_other = |reports: Vec<RunningCluster>| {
            let mut same_cluster = reports.iter().filter(|it| it.cluster == own);
            if same_cluster.any(|it| it.has_other_owner(&self.local)) {
                return true;
            }
            // Another token or another member is the way to replace a cluster.
            find_former(&reports, &self.local).is_some_and(|place| {
                let is_same = place.member == self.local.id && place.running.has_urls(&self.urls());
                place.running.cluster != own && (self.is_fallback || is_same)
            })
        };
        self.may_return && own == self.cluster && self.inquire(access).is_ok_and(is_other)
    }

    /// Returns true if this member has `--join-fallback` and the ids of its flags.
    fn can_join(&self, node: &NodeConfig) -> bool {
        self.is_fallback && (node.cluster, node.member) == (self.cluster, self.local.id)
    }

    /// Returns true if this member has `--join-fallback` and the ids of its flags, and the cluster
    /// has removed that member id. Even an outdated report lists each other initial member.
    pub fn must_join(&self, node: &NodeConfig, access: PeerAccess<'_>) -> bool {
        let lacks_member = |report: &RunningCluster| {
            report.cluster == node.cluster && report.members.iter().all(|it| it.id != node.member)
        };
        let shows_removal = |reports: Vec<RunningCluster>| reports.iter().any(lacks_member);
        self.can_join(node) && self.inquire(access).is_ok_and(shows_removal)
    }

    /// Starts a task that restarts the process if a new member turns out to belong to another
    /// cluster before it serves. Stops a member that cannot restart, such as an embedded one.
    pub fn watch(
        (config, node_config): (&ServerConfig, &NodeConfig),
        node: &Node<Store>,
        access: (Option<Tls>, Option<IpAddr>),
        (handle, signals, log): (&Handle, &UnboundedSender<Event>, &Log),
    ) -> RestartFailure {
        let (machine, mut failure) = (node.machine(), RestartFailure::default());
        if let Ok(peers) = Self::new(config)
            && machine.applied_index().is_zero()
        {
            // The store of a member that waits for a refill has no cluster id.
            failure.can_join = peers.can_join(node_config);
            if machine.cluster().id() == peers.cluster {
                let stop = (failure.clone(), signals.clone());
                tokio::spawn(peers.restart_if_misplaced(access, handle.clone(), stop, log.clone()));
            }
        }
        failure
    }

    async fn restart_if_misplaced(
        self,
        (tls, source): (Option<Tls>, Option<IpAddr>),
        handle: Handle,
        (failure, signals): (RestartFailure, UnboundedSender<Event>),
        log: Log,
    ) {
        let shared = Arc::new((self, tls));
        let is_ready = || *handle.readiness().borrow();
        loop {
            tokio::time::sleep(INQUIRY_TIMEOUT).await;
            if is_ready() {
                return;
            }
            let shared = shared.clone();
            let check = tokio::task::spawn_blocking(move || {
                let (peers, tls) = &*shared;
                let access = PeerAccess {
                    tls: tls.as_ref(),
                    source,
                    extra_time: peers.extra_time,
                };
                peers.belongs_elsewhere(peers.cluster, access)
            });
            if check.await.is_ok_and(|is_elsewhere| is_elsewhere) && !is_ready() {
                break;
            }
        }
        let message = "this member has run in the cluster at the initial URLs; restarting";
        log.warn(message, &[]);
        log.flush();
        let error = restart::exec();
        // A stop that has already begun cancels the restart.
        if error.kind() != io::ErrorKind::Interrupted {
            failure.set(Fault::State(format!(
                "this member has run in the cluster at the initial URLs, and cannot restart \
                 ({error}); start it again to return to that cluster"
            )));
            let _ = signals.send(Event::Signal(Signal::Terminate));
        }
    }
}
