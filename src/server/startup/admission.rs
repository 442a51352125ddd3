//! Decides whether a process without data founds a cluster, enters a running one, or refuses to
//! start. The input is the member lists that running members have reported. The functions do no
//! I/O, so the simulator runs them too.
//!
//! A member reports its local state, which may be outdated. The order of the reports therefore
//! never decides whether a member counts as new.
//!
//! Invariant: a member starts as a new one only if no report shows that it has run.

use std::fmt;

use fated_core::{
    kernel::{ClusterId, MemberId},
    membership::{BootstrapError, InitialCluster, Member, assign_ids},
    node::{InitialMember, NodeConfig},
};

#[cfg(test)]
mod tests;

/// Cluster id and members that a running member reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunningCluster {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Members in the state of the reporting member.
    pub members: Vec<Member>,
}

/// Place of a process in a running cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement<'a> {
    /// Report that contains the member.
    pub running: &'a RunningCluster,
    /// Id of the member.
    pub member: MemberId,
}

/// Name and URLs of a process that was started with `--join`.
#[derive(Debug)]
pub struct JoiningMember<'a> {
    /// Value of `--name`.
    pub name: &'a str,
    /// Peer URLs, in the form in which members store them.
    pub peer_urls: &'a [String],
    /// Whether it takes the place of a member with this name and these URLs that has run before.
    pub may_return: bool,
}

/// Reason why a process without data must not start beside the running members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartRefusal {
    /// The running members wait for this initial member, but in a cluster with another id.
    OtherCluster {
        /// Id of the running cluster.
        running: ClusterId,
        /// Id that the flags define.
        configured: ClusterId,
    },
    /// This initial member has run before.
    Bootstrapped(MemberId),
    /// This initial member was removed.
    Removed(MemberId),
    /// This added member has run before.
    HasRun(MemberId),
    /// `--initial-cluster` does not match the running members.
    Flags(BootstrapError),
    /// This other member has the name.
    NameTaken(Member),
    /// This other member has one of the peer URLs.
    UrlTaken(Member),
}

/// Decides the start of an initial member of `cluster`. Returns `None` if it founds the cluster.
/// With `may_return`, a member that has run before gets its place back.
pub fn place_initial(
    reports: &[RunningCluster],
    (cluster, member): (ClusterId, MemberId),
    may_return: bool,
) -> Result<Option<Placement<'_>>, StartRefusal> {
    let place = |running| {
        let placement = may_return.then_some(Some(Placement { running, member }));
        placement.ok_or(StartRefusal::Bootstrapped(member))
    };
    let (own, others): (Vec<_>, Vec<_>) = reports.iter().partition(|it| it.cluster == cluster);
    for running in own {
        if running.has_run(member) {
            return place(running);
        } else if !running.expects(member) {
            return Err(StartRefusal::Removed(member));
        }
    }
    // A restored or grown cluster has another id than the flags define, but the same member ids.
    if let Some(running) = others.iter().find(|running| running.has_run(member)) {
        return place(running);
    }
    match others.iter().find(|running| running.expects(member)) {
        Some(running) => Err(StartRefusal::OtherCluster {
            running: running.cluster,
            configured: cluster,
        }),
        None => Ok(None),
    }
}

/// Decides the start of the member `name`, which was added to a running cluster.
///
/// # Panics
///
/// Panics if there is no report, or if `initial` does not contain `name`.
pub fn place_added<'a>(
    reports: &'a [RunningCluster],
    initial: &InitialCluster,
    name: &str,
    may_return: bool,
) -> Result<Placement<'a>, StartRefusal> {
    let place = |running: &'a RunningCluster| {
        // A member that has run takes precedence over errors about outdated flags.
        let is_own = |other: &&Member| other.peer_urls == initial[name] && other.started();
        let member = match running.members.iter().find(is_own) {
            Some(own) if may_return && own.name == name => own.id,
            Some(own) => return Err(StartRefusal::HasRun(own.id)),
            None => assign_ids(initial, &running.members).map_err(StartRefusal::Flags)?[name],
        };
        Ok(Placement { running, member })
    };
    let placements = reports.iter().filter_map(|running| place(running).ok());
    // An outdated report can list a replaced member at the same URLs, so a new member comes first.
    let Some(best) = placements.min_by_key(Placement::has_run) else {
        // The flags may be right, and the first report outdated.
        let has_run = |result: &Result<_, _>| matches!(result, Err(StartRefusal::HasRun(_)));
        let refusal = reports.iter().map(place).min_by_key(|it| !has_run(it));
        return refusal.expect("a member has reported");
    };
    // Other reports of a member that has run may have its earlier URLs.
    let newer = reports.iter().find(|running| running.has_run(best.member));
    newer.filter(|_| !best.has_run()).map_or(Ok(best), place)
}

/// Returns the place of the member with this name and these URLs, if it has run in each reported
/// cluster that has run at all.
pub fn find_former<'a>(
    reports: &'a [RunningCluster],
    local: &InitialMember,
) -> Option<Placement<'a>> {
    let has_run = |member: &Member| !member.client_urls.is_empty();
    let place = |running: &'a RunningCluster| {
        let is_own = |it: &&Member| it.name == local.name && it.peer_urls == local.peer_urls;
        let own = running.members.iter().find(is_own).filter(|it| has_run(it));
        own.map(|own| Placement {
            running,
            member: own.id,
        })
    };
    let served = reports.iter().filter(|it| it.members.iter().any(has_run));
    let places: Vec<Placement<'a>> = served.map(place).collect::<Option<_>>()?;
    let first = places.first().copied();
    first.filter(|first| places.iter().all(|it| it.member == first.member))
}

/// Returns the report whose members a process with ids but no state contacts. A report that lacks
/// the process itself is older than its addition, so it may also lack the leader.
pub fn find_contacts(
    reports: &[RunningCluster],
    (cluster, member): (ClusterId, MemberId),
) -> Option<&RunningCluster> {
    let own = reports.iter().filter(|running| running.cluster == cluster);
    own.min_by_key(|running| running.members.iter().all(|other| other.id != member))
}

/// Returns the id that an earlier attempt to join was assigned, if any. Unless `members` is
/// current, the id must not be used for a new member.
pub fn find_slot(
    members: &[Member],
    applicant: &JoiningMember<'_>,
) -> Result<Option<MemberId>, StartRefusal> {
    let peer_urls = applicant.peer_urls;
    // Several members can have one name, for example after they have joined at the same time.
    let named = members.iter().filter(|it| it.name == applicant.name);
    if let Some(other) = named.min_by_key(|it| it.peer_urls != peer_urls) {
        return match applicant.may_return && other.peer_urls == peer_urls && members.len() > 1 {
            true => Ok(Some(other.id)),
            false => Err(StartRefusal::NameTaken(other.clone())),
        };
    }
    let shares_url = |member: &&Member| member.peer_urls.iter().any(|url| peer_urls.contains(url));
    match members.iter().find(shares_url) {
        None => Ok(None),
        Some(other) if !other.started() && other.peer_urls == peer_urls => Ok(Some(other.id)),
        Some(other) => Err(StartRefusal::UrlTaken(other.clone())),
    }
}

impl RunningCluster {
    /// Returns true if this member of the cluster has published its client URLs. Initial members
    /// have names from the beginning.
    pub fn has_run(&self, id: MemberId) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.id == id && !member.client_urls.is_empty())
    }

    /// Returns true if the cluster has this member, and it has not run yet.
    pub fn expects(&self, id: MemberId) -> bool {
        self.members.iter().any(|member| member.id == id) && !self.has_run(id)
    }

    /// Returns true if the id of `local` has run under another name, and another member has the
    /// name of `local`. Ids derive from peer URLs, so this follows an exchange of addresses.
    pub(super) fn has_other_owner(&self, local: &InitialMember) -> bool {
        let named = self.members.iter().filter(|it| it.name == local.name);
        let ids = Vec::from_iter(named.map(|it| it.id));
        self.has_run(local.id) && !ids.is_empty() && !ids.contains(&local.id)
    }

    /// Returns true if each URL is a peer URL of a member.
    pub fn has_urls(&self, urls: &[String]) -> bool {
        let is_listed = |url: &String| self.members.iter().any(|it| it.peer_urls.contains(url));
        urls.iter().all(is_listed)
    }

    /// Returns the members that a process contacts until it has data.
    pub fn initial_members(&self) -> Vec<InitialMember> {
        let initial = self.members.iter().map(|member| InitialMember {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
        });
        initial.collect()
    }
}

impl Placement<'_> {
    /// Returns true if the member has run before, so that it may have lost votes and entries.
    pub fn has_run(&self) -> bool {
        self.running.has_run(self.member)
    }

    /// Sets the ids and the peers of the node.
    pub fn configure(&self, node: &mut NodeConfig) {
        (node.cluster, node.member) = (self.running.cluster, self.member);
        node.joining = true;
        node.initial_members = self.running.initial_members();
    }
}

impl fmt::Display for StartRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherCluster {
                running,
                configured,
            } => write!(
                f,
                "cluster ID mismatch: the running members belong to cluster {:x} and wait for \
                 this member, whose flags define cluster {:x}; if that cluster was restored from \
                 a backup, restore this member from the same file with the same flags, else \
                 correct --initial-cluster",
                running.get(),
                configured.get()
            ),
            Self::Bootstrapped(id) => write!(
                f,
                "member {:x} has already been bootstrapped, and its data is not in this data \
                 directory; restore the directory, or start with --auto-repair to copy the data \
                 from the other members",
                id.get()
            ),
            Self::Removed(id) => write!(
                f,
                "member {:x} was removed from the running cluster, and these flags define its id; \
                 start with --initial-cluster-state=existing and the current members in \
                 --initial-cluster. If the cluster has no member at this peer URL, add one first",
                id.get()
            ),
            Self::HasRun(id) => write!(
                f,
                "member {:x} has run before, and its data is not in this data directory; restore \
                 the directory, or start it under its name with --auto-repair to copy the data \
                 from the other members",
                id.get()
            ),
            Self::Flags(error) => error.fmt(f),
            Self::NameTaken(other) => write!(
                f,
                "cannot join: member {0:x} at {1} has the name {2:?} already; give this one \
                 another --name, or, if that member no longer exists, remove it first (etcdctl \
                 member remove {0:x})",
                other.id.get(),
                other.peer_urls.join(","),
                other.name
            ),
            Self::UrlTaken(other) => write!(
                f,
                "cannot join: member {0:x} ({1:?}) has the peer URL {2} already; give this one \
                 another --initial-advertise-peer-urls, or, if that member no longer exists, \
                 remove it first (etcdctl member remove {0:x})",
                other.id.get(),
                other.name,
                other.peer_urls.join(",")
            ),
        }
    }
}

impl std::error::Error for StartRefusal {}
