//! Security advisories of etcd, each with a test that fated is not affected. `SECURITY.md` lists
//! them, including those that other tests cover.

use std::{fs, path::Path};

use fated::pb::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseTimeToLiveRequest, MemberListRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    cluster_client::ClusterClient, lease_client::LeaseClient, request_op::Request as Operation,
};
use tonic::Code;

use super::tls::users::{code, enable_users, log_in, with_token};
use crate::support::{Client, Server, TIMEOUT};

/// Starts a member with authentication enabled. Returns the token of a user with access to `app/`.
fn start(flags: &[&str]) -> (Server, Client, String) {
    let server = Server::single(flags);
    let client = server.client();
    // A lease with a key that no normal user may read.
    client.grant(600, 7).unwrap();
    client
        .put_request(PutRequest {
            key: "other".into(),
            value: "hidden".into(),
            lease: 7,
            ..Default::default()
        })
        .unwrap();
    enable_users(&client).unwrap();
    let token = log_in(&client, "ann").unwrap();
    (server, client, token)
}

fn txn(operation: Operation) -> TxnRequest {
    TxnRequest {
        success: vec![RequestOp {
            request: Some(operation),
        }],
        ..Default::default()
    }
}

/// CVE-2026-33343: operations of a nested transaction need the same permissions as those of the
/// outer one, also in the branch that does not run. The same applies to `prev_kv` and to the keys
/// of a lease that a put attaches to.
#[test]
fn a_nested_transaction_opens_no_door() {
    let (_server, client, token) = start(&[]);
    let range = Operation::RequestRange(RangeRequest {
        key: "other".into(),
        ..Default::default()
    });
    let put = |key: &'static str, lease, prev_kv| {
        Operation::RequestPut(PutRequest {
            key: key.into(),
            lease,
            prev_kv,
            ..Default::default()
        })
    };
    let delete = Operation::RequestDeleteRange(DeleteRangeRequest {
        key: "app/".into(),
        range_end: "b".into(),
        ..Default::default()
    });
    let ask = |request: TxnRequest| code(client.run(client.kv().txn(with_token(request, &token))));
    assert_eq!(ask(txn(put("app/a", 0, true))), Code::Ok);
    let denied = [
        range,
        put("other", 0, false),
        put("app/a", 7, false),
        delete,
    ];
    for operation in denied {
        let inner = txn(operation.clone());
        let mut not_taken = txn(Operation::RequestTxn(inner.clone()));
        std::mem::swap(&mut not_taken.success, &mut not_taken.failure);
        let twice = txn(Operation::RequestTxn(txn(Operation::RequestTxn(
            inner.clone(),
        ))));
        for request in [inner, not_taken, twice] {
            assert_eq!(ask(request), Code::PermissionDenied, "{operation:?}");
        }
    }
}

/// CVE-2026-33413: without a token, members, alarms and leases can neither be read nor created.
#[test]
fn without_a_token_there_is_nothing_to_see() {
    let (_server, client, token) = start(&[]);
    let lease = || LeaseClient::new(client.channel());
    let alarms = || AlarmRequest::default();
    let refused = [
        code(client.members()),
        code(client.run(client.maintenance().alarm(alarms()))),
        code(client.run(lease().lease_grant(LeaseGrantRequest { ttl: 9, id: 0 }))),
        code(client.run(lease().lease_leases(LeaseLeasesRequest {}))),
        code(client.revoke(7)),
        code(client.compact(1)),
        code(client.defragment()),
        code(client.hash_kv(0)),
    ];
    for (number, code) in refused.into_iter().enumerate() {
        assert_ne!(code, Code::Ok, "call {number}");
    }
    // Every user may list the members. The other calls need root or permissions for the keys.
    let list = with_token(MemberListRequest::default(), &token);
    let members = client.run(ClusterClient::new(client.channel()).member_list(list));
    assert_eq!(code(members), Code::Ok);
    let raise = AlarmRequest {
        action: 1,
        member_id: 0,
        alarm: 1,
    };
    let alarms = with_token(raise, &token);
    assert_eq!(
        code(client.run(client.maintenance().alarm(alarms))),
        Code::PermissionDenied
    );
    let ttl_request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let ttl_request = with_token(ttl_request, &token);
    assert_eq!(
        code(client.run(lease().lease_time_to_live(ttl_request))),
        Code::PermissionDenied
    );
}

fn contains(path: &Path, secret: &str) -> bool {
    if path.is_dir() {
        let mut entries = fs::read_dir(path).unwrap();
        return entries.any(|entry| contains(&entry.unwrap().path(), secret));
    }
    let bytes = fs::read(path).unwrap();
    let mut places = bytes.windows(secret.len());
    places.any(|index| index == secret.as_bytes())
}

/// CVE-2021-28235, and tokens in logs: passwords and tokens are neither in the data directory nor
/// in the log, at any log level.
#[test]
fn passwords_and_tokens_are_written_nowhere() {
    let (mut server, client, token) = start(&["--log-level=debug"]);
    client
        .run(client.kv().put(with_token(
            PutRequest {
                key: "app/a".into(),
                value: "to be found".into(),
                ..Default::default()
            },
            &token,
        )))
        .unwrap();
    assert!(server.terminate(TIMEOUT).success());
    let stored = |secret| contains(&server.plan().data_dir, secret);
    assert!(stored("to be found"), "the search finds stored data");
    for secret in ["secret of ann", &token] {
        assert!(!stored(secret), "{secret:?} is stored");
        assert_eq!(server.log().find(0, secret), None);
    }
}
