//! Goal: the checkers accept correct histories. Method: the model executes random overlapping
//! requests, some with lost responses. The tests in `broken` show that wrong histories are
//! rejected.

use proptest::prelude::*;

use super::*;

use crate::broken::generate::{HistoryParams, history};
use crate::broken::recording::{Recording, SECOND, attach, base, get, put, without_log};

fn patient() -> CheckOptions {
    CheckOptions {
        plain_ops_max: 60,
        ..CheckOptions::default()
    }
}

fn assert_right(shape: &HistoryParams) {
    let history = history(shape);
    let report = check(&history, &patient());
    assert!(report.is_ok(), "{shape:?}\n{report}");
    assert_eq!(report.ops, history.ops.len());
}

fn shape() -> impl Strategy<Value = HistoryParams> {
    let flags = (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>());
    let sizes = (1usize..300, 1usize..12, 0u64..15, 1u64..8, 0usize..5);
    (any::<u64>(), sizes, flags).prop_map(|(seed, sizes, flags)| {
        let (ops, clients, unknown, keys, watches) = sizes;
        let (unique, leases, compactions, commits) = flags;
        // Without the log, the search has to find the outcome of every lost response. If about a
        // quarter of all outcomes are unknown, it may give up, which counts as a failure. These
        // histories have at most a sixth. The percentage applies twice, to requests and to
        // responses.
        let unknown = if commits { unknown } else { unknown % 10 };
        HistoryParams {
            seed,
            ops,
            clients,
            unknown,
            keys,
            unique,
            leases,
            compactions,
            watches,
            commits,
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn correct_histories_pass(shape in shape()) {
        assert_right(&shape);
    }
}

/// Returns a history in which leases expire unobserved, followed by a write whose revision reveals
/// how many did. With `is_read`, the last operations read the key of each lease.
fn unobserved_expiries(leases: i64, ended: impl Fn(i64) -> bool, is_read: bool) -> History {
    let mut recording = Recording::new();
    for id in 1..=leases {
        recording.execute(Request::LeaseGrant(LeaseGrantRequest { id, ttl: 2 }));
        recording.execute(attach(&format!("k{id}"), "v", id));
    }
    recording.time += 60 * SECOND;
    // The leases expire in descending order of id, so a search in ascending order does not find the
    // right order by chance.
    for id in (1..=leases).rev().filter(|id| ended(*id)) {
        recording.expire(id);
    }
    recording.execute(attach("after", "v", 0));
    for id in (1..=leases).filter(|_| is_read) {
        recording.execute(get(&format!("k{id}")));
    }
    recording.history.commits.clear();
    recording.history
}

/// Goal: the search finishes quickly even if much happened unobserved, because any order of it is
/// valid. Method: up to forty leases expire, with and without later reads that show which.
#[test]
fn unobserved_expiries_are_searched_quickly() {
    for history in [
        unobserved_expiries(30, |_| true, false),
        unobserved_expiries(40, |id| id % 2 == 0, false),
        unobserved_expiries(30, |_| true, true),
    ] {
        let options = CheckOptions {
            steps_max: 20_000,
            plain_ops_max: 0,
            ..CheckOptions::default()
        };
        let report = check(&history, &options);
        assert!(report.is_ok(), "{report}");
    }
}

/// Goal: a lost deletion excuses an early expiry only if it can have produced its revision.
#[test]
fn early_expiry_is_found_beside_an_impossible_deletion() {
    for (range_end, is_early) in [("m", false), ("z", true)] {
        let mut recording = base();
        recording.execute(put("m", "m8"));
        recording.watch(WatchRequest {
            key: "l".into(),
            prev_kv: true,
            ..WatchRequest::default()
        });
        recording.expire(7);
        recording.deliver(9, |_| true);
        recording.execute(get("m"));
        let mut history = without_log(recording);
        let mut lost = history.ops[0].clone();
        (lost.id, lost.client, lost.ret, lost.outcome) = (99, 2, None, Outcome::Unknown);
        lost.request = Request::DeleteRange(DeleteRangeRequest {
            key: "l".into(),
            range_end: range_end.into(),
            prev_kv: false,
        });
        history.ops.push(lost);
        let report = check(&history, &patient());
        assert_eq!(report.breaks(Guarantee::LeaseEarly), is_early, "{report}");
    }
}

/// Goal: correct histories pass if the first order that the search finds is not the real one.
#[test]
fn rare_correct_histories_pass() {
    // Seed, operations, clients, unknown percent, keys, watches, and the initials of the features.
    for (seed, ops, clients, unknown, keys, watches, features) in [
        // Only a `prev_kv` shows whether a known put created its key.
        (3333402928838772218, 145, 6, 8, 3, 2, "l"),
        // Only a transaction that reads the past shows a lost write.
        (3951021077644079706, 37, 9, 16, 3, 0, ""),
        // One of two lost grants took effect, or a lost grant followed an expiry.
        (15569922038907136121, 48, 5, 12, 4, 3, "l"),
        (10412179823696512586, 135, 3, 7, 7, 0, "ul"),
        // A revision is either a lost write or an expiry.
        (8993506205051762764, 55, 10, 15, 6, 0, "ulc"),
        // Two lost writes lead to the same state, and one of them is needed later.
        (15012997729892856546, 248, 10, 7, 4, 2, ""),
    ] {
        assert_right(&HistoryParams {
            seed,
            ops,
            clients,
            unknown,
            keys,
            watches,
            unique: features.contains('u'),
            leases: features.contains('l'),
            compactions: features.contains('c'),
            commits: false,
        });
    }
}
