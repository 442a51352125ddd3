//! Runs uploaders on a real state machine, an object store in memory and a manual clock. A restore
//! must equal the state that the machine had at its target.

mod clocks;
mod cluster;
mod external;
mod histories;
mod retention;
mod schedule;

use std::time::Duration;

use fated_core::kernel::{ClusterId, MemberId, WallTime};

use self::cluster::{MemoryObjects, START_MS, TestCluster, complete, restored};
use crate::{
    BackupError, BackupRole, Catalog, ObjectStore, RestoreAgreement,
    RestoreTarget::{Latest, Revision, Time},
    UploadEvent, parse_time, time_text,
};

/// A backup of format 1, as lines with the name and the hexadecimal content of each file.
const STORED: &str = include_str!("../../tests/formats/backup.txt");

fn catalog(objects: &MemoryObjects) -> Catalog {
    complete(Catalog::load(objects, None)).unwrap()
}

fn nearest_revision(error: &BackupError) -> Option<i64> {
    match error {
        BackupError::Unrestorable { nearest, .. } => nearest.map(|(_, moment)| moment.revision),
        _ => panic!("{error}"),
    }
}

#[test]
fn every_revision_and_every_time_is_restored_exactly() {
    let mut cluster = TestCluster::new(1);
    cluster.work(90);
    assert!(
        catalog(&cluster.objects)
            .ranges()
            .all(|range| range.snapshot_count() > 2)
    );
    let mut revision = 1;
    for (time_ms, expected) in &cluster.states {
        assert_eq!(
            &restored(&cluster.objects, Time(*time_ms)).unwrap().0,
            expected
        );
        if expected.revision > revision {
            revision = expected.revision;
            let (found, state) = restored(&cluster.objects, Revision(revision)).unwrap();
            assert_eq!((&found, state.is_exact), (expected, true));
        }
    }
    for (target, nearest) in [
        (Revision(revision + 1), revision),
        (Time(0), 1),
        (Time(u64::MAX), revision),
    ] {
        let error = restored(&cluster.objects, target).unwrap_err();
        assert_eq!(nearest_revision(&error), Some(nearest));
    }
}

#[test]
fn the_uploader_keeps_its_auto_traits() {
    fn check<T: Send + Unpin + std::panic::UnwindSafe>() {}
    check::<crate::Uploader<(), ()>>();
}

/// Goal: the limit ends a snapshot that waits for its parts or for the segments, and a later
/// attempt succeeds.
#[test]
fn a_stalled_snapshot_releases_its_state() {
    for folder in ["parts", "segments"] {
        let mut cluster = TestCluster::new(1);
        cluster.work(2);
        cluster.objects.set_stalled(Some(folder));
        cluster.work(30);
        let full = UploadEvent::Failed(BackupError::Local("full".to_owned()));
        cluster.set_full(true);
        cluster.wait(250);
        assert_eq!(cluster.count(|event| **event == full), 1, "{folder}");
        let snapshots = |cluster: &TestCluster| {
            cluster.count(|event| matches!(event, UploadEvent::Snapshot(_)))
        };
        let before = snapshots(&cluster);
        cluster.set_full(false);
        cluster.objects.set_stalled(None);
        cluster.work(10);
        assert!(snapshots(&cluster) > before, "{folder}");
        assert_eq!(
            restored(&cluster.objects, Latest).unwrap().0,
            cluster.current()
        );
    }
}

#[test]
fn the_digest_of_a_revision_does_not_depend_on_the_snapshot() {
    let mut cluster = TestCluster::new(1);
    cluster.work(60);
    let target = Revision(cluster.current().revision);
    let digest = |objects| restored(objects, target).unwrap().1.backup.digest;
    let without = cluster.objects.filtered(|name| !name.contains("snapshots"));
    assert_eq!(digest(&cluster.objects), digest(&without));
}

#[test]
fn each_damaged_or_missing_file_is_found_and_never_restored() {
    let mut cluster = TestCluster::new(1);
    cluster.work(30);
    let names = cluster.objects.names();
    let last = names
        .iter()
        .rfind(|name| name.contains("segments"))
        .unwrap();
    for name in names.iter().filter(|name| *name != "probe") {
        for is_removed in [false, true] {
            // Nothing refers to these files, and the retention deletes segment 1 first.
            if is_removed
                && (name == last
                    || name.ends_with("segments/000000000001")
                    || name.contains("snapshots")
                    || name.contains("timelines"))
            {
                continue;
            }
            let objects = cluster
                .objects
                .filtered(|other| !is_removed || other != name);
            objects.damage(name);
            let mut catalog = catalog(&objects);
            complete(catalog.verify(&objects, || {})).unwrap();
            let found: Vec<String> = catalog.damage().map(ToString::to_string).collect();
            assert!(
                found.iter().any(|text| text.contains(name)),
                "{name}: {found:?}"
            );
            match restored(&objects, Latest) {
                Ok((found, _)) => assert_eq!(found, cluster.current(), "{name}"),
                Err(error) => {
                    let nearest = nearest_revision(&error).expect(name);
                    assert_eq!(
                        restored(&objects, Revision(nearest)).unwrap().0.revision,
                        nearest
                    );
                }
            }
        }
    }
}

#[test]
fn damage_and_an_emptied_target_are_answered_with_a_snapshot() {
    let mut cluster = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    cluster.work(10);
    cluster.objects.damage("00000001/segments/000000000002");
    assert!(restored(&cluster.objects, Latest).is_err());
    cluster.wait(70_000);
    assert_eq!(
        restored(&cluster.objects, Latest).unwrap().0,
        cluster.current()
    );
    cluster.objects.clear();
    cluster.work(5);
    cluster.wait(70_000);
    assert_eq!(
        restored(&cluster.objects, Latest).unwrap().0,
        cluster.current()
    );
}

/// Goal: the loss is reported although no verification has read a missing file.
#[test]
fn a_target_that_returns_empty_after_an_outage_is_a_gap() {
    let mut cluster = TestCluster::new(1);
    let is_gap = |event: &&UploadEvent| matches!(event, UploadEvent::Began { gap: Some(_), .. });
    for (is_emptied, gaps) in [(false, 0), (true, 1)] {
        cluster.work(10);
        cluster.objects.set_down(true);
        cluster.work(5);
        if is_emptied {
            cluster.objects.clear();
        }
        cluster.objects.set_down(false);
        cluster.wait(70_000);
        assert_eq!(cluster.count(is_gap), gaps);
    }
}

/// Method: a short retention makes the uploader read its snapshot again.
#[test]
fn a_snapshot_that_cannot_be_decrypted_is_skipped_and_replaced() {
    let mut cluster = TestCluster::with(1, |it| it.retention = Duration::from_hours(1));
    cluster.work(3);
    cluster.wait(20_000);
    let (objects, names) = (cluster.objects.clone(), cluster.objects.names());
    objects.lock(names.iter().rfind(|name| name.contains("parts")).unwrap());
    let mut verified = catalog(&objects);
    complete(verified.verify(&objects, || {})).unwrap();
    assert_eq!(verified.damage().count(), 1);
    let (found, state) = restored(&objects, Latest).unwrap();
    assert_eq!((found, state.skipped.len()), (cluster.current(), 1));
    cluster.wait(20_000);
    cluster.work(1);
    assert!(restored(&objects, Latest).unwrap().1.skipped.is_empty());
}

#[test]
fn a_segment_that_cannot_be_decrypted_is_not_reported_as_missing() {
    let mut cluster = TestCluster::with(1, |it| it.interval = Duration::from_hours(1));
    for _ in 0..5 {
        cluster.work(3);
        cluster.wait(5000);
    }
    let objects = cluster.objects.clone();
    objects.lock(&crate::layout::segment(1, 2));
    let mut verified = catalog(&objects);
    complete(verified.verify(&objects, || {})).unwrap();
    let damage = Vec::from_iter(verified.damage().map(ToString::to_string));
    assert!(
        damage.len() == 1 && damage[0].contains("another key"),
        "{damage:?}"
    );
}

#[test]
fn uploads_continue_after_the_only_snapshot_cannot_be_decrypted() {
    let mut cluster = TestCluster::with(1, |it| it.interval = Duration::from_hours(1));
    cluster.work(3);
    cluster.wait(20_000);
    cluster.objects.lock(&crate::layout::first_snapshot(1));
    cluster.work(150);
    let (found, _) = restored(&cluster.objects, Latest).unwrap();
    assert_eq!(found, cluster.current());
}

#[test]
fn the_segments_of_another_cluster_with_the_same_id_are_rejected() {
    let [own, other] = [1, 2].map(|size| {
        let mut cluster = TestCluster::new(1);
        (0..2).for_each(|_| cluster.put(size));
        cluster.wait(5000);
        cluster.objects
    });
    let mixed = own.filtered(|name| !name.contains("segments"));
    for name in other
        .names()
        .iter()
        .filter(|name| name.contains("segments"))
    {
        let content = complete(other.get(name)).unwrap().unwrap();
        complete(mixed.create(name, content)).unwrap();
    }
    let error = restored(&mixed, Latest).unwrap_err().to_string();
    assert!(error.contains("another history"), "{error}");
    let mut verified = catalog(&mixed);
    complete(verified.verify(&mixed, || {})).unwrap();
    assert!(verified.damage().next().is_some());
}

/// Method: the second put waits for its upload when the snapshot is due.
#[test]
fn the_segment_that_ends_at_a_snapshot_is_not_needed() {
    let mut cluster = TestCluster::new(1);
    cluster.wait(8000);
    for pause_ms in [0, 3000, 5000] {
        cluster.put(1);
        cluster.wait(pause_ms);
    }
    let sequence = catalog(&cluster.objects).ranges().next().unwrap().snapshots[1].sequence;
    let name = crate::layout::segment(1, sequence + 1);
    cluster.objects.damage(&name);
    for objects in [
        &cluster.objects,
        &cluster.objects.filtered(|other| other != name),
    ] {
        assert_eq!(restored(objects, Latest).unwrap().0, cluster.current());
    }
}

#[test]
fn the_number_of_a_lost_timeline_is_not_used_again() {
    let mut cluster = TestCluster::with(1, |settings| settings.interval = Duration::MAX);
    cluster.work(5);
    cluster.objects.set_down(true);
    cluster.work(5);
    cluster.objects.clear();
    cluster.objects.set_down(false);
    cluster.wait(10_000);
    let found = catalog(&cluster.objects);
    assert!(found.ranges().map(|range| range.timeline()).eq([2]));
}

/// Goal: the uploader does not continue its timeline 1 in another one that a late mount reveals.
/// Method: the retention has freed the names of the next segments there.
#[test]
fn a_late_mount_does_not_hide_the_snapshot_of_new_segments() {
    let mut old = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    old.work(600);
    let volume = MemoryObjects::default();
    volume.swap(&old.objects);
    let mut new = old.emptied(|settings| settings.interval = Duration::MAX);
    new.work(5);
    new.objects.swap(&volume);
    new.work(150);
    assert!(
        catalog(&new.objects)
            .ranges()
            .any(|range| range.end().revision == new.current().revision)
    );
}

#[test]
fn an_outage_is_bridged_from_the_store_until_a_compaction_makes_a_gap() {
    let mut cluster = TestCluster::new(1);
    for (timelines, compacts) in [(1, false), (2, true)] {
        cluster.work(5);
        let before = cluster.current().revision;
        cluster.objects.set_down(true);
        let during_ms = cluster.now_ms() + 2000;
        (0..30).for_each(|_| cluster.put(1000));
        if compacts {
            cluster.compact();
        }
        cluster.objects.set_down(false);
        cluster.wait(10_000);
        assert_eq!(
            restored(&cluster.objects, Latest).unwrap().0,
            cluster.current()
        );
        assert_eq!(catalog(&cluster.objects).ranges().count(), timelines);
        let within = restored(&cluster.objects, Revision(before + 2));
        match compacts {
            true => assert_eq!(nearest_revision(&within.unwrap_err()), Some(before)),
            false => assert_eq!(within.unwrap().0, cluster.at_revision(before + 2)),
        }
        let error = restored(&cluster.objects, Time(during_ms)).unwrap_err();
        assert_eq!(nearest_revision(&error), Some(before));
    }
    assert_eq!(
        cluster.count(|event| matches!(event, UploadEvent::Began { gap: Some(_), .. })),
        1
    );
}

#[test]
fn retention_keeps_its_period_and_the_last_state() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    cluster.work(150);
    let start = catalog(&cluster.objects).ranges().next().unwrap().start;
    assert!(
        (20_000..45_000).contains(&(cluster.now_ms() - start.time_ms)),
        "{start}"
    );
    cluster.wait(100_000);
    assert!(
        cluster.objects.names().len() < 20,
        "{:?}",
        cluster.objects.names()
    );
    assert_eq!(
        restored(&cluster.objects, Latest).unwrap().0,
        cluster.current()
    );
}

/// Goal: the retention applies although a compaction overtakes the snapshot of every timeline.
/// Method: each snapshot stalls for 15 seconds, in which the journal overflows.
#[test]
fn retention_deletes_timelines_without_segments() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    for folder in ["1/parts", "2/parts", "3/parts", "4/parts"] {
        cluster.objects.set_stalled(Some(folder));
        (0..30).for_each(|_| cluster.put(1000));
        cluster.compact();
    }
    let found = catalog(&cluster.objects);
    let ranges = found
        .ranges()
        .map(|range| (range.timeline(), range.segment_count()));
    assert_eq!(ranges.collect::<Vec<_>>(), [(3, 0)]);
    restored(&cluster.objects, Latest).unwrap();
}

#[test]
fn a_long_retention_expires_weekly_snapshots() {
    let mut cluster = TestCluster::with(1, |settings| {
        settings.retention = Duration::from_hours(30 * 24);
    });
    for week in 0..8 {
        cluster.work(30);
        if week < 4 {
            restored(&cluster.objects, Revision(2)).unwrap();
        }
        cluster.jump_days(7);
    }
    restored(&cluster.objects, Revision(2)).unwrap_err();
}

/// Goal: a clock that is a year ahead deletes no recent moment, and the timeline with its times
/// expires after the clock is corrected.
#[test]
fn retention_survives_a_clock_that_jumps_ahead() {
    let mut cluster = TestCluster::with(1, |settings| {
        settings.retention = Duration::from_hours(72);
    });
    for days in [0, 400, -400] {
        cluster.jump_days(days);
        cluster.work(30);
        restored(&cluster.objects, Revision(2)).unwrap();
    }
    for _ in 0..5 {
        cluster.jump_days(1);
        cluster.work(5);
    }
    let found = catalog(&cluster.objects);
    assert!(found.ranges().map(|range| range.timeline()).eq([2]));
}

/// Goal: the backup of a cluster that has lost its data stays, and is not hidden by the empty one.
#[test]
fn an_emptied_cluster_does_not_replace_its_backup() {
    let by_client = TestCluster::with(1, |settings| settings.is_external = true);
    for mut old in [TestCluster::new(1), by_client] {
        old.work(20);
        let mut new = old.emptied(|settings| settings.retention = Duration::from_secs(20));
        new.work(2);
        new.wait(100_000);
        let error = restored(&old.objects, Latest).unwrap_err().to_string();
        assert!(error.contains("has lost data"), "{error}");
        let last = old.current().revision;
        let found = restored(&old.objects, Revision(last)).unwrap().0;
        assert_eq!(found, old.at_revision(last));
    }
}

/// Goal: a replaced cluster that returns with a gap keeps the backup of the restored one.
#[test]
fn retention_keeps_the_timeline_of_a_later_cluster() {
    let mut old = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    old.work(5);
    let mut new = TestCluster::start(2, old.objects.clone(), Some(Revision(2)), old.now_ms());
    new.wait(500);
    (0..40).for_each(|_| new.put(1));
    new.wait(5000);
    old.objects.set_down(true);
    (0..30).for_each(|_| old.put(1000));
    old.compact();
    old.objects.set_down(false);
    old.wait(10_000);
    let error = restored(&old.objects, Latest).unwrap_err().to_string();
    assert!(error.contains("was set back or replaced"), "{error}");
    old.work(100);
    let found = catalog(&old.objects);
    let timelines = Vec::from_iter(found.ranges().map(|range| range.timeline()));
    assert_eq!(timelines, [2, 3]);
}

/// Goal: a client that stops before its first upload can see that the backup is complete.
#[test]
fn a_client_reports_the_end_of_a_continued_timeline() {
    let mut old = TestCluster::with(1, |settings| settings.is_external = true);
    old.wait(2000);
    let end = catalog(&old.objects).ranges().next().unwrap().end();
    // The old cluster has no writes, so the new one has the same history.
    let mut new = old.emptied(|settings| settings.is_external = true);
    new.wait(2000);
    assert_eq!(new.first_restorable(), Some(end));
}

#[test]
fn two_clusters_with_one_id_keep_their_own_timelines() {
    let mut first = TestCluster::new(1);
    first.work(5);
    let mut second = first.emptied(|_| {});
    for _ in 0..5 {
        second.work(30);
        first.work(3);
        first.wait(70_000);
        second.wait(50_000);
    }
    assert_eq!(catalog(&first.objects).ranges().count(), 2);
    first.work(1);
    let error = restored(&first.objects, Latest).unwrap_err().to_string();
    assert!(error.contains("at the same time"), "{error}");
}

#[test]
fn retention_keeps_the_files_before_a_damaged_snapshot() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(20));
    cluster.work(20);
    let names = cluster.objects.names();
    let snapshot = names.iter().find(|name| name.contains("snapshots"));
    cluster.objects.damage(snapshot.unwrap());
    for _ in 0..15 {
        cluster.work(1);
        let start = catalog(&cluster.objects).ranges().next().unwrap().start;
        let limit = Time(start.time_ms.max(cluster.now_ms() - 20_000));
        restored(&cluster.objects, limit).unwrap();
    }
}

/// Goal: the retention does not rely on a snapshot that was damaged after it was read back.
#[test]
fn an_idle_cluster_replaces_its_damaged_snapshot() {
    let mut cluster = TestCluster::with(1, |settings| settings.retention = Duration::from_secs(60));
    cluster.work(3);
    cluster.wait(20_000);
    let names = cluster.objects.names();
    let snapshot = names.iter().rfind(|name| name.contains("snapshots"));
    cluster.objects.damage(snapshot.unwrap());
    cluster.wait(100_000);
    let found = restored(&cluster.objects, Latest).unwrap().0;
    assert_eq!(found, cluster.current());
}

/// Goal: an earlier timeline that cannot be read is reported, and the current one is still pruned.
#[test]
fn retention_continues_beside_an_archived_timeline() {
    let mut old = TestCluster::new(1);
    old.work(20);
    let mut new = old.emptied(|settings| settings.retention = Duration::from_secs(20));
    new.work(2);
    new.objects.archive("00000001/");
    let archived_ms = new.now_ms();
    new.work(100);
    let current = complete(Catalog::load(&new.objects, Some(2))).unwrap();
    assert!(current.ranges().next().unwrap().start.time_ms > archived_ms);
    let failure = UploadEvent::Failed(BackupError::Storage("archived".to_owned()));
    assert!(new.count(|event| **event == failure) > 0);
}

/// Returns a cluster whose backup has a second timeline after a gap.
fn cluster_after_gap() -> TestCluster {
    let mut cluster = TestCluster::new(1);
    cluster.work(5);
    cluster.objects.set_down(true);
    (0..30).for_each(|_| cluster.put(1000));
    cluster.compact();
    cluster.objects.set_down(false);
    cluster.work(40);
    cluster
}

#[test]
fn an_unreadable_timeline_hides_no_other_one() {
    let objects = cluster_after_gap().objects;
    objects.archive("00000001/");
    let (found, refusals) = complete(Catalog::load_readable(&objects, None)).unwrap();
    assert!(found.ranges().map(|range| range.timeline()).eq([2]));
    assert_eq!(refusals.len(), 1);
    assert_eq!(
        restored(&objects, Latest).unwrap_err().to_string(),
        "timeline 1 cannot be read: archived; make it readable, or select another one with \
         --timeline"
    );
}

#[test]
fn a_restored_cluster_begins_its_backup_beside_an_archived_timeline() {
    let old = cluster_after_gap();
    old.objects.archive("00000001/");
    for (id, from, count) in [(2, None, 0), (3, Some(Revision(2)), 1)] {
        let mut new = TestCluster::start(id, old.objects.clone(), from, old.now_ms());
        new.wait(2000);
        let began = new.count(|event| matches!(event, UploadEvent::Began { .. }));
        assert_eq!(began, count);
    }
}

/// Goal: a cleanup by age, which removes the first file of a timeline, causes no older restore.
#[test]
fn a_timeline_without_its_first_file_is_found() {
    let mut cluster = cluster_after_gap();
    let objects = (cluster.objects).filtered(|name| name != "timelines/00000002");
    assert_eq!(restored(&objects, Latest).unwrap().0, cluster.current());
    assert_eq!(catalog(&objects).damage().count(), 1);
    let objects = objects.filtered(|name| !name.starts_with("timelines"));
    assert!(complete(Catalog::load(&objects, None)).is_err());
    let named = complete(Catalog::load(&objects, Some(2))).unwrap();
    assert_eq!(named.ranges().count(), 1);

    // The segments that follow the emptying of the target are no timeline.
    cluster.objects.clear();
    cluster.work(5);
    cluster.wait(70_000);
    cluster.work(5);
    let found = restored(&cluster.objects, Latest).unwrap().0;
    assert_eq!(found, cluster.current());
}

#[test]
fn an_idle_cluster_sends_few_requests_and_an_unfit_member_none() {
    let mut cluster = TestCluster::with(1, |settings| settings.interval = Duration::from_hours(1));
    cluster.work(3);
    cluster.wait(70_000);
    let before = cluster.objects.requests();
    cluster.wait(1_800_000);
    assert_eq!(cluster.objects.requests() - before, 3 * 3);
    cluster.put(10);
    cluster.set_role(BackupRole::Unfit);
    cluster.put(10);
    let before = cluster.objects.requests();
    cluster.wait(100_000);
    assert_eq!(cluster.objects.requests(), before);
}

#[test]
fn only_a_restored_cluster_continues_at_the_url_of_another() {
    let mut old = TestCluster::new(1);
    old.work(20);
    let names = old.objects.names();
    let mut other = TestCluster::start(2, old.objects.clone(), None, old.now_ms());
    other.work(3);
    assert!(
        other.count(|event| matches!(event, UploadEvent::Failed(BackupError::OtherCluster { .. })))
            > 0
    );
    assert_eq!(old.objects.names(), names);

    // The same restore twice gives the same cluster id, but not the same history.
    let (last, mut now_ms) = (old.current(), old.now_ms());
    for (timelines, size) in [(2, 1), (3, 2)] {
        let mut new = TestCluster::start(3, old.objects.clone(), Some(Revision(3)), now_ms);
        new.set_role(BackupRole::Standby);
        (0..size).for_each(|_| new.put(size));
        new.set_role(BackupRole::Active);
        new.wait(5000);
        assert_eq!(restored(&old.objects, Latest).unwrap().0, new.current());
        assert_eq!(catalog(&old.objects).ranges().count(), timelines);
        now_ms = new.now_ms();
    }
    assert_eq!(
        restored(&old.objects, Revision(last.revision)).unwrap().0,
        old.at_revision(last.revision)
    );
    old.work(50);
    let error = restored(&old.objects, Latest).unwrap_err().to_string();
    assert!(error.contains("choose one with --timeline"), "{error}");
}

/// Goal: neither `revert` nor a restore to a time silently uses the state of a second cluster.
#[test]
fn a_moment_is_not_taken_from_another_history() {
    for second_id in [1, 2] {
        let mut first = TestCluster::new(1);
        first.wait(500);
        (0..3).for_each(|_| first.put(1));
        first.wait(5000);
        let (objects, began_ms) = (first.objects.clone(), first.now_ms());
        let mut second = TestCluster::start(second_id, objects, Some(Revision(2)), began_ms);
        second.wait(500);
        (0..3).for_each(|_| second.put(2));
        second.wait(5000);
        (0..10).for_each(|_| first.put(1));
        first.wait(5000);
        let catalog = catalog(&first.objects);
        let error = catalog.plan(Time(began_ms + 1000)).unwrap_err().to_string();
        assert!(error.contains("timelines 1 and 2"), "{error}");
        let plan = catalog.plan_for(ClusterId::new(1), Revision(3));
        let timeline = plan.ok().map(|plan| plan.timeline);
        assert_eq!(timeline, (second_id == 2).then_some(1));
        let plan = catalog.plan_for(ClusterId::new(second_id), Revision(1));
        assert_eq!(plan.unwrap().timeline, 1);
    }
}

/// Goal: a range that a wrong clock has stretched does not supply the state of another time.
#[test]
fn a_time_is_not_taken_from_the_range_of_a_wrong_clock() {
    for minutes in [-20_000 * 24 * 60, -30, 30, 400 * 24 * 60] {
        let mut cluster = TestCluster::new(1);
        cluster.work(5);
        let before_ms = cluster.states[0].0;
        for jump in [minutes, -minutes] {
            cluster.jump_minutes(jump);
            cluster.work(5);
        }
        let (time_ms, timeline) = match minutes < 0 {
            true => (before_ms, 1),
            false => (cluster.now_ms() + 1000, 2),
        };
        let error = restored(&cluster.objects, Time(time_ms)).unwrap_err();
        assert!(error.to_string().contains("a clock was wrong"), "{error}");
        let named = complete(Catalog::load(&cluster.objects, Some(timeline))).unwrap();
        assert_eq!(named.plan(Time(time_ms)).is_ok(), minutes < 0);
        let found = restored(&cluster.objects, Latest).unwrap().0;
        assert_eq!(found, cluster.current());
    }
}

#[test]
fn a_store_without_conditional_writes_is_rejected() {
    let objects = MemoryObjects::without_conditions();
    let mut cluster = TestCluster::start(1, objects, None, START_MS);
    cluster.work(3);
    assert_eq!(cluster.objects.names(), ["probe"]);
}

#[test]
fn members_of_one_restore_agree_while_the_backup_grows() {
    let mut cluster = TestCluster::new(1);
    let objects = cluster.objects.clone();
    let mut join = |member, pause_ms| {
        cluster.wait(pause_ms);
        cluster.work(2);
        let ids = (ClusterId::new(9), MemberId::new(member));
        let now = WallTime::from_nanos(cluster.now_ms() * 1_000_000);
        let agreement = complete(RestoreAgreement::join(&cluster.objects, None, ids, now)).unwrap();
        complete(agreement.complete(&cluster.objects)).unwrap();
        agreement.plan
    };
    let first = join(1, 0);
    assert_eq!(join(2, 0), first);
    let repeated = join(1, 0);
    assert_ne!(repeated, first);
    assert_eq!(join(2, 0), repeated);
    assert_ne!(join(3, 3_600_000), repeated);
    // A plan that cannot be decrypted is replaced.
    objects.lock("restores/9-3");
    assert_eq!(join(1, 0), join(2, 0));
}

#[test]
fn the_stored_example_is_restored() {
    let mut cluster = TestCluster::new(1);
    cluster.work(12);
    cluster.objects.set_down(true);
    (0..10).for_each(|_| cluster.put(1000));
    cluster.objects.set_down(false);
    cluster.work(8);
    let stored = MemoryObjects::from_text(STORED);
    for objects in [stored.filtered(|name| !name.contains("snapshots")), stored] {
        assert_eq!(restored(&objects, Latest).unwrap().0, cluster.current());
    }
}

#[test]
fn a_foreign_name_of_five_numbers_is_ignored() {
    let objects = MemoryObjects::from_text(&format!("00000001/snapshots/1-99-1-1-1 00\n{STORED}"));
    let expired = ["segments/000000000001", "segments/000000000002"];
    let objects = objects.filtered(|name| !expired.iter().any(|it| name.ends_with(*it)));
    assert_eq!(catalog(&objects).ranges().count(), 1);
}

#[test]
fn times_need_a_zone() {
    assert_eq!(parse_time("1970-01-01T02:00:01.5+02:00"), Ok(1500));
    assert_eq!(parse_time(&time_text(START_MS + 7)), Ok(START_MS + 7));
    for text in [
        "",
        "now",
        "2026-01-31",
        "2026-01-31T08:00:00",
        "1969-01-01T00:00:00Z",
        "ééééééééé",
    ] {
        assert!(parse_time(text).is_err(), "{text}");
    }
}
