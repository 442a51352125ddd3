//! Goal: the proxy does not use itself as a member if a member advertises its address.

use fated_proto::etcdserverpb::MemberListResponse;

use super::*;

fn member(url: &str) -> Member {
    Member {
        client_ur_ls: vec![url.to_owned()],
        ..Member::default()
    }
}

#[test]
fn the_advertised_address_is_ignored_with_or_without_a_scheme() {
    for own in ["proxy:1", "http://proxy:1"] {
        let mut tested = TestProxy::new(ProxySettings {
            sync_interval: Some(Duration::from_secs(1)),
            advertised: Some(member(own)),
            ..settings()
        });
        let list = Response::MemberList(MemberListResponse {
            header: None,
            members: vec![member("http://proxy:1"), member("http://other:1")],
        });
        let effects = tested.step(response_event(CallId::new(1), list));
        let added = effects.iter().filter_map(|effect| match effect {
            ProxyEffect::Endpoint { url } => Some(url.to_string()),
            _ => None,
        });
        assert_eq!(added.collect::<Vec<_>>(), ["http://other:1"], "{own}");
    }
}
