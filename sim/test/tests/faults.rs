//! Tests the effect of each fault on clients.

use etcd_client::{GetOptions, PutOptions, WatchOptions};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::*;

#[fated_sim::test(seeds = 3)]
async fn a_killed_leader_is_replaced_and_catches_up(cluster: Cluster) -> TestOutput {
    let old = cluster.leader().await;
    let mut client = client_of(&cluster, old).await;
    let mut watch = client.watch("k", None).await?;
    watch.message().await?;
    assert_eq!(cluster.kill_leader(), Some(old));
    assert_eq!(cluster.kill_leader(), None);
    assert_eq!(status(watch.message().await).code(), Code::Unavailable);
    assert_eq!(
        status(client.get("k", None).await).code(),
        Code::Unavailable
    );
    assert_ne!(cluster.leader().await, old);
    cluster.client().await.put("k", "v", None).await?;
    cluster.restart(old);
    cluster.ready().await;
    assert_eq!(value(&mut client, "k").await.unwrap(), "v");
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn peers_detect_a_kill_sooner_than_a_power_cut(cluster: Cluster) {
    sleep(SECOND).await;
    let start = Instant::now();
    cluster.kill_leader();
    cluster.leader().await;
    assert!(start.elapsed() < SECOND * 3 / 4);
    cluster.heal();
    cluster.ready().await;
    cluster.power_cut(cluster.leader().await);
    assert!(timeout(SECOND * 3 / 4, cluster.leader()).await.is_err());
    cluster.leader().await;
}

#[fated_sim::test(seeds = 1, members = 1)]
async fn only_a_power_cut_loses_unsynced_writes(cluster: Cluster) -> TestOutput {
    let mut client = cluster.client().await;
    let mut lost = [0, 0];
    for round in 0..20 {
        let (synced, unsynced) = (format!("synced {round}"), format!("unsynced {round}"));
        client.put("k", synced.clone(), None).await?;
        sleep(SECOND).await;
        cluster.stall_disk(0);
        assert!(
            timeout(SECOND, client.put("k", unsynced.clone(), None))
                .await
                .is_err()
        );
        [Cluster::kill, Cluster::power_cut][round % 2](&cluster, 0);
        cluster.heal();
        cluster.ready().await;
        let found = value(&mut client, "k").await.unwrap();
        assert!(found == synced || found == unsynced);
        lost[round % 2] += usize::from(found == synced);
    }
    assert!(lost[0] == 0 && lost[1] > 0, "{lost:?}");
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn a_paused_member_responds_after_the_pause(cluster: Cluster) -> TestOutput {
    let old = cluster.leader().await;
    let mut client = client_of(&cluster, old).await;
    cluster.pause(old);
    let call = tokio::spawn(async move { client.status().await });
    assert_ne!(cluster.leader().await, old);
    sleep(10 * SECOND).await;
    assert!(!call.is_finished());
    cluster.resume(old);
    call.await.unwrap().map(drop)
}

#[fated_sim::test(seeds = 3, members = 5)]
async fn an_isolated_member_serves_only_stale_reads(cluster: Cluster) -> TestOutput {
    let old = cluster.leader().await;
    cluster.isolate(old);
    let mut majority = client_of(&cluster, cluster.leader().await).await;
    majority.put("k", "v", None).await?;
    let mut client = client_of(&cluster, old).await;
    let stale = Some(GetOptions::new().with_serializable());
    assert_eq!(client.get("k", stale).await?.count(), 0);
    assert_eq!(
        status(client.get("k", None).await).code(),
        Code::Unavailable
    );
    cluster.heal();
    sleep(5 * SECOND).await;
    assert_eq!(value(&mut client, "k").await.unwrap(), "v");
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn a_client_that_is_cut_off_loses_its_lease(cluster: Cluster) -> TestOutput {
    let (mut holder, mut other) = (cluster.named_client("holder").await, cluster.client().await);
    let lease = holder.lease_grant(3, None).await?.id();
    holder
        .put("k", "v", Some(PutOptions::new().with_lease(lease)))
        .await?;
    let (mut keeper, mut responses) = holder.lease_keep_alive(lease).await?;
    let renewals = tokio::spawn(async move {
        loop {
            sleep(SECOND).await;
            keeper.keep_alive().await.unwrap();
            if responses.message().await.unwrap().unwrap().ttl() == 0 {
                return;
            }
        }
    });
    sleep(6 * SECOND).await;
    assert!(value(&mut other, "k").await.is_some());
    cluster.cut_off("holder");
    sleep(6 * SECOND).await;
    assert_eq!(value(&mut other, "k").await, None);
    assert!(!renewals.is_finished());
    cluster.reconnect("holder");
    renewals.await.unwrap();
    Ok(())
}

#[fated_sim::test(seeds = 3)]
async fn a_write_with_a_lost_response_is_applied(cluster: Cluster) -> TestOutput {
    let mut client = cluster.client().await;
    cluster.lose_next_response();
    assert_eq!(value(&mut client, "k").await, None);
    let error = status(client.put("k", "v", None).await);
    assert_eq!(error.message(), "etcdserver: request timed out");
    assert_eq!(value(&mut client, "k").await.unwrap(), "v");
    client.put("k", "w", None).await.map(drop)
}

#[fated_sim::test(seeds = 3)]
async fn a_cancelled_watch_cannot_resume_before_a_compaction(cluster: Cluster) -> TestOutput {
    let mut client = client_of(&cluster, cluster.leader().await).await;
    let mut watch = client.watch("k", None).await?;
    assert!(watch.message().await?.unwrap().created());
    client.put("k", "2", None).await?;
    assert_eq!(watch.message().await?.unwrap().events().len(), 1);
    cluster.cancel_watches();
    assert_eq!(status(watch.message().await).code(), Code::Unavailable);
    client.put("k", "3", None).await?;
    client.put("k", "4", None).await?;
    assert_eq!((cluster.compact().await?, cluster.compact().await?), (4, 4));
    let mut watch = client
        .watch("k", Some(WatchOptions::new().with_start_revision(3)))
        .await?;
    watch.message().await?;
    assert_eq!(watch.message().await?.unwrap().compact_revision(), 4);
    Ok(())
}
