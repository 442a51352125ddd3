//! Clients of the gRPC proxy that stop reading.

use fated::pb::etcdserverpb::SnapshotRequest;

use super::proxied::ProxyProcess;
use crate::support::Cluster;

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
