//! Tests of the validation of member changes.

use super::*;
use crate::{
    backend::{Memory, View},
    kernel::{ClusterId, Entropy},
    raft::{Config, RecoveredState},
};

const NOW: Instant = Instant::from_nanos(10_000_000_000);
const WALL_SECONDS: u64 = 1_700_000_000;

fn url(id: u64) -> String {
    format!("http://m{id}:2380")
}

/// Cluster and connections as member 1 sees them.
struct ChangeFixture {
    cluster: Cluster,
    rules: ReconfigureRules,
    connected: BTreeMap<MemberId, Instant>,
    learner_index: u64,
}

impl ChangeFixture {
    /// Creates members 1, 2, … from letters: `v` a voter, `u` one that has not started, `l` a
    /// learner. All have been connected for long.
    fn new(members: &str) -> Self {
        let member = |(id, kind)| Member {
            id: MemberId::new(id),
            name: if kind == 'u' {
                String::new()
            } else {
                format!("m{id}")
            },
            peer_urls: vec![url(id)],
            learner: kind == 'l',
            ..Member::default()
        };
        let members: Vec<Member> = (1..).zip(members.chars()).map(member).collect();
        let connected = members
            .iter()
            .map(|member| (member.id, Instant::ZERO))
            .collect();
        let (mut cluster, mut view) = (Cluster::default(), View::new(Memory::default()).unwrap());
        cluster
            .bootstrap(&mut view, ClusterId::new(1), members)
            .unwrap();
        let rules = ReconfigureRules::new(&NodeConfig {
            member: MemberId::new(1),
            strict_reconfig: true,
            learners_max: 2,
            health_interval: Duration::from_secs(5),
            joint_changes: true,
            ..NodeConfig::default()
        });
        Self {
            cluster,
            rules,
            connected,
            learner_index: 100,
        }
    }

    fn lenient(mut self) -> Self {
        self.rules.strict = false;
        self
    }

    fn without(mut self, id: u64) -> Self {
        self.connected.remove(&MemberId::new(id));
        self
    }

    fn validate(&self, change: MembershipChange) -> Result<ConfChangeCommand, ApiError> {
        let index = |member: &Member| {
            if member.learner {
                self.learner_index
            } else {
                100
            }
        };
        let matched = self
            .cluster
            .members()
            .map(|one| (one.id, LogIndex::new(index(one))));
        let pending = Reconfigure {
            connected: self.connected.clone(),
            matched: Some(matched.collect()),
            ..Reconfigure::new(CallId::ZERO, change)
        };
        let wall = WallTime::from_nanos(WALL_SECONDS * 1_000_000_000 + 5);
        self.rules.validate(pending, &self.cluster, NOW, wall)
    }

    fn add(&self, is_learner: bool) -> Result<ConfChangeCommand, ApiError> {
        let peer_ur_ls = vec![url(9)];
        self.validate(MembershipChange::Add(MemberAddRequest {
            peer_ur_ls,
            is_learner,
        }))
    }

    fn remove(&self, id: u64) -> Option<ApiError> {
        self.validate(MembershipChange::Remove(MemberRemoveRequest { id }))
            .err()
    }

    fn promote(&self, id: u64) -> Result<ConfChangeCommand, ApiError> {
        self.validate(MembershipChange::Promote(MemberPromoteRequest { id }))
    }

    fn update(&self, id: u64, url: String) -> Result<ConfChangeCommand, ApiError> {
        let peer_ur_ls = vec![url];
        self.validate(MembershipChange::Update(MemberUpdateRequest {
            id,
            peer_ur_ls,
        }))
    }
}

#[test]
fn only_changes_of_voters_are_joint_and_only_if_configured() {
    let mut fixture = ChangeFixture::new("vvvl");
    let joint = |fixture: &ChangeFixture| {
        [fixture.add(false), fixture.add(true), fixture.promote(4)].map(|one| one.unwrap().joint)
    };
    assert_eq!(joint(&fixture), [true, false, true]);
    fixture.rules.joint = false;
    assert_eq!(joint(&fixture), [false; 3]);
}

#[test]
fn a_new_id_is_derived_from_the_urls_and_the_second() {
    let expected = member_id(&[url(9)], "", Some(WALL_SECONDS));
    assert_eq!(
        ChangeFixture::new("v").add(true).unwrap().member_id,
        expected.get()
    );
}

#[test]
fn a_member_is_healthy_after_more_than_the_interval() {
    let mut fixture = ChangeFixture::new("vvv");
    fixture
        .connected
        .insert(MemberId::new(3), Instant::from_nanos(5_000_000_000));
    assert_eq!(fixture.add(false), Err(ApiError::Unhealthy));
    assert!(fixture.lenient().add(false).is_ok());
}

#[test]
fn a_removal_must_leave_a_started_and_healthy_quorum() {
    let new = ChangeFixture::new;
    assert_eq!(new("vvu").remove(2), Some(ApiError::MemberNotEnoughStarted));
    assert_eq!(new("vvv").without(3).remove(2), Some(ApiError::Unhealthy));
    assert_eq!(new("vvu").lenient().remove(2), None);
    assert_eq!(
        new("vuul").without(2).without(3).remove(4),
        None,
        "a learner has no vote"
    );
    assert_eq!(new("vvv").remove(9), Some(ApiError::MemberNotFound));
}

#[test]
fn a_promotion_needs_nine_tenths_of_the_log_and_a_started_quorum() {
    let mut fixture = ChangeFixture::new("vvvl");
    fixture.learner_index = 90;
    assert!(fixture.promote(4).is_ok());
    fixture.learner_index = 89;
    assert_eq!(fixture.promote(4), Err(ApiError::LearnerNotReady));
    assert_eq!(fixture.promote(2), Err(ApiError::MemberNotLearner));

    let fixture = ChangeFixture::new("vuul");
    assert_eq!(fixture.promote(4), Err(ApiError::MemberNotEnoughStarted));
    assert!(fixture.lenient().promote(4).is_ok());
}

#[test]
fn a_strict_promotion_needs_a_connected_quorum_of_the_new_voters() {
    // A member has no connection to itself.
    let fixture = ChangeFixture::new("vvvl").without(1).without(2);
    assert!(fixture.promote(4).is_ok());
    let fixture = fixture.without(4);
    assert_eq!(fixture.promote(4), Err(ApiError::LearnerNotReady));
    assert!(fixture.lenient().promote(4).is_ok());
}

/// Goal: members of different versions compute the same digest.
#[test]
fn the_digest_of_the_members_is_stable() {
    let conf = ChangeFixture::new("vvvl").cluster.conf_state();
    assert_eq!(members_digest(&conf), 0x6824_3484_ae94_f33a);
}

#[test]
fn only_a_member_change_with_another_digest_is_outdated() {
    let conf = ChangeFixture::new("vvv").cluster.conf_state();
    let current = members_digest(&conf);
    let config = Config::new(MemberId::new(1), 10, 1);
    let raft = Raft::new(config, RecoveredState::fresh(conf), Entropy::from_seed(1));
    let is_outdated = |kind, members_digest| {
        let change = ConfChangeCommand {
            members_digest,
            ..command(Kind::Remove, MemberId::new(2))
        };
        is_outdated_change(kind, &change.encode_to_vec(), &raft)
    };
    assert!(is_outdated(EntryKind::ConfChange, !current));
    assert!(!is_outdated(EntryKind::ConfChange, current));
    assert!(!is_outdated(EntryKind::Normal, !current));
    // Earlier versions send no digest.
    assert!(!is_outdated(EntryKind::ConfChange, 0));
}

#[test]
fn an_update_needs_a_member_and_free_urls() {
    let fixture = ChangeFixture::new("vv");
    assert_eq!(
        fixture.update(9, "no url".to_owned()),
        Err(ApiError::MemberNotFound)
    );
    assert_eq!(fixture.update(2, url(1)), Err(ApiError::PeerUrlExist));
    assert_eq!(fixture.update(2, url(9)).unwrap().peer_urls, [url(9)]);
}

#[test]
fn the_peer_urls_of_all_members_are_limited() {
    let mut fixture = ChangeFixture::new("vv");
    let mut check = |stored_bytes, kind, id, bytes| {
        let mut view = View::new(Memory::default()).unwrap();
        let stored = vec!["a".repeat(stored_bytes - url(1).len())];
        let cluster = &mut fixture.cluster;
        cluster
            .apply_update(&mut view, MemberId::new(2), stored)
            .unwrap();
        let change = ConfChangeCommand {
            peer_urls: vec!["b".repeat(bytes)],
            ..command(kind, MemberId::new(id))
        };
        check_urls_size(&change, cluster)
    };
    let (max, too_large) = (PEER_URLS_BYTES_MAX, Err(ApiError::RequestTooLarge));
    assert_eq!(check(max - 9, Kind::AddLearner, 3, 9), Ok(()));
    assert_eq!(check(max - 9, Kind::AddLearner, 3, 10), too_large);
    // A list that an earlier version has let grow beyond the limit can still be changed.
    assert_eq!(check(max + 1, Kind::Update, 1, url(1).len()), Ok(()));
    assert_eq!(fixture.update(1, url(10)).map(drop), too_large);
}

#[test]
fn a_proposed_change_yields_its_request_again() {
    let request = |command: ConfChangeCommand| MembershipChange::request_of(command).unwrap();
    let (id, peer_ur_ls) = (2, vec![url(9)]);
    let update = ChangeFixture::new("vv").update(id, url(9)).unwrap();
    assert_eq!(
        request(update),
        Request::MemberUpdate(MemberUpdateRequest { id, peer_ur_ls })
    );
    let removal = command(Kind::Remove, MemberId::new(id));
    assert_eq!(
        request(removal),
        Request::MemberRemove(MemberRemoveRequest { id })
    );
}
