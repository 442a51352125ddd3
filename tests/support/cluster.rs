//! A cluster of several member processes.

use std::time::Duration;

use tempfile::TempDir;
use tonic::{Code, Status};

use super::{
    TIMEOUT,
    client::Client,
    permit::Permit,
    server::{MemberPlan, Server},
    wait_for,
};

/// Flag for tests that need the leader to stay: no pause of a busy machine causes an election.
pub const SLOW_ELECTIONS: &str = "--election-timeout=10000";

/// Configuration of a cluster.
#[derive(Debug)]
pub struct ClusterBuilder {
    members: usize,
    flags: Vec<String>,
}

/// A running cluster. Dropping it stops all members.
#[derive(Debug)]
pub struct Cluster {
    /// The members, named `m0`, `m1` and so on.
    pub members: Vec<Server>,
    home: TempDir,
    flags: Vec<String>,
    members_created: usize,
    _permit: Permit,
}

impl ClusterBuilder {
    /// Adds a flag for every member.
    pub fn flag(mut self, flag: &str) -> Self {
        self.flags.push(flag.to_owned());
        self
    }

    /// Starts all members and waits until they are ready.
    pub fn start(self) -> Cluster {
        let permit = Permit::take(1);
        let home = tempfile::tempdir().expect("a directory for the cluster");
        let plans = MemberPlan::cluster(self.members, home.path(), &self.flags);
        let mut cluster = Cluster {
            members: plans.into_iter().map(Server::new).collect(),
            home,
            flags: self.flags,
            members_created: self.members,
            _permit: permit,
        };
        cluster.start_all();
        cluster
    }
}

impl Cluster {
    /// Returns the configuration of a cluster with this number of members.
    pub fn builder(members: usize) -> ClusterBuilder {
        ClusterBuilder {
            members,
            flags: Vec::new(),
        }
    }

    /// Adds a member to the running cluster and starts it with an empty directory. Returns its id.
    /// Retries until the cluster has been healthy long enough to accept it.
    pub fn add_member(&mut self, is_learner: bool) -> u64 {
        let mut plan = MemberPlan::new(
            &format!("m{}", self.members_created),
            self.home.path(),
            &self.flags,
        );
        self.members_created += 1;
        let added = self.retry_on_members("add", |client| {
            client.member_add(&plan.peer_url(), is_learner)
        });
        let id = added.member.expect("the new member").id;
        let pair = |plan: &MemberPlan| format!("{}={}", plan.name, plan.peer_url());
        let others = self.members.iter().map(|member| pair(member.plan()));
        let names: Vec<String> = others.chain([pair(&plan)]).collect();
        plan.initial_cluster = names.join(",");
        plan.joins = true;
        let mut server = Server::new(plan);
        server.start();
        self.members.push(server);
        id
    }

    /// Returns a member that joins with only `--join` and an empty directory. It is not started.
    pub fn joining_member(&mut self) -> Server {
        let mut plan = MemberPlan::new(
            &format!("m{}", self.members_created),
            self.home.path(),
            &self.flags,
        );
        self.members_created += 1;
        plan.join = Some(self.endpoints().join(","));
        Server::new(plan)
    }

    /// Promotes a learner as soon as it has caught up.
    pub fn promote(&self, id: u64) {
        self.retry_on_members("promote", |client| client.member_promote(id));
    }

    /// Removes a member from the cluster and waits until its process exits.
    pub fn remove_member(&mut self, index: usize) {
        let status = self.members[index]
            .client()
            .status()
            .expect("the server responds");
        let id = status.header.expect("a header").member_id;
        let mut leaving = self.members.remove(index);
        self.retry_on_members("remove", |client| client.member_remove(id));
        let status = leaving.wait_exit(TIMEOUT);
        assert!(status.success(), "a removed member exits successfully");
        let line = "the member has been permanently removed from the cluster";
        leaving.wait_log(line, TIMEOUT);
    }

    /// Sends a request to one member after the other until one succeeds. Retries only rejections,
    /// not timeouts.
    pub fn retry_on_members<T>(
        &self,
        action: &str,
        call: impl Fn(&Client) -> Result<T, Status>,
    ) -> T {
        let clients = self.clients();
        let mut attempt = 0;
        let done = wait_for(TIMEOUT, || {
            attempt += 1;
            match call(&clients[attempt % clients.len()]) {
                Ok(done) => Some(done),
                Err(error) => {
                    let soft = [Code::Unavailable, Code::FailedPrecondition, Code::Unknown];
                    assert!(soft.contains(&error.code()), "{action}: {error}");
                    assert!(!error.message().contains("timed out"), "{action}: {error}");
                    None
                }
            }
        });
        done.unwrap_or_else(|| panic!("could not {action}:\n{}", self.log_tails()))
    }

    /// Starts all stopped members and waits until every member is ready.
    pub fn start_all(&mut self) {
        for member in &mut self.members {
            if !member.is_running() {
                member.spawn();
            }
        }
        for member in &self.members {
            member.wait_ready();
        }
    }

    /// Kills all members.
    pub fn kill_all(&mut self) {
        for member in &mut self.members {
            member.kill();
        }
    }

    /// Returns the client URL of each member.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Server::endpoint).collect()
    }

    /// Returns a client of each member.
    pub fn clients(&self) -> Vec<Client> {
        self.members.iter().map(Server::client).collect()
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        let found = wait_for(TIMEOUT, || self.current_leader());
        found.unwrap_or_else(|| panic!("no leader within {TIMEOUT:?}:\n{}", self.log_tails()))
    }

    /// Returns the index of a member that is not the leader.
    pub fn follower(&self) -> usize {
        (self.leader() + 1) % self.members.len()
    }

    /// Waits until all running members have applied the same entries. The cluster must be idle.
    pub fn settle(&self) {
        let clients = self.clients();
        let equal = wait_for(TIMEOUT, || {
            let status: Option<Vec<_>> =
                clients.iter().map(|client| client.status().ok()).collect();
            let status = status?;
            let first = status.first()?;
            let same = |other: &fated::pb::etcdserverpb::StatusResponse| {
                other.raft_applied_index == first.raft_applied_index
                    && other.raft_index == first.raft_applied_index
                    && other.leader == first.leader
                    && other.leader != 0
            };
            status.iter().all(same).then_some(())
        });
        equal.unwrap_or_else(|| {
            panic!(
                "members still differ after {TIMEOUT:?}:\n{}",
                self.log_tails()
            )
        });
    }

    /// Asserts that all members return the same HashKV at one revision.
    pub fn assert_same_hash(&self) {
        self.settle();
        let clients = self.clients();
        let revision = clients[0]
            .status()
            .expect("a member that serves")
            .header
            .expect("a header")
            .revision;
        let hashes: Vec<_> = clients
            .iter()
            .map(|client| {
                let hash = client.hash_kv(revision).expect("the member serves");
                (hash.hash, hash.compact_revision, hash.hash_revision)
            })
            .collect();
        let same = hashes.iter().all(|hash| *hash == hashes[0]);
        assert!(
            same,
            "members differ at revision {revision}: {hashes:?}\n{}",
            self.log_tails()
        );
    }

    /// Returns the last log lines of all members.
    pub fn log_tails(&self) -> String {
        let tail = |member: &Server| format!("{}:\n{}", member.plan().name, member.log().tail());
        self.members.iter().map(tail).collect()
    }

    /// Returns the member with the highest term that reports itself as leader.
    fn current_leader(&self) -> Option<usize> {
        let mut best = None;
        for (index, member) in self.members.iter().enumerate() {
            let client = member.client().with_timeout(Duration::from_millis(500));
            let Ok(status) = client.status() else {
                continue;
            };
            let id = status.header.as_ref().map_or(0, |header| header.member_id);
            if status.leader == id && best.is_none_or(|(term, _)| term < status.raft_term) {
                best = Some((status.raft_term, index));
            }
        }
        best.map(|(_, index)| index)
    }
}
