//! Tests of the Lock and Election services: waiting, order of holders, and errors.

use std::time::Duration;

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        RangeRequest,
    },
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest},
};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::server::{Client, Server, code_and_text};
use crate::support::TIMEOUT;

async fn lease(client: &Client) -> i64 {
    let request = LeaseGrantRequest { ttl: 600, id: 0 };
    let granted = client.lease.clone().lease_grant(request).await;
    granted.expect("a lease").into_inner().id
}

async fn revoke(client: &Client, id: i64) {
    let request = LeaseRevokeRequest { id };
    let revoked = client.lease.clone().lease_revoke(request).await;
    revoked.expect("the lease exists");
}

async fn lock(client: &Client, name: &str, lease: i64) -> Result<LockResponse, Status> {
    let request = LockRequest {
        name: Bytes::copy_from_slice(name.as_bytes()),
        lease,
    };
    let response = client.lock.clone().lock(request).await;
    response.map(tonic::Response::into_inner)
}

async fn unlock(client: &Client, key: Bytes) {
    let request = UnlockRequest { key };
    let response = client.lock.clone().unlock(request).await;
    assert!(response.expect("no error").into_inner().header.is_some());
}

fn campaign(
    client: &Client,
    name: &'static str,
    lease: i64,
    value: &'static str,
) -> JoinHandle<Result<CampaignResponse, Status>> {
    let request = CampaignRequest {
        name: name.into(),
        lease,
        value: value.into(),
    };
    let mut client = client.election.clone();
    tokio::spawn(async move {
        let response = client.campaign(request).await;
        response.map(tonic::Response::into_inner)
    })
}

/// Returns the keys below a name in the order of their creation.
async fn keys(client: &Client, name: &str) -> Vec<Bytes> {
    let request = RangeRequest {
        key: format!("{name}/").into(),
        range_end: format!("{name}0").into(),
        sort_target: 2,
        sort_order: 1,
        ..Default::default()
    };
    let response = client.kv.clone().range(request).await.expect("a read");
    let kvs = response.into_inner().kvs;
    kvs.into_iter().map(|kv| kv.key).collect()
}

/// Waits until `count` keys exist below a name.
async fn wait_for_keys(client: &Client, name: &str, count: usize) -> Vec<Bytes> {
    let poll = async {
        loop {
            let keys = keys(client, name).await;
            if keys.len() == count {
                return keys;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, poll).await;
    found.unwrap_or_else(|_| panic!("never {count} keys below {name}"))
}

async fn join_in_time<T>(waiting: JoinHandle<T>) -> T {
    let ended = tokio::time::timeout(TIMEOUT, waiting).await;
    ended.expect("the wait ends in time").expect("no panic")
}

/// Goal: a released lock goes to the client that has waited longest, and a lease holds a lock only
/// once.
#[tokio::test]
async fn locks_are_granted_in_request_order() {
    let server = Server::start().await;
    let client = server.connect().await;
    let leases = [
        lease(&client).await,
        lease(&client).await,
        lease(&client).await,
    ];
    let first = lock(&client, "order", leases[0])
        .await
        .expect("the lock is free");
    assert_eq!(first.key, format!("order/{:x}", leases[0]));
    let again = lock(&client, "order", leases[0]).await;
    assert_eq!(again.expect("its own").key, first.key);
    let mut waiting = Vec::new();
    for (at, lease) in leases.into_iter().enumerate().skip(1) {
        let other = server.connect().await;
        waiting.push(tokio::spawn(
            async move { lock(&other, "order", lease).await },
        ));
        wait_for_keys(&client, "order", at + 1).await;
    }
    let third = waiting.pop().expect("two wait");
    let second = waiting.pop().expect("two wait");
    unlock(&client, first.key).await;
    let second = join_in_time(second).await.expect("its turn");
    assert_eq!(second.key, format!("order/{:x}", leases[1]));
    assert_eq!(keys(&client, "order").await[0], second.key);
    assert!(!third.is_finished(), "two clients hold the lock");
    // A revoked lease releases its lock.
    revoke(&client, leases[1]).await;
    let third = join_in_time(third).await.expect("its turn");
    let revision = third.header.expect("a header").revision;
    assert!(revision > second.header.expect("a header").revision);
    unlock(&client, third.key).await;
    wait_for_keys(&client, "order", 0).await;
}

/// Goal: a lock request without a lease gets one of 60 seconds, which is not renewed.
#[tokio::test]
async fn a_lock_without_a_lease_ends_by_itself() {
    let server = Server::start().await;
    let client = server.connect().await;
    let acquired = lock(&client, "own", 0).await.expect("the lock is free");
    let hex = std::str::from_utf8(&acquired.key[4..]).expect("hex");
    let id = i64::from_str_radix(hex, 16).expect("hex");
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let reported = client.lease.clone().lease_time_to_live(request).await;
    let reported = reported.expect("a response").into_inner();
    assert_eq!(reported.granted_ttl, 60);
    assert!(reported.ttl > 0 && reported.ttl <= 60, "{reported:?}");
    assert_eq!(reported.keys, [acquired.key]);
    revoke(&client, id).await;
}

/// Waits for a held lock until the deadline of the call. A call that ends during the write of its
/// key leaves that key to the lease, so it is repeated with more time.
async fn wait_until_deadline(client: &Client, name: &'static str) {
    let mut limit = Duration::from_millis(300);
    loop {
        let expiring = lease(client).await;
        let mut request = tonic::Request::new(LockRequest {
            name: name.into(),
            lease: expiring,
        });
        request.set_timeout(limit);
        let (mut service, sent_at) = (client.lock.clone(), tokio::time::Instant::now());
        let waiting = tokio::spawn(async move { service.lock(request).await });
        let queued = tokio::time::timeout(limit, wait_for_keys(client, name, 2)).await;
        let has_waited = queued.is_ok() && sent_at.elapsed() < limit;
        let late = join_in_time(waiting).await.unwrap_err();
        assert!(
            matches!(late.code(), Code::DeadlineExceeded | Code::Cancelled),
            "{late}"
        );
        if has_waited {
            return;
        }
        revoke(client, expiring).await;
        limit *= 2;
        assert!(limit < TIMEOUT, "the call never waits");
    }
}

/// Goal: a client that stops waiting leaves no key behind, whatever the reason.
#[tokio::test]
async fn a_cancelled_wait_leaves_no_key() {
    let server = Server::start().await;
    let client = server.connect().await;
    let (holder, waiter) = (lease(&client).await, lease(&client).await);
    let acquired = lock(&client, "gone", holder)
        .await
        .expect("the lock is free");
    let elected = campaign(&client, "gone-too", holder, "a");
    join_in_time(elected)
        .await
        .expect("the only candidate is elected");

    let other = server.connect().await;
    let waiting = tokio::spawn(async move { lock(&other, "gone", waiter).await });
    wait_for_keys(&client, "gone", 2).await;
    waiting.abort();
    assert_eq!(
        wait_for_keys(&client, "gone", 1).await.first(),
        Some(&acquired.key)
    );

    let waiting = campaign(&client, "gone-too", waiter, "b");
    wait_for_keys(&client, "gone-too", 2).await;
    waiting.abort();
    wait_for_keys(&client, "gone-too", 1).await;

    // A lease that the server created for the call is removed with it.
    if !server.is_external() {
        let leases = async || {
            let request = LeaseLeasesRequest {};
            let response = client.lease.clone().lease_leases(request).await;
            response.expect("a response").into_inner().leases.len()
        };
        let before = leases().await;
        let other = server.connect().await;
        let waiting = tokio::spawn(async move { lock(&other, "gone", 0).await });
        wait_for_keys(&client, "gone", 2).await;
        assert_eq!(leases().await, before + 1);
        waiting.abort();
        wait_for_keys(&client, "gone", 1).await;
        let deleted = async {
            while leases().await > before {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let deleted = tokio::time::timeout(TIMEOUT, deleted).await;
        deleted.expect("the lease is gone");
    }

    // With a deadline, which the server also enforces.
    wait_until_deadline(&client, "gone").await;
    assert_eq!(
        wait_for_keys(&client, "gone", 1).await.first(),
        Some(&acquired.key)
    );

    // A client whose lease ends while it waits gets an error when its turn comes.
    let other = server.connect().await;
    let waiting = tokio::spawn(async move { lock(&other, "gone", waiter).await });
    wait_for_keys(&client, "gone", 2).await;
    revoke(&client, waiter).await;
    wait_for_keys(&client, "gone", 1).await;
    unlock(&client, acquired.key).await;
    let lost = join_in_time(waiting).await.unwrap_err();
    assert_eq!(
        code_and_text(&lost),
        (Code::Unknown, "mutex: session is expired".to_owned())
    );
    revoke(&client, holder).await;
}

/// Goal: only one candidate leads at a time, observers receive the leader and its value, and the
/// next candidate follows a leader that resigns.
#[tokio::test]
async fn one_candidate_leads_until_it_resigns() {
    let server = Server::start().await;
    let client = server.connect().await;
    let (one, two) = (lease(&client).await, lease(&client).await);
    let name = LeaderRequest {
        name: "post".into(),
    };
    let mut election = client.election.clone();
    let no_leader_error = election.leader(name.clone()).await.unwrap_err();
    assert_eq!(
        code_and_text(&no_leader_error),
        (Code::Unknown, "election: no leader".to_owned())
    );

    // A server may send its response headers only with the first leader.
    let mut watching = client.election.clone();
    let observed = name.clone();
    let observing = tokio::spawn(async move { watching.observe(observed).await });
    let first = join_in_time(campaign(&client, "post", one, "a"))
        .await
        .expect("the only candidate is elected");
    let leader = first.leader.clone().expect("a key");
    assert_eq!(leader.key, format!("post/{one:x}"));
    assert_eq!((leader.name.as_ref(), leader.lease), (&b"post"[..], one));
    assert_eq!(leader.rev, first.header.expect("a header").revision);
    let mut seen = join_in_time(observing)
        .await
        .expect("a stream")
        .into_inner();
    let mut next = async || {
        let message = tokio::time::timeout(TIMEOUT, seen.message()).await;
        let kv = message
            .expect("in time")
            .expect("no error")
            .expect("no end")
            .kv;
        String::from_utf8(kv.expect("a leader").value.to_vec()).expect("text")
    };
    assert_eq!(next().await, "a");

    let proclaim = |leader: &LeaderKey, value: &'static str| ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.into(),
    };
    election
        .proclaim(proclaim(&leader, "b"))
        .await
        .expect("the candidate is the leader");
    assert_eq!(next().await, "b");
    // A leader that campaigns again only changes its value.
    let again = join_in_time(campaign(&client, "post", one, "c"))
        .await
        .expect("the candidate is the leader");
    assert_eq!(again.leader.as_ref().expect("a key").rev, leader.rev);
    assert_eq!(next().await, "c");

    let waiting = campaign(&client, "post", two, "d");
    wait_for_keys(&client, "post", 2).await;
    let now = election
        .leader(name.clone())
        .await
        .expect("a leader")
        .into_inner();
    assert_eq!(now.kv.expect("a leader").key, leader.key);
    assert!(!waiting.is_finished(), "two lead");
    let resign = ResignRequest {
        leader: Some(leader.clone()),
    };
    election
        .resign(resign.clone())
        .await
        .expect("the candidate is the leader");
    let second = join_in_time(waiting)
        .await
        .expect("its turn")
        .leader
        .expect("a key");
    assert_eq!(next().await, "d");

    // A former leader may resign again, but may not proclaim a value.
    election.resign(resign).await.expect("nothing to do");
    let deposed = election.proclaim(proclaim(&leader, "e")).await.unwrap_err();
    assert_eq!(
        code_and_text(&deposed),
        (Code::Unknown, "election: not leader".to_owned())
    );
    let now = election.leader(name).await.expect("a leader").into_inner();
    assert_eq!(now.kv.expect("a leader").key, second.key);
    revoke(&client, one).await;
    revoke(&client, two).await;
}

/// Goal: errors have etcd's texts and the code `Unknown`, as all errors of these services.
#[tokio::test]
async fn lock_and_election_errors_are_etcds() {
    let server = Server::start().await;
    let client = server.connect().await;
    let unknown = |text: &str| (Code::Unknown, text.to_owned());
    let no_lease = "etcdserver: requested lease not found";
    let no_key = "etcdserver: key is not provided";
    let no_leader = "\"leader\" field must be provided";
    let refused = lock(&client, "no", 4711).await.unwrap_err();
    assert_eq!(code_and_text(&refused), unknown(no_lease));
    let refused = join_in_time(campaign(&client, "no", 4711, "a"))
        .await
        .unwrap_err();
    assert_eq!(code_and_text(&refused), unknown(no_lease));
    let refused = client.lock.clone().unlock(UnlockRequest::default()).await;
    assert_eq!(code_and_text(&refused.unwrap_err()), unknown(no_key));
    // Unlocking a missing key succeeds.
    unlock(&client, "no/such".into()).await;
    let mut election = client.election.clone();
    let refused = election.proclaim(ProclaimRequest::default()).await;
    assert_eq!(code_and_text(&refused.unwrap_err()), unknown(no_leader));
    let refused = election.resign(ResignRequest::default()).await;
    assert_eq!(code_and_text(&refused.unwrap_err()), unknown(no_leader));
    let keyless = LeaderKey {
        lease: 4711,
        ..Default::default()
    };
    let refused = election.resign(ResignRequest {
        leader: Some(keyless),
    });
    assert_eq!(code_and_text(&refused.await.unwrap_err()), unknown(no_key));
}
