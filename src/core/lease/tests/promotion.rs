//! Tests of a promotion in slices.

use super::*;

/// Goal: the deadlines do not depend on the size of the slices, also above the rate of expiries.
#[test]
fn slices_give_the_same_deadlines() {
    let ttls = Vec::from_iter((0..3000).map(|number| 5 + number % 2));
    let [(mut whole, _), (mut sliced, _)] = [(); 2].map(|()| leader(&ttls));
    whole.promote(at(100), EXTEND, Checkpoints::Recorded);
    sliced.begin_promotion(at(100), EXTEND, Checkpoints::Recorded);
    let slices = (1..100).find(|_| {
        sliced.check();
        !sliced.continue_promotion(at(100), 100)
    });
    assert_eq!(slices, Some(59));
    assert!(format!("{whole:?}") == format!("{sliced:?}"));
}

/// Goal: at any point of a promotion, a lease can be read, renewed, revoked and granted again. None
/// expires before the time that was reported, however late the next slice is.
#[test]
fn leases_work_during_a_promotion() {
    for slices in 0..5 {
        let (mut lessor, mut view) = leader(&[5, 10, 10, 10]);
        lessor.begin_promotion(at(0), EXTEND, Checkpoints::Off);
        assert!((0..slices).all(|_| lessor.continue_promotion(at(0), 1)));
        assert_eq!(lessor.time_to_live(id(2), at(0)).unwrap().remaining, 11);
        lessor.revoke(&mut view, id(1)).unwrap();
        lessor.revoke(&mut view, id(3)).unwrap();
        lessor.grant(&mut view, grant(3, 40), at(0)).unwrap();
        assert_eq!(lessor.take_expired(at(20_000), 9), []);
        assert_eq!(
            lessor.renew(id(2), at(20_000)),
            Ok(Renewal::Renewed { ttl: 10 })
        );
        assert_eq!(lessor.list(), [4, 2, 3].map(id));
        lessor.check();
        assert!(!lessor.continue_promotion(at(20_000), 9));
        lessor.check();
        let remaining = |raw| lessor.time_to_live(id(raw), at(20_000)).unwrap().remaining;
        assert_eq!([4, 2, 3].map(remaining), [1, 10, 20]);
    }
}

#[test]
fn a_demotion_ends_the_promotion() {
    let (mut lessor, _) = leader(&[9, 5]);
    lessor.begin_promotion(at(0), EXTEND, Checkpoints::Off);
    assert!((0..2).all(|_| lessor.continue_promotion(at(0), 1)));
    lessor.demote();
    assert!(lessor.list() == [1, 2].map(id) && !lessor.continue_promotion(at(0), 1));
    lessor.check();
}

#[test]
fn a_postponement_during_a_promotion_is_kept() {
    let (mut lessor, _) = leader(&[5]);
    lessor.begin_promotion(at(0), EXTEND, Checkpoints::Off);
    for until in [20_000, 10_000] {
        lessor.postpone(at(0), at(until), &[id(1)].into());
    }
    assert!(!lessor.continue_promotion(at(0), 1));
    lessor.check();
    assert_eq!(lessor.next_expiry(), Some(at(20_000)));
}

#[test]
fn only_an_idle_lease_gets_an_early_checkpoint_from_a_new_leader() {
    for (remaining_ms, due) in [(0, 30_000), (60_000, 10_000)] {
        let (mut lessor, mut view) = leader(&[80]);
        lessor.checkpoint(&mut view, incarnation(1), remaining_ms);
        lessor.promote(at(0), EXTEND, Checkpoints::Recorded);
        assert_eq!(lessor.next_checkpoint(), Some(at(due)));
    }
}
