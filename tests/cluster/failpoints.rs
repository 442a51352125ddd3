//! Tests of the failpoints, which have etcd's names, in builds that contain them.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Child,
    time::Duration,
};

use fated::pb::etcdserverpb::RangeRequest;

use crate::support::{
    Client,
    permit::Permit,
    ports::free_port,
    server::{MemberPlan, command},
    wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A member whose failpoints can be set over HTTP. Its process is killed on drop.
pub struct FailpointMember {
    plan: MemberPlan,
    port: u16,
    child: Child,
}

impl FailpointMember {
    /// Starts the process with this value of `GOFAIL_FAILPOINTS`.
    pub fn start(plan: MemberPlan, failpoints: &str) -> Self {
        let port = free_port();
        let mut command = command(&plan.arguments());
        command.stdout(std::process::Stdio::null());
        command.stderr(std::process::Stdio::null());
        command.env("GOFAIL_HTTP", format!("127.0.0.1:{port}"));
        command.env("GOFAIL_FAILPOINTS", failpoints);
        let child = command
            .spawn()
            .expect("the binary was built with this test");
        Self { plan, port, child }
    }

    /// Returns a new client with a timeout of one second.
    pub fn client(&self) -> Client {
        Client::new(&format!("http://127.0.0.1:{}", self.plan.client_port))
            .with_timeout(Duration::from_secs(1))
    }

    fn wait_ready(&self) {
        let client = self.client();
        wait_for(WAIT_TIMEOUT, || client.status().ok()).expect("the member serves");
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
    fn wait_for_panic_and_restart(mut self) -> Self {
        let ended = wait_for(WAIT_TIMEOUT, || {
            self.child
                .try_wait()
                .expect("the child's status is readable")
        });
        assert_eq!(ended.expect("the failpoint was reached").code(), Some(2));
        let member = Self::start(self.plan.clone(), "");
        member.wait_ready();
        member
    }
}

impl Drop for FailpointMember {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Goal: `panic` ends the process at each failpoint that a single member reaches, without loss of
/// acknowledged writes. Method: writes and compacts until the process has ended, then reads
/// everything back.
#[test]
fn a_member_that_panics_at_a_failpoint_keeps_what_it_acknowledged() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plan = MemberPlan::new("m0", home.path(), &[]);
    let mut member = FailpointMember::start(plan, "");
    member.wait_ready();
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
        for number in 0.. {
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
        member = member.wait_for_panic_and_restart();
        let client = member.client();
        for key in &acknowledged {
            assert!(
                client.get(key.clone()).unwrap().is_some(),
                "{key} after {name}"
            );
        }
    }
}

/// Goal: `sleep` delays a failpoint for exactly the configured time, and failpoints can also be set
/// by an environment variable.
#[test]
fn a_failpoint_sleeps_for_the_configured_time() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let plan = MemberPlan::new("m0", home.path(), &[]);
    let member = FailpointMember::start(plan, "beforePublishing=1*sleep(100)->off");
    member.wait_ready();
    let client = member.client();
    client.put("k", "1").unwrap();
    member.set("raftBeforeSave", "1*sleep(\"1500ms\")");
    assert!(
        client.put("k", "2").is_err(),
        "the write waits longer than the client"
    );
    let late = wait_for(WAIT_TIMEOUT, || client.put("k", "3").ok());
    assert!(late.is_some());
}

/// Goal: the failpoints for leases and streamed ranges end the process that serves the request,
/// also if another member forwarded it, and a defragmentation can be made to fail. Method: uses two
/// members, of which the follower forwards requests.
#[test]
fn lease_and_stream_failpoints_end_the_process() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let mut plans = ["m0", "m1"].map(|name| MemberPlan::new(name, home.path(), &[]));
    let cluster = plans.each_ref().map(|plan| plan.initial_cluster.clone());
    plans
        .iter_mut()
        .for_each(|plan| plan.initial_cluster = cluster.join(","));
    let mut members = plans.map(|plan| FailpointMember::start(plan, ""));
    members.iter().for_each(FailpointMember::wait_ready);
    let lease = wait_for(WAIT_TIMEOUT, || members[0].client().grant(600, 0).ok());
    let lease = lease.expect("a leader").id;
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
        let is_leader = |member: &FailpointMember| {
            let status = member.client().status().ok()?;
            Some(status.leader == status.header?.member_id)
        };
        let leads_one = || match (is_leader(&members[0])?, is_leader(&members[1])?) {
            (true, false) => Some((0, 1)),
            (false, true) => Some((1, 0)),
            (true, true) | (false, false) => None,
        };
        let (leader, follower) = wait_for(WAIT_TIMEOUT, leads_one).expect("one leader");
        members[leader].set(name, "panic");
        let client = members[if by_follower { follower } else { leader }].client();
        let failed = match name {
            "beforeRangeStreamChunk" => stream(&client).is_err(),
            "beforeServeHTTPLeaseRenew" => client.keep_alive(lease).is_err(),
            _ => client.time_to_live(lease).is_err(),
        };
        assert!(failed, "{name}");
        members = match (leader, members) {
            (0, [leader, follower]) => [leader.wait_for_panic_and_restart(), follower],
            (_, [follower, leader]) => [follower, leader.wait_for_panic_and_restart()],
        };
        let kept = wait_for(WAIT_TIMEOUT, || {
            members[0].client().time_to_live(lease).ok()
        });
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
