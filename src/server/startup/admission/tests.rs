//! Tests of the decision at a start, with current and outdated reports in each order.

use super::*;

const CLUSTER: ClusterId = ClusterId::new(9);

/// Returns a member that has run if it has a name.
fn member(id: u64, name: &str, urls: &[&str]) -> Member {
    let client_urls = (!name.is_empty()).then(|| "http://client:1".to_owned());
    Member {
        id: MemberId::new(id),
        name: name.to_owned(),
        peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        client_urls: client_urls.into_iter().collect(),
        ..Member::default()
    }
}

/// Returns a report of the member `a` and of this member at the URL of `b`.
fn report(at_b: Option<(u64, &str)>) -> RunningCluster {
    let at_b = at_b.map(|(id, name)| member(id, name, &["http://b:1"]));
    let members = [member(1, "a", &["http://a:1"])].into_iter().chain(at_b);
    RunningCluster {
        cluster: CLUSTER,
        members: members.collect(),
    }
}

fn orders(outdated: RunningCluster, current: RunningCluster) -> [[RunningCluster; 2]; 2] {
    [[outdated.clone(), current.clone()], [current, outdated]]
}

fn summary(placement: Placement<'_>) -> (u64, bool) {
    (placement.member.get(), placement.has_run())
}

fn added(reports: &[RunningCluster], may_return: bool) -> Result<(u64, bool), StartRefusal> {
    let flags = ["a", "b"].map(|name| (name.to_owned(), vec![format!("http://{name}:1")]));
    place_added(reports, &flags.into(), "b", may_return).map(summary)
}

#[test]
fn an_initial_member_founds_only_if_no_report_objects() {
    let id = MemberId::new(2);
    let start = |reports: &[RunningCluster], may_return| {
        place_initial(reports, (CLUSTER, id), may_return).map(|found| found.map(summary))
    };
    let expected = || report(Some((2, "")));
    assert_eq!(start(&[], true), Ok(None));
    assert_eq!(start(&[expected()], true), Ok(None));
    for reports in orders(expected(), report(Some((2, "b")))) {
        assert_eq!(start(&reports, true), Ok(Some((2, true))));
        assert_eq!(start(&reports, false), Err(StartRefusal::Bootstrapped(id)));
    }
    for reports in orders(expected(), report(None)) {
        assert_eq!(start(&reports, true), Err(StartRefusal::Removed(id)));
    }
    let restored = |running| RunningCluster {
        cluster: ClusterId::new(10),
        ..running
    };
    let refusal = start(&[restored(expected())], true).unwrap_err();
    assert!(refusal.to_string().starts_with("cluster ID mismatch"));
    for reports in orders(expected(), restored(report(Some((2, "b"))))) {
        assert_eq!(start(&reports, true), Ok(Some((2, true))));
    }
    assert_eq!(start(&[restored(report(None))], true), Ok(None));
}

#[test]
fn an_added_member_starts_although_a_report_lacks_it() {
    for reports in orders(report(None), report(Some((2, "")))) {
        assert_eq!(added(&reports, true), Ok((2, false)));
    }
    let refusal = added(&[report(None)], true).unwrap_err();
    assert!(refusal.to_string().contains("member count is unequal"));
}

#[test]
fn a_replacement_does_not_take_the_id_of_the_removed_member() {
    for reports in orders(report(Some((2, "b"))), report(Some((3, "")))) {
        assert_eq!(added(&reports, true), Ok((3, false)));
        assert_eq!(added(&reports, false), Ok((3, false)));
    }
}

#[test]
fn an_added_member_has_run_if_any_report_shows_it() {
    for reports in orders(report(Some((2, ""))), report(Some((2, "b")))) {
        assert_eq!(added(&reports, true), Ok((2, true)));
        let refusal = StartRefusal::HasRun(MemberId::new(2));
        assert_eq!(added(&reports, false), Err(refusal));
    }
}

#[test]
fn a_member_returns_although_a_report_has_its_earlier_url() {
    let mut outdated = report(Some((2, "b")));
    outdated.members[1].peer_urls = vec!["http://earlier:1".to_owned()];
    for reports in orders(outdated, report(Some((2, "b")))) {
        assert_eq!(added(&reports, true), Ok((2, true)));
        let refusal = StartRefusal::HasRun(MemberId::new(2));
        assert_eq!(added(&reports, false), Err(refusal));
    }
}

#[test]
fn contacts_come_from_a_report_of_the_own_cluster_that_lists_the_member() {
    let (ids, current) = ((CLUSTER, MemberId::new(2)), report(Some((2, ""))));
    let foreign = RunningCluster {
        cluster: ClusterId::new(10),
        ..current.clone()
    };
    for other in [report(None), foreign.clone()] {
        for reports in orders(other, current.clone()) {
            assert_eq!(find_contacts(&reports, ids), Some(&current));
        }
    }
    assert_eq!(find_contacts(&[report(None)], ids), Some(&report(None)));
    assert_eq!(find_contacts(&[foreign], ids), None);
}

#[test]
fn a_slot_is_free_left_over_or_taken() {
    let members = [
        member(1, "a", &["http://a:1", "http://a:2"]),
        member(2, "", &["http://b:1"]),
        member(3, "", &["http://c:1", "http://c:2"]),
    ];
    let slot = |name, url: &str| {
        let applicant = JoiningMember {
            name,
            peer_urls: &[url.to_owned()],
            may_return: false,
        };
        find_slot(&members, &applicant).map(|id| id.map(MemberId::get))
    };
    assert_eq!(slot("d", "http://d:1"), Ok(None));
    assert_eq!(slot("d", "http://b:1"), Ok(Some(2)));
    for (name, url, advice) in [
        ("a", "http://d:1", "another --name"),
        ("d", "http://a:2", "another --initial-advertise-peer-urls"),
        ("d", "http://c:1", "etcdctl member remove 3"),
    ] {
        let refused = slot(name, url).unwrap_err().to_string();
        assert!(refused.contains(advice), "{refused}");
    }
}

#[test]
fn each_of_two_members_with_one_name_returns_under_its_id() {
    let members = [
        member(1, "x", &["http://a:1"]),
        member(2, "x", &["http://b:1"]),
    ];
    for own in &members {
        let applicant = JoiningMember {
            name: "x",
            peer_urls: &own.peer_urls,
            may_return: true,
        };
        assert_eq!(find_slot(&members, &applicant), Ok(Some(own.id)));
    }
}
