//! Failures of the retention.

use std::time::Duration;

use super::{
    catalog,
    cluster::{TestCluster, complete, restored},
};
use crate::{BackupError, ObjectStore, RestoreTarget, UploadEvent, layout};

/// Goal: a lasting failure of the retention is also reported between two snapshots.
#[test]
fn a_failed_retention_is_repeated_within_the_interval() {
    let mut old = TestCluster::new(1);
    old.work(20);
    let mut new = old.emptied(|settings| {
        settings.retention = Duration::from_secs(20);
        settings.interval = Duration::from_hours(1);
    });
    new.work(2);
    new.objects.archive("00000001/");
    new.wait(3_700_000);
    let failures = |of: &TestCluster| of.count(|event| matches!(event, UploadEvent::Failed(_)));
    let before = failures(&new);
    new.wait(700_000);
    assert!(failures(&new) > before);
}

/// Goal: damage that only the retention reads is reported.
#[test]
fn a_damaged_old_snapshot_is_reported() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(60));
    cluster.work(50);
    let mut names = cluster.objects.names();
    names.retain(|name| name.contains("snapshots"));
    names.pop();
    names.iter().for_each(|name| cluster.objects.damage(name));
    cluster.work(150);
    assert!(cluster.count(|event| matches!(event, UploadEvent::Failed(_))) > 0);
}

/// Goal: a damaged header of age, which looks like another key, costs no moment of the retention.
#[test]
fn the_files_before_a_snapshot_that_cannot_be_decrypted_are_kept() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(60));
    cluster.work(50);
    let names = cluster.objects.names();
    let snapshot = names.iter().find(|name| name.contains("snapshots"));
    let snapshot = snapshot.unwrap();
    cluster.objects.lock(snapshot);
    let start_ms = cluster.first_restorable().unwrap().time_ms;
    for _ in 0..20 {
        cluster.work(1);
        let limit = RestoreTarget::Time(start_ms.max(cluster.now_ms() - 60_000));
        restored(&cluster.objects, limit).unwrap();
    }
    assert!(cluster.retention_errors() > 0);
    assert!(!cluster.objects.names().contains(snapshot));
}

/// Goal: a listing that ends early, or has a hole, does not make a recent timeline expire.
/// Method: the listing omits the first of the segments that follow a pause.
#[test]
fn an_incomplete_listing_does_not_expire_a_timeline() {
    for recent_segments in [1, 2] {
        let mut old = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
        old.work(3);
        old.wait(100_000);
        for _ in 0..recent_segments {
            old.put(1);
            old.wait(5000);
        }
        let mut names = old.objects.names();
        names.retain(|name| name.contains("segments"));
        old.objects.unlist(&names[names.len() - recent_segments]);
        let mut new = old.replaced(|settings| {
            settings.retention = Duration::from_secs(60);
            settings.accepts_other_cluster = true;
        });
        new.work(2);
        assert!(new.objects.names().contains(&layout::first_snapshot(1)));
        assert_eq!(new.retention_errors() > 0, recent_segments == 1);
        new.objects.unlist("");
        new.wait(100_000);
        assert!(!new.objects.names().contains(&layout::first_snapshot(1)));
    }
}

/// Goal: an emptied cluster keeps the backup of the restored one also while it cannot read the
/// timeline that shows which of the two began first.
#[test]
fn an_unreadable_timeline_does_not_expire_that_of_a_successor() {
    let mut old = TestCluster::new(1);
    old.wait(500);
    old.put(1);
    old.wait(5000);
    let from = Some(RestoreTarget::Revision(2));
    let mut new = TestCluster::start(2, old.objects.clone(), from, old.now_ms());
    new.work(20);
    let mut emptied = old.emptied(|settings| {
        settings.retention = Duration::from_secs(20);
        // Without this setting, the missing origin would keep the timeline too.
        settings.accepts_other_cluster = true;
    });
    emptied.work(2);
    emptied.objects.archive("00000001/");
    emptied.work(150);
    assert!(emptied.retention_errors() > 0);
    assert!(old.objects.names().contains(&layout::first_snapshot(2)));
}

/// Goal: an emptied cluster keeps the backup of the restored one after the loss of the timeline
/// that shows which of the two began first.
#[test]
fn a_lost_timeline_does_not_expire_that_of_a_successor() {
    let mut old = TestCluster::new(1);
    old.wait(500);
    old.put(1);
    old.wait(5000);
    let from = Some(RestoreTarget::Revision(2));
    let mut new = TestCluster::start(2, old.objects.clone(), from, old.now_ms());
    new.work(20);
    let mut emptied = old.emptied(|settings| settings.retention = Duration::from_secs(20));
    emptied.work(2);
    complete(old.objects.delete(&[layout::first_snapshot(1)])).unwrap();
    emptied.work(150);
    let names = old.objects.names();
    assert!(names.contains(&layout::first_snapshot(2)));
    assert!(!names.contains(&layout::segment(3, 1)));
}

/// Goal: a failed deletion is an error of the retention also while no timeline has segments.
/// Method: each snapshot stalls until a compaction has overtaken it.
#[test]
fn a_failed_deletion_without_segments_is_an_error_of_the_retention() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    cluster.objects.reject_deletions();
    for folder in ["1/parts", "2/parts", "3/parts", "4/parts"] {
        cluster.objects.set_stalled(Some(folder));
        (0..30).for_each(|_| cluster.put(1000));
        cluster.compact();
    }
    assert!(cluster.retention_errors() > 0);
}

/// Goal: the retention frees a full target also after a compaction has ended its timeline.
#[test]
fn a_full_target_is_freed_after_a_gap() {
    let mut cluster = TestCluster::with(1, |it| it.retention = Duration::from_secs(300));
    cluster.work(150);
    (cluster.objects).set_files_max(Some(cluster.objects.names().len()));
    (0..30).for_each(|_| cluster.put(1000));
    cluster.compact();
    cluster.wait(700_000);
    let began = |event: &&UploadEvent| matches!(event, UploadEvent::Began { gap: Some(_), .. });
    assert_eq!(cluster.count(began), 1);
}

/// Goal: a verification reports a lost file, but none that the retention deletes meanwhile.
/// Method: the uploader runs between the listing and the reads.
#[test]
fn a_verification_ignores_files_that_expire_meanwhile() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(60));
    cluster.work(150);
    let (listed, names) = (catalog(&cluster.objects), cluster.objects.names());
    cluster.work(40);
    let objects = &cluster.objects;
    let oldest = names.iter().find(|name| name.contains("snapshots"));
    assert!(!objects.names().contains(oldest.unwrap()));
    let mut found = listed.clone();
    complete(found.verify(objects, || {})).unwrap();
    assert_eq!((found.damage().count(), found.ranges().count()), (0, 1));

    let lost = names.iter().rfind(|name| name.contains("segments"));
    let objects = objects.filtered(|name| name != lost.unwrap());
    let mut found = listed;
    complete(found.verify(&objects, || {})).unwrap();
    let damage = found.damage().map(BackupError::missing_file);
    assert!(damage.eq([lost.map(String::as_str)]));
}
