//! Backups that a cluster with another history meets, after damage or a loss of data.

use std::time::Duration;

use fated_core::kernel::ClusterId;

use super::{
    catalog,
    cluster::{TestCluster, complete, restored},
    cluster_after_gap,
};
use crate::{
    ObjectStore,
    RestoreTarget::{Latest, Revision},
    file::{FileHeader, FileKind},
    layout,
};

/// Goal: a damaged last segment does not make an emptied cluster count as the same history.
#[test]
fn an_emptied_cluster_keeps_a_backup_with_a_damaged_end() {
    let mut old = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    old.work(20);
    let names = old.objects.names();
    let last = names.iter().rfind(|name| name.contains("segments"));
    old.objects.damage(last.unwrap());
    let mut new = old.emptied(|settings| settings.retention = Duration::from_secs(20));
    new.work(30);
    new.wait(100_000);
    let found = catalog(&old.objects);
    assert!(found.ranges().map(|range| range.timeline()).eq([1, 2]));
}

/// Goal: a hole after the first snapshot, which has the state of any new cluster, does not make an
/// emptied cluster count as the same history.
#[test]
fn an_emptied_cluster_keeps_a_backup_with_a_hole() {
    let mut old = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    old.work(40);
    let lost = [1, 2].map(|sequence| layout::segment(1, sequence));
    complete(old.objects.delete(&lost)).unwrap();
    let mut new = old.emptied(|settings| settings.retention = Duration::from_secs(20));
    new.work(30);
    new.wait(100_000);
    let found = catalog(&old.objects);
    assert!(found.ranges().map(|range| range.timeline()).eq([1, 2]));
}

/// Goal: a restored cluster that starts empty, under the id of its flags, does not hide its backup.
#[test]
fn an_emptied_cluster_does_not_hide_the_restored_one() {
    let mut old = TestCluster::new(1);
    old.wait(500);
    old.put(1);
    old.wait(5000);
    let mut new = TestCluster::start(2, old.objects.clone(), Some(Revision(2)), old.now_ms());
    new.work(20);
    let mut emptied = TestCluster::start(1, old.objects.clone(), None, new.now_ms());
    emptied.work(2);
    let error = restored(&old.objects, Latest).unwrap_err().to_string();
    assert!(error.contains("but timeline 2 with"), "{error}");
}

/// Method: the cluster is idle at its last snapshot, so no segment follows that file.
#[test]
fn a_damaged_last_snapshot_does_not_admit_another_cluster() {
    let mut old = TestCluster::new(1);
    old.work(2);
    old.wait(30_000);
    let names = old.objects.names();
    let snapshot = names.iter().rfind(|name| name.contains("snapshots"));
    old.objects.damage(snapshot.unwrap());
    let mut other = TestCluster::start(2, old.objects.clone(), None, old.now_ms());
    other.work(3);
    assert_eq!(old.objects.names(), names);
}

/// Goal: a timeline that a wrong clock has ended in the future does not block the restore of a
/// later cluster, and expires.
#[test]
fn a_future_end_of_an_earlier_cluster_is_ignored_and_expires() {
    let mut old = TestCluster::new(1);
    for days in [0, 400, -400] {
        old.jump_days(days);
        old.work(5);
    }
    let mut new = old.replaced(|settings| {
        settings.retention = Duration::from_secs(20);
        settings.accepts_other_cluster = true;
    });
    new.work(2);
    assert_eq!(catalog(&old.objects).plan(Latest).unwrap().timeline, 3);
    new.wait(100_000);
    let found = catalog(&old.objects);
    assert!(found.ranges().map(|range| range.timeline()).eq([3]));
}

/// Goal: a stale or truncated listing does not make an older state count as the newest one.
#[test]
fn a_listing_that_ends_early_fails_the_restore() {
    let mut cluster = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    cluster.work(20);
    let names = cluster.objects.names();
    let last = names.iter().rfind(|name| name.contains("segments"));
    cluster.objects.unlist(last.unwrap());
    let error = restored(&cluster.objects, Latest).unwrap_err().to_string();
    assert!(error.contains("the listing of the target"), "{error}");
    restored(&cluster.objects, Revision(2)).unwrap();
}

/// Goal: a listing from before the newest timeline does not make an older one count as the newest.
#[test]
fn an_unlisted_timeline_is_found_by_its_first_file() {
    let is_later = |name: &str| name.starts_with("00000002/") && !name.contains("parts");
    let objects = cluster_after_gap().objects.filtered(|name| !is_later(name));
    objects.unlist(&layout::first_snapshot(2));
    assert_eq!(catalog(&objects).plan(Latest).unwrap().timeline, 2);
}

/// Goal: a snapshot of another cluster is reported and skipped, also if no segment follows it.
#[test]
fn a_snapshot_of_another_cluster_is_not_restored() {
    let mut cluster = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    cluster.work(5);
    let objects = &cluster.objects;
    let tail = catalog(objects).ranges().next().unwrap().last;
    let foreign = FileHeader {
        kind: FileKind::Snapshot,
        cluster: ClusterId::new(2),
        parts: 0,
        ..tail
    };
    assert!(complete(objects.create(&layout::name_of(&foreign), foreign.encode(&[]))).unwrap());
    let (state, result) = restored(objects, Latest).unwrap();
    assert_eq!((state, result.skipped.len()), (cluster.current(), 1));
    let mut found = catalog(objects);
    complete(found.verify(objects, || {})).unwrap();
    assert_eq!(found.damage().count(), 1);
}

/// Goal: one empty listing does not make the first snapshot, which has the state of any new
/// cluster, the end of a timeline whose segments have expired.
#[test]
fn an_emptied_cluster_does_not_continue_after_an_empty_listing() {
    let mut old = TestCluster::new(1);
    old.work(30);
    let mut segments = old.objects.names();
    segments.retain(|name| name.contains("segments"));
    complete(old.objects.delete(&segments)).unwrap();
    old.objects.unlist_once("00000001/snapshots");
    old.emptied(|_| {}).work(2);
    let names = old.objects.names();
    assert!(names.contains(&layout::first_snapshot(2)));
    assert!(!names.contains(&layout::segment(1, 1)));
}
