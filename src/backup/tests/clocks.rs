//! Uploaders whose wall clock is wrong for a while.

use std::time::Duration;

use super::cluster::{TestCluster, restored};
use crate::RestoreTarget::{Revision, Time};

/// Goal: a member whose clock is a year ahead deletes no recent moment, although it leads daily.
#[test]
fn retention_survives_repeated_jumps_of_the_clock() {
    let mut cluster = TestCluster::with(1, |it| it.retention = Duration::from_hours(72));
    for days in [0, 400, -400, 1, 400, -400, 1] {
        cluster.jump_days(days);
        cluster.work(30);
    }
    let revision = cluster.current().revision;
    for days in [0, 400] {
        cluster.jump_days(days);
        cluster.work(60);
    }
    restored(&cluster.objects, Revision(revision)).unwrap();
}

/// Goal: a restore rejects the true time of changes that have wrong times, and no time beside them.
#[test]
fn a_time_within_a_jump_of_the_clock_is_rejected() {
    for days in [-20_000, 400] {
        let mut cluster = TestCluster::new(1);
        cluster.work(5);
        let during_ms = cluster.now_ms() + 1500;
        for jump in [days, -days] {
            cluster.jump_days(jump);
            cluster.work(5);
        }
        let error = restored(&cluster.objects, Time(during_ms)).unwrap_err();
        assert!(error.to_string().contains("the backup jumps"), "{error}");
        let (time_ms, state) = match days < 0 {
            true => cluster.states.last().unwrap(),
            false => &cluster.states[0],
        };
        let found = restored(&cluster.objects, Time(*time_ms)).unwrap().0;
        assert_eq!(&found, state);
    }
}
