//! The interface of a test to its cluster: clients and faults.

use std::time::Duration;

use etcd_client::{Client, Error};
use fated_core::kernel::{ApiError, Entropy};
use tokio::time::sleep;

use crate::{
    channel,
    faults::{self, FaultKind, FaultTarget},
    world::SharedWorld,
};

/// Simulated time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Options of [`Cluster::client_with`].
#[derive(Clone, Debug, Default)]
pub struct ClientOptions {
    /// Name for [`Cluster::cut_off`] and in reports. The default is `client-N`.
    pub name: Option<String>,
    /// The only member that the client uses. By default each call goes to a random running member.
    pub member: Option<usize>,
    /// Equivalent of `ConnectOptions::with_timeout`.
    pub timeout: Option<Duration>,
    /// Equivalent of `ConnectOptions::with_require_leader`.
    pub require_leader: bool,
}

/// A simulated cluster. Clones refer to the same cluster.
///
/// Members have indexes from 0. A method fails the test if its member or client does not exist.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) world: SharedWorld,
}

impl Cluster {
    /// Returns the seed of this run, from which the test can derive its own random choices.
    pub fn seed(&self) -> u64 {
        self.world.lock().seed
    }

    /// Returns the number of members.
    pub fn members(&self) -> usize {
        self.world.lock().processes.len()
    }

    /// Returns a new client of all members.
    pub async fn client(&self) -> Client {
        self.client_with(ClientOptions::default()).await
    }

    /// Returns a new client of all members, with a name for [`Self::cut_off`] and for reports.
    pub async fn named_client(&self, name: &str) -> Client {
        let name = Some(name.to_owned());
        self.client_with(ClientOptions {
            name,
            ..ClientOptions::default()
        })
        .await
    }

    /// Returns a new client with these options.
    pub async fn client_with(&self, options: ClientOptions) -> Client {
        if let Some(member) = options.member {
            self.member_target(member);
        }
        let number = self.world.lock().clients.len() + 1;
        let name = options
            .name
            .clone()
            .unwrap_or_else(|| format!("client-{number}"));
        self.world.lock().clients.insert(name.clone());
        channel::connect(self.world.clone(), &name, options).await
    }

    /// Waits for a leader that is neither paused nor isolated, and returns its index.
    pub async fn leader(&self) -> usize {
        loop {
            if let Some(leader) = self.world.lock().leader() {
                return leader;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until there is a leader and all running members accept clients.
    pub async fn ready(&self) {
        while !self
            .world
            .lock()
            .processes
            .iter()
            .flatten()
            .all(|process| process.ready)
        {
            sleep(POLL_INTERVAL).await;
        }
        self.leader().await;
    }

    /// Kills the leader and returns its index. Returns `None` if there is no leader now.
    pub fn kill_leader(&self) -> Option<usize> {
        let leader = self.world.lock().leader()?;
        self.kill(leader);
        Some(leader)
    }

    /// Ends the process of a member like SIGKILL. Its calls and streams fail.
    #[track_caller]
    pub fn kill(&self, member: usize) {
        self.start(FaultKind::Kill, &self.member_target(member));
    }

    /// Kills a member without notice to its peers, and drops a part of its unsynced writes.
    #[track_caller]
    pub fn power_cut(&self, member: usize) {
        self.start(FaultKind::PowerCut, &self.member_target(member));
    }

    /// Starts a member from its disk. A running member is killed first.
    #[track_caller]
    pub fn restart(&self, member: usize) {
        let target = self.member_target(member);
        if self.world.lock().processes[member].is_some() {
            self.kill(member);
        }
        self.end(FaultKind::Kill, &target);
        self.end(FaultKind::PowerCut, &target);
    }

    /// Stops a member like SIGSTOP. Its calls wait.
    #[track_caller]
    pub fn pause(&self, member: usize) {
        self.start(FaultKind::Pause, &self.member_target(member));
    }

    /// Separates a member from its peers. Clients still reach it.
    #[track_caller]
    pub fn isolate(&self, member: usize) {
        self.start(FaultKind::Isolate, &self.member_target(member));
    }

    /// Delays all disk operations of a member.
    #[track_caller]
    pub fn stall_disk(&self, member: usize) {
        self.start(FaultKind::StallDisk, &self.member_target(member));
    }

    /// Ends the pause, the isolation and the disk stall of a member.
    #[track_caller]
    pub fn resume(&self, member: usize) {
        for kind in [FaultKind::Pause, FaultKind::Isolate, FaultKind::StallDisk] {
            self.end(kind, &self.member_target(member));
        }
    }

    /// Delays all messages from and to the clients with this name, so that their leases expire.
    #[track_caller]
    pub fn cut_off(&self, client: &str) {
        self.start(FaultKind::CutOff, &self.client_target(client));
    }

    /// Delivers the messages that [`Self::cut_off`] has delayed.
    #[track_caller]
    pub fn reconnect(&self, client: &str) {
        self.end(FaultKind::CutOff, &self.client_target(client));
    }

    /// Returns `etcdserver: request timed out` for the next put, delete, transaction, lease grant
    /// or lease revocation that succeeds.
    pub fn lose_next_response(&self) {
        self.start(FaultKind::LoseResponse, &FaultTarget::Cluster);
    }

    /// Ends all watch streams with the status `Unavailable`.
    pub fn cancel_watches(&self) {
        let mut world = self.world.lock();
        world.reset_rpcs(|rpc| rpc.is_watch);
        world.note_fault(FaultKind::CancelWatches);
    }

    /// Waits for a leader, compacts the history up to the current revision and returns that.
    pub async fn compact(&self) -> Result<i64, Error> {
        let member = Some(self.leader().await);
        let options = ClientOptions {
            member,
            ..ClientOptions::default()
        };
        let mut client = channel::connect(self.world.clone(), "compactor", options).await;
        let read = client.get("compactor", None).await?;
        let revision = read.header().map_or(0, |header| header.revision());
        match client.compact(revision, None).await {
            Ok(_) => self.world.lock().note_fault(FaultKind::Compact),
            Err(Error::GRpcStatus(status)) if status.message() == ApiError::Compacted.text() => {}
            Err(error) => return Err(error),
        }
        Ok(revision)
    }

    /// Injects faults of these kinds in the background until [`Self::heal`], by a plan drawn from
    /// the seed. One plan has one fault at a time. Each further call adds a concurrent plan.
    pub fn start_faults(&self, kinds: &[FaultKind]) {
        if kinds.is_empty() {
            return;
        }
        let mut world = self.world.lock();
        let purpose = format!("plan {}", world.faults.plans.len());
        let entropy = Entropy::from_seed(world.seed).fork(&purpose);
        let plan = tokio::spawn(faults::follow_plan(self.clone(), kinds.to_vec(), entropy));
        world.faults.plans.push(plan.abort_handle());
    }

    /// Ends all plans and faults, and starts the members that are down.
    pub fn heal(&self) {
        self.world.lock().heal();
    }

    fn start(&self, kind: FaultKind, target: &FaultTarget) {
        self.world.lock().start_fault(kind, target);
    }

    fn end(&self, kind: FaultKind, target: &FaultTarget) {
        self.world.lock().end_fault(kind, target);
    }

    #[track_caller]
    fn member_target(&self, member: usize) -> FaultTarget {
        let last = self.members() - 1;
        assert!(
            member <= last,
            "there is no member {member}; use an index from 0 to {last}"
        );
        FaultTarget::Member(member)
    }

    #[track_caller]
    fn client_target(&self, name: &str) -> FaultTarget {
        let names = self.world.lock().clients.clone();
        assert!(
            names.contains(name),
            "there is no client {name:?}; use one of {names:?}"
        );
        FaultTarget::Client(name.to_owned())
    }
}
