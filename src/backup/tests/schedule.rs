//! The times at which snapshots are taken.

use super::cluster::{TestCluster, restored};
use crate::{RestoreTarget::Latest, UploadEvent};

fn snapshot_count(cluster: &TestCluster) -> usize {
    cluster.count(|event| matches!(event, UploadEvent::Snapshot(_)))
}

/// Method: the interval of ten seconds is shorter than the time between two empty segments.
#[test]
fn a_client_takes_one_snapshot_per_interval_of_an_idle_cluster() {
    let mut cluster = TestCluster::with(1, |settings| settings.is_external = true);
    cluster.wait(5000);
    let before = snapshot_count(&cluster);
    cluster.wait(60_000);
    let taken = snapshot_count(&cluster) - before;
    assert!((4..=6).contains(&taken), "{taken}");
}

#[test]
fn a_jump_of_the_clock_causes_one_snapshot_of_an_idle_cluster() {
    let mut cluster = TestCluster::new(1);
    cluster.work(3);
    cluster.wait(30_000);
    let before = snapshot_count(&cluster);
    cluster.jump_days(2);
    cluster.wait(60_000);
    assert_eq!(snapshot_count(&cluster) - before, 1);
    let found = restored(&cluster.objects, Latest).unwrap().0;
    assert_eq!(found, cluster.current());
}
