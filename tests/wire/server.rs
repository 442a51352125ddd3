//! Server processes on the loopback interface, and typed clients for them.

use std::time::{Duration, Instant};

use fated::pb::{
    etcdserverpb::{
        PutRequest, RangeRequest, StatusRequest, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
    v3electionpb::election_client::ElectionClient,
    v3lockpb::lock_client::LockClient,
};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::support::{self, TIMEOUT, launcher, permit::Permit};

/// A server: fated, or the one that the environment selects.
pub struct Server {
    /// The process and its resources. `None` for an external server.
    own: Option<(support::Server, (tempfile::TempDir, Permit))>,
    pub endpoint: String,
    pub peer_port: u16,
}

/// All typed clients over one connection.
#[derive(Clone)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
}

/// Start parameters of a member.
pub struct MemberPlan {
    base: launcher::MemberPlan,
    /// Maximum number of open files. `None` keeps the limit of the system.
    pub files_max: Option<u32>,
    /// Additional flags.
    pub flags: Vec<&'static str>,
}

impl Server {
    /// Returns the server of `FATED_WIRE_ENDPOINT`, or starts a new one.
    pub async fn start() -> Self {
        if let Ok(endpoint) = std::env::var("FATED_WIRE_ENDPOINT") {
            let server = Self {
                own: None,
                endpoint,
                peer_port: 0,
            };
            server.wait_ready().await;
            return server;
        }
        Self::start_own().await
    }

    /// Starts a new server, regardless of the environment.
    pub async fn start_own() -> Self {
        let server = Self::spawn(&MemberPlan::for_cluster(1)[0]);
        server.wait_ready().await;
        server
    }

    /// Starts a member without waiting until it is ready.
    pub fn spawn(plan: &MemberPlan) -> Self {
        let permit = Permit::take(1);
        let directory = tempfile::tempdir().expect("a directory");
        let mut base = plan.base.clone();
        base.data_dir = directory.path().join("data");
        base.flags = plan.flags.iter().map(|flag| (*flag).to_owned()).collect();
        // Otherwise freed memory counts for a time, and `memory_bytes` depends on the speed.
        base.variables = vec![("MIMALLOC_PURGE_DELAY".into(), "0".into())];
        if let Some(files) = plan.files_max {
            let limited = format!("ulimit -n {files} && exec \"$0\" \"$@\"");
            base.prefix = vec!["/bin/sh".into(), "-c".into(), limited];
        }
        let mut member = support::Server::new(base);
        member.spawn();
        Self {
            endpoint: member.endpoint(),
            peer_port: member.plan().peer_port,
            own: Some((member, (directory, permit))),
        }
    }

    /// Waits until a put succeeds.
    pub async fn wait_ready(&self) {
        let started_at = Instant::now();
        loop {
            let failure = match self.try_connect().await {
                Ok(mut client) => match client.put("started", "yes").await {
                    Ok(()) => return,
                    Err(status) => status.to_string(),
                },
                Err(error) => error,
            };
            assert!(started_at.elapsed() < TIMEOUT, "no service: {failure}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn try_connect(&self) -> Result<Client, String> {
        let endpoint = Endpoint::from_shared(self.endpoint.clone()).expect("an address");
        let channel = endpoint.connect_timeout(TIMEOUT).connect().await;
        Ok(Client::new(channel.map_err(|error| format!("{error:?}"))?))
    }

    /// Returns a client with a new connection.
    pub async fn connect(&self) -> Client {
        match self.try_connect().await {
            Ok(client) => client,
            Err(error) => panic!("no connection: {error}"),
        }
    }

    /// Returns `host:port` of the client URL.
    pub fn address(&self) -> String {
        let address = self.endpoint.strip_prefix("http://");
        address
            .expect("plain http")
            .trim_end_matches('/')
            .to_owned()
    }

    /// Returns true if this is not a fated process started by the test.
    pub fn is_external(&self) -> bool {
        self.own.is_none()
    }

    /// Returns the major and minor version that the server reports.
    pub async fn version(&self) -> (u32, u32) {
        let mut client = self.connect().await;
        let status = client.maintenance.status(StatusRequest {}).await;
        let version = status.expect("a status").into_inner().version;
        let mut numbers = version
            .split('.')
            .map(|part| part.parse().expect("a number"));
        let mut next = || numbers.next().expect("two numbers at least");
        (next(), next())
    }

    /// Returns the private memory of the process in bytes: heap and stacks, without mapped files.
    pub fn memory_bytes(&self) -> u64 {
        let (member, _) = self.own.as_ref().expect("the test has started the server");
        launcher::memory_bytes(member.pid(), "RssAnon:").expect("the process runs on Linux")
    }

    /// Returns the highest resident memory so far, including the mapped part of the store.
    pub fn peak_memory_bytes(&self) -> u64 {
        let (member, _) = self.own.as_ref().expect("the test has started the server");
        launcher::memory_bytes(member.pid(), "VmHWM:").expect("the process runs on Linux")
    }

    /// Asserts that the process is running, has not panicked, and serves a new client.
    pub async fn assert_healthy(&mut self, after: &str) {
        self.assert_alive(after);
        let work = async {
            let mut client = self.try_connect().await?;
            let value = format!("after {after}");
            client
                .put("healthy", &value)
                .await
                .map_err(|e| e.to_string())?;
            let got = client.get("healthy").await.map_err(|e| e.to_string())?;
            if got.as_deref() == Some(value.as_bytes()) {
                Ok(())
            } else {
                Err(format!("read {got:?}"))
            }
        };
        match tokio::time::timeout(TIMEOUT, work).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => panic!("not healthy after {after}: {error}"),
            Err(_) => panic!("no response after {after}"),
        }
        self.assert_alive(after);
    }

    fn assert_alive(&mut self, after: &str) {
        if let Some((member, _)) = &mut self.own {
            assert!(member.is_running(), "the process ended after {after}");
            assert_eq!(member.log().find(0, "panicked"), None, "after {after}");
        }
    }

    /// Kills the process.
    pub fn kill(&mut self) {
        if let Some((member, _)) = &mut self.own {
            member.kill();
        }
    }
}

impl MemberPlan {
    /// Returns the members of a new cluster on free ports.
    pub fn for_cluster(members: usize) -> Vec<Self> {
        let plans = launcher::MemberPlan::cluster(members, "".as_ref(), &[]);
        let plan = |base| Self {
            base,
            files_max: None,
            flags: Vec::new(),
        };
        plans.into_iter().map(plan).collect()
    }
}

impl Client {
    fn new(channel: Channel) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel),
        }
    }

    /// Writes a value.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<(), Status> {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.kv.put(request).await.map(|_| ())
    }

    /// Reads a value.
    pub async fn get(&mut self, key: &str) -> Result<Option<Vec<u8>>, Status> {
        let request = RangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let response = self.kv.range(request).await?.into_inner();
        Ok(response.kvs.first().map(|kv| kv.value.to_vec()))
    }

    /// Returns the revision of the store.
    pub async fn revision(&mut self) -> i64 {
        let request = RangeRequest {
            key: "started".into(),
            ..Default::default()
        };
        let response = self.kv.range(request).await.expect("a read").into_inner();
        response.header.expect("a header").revision
    }
}

/// Returns the code and the text of a status.
pub fn code_and_text(status: &Status) -> (Code, String) {
    (status.code(), status.message().to_owned())
}
