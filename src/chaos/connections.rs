//! The client connections of a cluster, and their attribution to processes and clients.
//!
//! The system reports the process. No request names its client object, so connections of one
//! process are joined by this evidence, in this order:
//! 1. They use the same lease.
//! 2. They are opened together to different members, as a balancing client does.
//! 3. One replaces another that a fault has closed, or that has served one HTTP/1 request.
//!
//! Invariant: rules 2 and 3 never give a client two connections to one member at the same time.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use fated_core::kernel::LeaseId;
use tokio::sync::oneshot;

use crate::process::SocketOwner;

/// Longest time between the connections that a client opens together.
const DIAL_WINDOW: Duration = Duration::from_millis(250);
/// Number of earlier connections of a process among which a related one is searched.
const CANDIDATES_MAX: usize = 64;
/// Number of leases whose last user is kept.
const LEASES_MAX: usize = 4096;
/// Id of an HTTP/2 setting that only the C library of gRPC sends, which Python's clients use.
const GRPC_C_SETTING: [u8; 2] = [0xfe, 0x03];

/// Use of connections by a client library, as far as its first bytes show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientStyle {
    /// A client may have a connection to each member.
    Balancing,
    /// A client has one connection.
    Single,
    /// A client may open a connection for each request.
    Http1,
}

impl ClientStyle {
    pub fn of(start: &[u8]) -> Self {
        match start.strip_prefix(b"PRI ") {
            Some(rest) if rest.windows(2).any(|id| id == GRPC_C_SETTING) => Self::Single,
            None if start.first().is_some_and(u8::is_ascii_uppercase) => Self::Http1,
            Some(_) | None => Self::Balancing,
        }
    }
}

/// Reference to the connections of a cluster.
#[derive(Clone, Default)]
pub(crate) struct SharedConnections(Arc<Mutex<ClientConnections>>);

impl SharedConnections {
    pub fn lock(&self) -> MutexGuard<'_, ClientConnections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// All connections so far. The origin of each in calls and in the history is its index.
#[derive(Default)]
pub(crate) struct ClientConnections {
    all: Vec<RelayedConnection>,
    /// Indexes by member and by the address at which its API layer sees the connection.
    by_address: BTreeMap<(usize, SocketAddr), usize>,
    lease_users: BTreeMap<LeaseId, usize>,
}

struct RelayedConnection {
    member: usize,
    owner: SocketOwner,
    style: ClientStyle,
    opened: Instant,
    closed: Option<Instant>,
    /// Whether a fault has closed the connection.
    is_broken: bool,
    has_lease: bool,
    /// Lowest index among the connections of the same client.
    client: usize,
    /// Dropping it resets the connection.
    reset: Option<oneshot::Sender<()>>,
}

/// Process and client of a connection.
pub(crate) struct ConnectionOwner {
    pub origin: String,
    pub pid: u32,
    pub program: String,
    /// Number that all connections of the client have.
    pub client: usize,
}

impl ClientConnections {
    /// Adds a connection. Returns its index, and a receiver that completes if it is to be reset.
    pub fn add(
        &mut self,
        address: (usize, SocketAddr),
        owner: SocketOwner,
        style: ClientStyle,
        opened: Instant,
    ) -> (usize, oneshot::Receiver<()>) {
        let (index, (sender, receiver)) = (self.all.len(), oneshot::channel());
        self.by_address.insert(address, index);
        self.all.push(RelayedConnection {
            member: address.0,
            owner,
            style,
            opened,
            closed: None,
            is_broken: false,
            has_lease: false,
            client: index,
            reset: Some(sender),
        });
        (index, receiver)
    }

    pub fn last_pid(&self) -> u32 {
        self.all.last().map_or(0, |last| last.owner.pid)
    }

    /// Replaces the origin that the API layer has set with one that is unique in the cluster.
    pub fn rename(&self, member: usize, origin: &mut Option<Arc<str>>) {
        let address = origin
            .iter()
            .flat_map(|it| it.split('"'))
            .find_map(|part| part.parse().ok());
        if let Some(index) = address.and_then(|address| self.by_address.get(&(member, address))) {
            *origin = Some(index.to_string().into());
        }
    }

    pub fn on_closed(&mut self, index: usize) {
        self.all[index].closed.get_or_insert_with(Instant::now);
        self.all[index].reset = None;
    }

    /// Resets a connection. No further byte reaches the client.
    pub fn reset(&mut self, origin: &str) {
        if let Some(index) = self.index(origin) {
            self.all[index].is_broken = true;
            self.on_closed(index);
        }
    }

    pub fn on_member_end(&mut self, member: usize) {
        for open in self
            .all
            .iter_mut()
            .filter(|it| it.member == member && it.closed.is_none())
        {
            (open.closed, open.is_broken) = (Some(Instant::now()), true);
        }
    }

    /// Joins a connection with the last one of its process that has used the lease.
    pub fn on_lease(&mut self, origin: &str, lease: LeaseId) {
        let Some(index) = self.index(origin) else {
            return;
        };
        self.all[index].has_lease = true;
        if self.lease_users.len() >= LEASES_MAX {
            self.lease_users.pop_first();
        }
        if let Some(other) = self.lease_users.insert(lease, index)
            && self.all[index].owner.pid == self.all[other].owner.pid
        {
            self.join(index, other);
        }
    }

    pub fn is_same_process(&self, one: &str, other: &str) -> bool {
        let pid = |origin| self.index(origin).map(|index| self.all[index].owner.pid);
        pid(one) == pid(other)
    }

    /// Returns true if leases show that two connections have the same client.
    pub fn is_same_client(&self, one: &str, other: &str) -> bool {
        let client = |origin| self.index(origin).map(|index| self.all[index].client);
        client(one) == client(other)
    }

    /// Applies the rules that need the whole run, and returns the owner of each connection.
    pub fn owners(&mut self) -> Vec<ConnectionOwner> {
        let mut processes = BTreeMap::<_, Vec<_>>::new();
        for (index, connection) in self.all.iter().enumerate() {
            processes
                .entry(connection.owner.pid)
                .or_default()
                .push(index);
        }
        for mut indexes in processes.into_values() {
            indexes.sort_by_key(|index| (self.all[*index].owner.inode, *index));
            for (at, &index) in indexes.iter().enumerate() {
                let earlier = &indexes[at.saturating_sub(CANDIDATES_MAX)..at];
                let fits = |other: &&usize| {
                    self.is_related(index, **other) && self.can_join(index, **other, &indexes)
                };
                if let Some(&other) = earlier.iter().rfind(fits) {
                    self.join(index, other);
                }
            }
        }
        let owners = self
            .all
            .iter()
            .enumerate()
            .map(|(index, it)| ConnectionOwner {
                origin: index.to_string(),
                pid: it.owner.pid,
                program: it.owner.name.clone(),
                client: it.client,
            });
        owners.collect()
    }

    fn is_related(&self, index: usize, earlier: usize) -> bool {
        let (new, old) = (&self.all[index], &self.all[earlier]);
        if new.member == old.member {
            return old.is_broken || old.style == ClientStyle::Http1;
        }
        let distance = new.opened.max(old.opened) - new.opened.min(old.opened);
        [new.style, old.style] == [ClientStyle::Balancing; 2]
            && distance < DIAL_WINDOW
            && old.closed.is_none_or(|closed| closed > new.opened)
    }

    /// Returns false if two clients are connected to one member at once, or each has its leases.
    fn can_join(&self, one: usize, other: usize, process: &[usize]) -> bool {
        let [ones, others] = [one, other].map(|index| {
            let all = process.iter().map(|index| &self.all[*index]);
            let own = all.filter(|it| it.client == self.all[index].client);
            Vec::from_iter(own.rev().take(CANDIDATES_MAX))
        });
        let is_before = |a: &RelayedConnection, b: &RelayedConnection| {
            a.closed.is_some_and(|closed| closed <= b.opened)
        };
        let is_conflict = |a: &RelayedConnection, b: &RelayedConnection| {
            !is_before(a, b)
                && !is_before(b, a)
                && (a.member == b.member
                    || (a.has_lease && b.has_lease && ones.len() + others.len() == 2))
        };
        !ones
            .iter()
            .any(|a| others.iter().any(|b| is_conflict(a, b)))
    }

    fn join(&mut self, one: usize, other: usize) {
        let (one, other) = (self.all[one].client, self.all[other].client);
        let (kept, replaced) = (one.min(other), one.max(other));
        for connection in self.all[replaced..]
            .iter_mut()
            .filter(|it| kept != replaced && it.client == replaced)
        {
            connection.client = kept;
        }
    }

    fn index(&self, origin: &str) -> Option<usize> {
        origin.parse().ok().filter(|index| *index < self.all.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(all: &mut ClientConnections, pid: u32, member: usize, style: ClientStyle) {
        let owner = SocketOwner {
            pid,
            ..SocketOwner::default()
        };
        let address = SocketAddr::from(([127, 0, 0, 1], all.all.len() as u16));
        all.add((member, address), owner, style, Instant::now());
    }

    fn clients(mut all: ClientConnections) -> Vec<usize> {
        all.owners().iter().map(|owner| owner.client).collect()
    }

    #[test]
    fn a_balancing_client_keeps_its_identity_across_members_and_resets() {
        let mut all = ClientConnections::default();
        for (pid, member) in [(7, 0), (7, 1), (7, 2), (7, 1), (8, 0), (7, 0), (7, 2)] {
            open(&mut all, pid, member, ClientStyle::Balancing);
        }
        all.reset("1");
        open(&mut all, 7, 1, ClientStyle::Balancing);
        assert_eq!(clients(all), [0, 0, 0, 3, 4, 3, 3, 0]);
    }

    #[test]
    fn leases_identify_clients_that_connect_at_once() {
        let mut all = ClientConnections::default();
        for member in [0, 0, 1, 1] {
            open(&mut all, 7, member, ClientStyle::Balancing);
        }
        for (origin, lease) in [("0", 1), ("2", 1), ("1", 2), ("3", 2)] {
            all.on_lease(origin, LeaseId::new(lease));
        }
        assert_eq!(clients(all), [0, 1, 0, 1]);
    }

    #[test]
    fn clients_with_one_connection_stay_apart() {
        let mut all = ClientConnections::default();
        for member in 0..3 {
            open(&mut all, 7, member, ClientStyle::Single);
        }
        assert_eq!(clients(all), [0, 1, 2]);
    }
}
