//! Tests of the proposals of the lease clock, and of its pause while the log is stalled.

use fated_proto::{etcdserverpb::LeaseGrantRequest, fated::command::Command};
use prost::Message;

use super::*;
use crate::{
    backend::Memory,
    kernel::{EntryId, LogIndex, Outbox},
    raft::{Entry, EntryKind, RoleChange},
};

const MEMBER: MemberId = MemberId::new(5);

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

/// A leader with an election timeout of one second.
struct LeasesFixture {
    leases: Leases,
    machine: StateMachine<Memory>,
    held_since: Option<Instant>,
}

impl LeasesFixture {
    /// Returns a leader that has granted the leases 1, 2, … with these TTLs at time zero.
    fn new(ttls: &[i64]) -> Self {
        let config = NodeConfig {
            member: MEMBER,
            election: Duration::from_secs(1),
            lease_checkpoints: false,
            ..NodeConfig::default()
        };
        let mut fixture = Self {
            leases: Leases::new(&config),
            machine: StateMachine::load(Memory::default(), 1).unwrap(),
            held_since: None,
        };
        fixture.enter(Role::Leader, 1, 0);
        for (id, ttl) in (1..).zip(ttls) {
            let command = Command {
                body: Some(Body::LeaseGrant(LeaseGrantRequest { id, ttl: *ttl })),
                ..Command::default()
            };
            let entry = Entry {
                id: EntryId::new(Term::new(1), LogIndex::new(id.cast_unsigned())),
                kind: EntryKind::Normal,
                data: command.encode_to_vec().into(),
            };
            fixture.machine.apply(&entry, at(0)).unwrap();
        }
        fixture
    }

    fn input(&mut self, input: LeasesInput, ms: u64) {
        Outbox::of(at(ms), |cx| {
            self.leases.on_input(input, &mut self.machine, cx)
        });
    }

    fn report_role(&mut self, role: Role, term: u64) {
        let (term, leader) = (Term::new(term), None);
        self.input(LeasesInput::Role(RoleChange { role, term, leader }), 0);
    }

    fn enter(&mut self, role: Role, term: u64, ms: u64) {
        self.report_role(role, term);
        self.input(LeasesInput::Term(Term::new(term)), ms);
    }

    fn deadline(&self) -> Option<Instant> {
        self.leases.deadline(&self.machine)
    }

    /// Runs the timer and returns the leases of each proposed revocation.
    fn fire(&mut self, ms: u64, stalled_since: Option<u64>, renewed: &[i64]) -> Vec<Vec<i64>> {
        let pending = PendingRenewals {
            log_pending_since: stalled_since.map(at),
            held_since: self.held_since,
            leases: renewed.iter().map(|id| LeaseId::new(*id)).collect(),
        };
        let outbox = Outbox::of(at(ms), |cx| {
            self.leases.on_deadline(&pending, &mut self.machine, cx)
        });
        self.machine.lessor().check();
        let revoked = |mail| {
            let Mail::Consensus(ConsensusInput::ProposeAsLeader { data, .. }) = mail else {
                panic!("{mail:?}");
            };
            let command = Command::decode(data).unwrap();
            let Some(Body::LeaseRevoke(revoke)) = command.body else {
                panic!("{command:?}");
            };
            assert!(revoke.expired && command.proposer == MEMBER.get());
            revoke.ids
        };
        outbox.mail.into_iter().map(revoked).collect()
    }
}

const NOTHING: [Vec<i64>; 0] = [];

#[test]
fn only_expired_leases_are_proposed_and_counted() {
    let mut fixture = LeasesFixture::new(&[2, 2, 9]);
    assert_eq!(fixture.fire(1_999, None, &[]), NOTHING);
    assert_eq!(fixture.fire(2_000, Some(1_501), &[]), [[1, 2]]);
    assert_eq!(fixture.leases.expired(), 2);
}

#[test]
fn only_a_change_of_the_leadership_stops_the_clock() {
    let mut fixture = LeasesFixture::new(&[2]);
    fixture.report_role(Role::Leader, 1);
    assert_eq!(fixture.deadline(), Some(at(2_000)));
    fixture.enter(Role::Follower, 2, 0);
    assert_eq!(fixture.deadline(), None);
}

#[test]
fn a_large_promotion_continues_after_an_interval() {
    let mut fixture = LeasesFixture::new(&[2; PROMOTION_LEASES + 1]);
    fixture.enter(Role::Leader, 2, 1_000);
    let mut now = at(1_000);
    for _ in 0..2 {
        now = now.after(PROMOTION_INTERVAL);
        assert_eq!(fixture.leases.promote_at, Some(now));
        let lessor = fixture.machine.lessor_mut();
        fixture.leases.continue_promotion(lessor, now);
    }
    assert_eq!(fixture.leases.promote_at, None);
    assert_eq!(fixture.deadline(), Some(at(4_000)));
}

#[test]
fn waiting_renewals_postpone_their_leases_by_an_election_timeout() {
    let mut fixture = LeasesFixture::new(&[2, 2, 2, 9]);
    assert_eq!(fixture.fire(2_000, None, &[1, 2, 4]), [[3]]);
    assert_eq!(fixture.deadline(), Some(at(3_000)));
    // A lease whose revocation is proposed stays in that state.
    assert_eq!(fixture.fire(3_000, None, &[3]), [[1, 2]]);
    assert_eq!(fixture.machine.lessor().revoking(), 3);
}

#[test]
fn the_time_of_a_stall_does_not_count_for_leases_that_are_about_to_expire() {
    let mut fixture = LeasesFixture::new(&[2, 3, 4, 9]);
    assert_eq!(fixture.fire(2_000, Some(1_500), &[]), NOTHING);
    assert_eq!(fixture.deadline(), Some(at(2_125)));
    assert_eq!(fixture.fire(2_125, Some(1_500), &[]), NOTHING);
    // The stall has lasted 1,500 ms. Leases that end before 4,000 ms get that time.
    assert_eq!(fixture.fire(3_000, None, &[]), NOTHING);
    assert_eq!(fixture.deadline(), Some(at(3_500)));
    assert_eq!(fixture.fire(3_500, None, &[]), [[1]]);
    assert_eq!(fixture.fire(4_000, None, &[]), [[3]]);
    assert_eq!(fixture.fire(4_500, None, &[]), [[2]]);
}

#[test]
fn a_stall_extends_a_lease_with_a_waiting_renewal_once() {
    let mut fixture = LeasesFixture::new(&[2]);
    assert_eq!(fixture.fire(2_000, Some(1_500), &[1]), NOTHING);
    assert_eq!(fixture.fire(2_125, None, &[]), NOTHING);
    assert_eq!(fixture.deadline(), Some(at(2_625)));
}

#[test]
fn a_lease_that_is_renewed_during_a_stall_keeps_at_most_its_ttl() {
    let mut fixture = LeasesFixture::new(&[2]);
    for second in 1..=600 {
        let lessor = fixture.machine.lessor_mut();
        lessor.renew(LeaseId::new(1), at(second * 1_000)).unwrap();
    }
    assert_eq!(fixture.fire(602_000, Some(0), &[]), NOTHING);
    assert_eq!(fixture.fire(602_125, None, &[]), NOTHING);
    assert_eq!(fixture.fire(604_125, None, &[]), [[1]]);
}

#[test]
fn a_stall_of_an_earlier_leadership_is_forgotten() {
    let mut fixture = LeasesFixture::new(&[2]);
    fixture.fire(2_000, Some(0), &[]);
    fixture.enter(Role::Leader, 2, 3_000);
    assert_eq!(fixture.fire(6_000, None, &[]), [[1]]);
}

#[test]
fn a_pause_ends_with_its_stall_although_no_lease_is_due() {
    let mut fixture = LeasesFixture::new(&[2, 9]);
    fixture.fire(2_000, Some(0), &[]);
    let lessor = fixture.machine.lessor_mut();
    lessor.take_expired(at(2_000), 1);
    let retry = lessor.next_expiry();
    assert_eq!(fixture.deadline(), Some(at(2_125)));
    assert_eq!(fixture.fire(2_125, None, &[]), NOTHING);
    assert_eq!(fixture.deadline(), retry);
    assert_eq!(fixture.fire(9_000, None, &[]), [[1, 2]]);
}

#[test]
fn consecutive_slow_writes_do_not_restore_the_time_of_a_lease_again() {
    let mut fixture = LeasesFixture::new(&[2]);
    // Each write takes a second, and the next one starts at once.
    assert_eq!(fixture.fire(2_000, Some(1_400), &[]), NOTHING);
    assert_eq!(fixture.fire(2_500, Some(2_400), &[]), NOTHING);
    assert_eq!(fixture.deadline(), Some(at(3_100)));
    assert_eq!(fixture.fire(3_100, Some(2_400), &[]), NOTHING);
    assert_eq!(fixture.fire(3_475, Some(3_400), &[]), [[1]]);
}

#[test]
fn a_delay_of_half_an_election_timeout_extends_a_lease_that_is_about_to_expire() {
    for (delay_ms, deadline) in [(499, 2_000), (500, 2_500)] {
        let mut fixture = LeasesFixture::new(&[2]);
        let (delay, machine) = (Duration::from_millis(delay_ms), &mut fixture.machine);
        fixture.leases.on_step_delay(delay, machine, at(1_900));
        assert_eq!(fixture.deadline(), Some(at(deadline)));
    }
}

#[test]
fn a_suspension_during_a_log_write_extends_a_lease_once() {
    let mut fixture = LeasesFixture::new(&[2]);
    let (delay, machine) = (Duration::from_secs(60), &mut fixture.machine);
    fixture.leases.on_step_delay(delay, machine, at(61_900));
    assert_eq!(fixture.fire(62_000, Some(1_800), &[]), NOTHING);
    assert_eq!(fixture.fire(62_125, None, &[]), [[1]]);
}

#[test]
fn held_entries_delay_an_expiry_by_the_timeout_of_a_call() {
    let mut fixture = LeasesFixture::new(&[2, 2, 3]);
    fixture.held_since = Some(at(1_000));
    assert_eq!(fixture.fire(2_000, None, &[]), NOTHING);
    assert_eq!(fixture.fire(8_999, None, &[2]), NOTHING);
    let renewal = (fixture.machine.lessor_mut()).renew(LeaseId::new(2), at(8_999));
    assert_eq!(renewal, Ok(crate::lease::Renewal::Renewed { ttl: 2 }));
    assert_eq!(fixture.fire(9_000, None, &[]), [[1]]);
    assert_eq!(fixture.fire(10_000, None, &[]), [[3]]);
}

#[test]
fn the_delay_for_held_entries_begins_again_after_a_stall_or_a_suspension() {
    let mut fixture = LeasesFixture::new(&[2]);
    fixture.held_since = Some(at(1_000));
    assert_eq!(fixture.fire(2_000, None, &[]), NOTHING);
    assert_eq!(fixture.fire(20_000, Some(2_000), &[]), NOTHING);
    assert_eq!(fixture.fire(26_999, None, &[]), NOTHING);
    let (delay, machine) = (Duration::from_secs(13), &mut fixture.machine);
    fixture.leases.on_step_delay(delay, machine, at(40_000));
    assert_eq!(fixture.fire(46_999, None, &[]), NOTHING);
    assert_eq!(fixture.fire(47_000, None, &[]), [[1]]);
}
