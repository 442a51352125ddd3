//! Tests of stored removals and downgrades, and of inputs at the limits of what is valid.

use super::{assert_stored, id, member, two};
use crate::{
    backend::{Bucket, Memory, View},
    kernel::{ApiError, ClusterId, LogIndex},
    membership::{
        Backup, BootstrapError, Cluster, Member, assign_ids, initial_members,
        member::{decode_id, encode_id},
        parse_initial_cluster, parse_url, recorded_id, restored_cluster_id,
        version::Version,
    },
};

fn bootstrap(members: Vec<Member>) -> Result<Cluster, String> {
    let (mut cluster, mut view) = (Cluster::default(), View::new(Memory::default()).unwrap());
    cluster.bootstrap(&mut view, ClusterId::new(7), members)?;
    Ok(cluster)
}

#[test]
fn removals_are_stored_until_and_after_their_acknowledgement() {
    let (mut cluster, mut view) = two();
    for (ids, index) in [([3, 4], 10), ([5, 6], 11)] {
        let before = cluster.removed().collect();
        for raw in ids {
            cluster
                .apply_add(&mut view, member(raw, "http://c:1", true))
                .unwrap();
            cluster.apply_remove(&mut view, id(raw)).unwrap();
        }
        cluster.record_removals(&mut view, &before, LogIndex::new(index));
    }
    assert_eq!(cluster.acknowledged().count(), 0);
    assert_stored(&cluster, &view);
    cluster.acknowledge(&mut view, LogIndex::new(10));
    assert_eq!(cluster.acknowledged().collect::<Vec<_>>(), [id(3), id(4)]);
    assert_stored(&cluster, &view);
}

#[test]
fn a_downgrade_and_its_end_are_stored() {
    let (mut cluster, mut view) = two();
    for target in [Some(Version::new(3, 6, 0)), None] {
        cluster.set_downgrade(&mut view, target);
        assert_stored(&cluster, &view);
    }
}

#[test]
fn a_learner_that_forces_a_new_cluster_becomes_its_voter() {
    let (mut cluster, mut view) = two();
    cluster
        .apply_add(&mut view, member(3, "http://c:1", true))
        .unwrap();
    cluster.apply_force_new_cluster(&mut view, id(3)).unwrap();
    assert_eq!(cluster.conf_state().voters, [id(3)].into());
}

#[test]
fn a_member_needs_an_id_and_a_url() {
    let (cluster, _) = two();
    let without_url = Member {
        id: id(3),
        ..Member::default()
    };
    assert_eq!(
        cluster.validate_add(&without_url, 1),
        Err(ApiError::MemberBadUrls)
    );
    assert_eq!(
        cluster.validate_update(id(1), &[]),
        Err(ApiError::MemberBadUrls)
    );
    assert_eq!(
        cluster.validate_update(id(3), &[]),
        Err(ApiError::MemberNotFound)
    );
    let without_id = member(0, "http://c:1", false);
    assert_eq!(
        cluster.validate_add(&without_id, 1),
        Err(ApiError::MemberNotFound)
    );
    assert_eq!(
        Member::decode(&encode_id(id(3)), &without_url.encode()),
        None
    );
    assert_eq!(decode_id(&[0; 8]), None);
}

#[test]
fn only_a_single_started_voter_may_add_another_without_a_started_quorum() {
    let new = member(9, "http://z:1", false);
    let unstarted = |raw| member(raw, &format!("http://m{raw}:1"), false);
    let started = |raw| Member {
        name: "started".into(),
        ..unstarted(raw)
    };
    for members in [vec![unstarted(1)], vec![started(1), unstarted(2)]] {
        let refused = bootstrap(members).unwrap().strict_add(&new);
        assert_eq!(refused, Err(ApiError::MemberNotEnoughStarted));
    }
}

#[test]
fn members_may_repeat_their_own_urls_but_share_none() {
    let with_urls = |raw, urls: [&str; 2]| Member {
        peer_urls: urls.map(String::from).into(),
        ..member(raw, "", false)
    };
    assert!(bootstrap(vec![with_urls(1, ["http://a:1", "http://a:1"])]).is_ok());
    let first = with_urls(1, ["http://a:1", "http://c:1"]);
    assert!(bootstrap(vec![first, with_urls(2, ["http://b:1", "http://c:1"])]).is_err());
    assert!(bootstrap(Vec::new()).is_err());
}

#[test]
fn records_without_members_are_damage() {
    let mut view = View::new(Memory::default()).unwrap();
    view.put(Bucket::MembersRemoved, encode_id(id(3)), Default::default());
    assert!(Cluster::load(&view).is_err());
}

#[test]
fn the_first_damaged_record_is_reported() {
    let (_, mut view) = two();
    for key in ["a", "b"] {
        view.put(Bucket::Members, key.into(), Default::default());
    }
    assert!(Cluster::load(&view).unwrap_err().detail.contains("[61]"));
}

#[test]
fn only_one_record_has_the_cluster_id() {
    let value = 7_u64.to_be_bytes();
    assert_eq!(recorded_id(b"clusterId", &value), Some(ClusterId::new(7)));
    assert_eq!(recorded_id(b"joint", &value), None);
}

#[test]
fn the_id_of_a_restored_cluster_depends_on_each_of_its_sources() {
    let restored = |[initial, digest, saved_from]: [u64; 3]| {
        let saved_from = ClusterId::new(saved_from);
        restored_cluster_id(ClusterId::new(initial), &Backup { digest, saved_from })
    };
    for other in [[2, 1, 1], [1, 2, 1], [1, 1, 2]] {
        assert_ne!(restored(other), restored([1, 1, 1]));
    }
}

#[test]
fn initial_members_have_their_urls_and_different_ids() {
    let mut initial = parse_initial_cluster("a=http://a:1").unwrap();
    assert_eq!(
        initial_members(&initial, "t").unwrap()[0].peer_urls,
        ["http://a:1"]
    );
    let peer_urls = vec!["http://b:1".to_owned()];
    let unmatched = assign_ids(&initial, &[member(5, &peer_urls[0], false)]);
    assert_eq!(
        unmatched,
        Err(BootstrapError::NoMatch {
            id: id(5),
            peer_urls
        })
    );
    initial.insert("b".into(), initial["a"].clone());
    assert_eq!(
        initial_members(&initial, "t"),
        Err(BootstrapError::BadId("b".into()))
    );
}

#[test]
fn socket_paths_and_zones_have_only_plain_characters() {
    for url in ["unix://a b", "http://[fe80::1%25a!]:1"] {
        assert!(parse_url(url).is_err(), "{url}");
    }
}

#[test]
fn the_cluster_version_does_not_move_to_another_major_version() {
    let (current, next) = (Version::new(3, 7, 0), Version::new(4, 0, 0));
    assert_eq!(Version::decide(Some(current), [Some(next)]), None);
}

#[test]
fn a_new_cluster_is_forced_only_for_a_member() {
    let (mut cluster, mut view) = two();
    let forced = cluster.apply_force_new_cluster(&mut view, id(9));
    assert_eq!(forced, Err(ApiError::MemberNotFound));
    assert_eq!(cluster.members().count(), 2);
}
