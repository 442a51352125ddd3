//! Episodes for the services that the API layer implements itself: locks, elections, logins and the
//! v2 API.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use fated_core::kernel::ApiError;
use fated_proto::{etcdserverpb as rpc, v3electionpb as election, v3lockpb as lock};
use futures_util::future::{FutureExt, join, join_all};
use http::StatusCode;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{
    connection::{
        Allowance::{LargeResponse, Short},
        CallError, CallResult, Connection, SLOW_PATH, framed,
    },
    episodes::{self, Episode, KEEP_ALIVE, RANGE},
    process::{EXPIRING_USER, SIGNED_TOKEN_TTL},
};
use crate::{
    observe::guarantees::{CREDENTIALS_EXPIRE, LOCKS_KEEP_THEIR_ORDER, NODES_EXPIRE},
    world::work::requests,
};

const OBSERVE: &str = "v3electionpb.Election/Observe";
/// Errors of a candidate whose key is gone.
const LOST_KEY: [&str; 2] = ["election: not leader", "mutex: session is expired"];
const SECOND: Duration = Duration::from_secs(1);
/// First id of the leases of candidates. No other client chooses such ids.
const FIRST_LEASE: i64 = 0x7a << 48;
/// TTL of these leases in seconds. It exceeds the minimum of every plan.
const LEASE_SECONDS: i64 = 12;

/// Lets candidates at two members wait for one lock or election.
pub(super) async fn locks(episode: &Episode, waiters: u64, is_election: bool) -> CallResult {
    let connections = [episode.connect(0)?, episode.connect(1)?];
    let name = format!("api/lock/{}", episode.number);
    let run = |number: u64| {
        let candidate = Candidate {
            connection: &connections[usize::from(number % 3 == 2)],
            name: &name,
            lease: FIRST_LEASE + (episode.number as i64) * 256 + number.cast_signed(),
            is_election,
        };
        async move {
            candidate.grant().await?;
            let before = candidate.connection.status();
            let result = candidate.compete(number % 4).await;
            let is_calm = candidate.connection.status().is_calm_since(before);
            // Only the end of a lease, a limit or a compaction explains an error without a fault.
            let reasons = "lease,session,not leader,no leader,large,compacted".split(',');
            let has_reason = |text: &str| reasons.clone().any(|it| text.contains(it));
            match result {
                Err(CallError::Status(_, text)) if is_calm && !has_reason(&text) => {
                    candidate.fail(&format!("fails: {text}"));
                }
                Err(CallError::Status(_, text)) if LOST_KEY.contains(&&*text) => {
                    candidate.revoke().await?;
                    candidate.fail(&format!("has its lease, but fails: {text}"));
                }
                Ok(false) => drop(candidate.revoke().await?),
                _ => {}
            }
            CallResult::Ok(())
        }
    };
    tokio::select! {
        biased;
        Err(()) = observe(&connections[1], &name), if is_election => {}
        _ = join_all((0..waiters).map(run)) => {}
    }
    Ok(())
}

/// Follows an election from before its first candidate. Fails if a leader is older than the last.
async fn observe(connection: &Connection, name: &str) -> Result<(), ()> {
    let request = framed(&election::LeaderRequest {
        name: name.to_owned().into(),
    });
    let Ok(mut call) = connection.send(OBSERVE, &[], request) else {
        return Ok(());
    };
    let mut last = 0;
    while let Ok(Some(election::LeaderResponse { kv, header })) = call.next().await {
        let kv = kv.unwrap_or_default();
        if !kv.key.starts_with(name.as_bytes())
            || header.is_none_or(|it| it.revision < kv.mod_revision)
            || std::mem::replace(&mut last, kv.create_revision) > last
        {
            connection.fail(
                LOCKS_KEEP_THEIR_ORDER,
                format!("an observer of {name} gets {kv:?}"),
            );
            return Err(());
        }
    }
    Ok(())
}

struct Candidate<'a> {
    connection: &'a Connection,
    name: &'a str,
    lease: i64,
    is_election: bool,
}

impl Candidate<'_> {
    async fn grant(&self) -> CallResult<rpc::LeaseGrantResponse> {
        let (id, ttl) = (self.lease, LEASE_SECONDS);
        let request = rpc::LeaseGrantRequest { id, ttl };
        (self
            .connection
            .unary("etcdserverpb.Lease/LeaseGrant", &[], &request))
        .await
    }

    /// Revokes the lease, and returns the revision after that.
    async fn revoke(&self) -> CallResult<i64> {
        let (method, id) = ("etcdserverpb.Lease/LeaseRevoke", self.lease);
        let request = rpc::LeaseRevokeRequest { id };
        let response: rpc::LeaseRevokeResponse =
            self.connection.unary(method, &[], &request).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Returns the number of older keys at a revision, if the candidate has a key.
    async fn position(&self, revision: i64) -> CallResult<Option<usize>> {
        let prefix = format!("{}/", self.name);
        let request = rpc::RangeRequest {
            revision,
            ..requests::range(&*prefix, requests::prefix_range_end(&prefix))
        };
        let (connection, what) = (self.connection, "a list of candidates");
        let call = || connection.unary(RANGE, &[], &request);
        let mut list: rpc::RangeResponse = connection.served(LargeResponse, what, call).await?;
        list.kvs.sort_by_key(|kv| kv.create_revision);
        Ok(list.kvs.iter().position(|kv| kv.lease == self.lease))
    }

    /// Waits for the lock or the leadership. Returns the method and the request that give it up.
    async fn acquire(&self) -> CallResult<(&'static str, Bytes)> {
        let (name, lease) = (Bytes::from(self.name.to_owned()), self.lease);
        if self.is_election {
            let (method, value) = ("v3electionpb.Election/Campaign", Bytes::new());
            let request = election::CampaignRequest { name, lease, value };
            let election::CampaignResponse { leader, .. } =
                self.connection.unary(method, &[], &request).await?;
            self.check_key(&leader.clone().unwrap_or_default().key);
            let request = election::ResignRequest { leader };
            return Ok(("v3electionpb.Election/Resign", framed(&request)));
        }
        let request = lock::LockRequest { name, lease };
        let lock::LockResponse { key, .. } =
            (self.connection.unary("v3lockpb.Lock/Lock", &[], &request)).await?;
        self.check_key(&key);
        Ok(("v3lockpb.Lock/Unlock", framed(&lock::UnlockRequest { key })))
    }

    fn check_key(&self, key: &[u8]) {
        if key != format!("{}/{:x}", self.name, self.lease).as_bytes() {
            self.fail(&format!("has the key {}", key.escape_ascii()));
        }
    }

    /// Proclaims a value as the leader, and with a wrong revision. Observers must see the first.
    async fn proclaim(&self, leader: Option<election::LeaderKey>) -> CallResult {
        let connection = self.connection;
        let send = async |leader, value: &'static str| {
            let (method, value) = ("v3electionpb.Election/Proclaim", value.into());
            let request = election::ProclaimRequest { leader, value };
            connection
                .unary::<election::ProclaimResponse>(method, &[], &request)
                .await
        };
        let stale = (leader.clone()).map(|it| election::LeaderKey {
            rev: it.rev - 1,
            ..it
        });
        send(leader, "leads").await?;
        if send(stale, "stale").await.is_ok() {
            self.fail("has proclaimed with another revision");
        }
        let request = framed(&election::LeaderRequest {
            name: self.name.to_owned().into(),
        });
        for method in ["v3electionpb.Election/Leader", OBSERVE] {
            let mut call = connection.send(method, &[], request.clone())?;
            // The stream is silent if the lease has ended and no other candidate is left.
            let Ok(seen) = timeout(SECOND, call.next::<election::LeaderResponse>()).await else {
                continue;
            };
            let seen = seen?.ok_or(CallError::Broken)?;
            let kv = seen.kv.unwrap_or_default();
            let is_right = kv.lease == self.lease && kv.value == "leads" && seen.header.is_some();
            if !is_right && self.position(0).await?.is_some() {
                self.fail(&format!("leads, but {method} returns {kv:?}"));
            }
            connection.count("api: leader of an election observed");
        }
        Ok(())
    }

    fn fail(&self, what: &str) {
        let message = format!("the candidate {:x} for {} {what}", self.lease, self.name);
        self.connection.fail(LOCKS_KEEP_THEIR_ORDER, message);
    }

    /// Acquires and releases. While it waits, fate 2 cancels the call and fate 3 revokes the lease.
    /// Returns true if the lease was revoked.
    async fn compete(&self, fate: u64) -> CallResult<bool> {
        let (connection, mut acquire) = (self.connection, Box::pin(self.acquire()));
        let (method, request) = loop {
            if let Ok(acquired) = timeout(SECOND / 5, &mut acquire).await {
                break acquired?;
            }
            match self.position(0).await? {
                Some(0) => {
                    break connection
                        .within(Short, "the oldest waiter", acquire)
                        .await?;
                }
                Some(_) if fate == 2 => {
                    // The call has begun to wait once the core has answered all its requests.
                    let before = connection.status();
                    connection.await_idle(SECOND / 10).await;
                    // The call may have failed meanwhile, and then the deletion of its key too.
                    acquire.now_or_never().transpose()?;
                    connection.await_idle(SECOND / 2).await;
                    let is_waiting = self.position(0).await?.is_some_and(|older| older > 0);
                    let after = connection.status();
                    if is_waiting && after.failures == before.failures && !after.is_stopping {
                        self.fail("has cancelled its call, and its key remains");
                    }
                    connection.count("api: waiter cancelled");
                    return Ok(false);
                }
                Some(_) if fate == 3 => {
                    let revision = self.revoke().await?;
                    let was_waiting = self.position(revision - 1).await? > Some(0);
                    if acquire.await.is_ok() && was_waiting {
                        self.fail("has won although it lost its lease while it waited");
                    }
                    connection.count("api: waiter lost its lease");
                    return Ok(true);
                }
                Some(_) | None => {}
            }
        };
        if self.position(0).await? > Some(0) {
            self.fail("has won before an older one");
        }
        connection.count("api: lock or leadership acquired");
        if self.is_election {
            let resignation = election::ResignRequest::decode(request.slice(5..));
            self.proclaim(resignation.expect("it was encoded").leader)
                .await?;
        }
        sleep(SECOND / 3).await;
        // Both responses consist of a header.
        let released = connection.send(method, &[], request)?;
        released.only::<lock::UnlockResponse>().await?;
        Ok(false)
    }
}

/// Repeats calls and renewals with one signed token until after its expiry. The process checks the
/// identity that reaches the core.
pub(super) async fn signed_token(connection: &Connection) -> CallResult {
    let until = (connection.status().wall + SIGNED_TOKEN_TTL).as_secs_f64() as u64;
    let Some(signer) = &connection.port.handle.limits().signer else {
        return Ok(());
    };
    let token = signer.sign(&format!("{EXPIRING_USER}{until}"), 1);
    let token = token.expect("the key can sign");
    let paths = [&[("token", &*token)][..], &[("token", &*token), SLOW_PATH]];
    let renewals = paths.map(|headers| async move {
        let mut call = connection.begin(KEEP_ALIVE, headers)?;
        for _ in 0..12 {
            let requests = [0, 1, 2].map(|it| rpc::LeaseKeepAliveRequest { id: i64::MAX - it });
            (requests.iter()).for_each(|it| call.send(framed(it), false));
            for rpc::LeaseKeepAliveRequest { id } in requests {
                let next = (connection.within(LargeResponse, "a renewal", call.next())).await?;
                if next.is_none_or(|it: rpc::LeaseKeepAliveResponse| it.id != id) {
                    return Err(connection.malformed(format!("{next:?} instead of renewal {id}")));
                }
            }
            sleep(SIGNED_TOKEN_TTL / 8).await;
        }
        CallResult::Ok(())
    });
    let reads = async {
        for _ in 0..12 {
            // With authentication enabled, the core rejects this unknown user.
            let _ = episodes::get(connection, paths[0]).await;
            sleep(SIGNED_TOKEN_TTL / 8).await;
        }
    };
    let before = connection.status();
    join(join_all(renewals), reads).await;
    match connection.status().signed_calls > before.signed_calls {
        true => Ok(()),
        false => Err(CallError::Broken),
    }
}

/// Logs in at two members, changes the password, and tries both passwords at both members.
pub(super) async fn logins(episode: &Episode) -> CallResult {
    let connections = [episode.connect(0)?, episode.connect(1)?];
    let name = format!("login{}", episode.number);
    let log_in = async |connection: &Connection, password: &str| {
        let (name, password) = (name.clone(), password.to_owned());
        let request = rpc::AuthenticateRequest { name, password };
        let call = || connection.unary("etcdserverpb.Auth/Authenticate", &[], &request);
        let response = connection.served(Short, "a login", call).await;
        response.map(|it: rpc::AuthenticateResponse| it.token)
    };
    // Checks a token, unless users or roles have changed since `before`.
    let status = async || {
        let (method, request) = ("etcdserverpb.Auth/AuthStatus", rpc::AuthStatusRequest {});
        let status: rpc::AuthStatusResponse = connections[0].unary(method, &[], &request).await?;
        CallResult::Ok(status.auth_revision)
    };
    let check_token = async |token: &str, before: u64, is_valid: bool| {
        let request = rpc::AuthUserGetRequest { name: name.clone() };
        let (method, headers) = ("etcdserverpb.Auth/UserGet", [("token", token)]);
        let result = connections[1].unary::<()>(method, &headers, &request).await;
        let is_refused =
            |it: &CallError| it.is(ApiError::PermissionDenied) || it.is(ApiError::UserEmpty);
        let is_wrong = result.as_ref().map_or_else(is_refused, |()| !is_valid);
        if is_wrong && status().await? == before {
            connections[1].fail(
                CREDENTIALS_EXPIRE,
                format!("a token of {name} gives {result:?}"),
            );
        }
        CallResult::Ok(())
    };
    let request = rpc::AuthUserAddRequest {
        name: name.clone(),
        password: "old".to_owned(),
        ..Default::default()
    };
    let method = "etcdserverpb.Auth/UserAdd";
    (connections[0].unary::<rpc::AuthUserAddResponse>(method, &[], &request)).await?;
    let (before, mut token) = (status().await?, String::new());
    for connection in connections.iter().chain(&connections) {
        token = log_in(connection, "old").await?;
        check_token(&token, before, true).await?;
    }
    let request = rpc::AuthUserChangePasswordRequest {
        name: name.clone(),
        password: "new".to_owned(),
        ..Default::default()
    };
    let method = "etcdserverpb.Auth/UserChangePassword";
    (connections[0].unary::<rpc::AuthUserChangePasswordResponse>(method, &[], &request)).await?;
    let before = status().await?;
    for connection in &connections {
        let (old, new) = join(log_in(connection, "old"), log_in(connection, "new")).await;
        if old.is_ok() || new.as_ref().is_err_and(|it| it.is(ApiError::AuthFailed)) {
            let message = format!("the old password of {name} gives {old:?}, the new one {new:?}");
            connection.fail(CREDENTIALS_EXPIRE, message);
        }
        check_token(&new?, before, true).await?;
        check_token(&token, before, false).await?;
        connection.count("api: login after a change of the password");
    }
    Ok(())
}

/// Writes without a pause through a second member, so that the members claim the head of the tree.
async fn race_for_head(episode: &Episode) -> CallResult {
    let connection = episode.connect(1)?;
    for _ in 0..12 {
        connection.http("PUT", "v2/keys/rival", "value=1").await?;
    }
    Ok(())
}

/// Writes v2 nodes of which no transaction can expire all, and checks that they end with an event.
pub(super) async fn nodes(episode: &Episode, count: u64) -> CallResult {
    let connection = &episode.connect(0)?;
    let directory = format!("v2/keys/api{}", episode.number);
    let value = "x".repeat(connection.port.handle.limits().request_bytes_max / 3);
    let form = format!("ttl=1&value={value}");
    let paths = Vec::from_iter((0..count).map(|number| format!("{directory}/{number}")));
    let reversals = connection.status().wall_reversals;
    let writes = join_all(paths.iter().map(|path| connection.http("PUT", path, &form)));
    let (writes, _) = tokio::join!(biased; writes, race_for_head(episode));
    for write in writes {
        let (status, body) = write?;
        let text = body.escape_ascii().to_string();
        // The v2 API has its own timer for the core, and a rolling change may lower the size limit.
        if text.contains("timed out") || (text.contains("too large") && value.len() < 1 << 10) {
            return Ok(());
        } else if !status.is_success() {
            return Err(CallError::Status(Code::Unknown, text));
        }
    }
    // Five seconds after the leader, every member removes the nodes.
    let due = connection.status().wall + 6 * SECOND;
    let wait = format!("{directory}?wait=true&recursive=true");
    let mut event = pin!(connection.http("GET", &wait, ""));
    let early = timeout(6 * SECOND, &mut event).await;
    if matches!(early, Ok(Ok((StatusCode::OK, _)))) {
        connection.count("api: event of a v2 node received");
    }
    while connection.status().wall < due {
        sleep(SECOND / 10).await;
    }
    let before = connection.status();
    connection.await_idle(2 * SECOND).await;
    for path in &paths {
        let (status, _) = connection
            .http("GET", &format!("{path}?quorum=true"), "")
            .await?;
        let after = connection.status();
        if after.failures != before.failures || after.wall_reversals != reversals {
            return Ok(());
        }
        if status.is_success() {
            connection.fail(NODES_EXPIRE, format!("{path} still exists"));
        }
    }
    connection.count("api: large v2 nodes expired");
    Ok(())
}
