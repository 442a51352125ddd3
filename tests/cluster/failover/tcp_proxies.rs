//! Members whose peer ports are behind TCP proxies. Like Docker's proxy, these accept a connection
//! and close it if they cannot reach their member.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::watch,
};

use super::{
    crashes::{failovers, kill_leader_under_load},
    writers::{SLOW_ELECTIONS, TIMEOUT, await_resends},
};
use crate::support::{Server, permit::Permit, server::MemberPlan, wait_for};

/// A proxy in front of one port. Its thread ends when it is dropped.
struct TcpProxy {
    port: u16,
    /// While true, the proxy closes all connections although its member may run.
    outage: watch::Sender<bool>,
    /// Number of connections that were closed without being forwarded.
    rejected: Arc<AtomicU64>,
}

impl TcpProxy {
    fn start(target: u16) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let proxy = Self {
            port: listener.local_addr().unwrap().port(),
            outage: watch::Sender::new(false),
            rejected: Arc::default(),
        };
        let (mut outage, rejected) = (proxy.outage.subscribe(), Arc::clone(&proxy.rejected));
        let state = outage.clone();
        runtime.spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(forward(near, target, state.clone(), Arc::clone(&rejected)));
            }
        });
        thread::spawn(move || runtime.block_on(async { while outage.changed().await.is_ok() {} }));
        proxy
    }
}

async fn forward(
    mut near: TcpStream,
    target: u16,
    mut outage: watch::Receiver<bool>,
    rejected: Arc<AtomicU64>,
) {
    if !*outage.borrow_and_update()
        && let Ok(mut far) = TcpStream::connect(("127.0.0.1", target)).await
    {
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        tokio::select! {
            _ = copy_bidirectional(&mut near, &mut far) => {}
            _ = outage.changed() => {}
        }
        return;
    }
    // Closes at once, after reading, or with unread data, which resets the connection.
    let mut buffer = vec![0; 16 * 1024];
    let _ = match rejected.fetch_add(1, Ordering::Relaxed) % 3 {
        0 => Ok(0),
        1 => near.read(&mut buffer).await,
        _ => near.peek(&mut buffer).await,
    };
}

/// Three members that reach each other only through their proxies.
struct ProxiedCluster {
    members: [Server; 3],
    proxies: [TcpProxy; 3],
    _home: TempDir,
    _permit: Permit,
}

impl ProxiedCluster {
    fn start(scheme: &str, flags: &[&str]) -> Self {
        let (permit, home) = (Permit::take(1), tempfile::tempdir().unwrap());
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let plans = ["m0", "m1", "m2"].map(|name| MemberPlan::new(name, home.path(), &flags));
        let proxies = [0, 1, 2].map(|at| TcpProxy::start(plans[at].peer_port));
        let url = |port| format!("{scheme}://127.0.0.1:{port}");
        let names = [0, 1, 2].map(|at| format!("{}={}", plans[at].name, url(proxies[at].port)));
        let members = [0, 1, 2].map(|at| {
            let mut plan = plans[at].clone();
            plan.initial_cluster = names.join(",");
            plan.flags.extend([
                format!("--listen-peer-urls={}", url(plan.peer_port)),
                format!("--initial-advertise-peer-urls={}", url(proxies[at].port)),
            ]);
            let mut member = Server::new(plan);
            member.spawn();
            member
        });
        members.iter().for_each(Server::wait_ready);
        Self {
            members,
            proxies,
            _home: home,
            _permit: permit,
        }
    }
}

/// Goal: an outage of the leader's proxy starts no failover while the leader's own links work.
#[test]
fn an_outage_of_the_proxy_of_a_running_leader_changes_no_term() {
    let cluster = ProxiedCluster::start("http", &[SLOW_ELECTIONS]);
    let leader = await_resends(&cluster.members);
    let client = cluster.members[(leader + 1) % 3].client();
    let term = client.status().unwrap().raft_term;
    let proxy = &cluster.proxies[leader];
    proxy.rejected.store(0, Ordering::Relaxed);
    proxy.outage.send_replace(true);
    // Each follower has all the evidence that its dials can give after four of them.
    let has_evidence = || (proxy.rejected.load(Ordering::Relaxed) >= 12).then_some(());
    wait_for(TIMEOUT, has_evidence).expect("the followers dial again");
    client.put("key", "value").unwrap();
    assert_eq!(failovers(&cluster.members, leader), 0);
    assert_eq!(client.status().unwrap().raft_term, term);
}

/// Goal: followers detect the end of the leader's process behind a proxy.
#[test]
fn a_killed_leader_is_replaced_without_a_timeout() {
    let mut cluster = ProxiedCluster::start("http", &[SLOW_ELECTIONS]);
    kill_leader_under_load(&mut cluster.members);
}

/// Goal: the same if the proxy closes the connection during the TLS handshake.
#[test]
fn a_killed_leader_with_tls_is_replaced_without_a_timeout() {
    let mut cluster = ProxiedCluster::start("https", &[SLOW_ELECTIONS, "--peer-auto-tls"]);
    kill_leader_under_load(&mut cluster.members);
}
