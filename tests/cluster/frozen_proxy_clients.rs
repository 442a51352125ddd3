//! Clients of the gRPC proxy that stop reading.

use fated::pb::{
    authpb::Permission,
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRoleGrantPermissionRequest, SnapshotRequest, auth_client::AuthClient,
    },
};
use tonic::{Request, client::Grpc};
use tonic_prost::ProstCodec;

use super::proxied::ProxyProcess;
use crate::support::{Client, Cluster};

/// Goal: frozen downloads do not use up the window of the connection that the proxy's clients
/// share. Method: each download is larger than the windows of its streams on both connections.
#[test]
fn frozen_downloads_block_no_other_client_of_a_proxy() {
    let cluster = Cluster::builder(1).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let other = proxy.client();
    for at in 0..5 {
        other.put(format!("k{at}"), vec![7; 1_000_000]).unwrap();
    }
    let lease = other.grant(600, 0).unwrap().id;
    let clients = [(); 4].map(|()| proxy.client());
    let mut frozen = Vec::new();
    for client in &clients {
        let mut maintenance = client.maintenance();
        let download = client.run(maintenance.snapshot(SnapshotRequest {}));
        let mut download = download.unwrap();
        assert!(client.block_on(download.message()).unwrap().is_some());
        frozen.push(download);
    }
    for _ in 0..3 {
        assert_eq!(other.prefix("k", false).unwrap().kvs.len(), 5);
        assert_eq!(other.keep_alive(lease).unwrap().ttl, 600);
    }
}

/// Goal: the same holds for the unread responses of other calls that the proxy does not decode.
#[test]
fn unread_roles_block_no_other_client_of_a_proxy() {
    let cluster = Cluster::builder(1).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let (other, frozen) = (
        proxy.client(),
        Client::with_small_windows(&proxy.endpoint()),
    );
    let mut auth = AuthClient::new(other.channel());
    let get = AuthRoleGetRequest { role: "r".into() };
    let missing = other.run(auth.role_get(get.clone())).unwrap_err();
    assert_eq!(missing.message(), "etcdserver: role name not found");
    other
        .run(auth.role_add(AuthRoleAddRequest { name: "r".into() }))
        .unwrap();
    let perm = Some(Permission {
        key: vec![7; 1_000_000].into(),
        ..Permission::default()
    });
    let grant = AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm,
    };
    other.run(auth.role_grant_permission(grant)).unwrap();
    let mut grpc = Grpc::new(frozen.channel());
    let _unread = [(); 8].map(|()| {
        frozen.block_on(grpc.ready()).unwrap();
        let path = "/etcdserverpb.Auth/RoleGet".parse().unwrap();
        let codec = ProstCodec::<_, AuthRoleGetResponse>::default();
        let call = grpc.server_streaming(Request::new(get.clone()), path, codec);
        frozen.run(call).unwrap()
    });
    assert_eq!(other.run(auth.role_get(get)).unwrap().perm.len(), 1);
}
