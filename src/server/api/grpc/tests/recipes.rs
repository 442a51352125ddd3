//! Tests the requests that the Lock service creates.

use fated_core::kernel::Identity;
use fated_proto::{
    etcdserverpb::{request_op, response_op},
    v3electionpb::{CampaignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use tokio::task::JoinHandle;

use super::*;

/// Starts a Lock call, and replies to its transaction that other keys exist.
async fn start_waiter(fixture: &mut Fixture) -> JoinHandle<tonic::Status> {
    let mut client = LockClient::new(fixture.channel().await);
    let request = LockRequest {
        name: Bytes::from_static(b"m"),
        lease: 7,
    };
    let waiter = tokio::spawn(async move { client.lock(request).await.unwrap_err() });
    let (call, _, Request::Txn(txn)) = next_call(&mut fixture.events).await else {
        panic!("a lock begins with a transaction");
    };
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(request_op::Request::RequestRange(range)) = &op.request {
            assert!(range.count_only || range.range_end.is_empty(), "{range:?}");
        }
    }
    let count = response_op::Response::ResponseRange(rpc::RangeResponse {
        count: 2,
        ..Default::default()
    });
    let responses = [None, Some(count)].map(|response| rpc::ResponseOp { response });
    let response = rpc::TxnResponse {
        header: header(5),
        succeeded: true,
        responses: responses.to_vec(),
    };
    fixture.handle.reply(call, Ok(Response::Txn(response)));
    waiter
}

/// Goal: the key of a waiter whose token has expired is deleted before the call fails, and a
/// failure of that deletion is reported.
#[tokio::test]
async fn a_waiter_with_an_expired_token_leaves_no_key() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let (sender, mut failures) = mpsc::unbounded_channel();
    let report = move |_: &str, error: &str| sender.send(error.to_owned()).unwrap();
    let internal = fixture.handle.internal();
    internal.set_failure_callback(Box::new(report));
    let waiter = start_waiter(&mut fixture).await;
    let (call, _, _) = next_call(&mut fixture.events).await;
    fixture.handle.reply(call, Err(ApiError::InvalidAuthToken));
    let (call, credentials, request) = next_call(&mut fixture.events).await;
    let delete = super::super::recipe::delete_txn(&Bytes::from_static(b"m/7"), 5);
    assert_eq!(request, Request::Txn(delete));
    assert_eq!(credentials.identity, Identity::Member);
    fixture.handle.reply(call, Err(ApiError::TooManyRequests));
    let status = waiter.await.unwrap();
    assert_eq!(status.message(), ApiError::InvalidAuthToken.text());
    let reported = failures.try_recv();
    assert_eq!(reported.unwrap(), ApiError::TooManyRequests.text());
}

/// Returns a response with one key for each creation revision.
fn keys_created_at(revisions: &[i64]) -> rpc::RangeResponse {
    let key = |created: &i64| KeyValue {
        create_revision: *created,
        ..Default::default()
    };
    rpc::RangeResponse {
        kvs: revisions.iter().map(key).collect(),
        ..Default::default()
    }
}

/// Goal: a waiter does not acquire the lock with a key that a later call has created.
#[tokio::test]
async fn a_waiter_whose_key_was_created_again_fails() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let waiter = start_waiter(&mut fixture).await;
    for keys in [keys_created_at(&[]), keys_created_at(&[9])] {
        let (call, _, _) = next_call(&mut fixture.events).await;
        fixture.handle.reply(call, Ok(Response::Range(keys)));
    }
    assert_eq!(waiter.await.unwrap().message(), "mutex: session is expired");
}

/// Goal: a failed campaign of the current leader does not delete its key.
#[tokio::test]
async fn a_failed_campaign_of_the_leader_keeps_its_key() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let mut client = ElectionClient::new(fixture.channel().await);
    let request = CampaignRequest {
        lease: 7,
        ..Default::default()
    };
    let campaign = tokio::spawn(async move { client.campaign(request).await.unwrap_err() });
    let own = Some(response_op::Response::ResponseRange(keys_created_at(&[5])));
    let existing = rpc::TxnResponse {
        header: header(8),
        succeeded: false,
        responses: vec![rpc::ResponseOp { response: own }],
    };
    for result in [
        Ok(Response::Txn(existing)),
        Ok(Response::Range(keys_created_at(&[5]))),
        Err(ApiError::NoLeader),
    ] {
        let (call, _, _) = next_call(&mut fixture.events).await;
        fixture.handle.reply(call, result);
    }
    assert_eq!(campaign.await.unwrap().code(), Code::Unavailable);
    assert!(!matches!(fixture.events.try_recv(), Ok(Event::Call { .. })));
}

/// Goal: a waiter does not keep the record of its predecessor in memory.
#[tokio::test]
async fn a_waiter_keeps_only_the_key_of_its_predecessor() {
    let mut fixture = fixture(ApiLimits::default()).await;
    let _waiter = start_waiter(&mut fixture).await;
    let record = Bytes::from(b"m/6 and a large value".to_vec());
    let mut keys = keys_created_at(&[4]);
    (keys.kvs[0].key, keys.kvs[0].value) = (record.slice(..3), record.slice(3..));
    let (call, _, _) = next_call(&mut fixture.events).await;
    fixture.handle.reply(call, Ok(Response::Range(keys)));
    let opened = fixture.events.recv().await;
    assert!(matches!(opened, Some(Event::StreamOpened { .. })));
    assert!(record.is_unique());
}
