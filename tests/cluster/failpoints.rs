//! Tests of the failpoints, which have etcd's names, in builds that contain them.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    time::{Duration, Instant},
};

use fated::pb::etcdserverpb::RangeRequest;

use crate::support::{
    Client, Server, TIMEOUT,
    cluster::SLOW_ELECTIONS,
    eventually,
    permit::Permit,
    ports::free_port,
    server::{MemberPlan, http_get},
    wait_for,
};

/// A member whose failpoints can be set over HTTP.
pub struct FailpointMember {
    pub server: Server,
    port: u16,
}

impl FailpointMember {
    /// Starts the process with this value of `GOFAIL_FAILPOINTS`.
    pub fn start(mut plan: MemberPlan, failpoints: &str) -> Self {
        let port = free_port();
        plan.variables.extend([
            ("GOFAIL_HTTP".into(), format!("127.0.0.1:{port}")),
            ("GOFAIL_FAILPOINTS".into(), failpoints.into()),
        ]);
        let mut server = Server::new(plan);
        server.spawn();
        Self { server, port }
    }

    /// Starts the members of a new cluster and waits until they are ready.
    pub fn cluster(count: usize, home: &Path, flags: &[String]) -> Vec<Self> {
        let plans = MemberPlan::cluster(count, home, flags).into_iter();
        let members: Vec<Self> = plans.map(|plan| Self::start(plan, "")).collect();
        members.iter().for_each(|member| member.server.wait_ready());
        members
    }

    /// Returns a new client.
    pub fn client(&self) -> Client {
        self.server.client()
    }

    /// Returns true if the member reports itself as the leader.
    pub fn is_leader(&self) -> bool {
        self.server.metric("etcd_server_is_leader") == 1
    }

    /// Sets the terms of a failpoint.
    pub fn set(&self, name: &str, terms: &str) {
        let length = terms.len();
        let header = format!("PUT /{name} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n");
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        socket.write_all((header + terms).as_bytes()).unwrap();
        let mut response = String::new();
        let read = socket.read_to_string(&mut response);
        // A member that panics may exit before it has responded.
        let cut_short = terms == "panic" && (read.is_err() || !response.contains("\r\n\r\n"));
        let done = response.starts_with("HTTP/1.1 204 ");
        assert!(done || cut_short, "{name}: {response}");
    }

    /// Waits until a failpoint ends the process with a panic, and restarts the member.
    fn wait_for_panic_and_restart(&mut self) {
        assert_eq!(self.server.wait_exit(TIMEOUT).code(), Some(2));
        self.server.start();
    }
}

/// Goal: `panic` ends the process at each failpoint that a single member reaches, without loss of
/// acknowledged writes. Method: writes and compacts until the process has ended, then reads
/// everything back.
#[test]
fn a_member_that_panics_at_a_failpoint_keeps_what_it_acknowledged() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut member = FailpointMember::cluster(1, home.path(), &[]).remove(0);
    let mut acknowledged = Vec::new();
    for name in [
        "raftBeforeSave",
        "walBeforeSync",
        "walAfterSync",
        "raftAfterSave",
        "beforeApplyOneEntryNormal",
        "beforeCommit",
        "afterCommit",
        "compactBeforeCommitScheduledCompact",
        "compactBeforeCommitBatch",
        "compactBeforeSetFinishedCompact",
        "compactAfterSetFinishedCompact",
        "defragBeforeCopy",
        "defragBeforeRename",
    ] {
        member.set(name, "panic");
        let client = member.client();
        let put = |number: u32| {
            let key = format!("{name}/{number}");
            client.put(key.clone(), "v").ok().map(|put| (key, put))
        };
        let end = Instant::now() + TIMEOUT;
        for number in 0.. {
            assert!(Instant::now() < end, "{name} is never reached");
            let Some((key, response)) = put(number % 10) else {
                break;
            };
            acknowledged.push(key);
            if name.starts_with("compact") && number == 20 {
                let revision = response
                    .header
                    .expect("every response has a header")
                    .revision;
                let _ = client.compact(revision);
            }
            if name.starts_with("defrag") && number == 20 {
                let _ = client.defragment();
            }
        }
        drop(client);
        member.wait_for_panic_and_restart();
        let client = member.client();
        for key in &acknowledged {
            assert!(
                client.get(key.clone()).unwrap().is_some(),
                "{key} after {name}"
            );
        }
    }
}

/// Goal: `sleep` delays a failpoint by the configured time, and failpoints can also be set
/// by an environment variable.
#[test]
fn a_failpoint_sleeps_for_the_configured_time() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plan = MemberPlan::new("m0", home.path(), &[]);
    let member = FailpointMember::start(plan, "beforePublishing=1*sleep(100)->off");
    member.server.wait_ready();
    let client = member.client();
    client.put("k", "1").unwrap();
    let started_at = Instant::now();
    member.set("raftBeforeSave", "1*sleep(\"1500ms\")");
    client.put("k", "2").unwrap();
    assert!(started_at.elapsed() >= Duration::from_millis(1500));
}

/// Goal: one SIGTERM ends a member whose event loop is blocked, as by an fsync that hangs. Method:
/// blocks the applier, because only some log writes run on the thread of the event loop.
#[test]
fn a_blocked_member_exits_after_one_signal() {
    let permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut member = FailpointMember::cluster(1, home.path(), &[]).remove(0);
    let client = member.client().with_timeout(Duration::from_millis(500));
    member.set("beforeApplyOneEntryNormal", "sleep(600000)");
    let address = format!("127.0.0.1:{}", member.port);
    eventually("the member reaches the failpoint", || {
        client.put("k", "v").unwrap_err();
        let count = http_get(&address, "/beforeApplyOneEntryNormal/count");
        count.ends_with("\n1").then_some(())
    });
    // The member uses no processor from here on.
    drop(permit);
    assert_eq!(member.server.terminate(TIMEOUT).code(), Some(1));
    eventually("the cause is logged", || {
        member.server.log().find(0, "the stop has timed out")
    });
}

/// Goal: the failpoints for leases and streamed ranges end the process that serves the request,
/// also if another member forwarded it, and a defragmentation can be made to fail. Method: uses two
/// members, of which the follower forwards requests.
#[test]
fn lease_and_stream_failpoints_end_the_process() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut members = FailpointMember::cluster(2, home.path(), &[SLOW_ELECTIONS.into()]);
    let lease = members[0].client().grant(600, 0).unwrap().id;
    let stream = |client: &Client| {
        let request = RangeRequest {
            key: "a".into(),
            ..Default::default()
        };
        let mut kv = client.kv();
        client.block_on(async { kv.range_stream(request).await?.into_inner().message().await })
    };
    for (name, by_follower) in [
        ("beforeLookupWhenLeaseTimeToLive", false),
        ("beforeRangeStreamChunk", false),
        ("beforeServeHTTPLeaseRenew", true),
        ("beforeLookupWhenForwardLeaseTimeToLive", true),
    ] {
        let leader = eventually("a leader", || {
            members.iter().position(FailpointMember::is_leader)
        });
        members[leader].set(name, "panic");
        // A follower waits for the next leader, so the client gives up early and repeats its call.
        let client = members[(leader + usize::from(by_follower)) % 2].client();
        let client = client.with_timeout(Duration::from_secs(1));
        eventually("the failpoint is reached", || {
            let failed = match name {
                "beforeRangeStreamChunk" => stream(&client).is_err(),
                "beforeServeHTTPLeaseRenew" => client.keep_alive(lease).is_err(),
                _ => client.time_to_live(lease).is_err(),
            };
            assert!(failed, "{name}");
            (!members[leader].server.is_running()).then_some(())
        });
        drop(client);
        members[leader].wait_for_panic_and_restart();
        let kept = wait_for(TIMEOUT, || members[0].client().time_to_live(lease).ok());
        assert_eq!(
            kept.expect("the member serves again").granted_ttl,
            600,
            "{name}"
        );
    }
    members[0].set("defragOpenFileError", "1*return(\"no room\")");
    let client = members[0].client();
    let refused = client.defragment().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused}");
    client.defragment().expect("the failpoint fires only once");
}
