//! Credentials that become invalid while their connection is open.

use std::{
    io::{ErrorKind, Read},
    time::Duration,
};

use fated::pb::etcdserverpb::{
    AuthUserDeleteRequest, LeaseGrantRequest, MemberListRequest, WatchCreateRequest, WatchRequest,
    auth_client::AuthClient, cluster_client::ClusterClient, lease_client::LeaseClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{
    TlsMember,
    certificates::CertificateOptions,
    users::{enable_users, log_in, with_token},
    visitor::TlsClient,
};
use crate::support::{Client, wait_for};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn an_expired_certificate_closes_its_connection() {
    let member = TlsMember::start(&["--trusted-ca-file={home}/ca.crt"], |_, _| {});
    let valid = member.tls_client("valid", &CertificateOptions::default());
    let valid = valid.client();
    let mut watch = valid.watch_prefix("a", 0).unwrap();
    let options = CertificateOptions {
        common_name: "brief",
        lifetime: Some(Duration::from_secs(4)),
        ..CertificateOptions::default()
    };
    let read = wait_for(WAIT_TIMEOUT, || {
        let mut connection = member.tls_client("brief", &options).connect().ok()?;
        let read = connection.read(&mut [0; 8]).map_err(|error| error.kind());
        // With TLS 1.3, only an alert shows that the certificate has expired before its check.
        (read != Err(ErrorKind::InvalidData)).then_some(read)
    });
    let read = read.expect("the certificate is valid at first");
    let is_closed = matches!(read, Ok(0) | Err(ErrorKind::UnexpectedEof));
    assert!(is_closed, "{read:?}");
    let message = "closed a connection whose certificate has expired";
    let line = member.server.wait_log(message, WAIT_TIMEOUT);
    assert!(line.contains("\"common-name\":\"brief\""), "{line}");
    valid.put("a", "1").unwrap();
    let next = watch.next(WAIT_TIMEOUT).unwrap();
    next.expect("other connections stay open");
}

/// Starts a member with users and with signed tokens that are valid for this time.
fn start_with_signed_tokens(ttl: &str) -> (TlsMember, Client) {
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={{home}}/server.key,ttl={ttl}");
    let member = TlsMember::start(&[&flag, "--bcrypt-cost=4"], |_, _| {});
    let client = TlsClient::new(member.port(), &member.authority.pem()).client();
    enable_users(&client).unwrap();
    (member, client)
}

/// Goal: as in etcd, an expired token creates no further watch, and its stream stays open.
#[test]
fn an_expired_token_creates_no_watch_on_an_open_stream() {
    let (_member, client) = start_with_signed_tokens("5s");
    let client = &client;
    // On a busy machine, a token can expire before its first watch.
    let try_create = wait_for(WAIT_TIMEOUT, || {
        let (requests, receiver) = mpsc::unbounded_channel();
        let token = log_in(client, "ann").unwrap();
        let request = with_token(UnboundedReceiverStream::new(receiver), &token);
        let mut watches = WatchClient::new(client.channel());
        let mut responses = client.run(watches.watch(request)).ok()?;
        let mut try_create = move || {
            let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "app/a".into(),
                ..Default::default()
            }));
            requests.send(WatchRequest { request_union }).ok()?;
            let response = async { responses.message().await.map(tonic::Response::new) };
            client.run(response).ok().flatten()
        };
        (!try_create()?.canceled).then_some(try_create)
    });
    let mut try_create = try_create.expect("a new token creates a watch");
    let mut create = || try_create().expect("the stream is open");
    let rejected = wait_for(WAIT_TIMEOUT, || Some(create()).filter(|it| it.canceled));
    let reason = rejected.expect("the token expires").cancel_reason;
    assert!(reason.ends_with("invalid auth token"), "{reason}");
    assert!(create().canceled);
}

/// Goal: this includes the calls that need a user but no permission.
#[test]
fn the_signed_token_of_a_deleted_user_is_rejected() {
    let (_member, client) = start_with_signed_tokens("1h");
    let [root, ann] = ["root", "ann"].map(|name| log_in(&client, name).unwrap());
    let errors = || {
        let grant = with_token(LeaseGrantRequest { ttl: 60, id: 0 }, &ann);
        let granted = client.run(LeaseClient::new(client.channel()).lease_grant(grant));
        let list = with_token(MemberListRequest::default(), &ann);
        let listed = client.run(ClusterClient::new(client.channel()).member_list(list));
        [granted.err(), listed.err()].map(|error| error.map(|it| it.message().to_owned()))
    };
    assert_eq!(errors(), [None, None]);
    let delete = with_token(AuthUserDeleteRequest { name: "ann".into() }, &root);
    let mut auth = AuthClient::new(client.channel());
    client.run(auth.user_delete(delete)).unwrap();
    let stale = Some("etcdserver: revision of auth store is old".to_owned());
    assert_eq!(errors(), [stale.clone(), stale]);
}
