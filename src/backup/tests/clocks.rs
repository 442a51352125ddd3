//! Uploaders whose wall clock is wrong for a while.

use std::time::Duration;

use super::cluster::{TestCluster, restored};
use crate::RestoreTarget::Revision;

/// Goal: a member whose clock is a year ahead deletes no recent moment, although it leads daily.
#[test]
fn retention_survives_repeated_jumps_of_the_clock() {
    let mut cluster = TestCluster::with(1, |it| it.retention = Duration::from_secs(72 * 3600));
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
