//! Tests of the sizes of batches, of times at their limits, and of etcd's format.

use fated_proto::fated::record::EtcdLease;
use prost::Message;

use super::*;
use crate::lease::lessor::{from_etcd, to_etcd};

#[test]
fn batches_of_retries_and_checkpoints_have_the_requested_size() {
    let (mut lessor, _) = leader(&[8; 3]);
    assert_eq!(lessor.due_checkpoints(at(3_000), 2).len(), 2);
    assert_eq!(lessor.take_expired(at(8_000), 3).len(), 3);
    assert_eq!(
        lessor.take_expired(at(8_000).after(REVOKE_RETRY), 2).len(),
        2
    );
}

#[test]
fn a_lease_at_its_deadline_gets_no_checkpoint() {
    let (mut lessor, _) = leader(&[8]);
    assert_eq!(lessor.due_checkpoints(at(8_000), 1), []);
    lessor.check();
}

#[test]
fn a_postponed_lease_keeps_one_checkpoint() {
    let (mut lessor, _) = leader(&[80]);
    lessor.postpone(at(1_000), at(80_000), &[id(1)].into());
    assert_eq!(lessor.next_checkpoint(), Some(at(30_000)));
    lessor.postpone(at(1_000), at(90_000), &[id(1)].into());
    lessor.check();
    assert_eq!(lessor.next_checkpoint(), Some(at(31_000)));
}

#[test]
fn a_checkpoint_of_the_whole_ttl_clears_the_earlier_one() {
    let (mut lessor, mut view) = leader(&[8]);
    lessor.checkpoint(&mut view, incarnation(1), 7_999);
    lessor.checkpoint(&mut view, incarnation(1), 8_000);
    assert_eq!(lessor.checkpointed_ms(id(1)), Some(0));
}

#[test]
fn an_applied_grant_lasts_at_least_a_second() {
    let (mut lessor, mut view) = empty();
    assert_eq!(lessor.grant(&mut view, grant(1, 0), at(0)), Ok(1));
}

#[test]
fn a_new_leader_spreads_only_the_leases_that_expire_together() {
    let mut ttls = vec![2; EXPIRIES_PER_SECOND_AFTER_PROMOTION + 1];
    ttls[0] = 100;
    let (mut lessor, _) = leader(&ttls);
    lessor.demote();
    lessor.promote(at(0), EXTEND, Checkpoints::Off);
    assert_eq!(
        lessor.take_expired(at(3_000), ttls.len()).len(),
        ttls.len() - 1
    );
}

#[test]
fn a_lease_keeps_its_times_in_the_format_of_etcd() {
    let (mut lessor, mut view) = leader(&[8]);
    lessor.checkpoint(&mut view, incarnation(1), 2_001);
    let key = 1_i64.to_be_bytes();
    let exported = to_etcd(&key, &view.get(Bucket::Lease, &key).unwrap().unwrap());
    let expected = EtcdLease {
        id: 1,
        ttl: 8,
        remaining_ttl: 3,
    };
    assert_eq!(EtcdLease::decode(&exported[..]), Ok(expected));
    let (_, record) = from_etcd(&key, &exported).unwrap();
    assert_eq!(to_etcd(&key, &record), exported);
}

#[test]
fn checkpoints_below_the_rate_limit_are_not_delayed() {
    let (mut lessor, _) = leader(&[8, 9]);
    let first = lessor.next_checkpoint().unwrap();
    assert_eq!(lessor.due_checkpoints(first, 9).len(), 1);
    assert!(lessor.next_checkpoint() < Some(first.after(Duration::from_secs(1))));
}

#[test]
fn the_spreading_of_expiries_shortens_no_lease() {
    let mut ttls = vec![8; EXPIRIES_PER_SECOND_AFTER_PROMOTION];
    ttls.push(80);
    let (mut lessor, _) = leader(&ttls);
    lessor.demote();
    lessor.promote(at(0), EXTEND, Checkpoints::Recorded);
    let expired = lessor.take_expired(at(70_000), usize::MAX);
    assert_eq!(expired.len(), EXPIRIES_PER_SECOND_AFTER_PROMOTION);
}

/// Goal: a renewed lease ends after its TTL, and no later time was reported for it.
#[test]
fn a_renewal_ends_the_delay_from_the_spreading() {
    let count = 3 * EXPIRIES_PER_SECOND_AFTER_PROMOTION;
    let (mut lessor, _) = leader(&vec![8; count]);
    lessor.promote(at(0), EXTEND, Checkpoints::Recorded);
    for lease in lessor.list() {
        assert!(lessor.time_to_live(lease, at(1_500)).unwrap().remaining <= 8);
        lessor.renew(lease, at(1_500)).unwrap();
    }
    lessor.check();
    assert_eq!(lessor.take_expired(at(9_499), usize::MAX), []);
    assert_eq!(lessor.take_expired(at(9_500), usize::MAX).len(), count);
}
