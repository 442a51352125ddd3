//! Starts and stops the members, and repairs the cluster after each outage.
//!
//! Invariant: an outage ends only when all members serve again, so faults leave a quorum.

use std::{
    fs,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use fated_core::kernel::{ApiError, AuthRequest, Credentials, Request};
use fated_proto::etcdserverpb as rpc;
use fated_server::{Server, startup::custom_loop::CustomLoop};

use crate::{
    layout::{BCRYPT_COST, ClusterLayout, MEMBER_NAMES},
    member,
    run::{ChaosRun, Outage, RunPhase, SharedRun},
    schedule::{FaultKind, MEMBERS},
};

/// Interval at which a waiting thread checks the state of the run.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before a failed start or call is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time limit of each step of a start or a repair. Sufficient for an overloaded machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The running members. Dropping it stops them. All methods block.
pub(crate) struct ChaosCluster {
    layout: Arc<ClusterLayout>,
    run: SharedRun,
    servers: [Option<Server>; MEMBERS],
}

impl ChaosCluster {
    /// Starts the members and waits until they serve.
    pub fn start(layout: Arc<ClusterLayout>, run: SharedRun) -> Result<Self, String> {
        let mut cluster = Self {
            layout,
            run,
            servers: Default::default(),
        };
        // Members that start at the same time would wait for each other until a timeout.
        for member in 0..MEMBERS {
            // A process that a parallel run has just started may hold a copy of a probed port.
            let server = cluster.start_member(member, "new").or_else(|_| {
                thread::sleep(RETRY_PAUSE);
                cluster.start_member(member, "new")
            });
            cluster.servers[member] = Some(server?);
        }
        cluster.wait_for("the members to serve", ChaosRun::is_healthy)?;
        Ok(cluster)
    }

    /// Enables authentication. The user and `root` get the password and the role `root`.
    pub fn require_user(&self, name: &str, password: &str) -> Result<(), String> {
        let hash = bcrypt::hash_with_result(password, BCRYPT_COST);
        let hash = hash.map_err(|error| format!("cannot hash the password of --user: {error}"))?;
        let role = || "root".to_owned();
        let change = |request, done| self.change(0, &Request::Auth(request), done);
        let add = AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name: role() });
        change(add, Some(ApiError::RoleAlreadyExist))?;
        for user in ["root", name].map(String::from) {
            let add = rpc::AuthUserAddRequest {
                name: user.clone(),
                hashed_password: hash.format_for_version(bcrypt::Version::TwoA),
                ..Default::default()
            };
            change(AuthRequest::UserAdd(add), Some(ApiError::UserAlreadyExist))?;
            let grant = rpc::AuthUserGrantRoleRequest { user, role: role() };
            change(AuthRequest::UserGrantRole(grant), None)?;
        }
        // Each member replies once it has applied the change.
        let enable = Request::Auth(AuthRequest::Enable(rpc::AuthEnableRequest {}));
        (0..MEMBERS).try_for_each(|member| self.change(member, &enable, None))
    }

    /// Repairs outages until the run ends. No outage follows one whose repair has failed.
    pub fn supervise(mut self) {
        let mut can_repair = true;
        while self.is_running() {
            let outage = self.run.lock().outage.filter(|_| can_repair);
            match outage.map(|outage| self.repair(outage)) {
                Some(Ok(())) => self.run.lock().end_outage(),
                Some(Err(reason)) if self.is_running() => {
                    self.run.lock().problems.push(reason);
                    can_repair = false;
                }
                Some(Err(_)) | None => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn repair(&mut self, outage: Outage) -> Result<(), String> {
        let member = outage.member;
        self.wait_for("the end of a fault", |run| run.now() >= outage.until)?;
        if outage.stops_member() {
            let has_ended = |run: &ChaosRun| run.members[member].handle.is_none();
            self.wait_for("a member to stop", has_ended)?;
            self.servers[member] = None;
            if outage.kind == FaultKind::MemberReplace {
                self.replace(member)?;
            }
            let server = self.retry(RETRY_PAUSE, || self.start_member(member, "existing"))?;
            self.servers[member] = Some(server);
        }
        self.wait_for("the members to serve", ChaosRun::is_healthy)
    }

    /// Removes a stopped member and its data, and adds one with the same URLs.
    fn replace(&self, member: usize) -> Result<(), String> {
        let other = (member + 1) % MEMBERS;
        let id = self.run.lock().members[member].id.get();
        let remove = Request::MemberRemove(rpc::MemberRemoveRequest { id });
        self.change(other, &remove, Some(ApiError::MemberNotFound))?;
        let path = self.layout.data_dir(member);
        fs::remove_dir_all(&path).map_err(|error| crate::write_error(&path, error))?;
        let add = Request::MemberAdd(rpc::MemberAddRequest {
            peer_ur_ls: vec![self.layout.peer_url(member)],
            is_learner: false,
        });
        self.change(other, &add, Some(ApiError::PeerUrlExist))
    }

    fn start_member(&self, member: usize, cluster_state: &str) -> Result<Server, String> {
        let (run, ports) = (self.run.clone(), self.layout.ports[member]);
        let event_loop: CustomLoop =
            Box::new(move |parts| Box::pin(member::run(parts, run, member, ports)));
        let config = self.layout.config(member);
        let config = config.set("initial-cluster-state", cluster_state);
        Server::start_with_loop(&config, Some(event_loop))
            .map_err(|error| format!("cannot start {}: {error}", MEMBER_NAMES[member]))
    }

    /// Repeats a call until it succeeds, or until `done` shows that an earlier attempt has.
    fn change(&self, at: usize, request: &Request, done: Option<ApiError>) -> Result<(), String> {
        self.retry(RETRY_PAUSE, || {
            let handle = self.run.lock().members[at].handle.clone();
            let handle = handle.ok_or_else(|| format!("{} has stopped", MEMBER_NAMES[at]))?;
            let call = handle.call(Credentials::MEMBER, request.clone());
            match tokio::runtime::Handle::current().block_on(call) {
                Err(error) if Some(error) != done => {
                    let method = request.kind().rpc.unwrap_or_default();
                    Err(format!("{method} failed: {error}"))
                }
                Ok(_) | Err(_) => Ok(()),
            }
        })
    }

    fn wait_for(&self, goal: &str, holds: impl Fn(&ChaosRun) -> bool) -> Result<(), String> {
        self.retry(POLL_INTERVAL, || match holds(&self.run.lock()) {
            true => Ok(()),
            false => Err(format!("timed out waiting for {goal}")),
        })
    }

    /// Repeats `step` until it succeeds, its time is over, or the run ends.
    fn retry<T>(&self, pause: Duration, step: impl Fn() -> Result<T, String>) -> Result<T, String> {
        let start = Instant::now();
        loop {
            let result = step();
            if result.is_ok() || start.elapsed() > STEP_TIMEOUT || !self.is_running() {
                return result;
            }
            thread::sleep(pause);
        }
    }

    fn is_running(&self) -> bool {
        self.run.lock().phase == RunPhase::Running
    }
}

impl Drop for ChaosCluster {
    fn drop(&mut self) {
        let mut run = self.run.lock();
        run.phase = RunPhase::Stopped;
        run.wake_members();
    }
}
