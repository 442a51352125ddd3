//! Tests the services and the options of clients.

use etcd_client::{GetOptions, LockOptions, ProclaimOptions, ResignOptions, Txn, TxnOp};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::*;

#[fated_sim::test(seeds = 1)]
async fn plain_calls_have_the_results_of_the_server(cluster: Cluster) -> TestOutput {
    let mut client = cluster.client().await;
    assert_eq!(client.member_list().await?.members().len(), 3);
    assert_eq!(
        client.status().await?.leader(),
        cluster.leader().await as u64 + 1
    );
    let lease = client.lease_grant(9, None).await?.id();
    assert_eq!(client.leases().await?.leases()[0].id(), lease);
    assert_eq!(
        client.lease_time_to_live(lease, None).await?.granted_ttl(),
        9
    );
    client.lease_revoke(lease).await?;
    assert_eq!(
        status(client.lease_revoke(lease).await).code(),
        Code::NotFound
    );
    // The value is larger than a log segment.
    client.put("k", vec![b'v'; 100_000], None).await?;
    assert_eq!(client.delete("k", None).await?.deleted(), 1);
    Ok(())
}

#[fated_sim::test(seeds = 1)]
async fn invalid_and_unsupported_calls_fail(cluster: Cluster) {
    let mut client = cluster.client().await;
    assert_eq!(
        status(client.put("", "v", None).await).message(),
        "etcdserver: key is not provided"
    );
    let twice = Txn::new().and_then(vec![TxnOp::put("k", "v", None); 2]);
    assert!(
        status(client.txn(twice).await)
            .message()
            .contains("duplicate key")
    );
    let error = status(client.auth_enable().await);
    assert_eq!(error.code(), Code::Unimplemented);
    assert!(error.message().contains("Auth/AuthEnable"));
}

#[fated_sim::test(seeds = 1)]
async fn clients_can_have_a_timeout_and_require_a_leader(cluster: Cluster) -> TestOutput {
    let options = ClientOptions {
        name: None,
        member: Some(0),
        timeout: Some(SECOND),
        require_leader: true,
    };
    let mut client = cluster.client_with(options).await;
    let lease = client.lease_grant(60, None).await?.id();
    let (_keeper, mut responses) = client.lease_keep_alive(lease).await?;
    cluster.isolate(0);
    assert_eq!(
        status(responses.message().await).message(),
        "etcdserver: no leader"
    );
    cluster.pause(0);
    assert_eq!(status(client.get("k", None).await).code(), Code::Cancelled);
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn a_lock_has_one_holder(cluster: Cluster) -> TestOutput {
    let mut client = cluster.client().await;
    let held = client.lock("l", None).await?;
    let lease = client.lease_grant(5, None).await?.id();
    let options = Some(LockOptions::new().with_lease(lease));
    assert!(
        timeout(SECOND, client.lock("l", options.clone()))
            .await
            .is_err()
    );
    sleep(SECOND).await;
    let keys = client
        .get("l/", Some(GetOptions::new().with_prefix()))
        .await?;
    assert_eq!(keys.count(), 1, "a cancelled call deletes its key");
    let [expired, next] = [options, None].map(|options| {
        let mut client = client.clone();
        tokio::spawn(async move { client.lock("l", options).await })
    });
    sleep(6 * SECOND).await;
    assert!(!next.is_finished());
    client.unlock(held.key()).await?;
    client.unlock(next.await.unwrap()?.key()).await?;
    assert_eq!(
        status(expired.await.unwrap()).message(),
        "mutex: session is expired"
    );
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn an_observer_receives_each_leader(cluster: Cluster) -> TestOutput {
    let (mut client, mut rival) = (cluster.client().await, cluster.client().await);
    assert_eq!(
        status(client.leader("e").await).message(),
        "election: no leader"
    );
    let mut leaders = client.observe("e").await?;
    let key = client.campaign("e", "a", 0).await?.take_leader().unwrap();
    let campaign = tokio::spawn(async move { rival.campaign("e", "c", 0).await });
    sleep(SECOND).await;
    assert!(!campaign.is_finished());
    let options = Some(ProclaimOptions::new().with_leader(key.clone()));
    client.proclaim("b", options.clone()).await?;
    assert_eq!(client.leader("e").await?.kv().unwrap().value(), b"b");
    client
        .resign(Some(ResignOptions::new().with_leader(key)))
        .await?;
    campaign.await.unwrap()?;
    assert_eq!(
        status(client.proclaim("d", options).await).message(),
        "election: not leader"
    );
    for expected in [b"a", b"b", b"c"] {
        assert_eq!(
            leaders.message().await?.unwrap().kv().unwrap().value(),
            expected
        );
    }
    Ok(())
}
