//! Member lists for clients. They contain the proxies, so that clients do not bypass them.

use fated_core::kernel::Response;
use fated_proto::{
    etcdserverpb::{MemberListResponse, RangeResponse, ResponseHeader},
    mvccpb::KeyValue,
};

use super::Member;

/// Returns a list that contains only this proxy.
pub(super) fn single_member(member: &Member, header: &ResponseHeader) -> Response {
    Response::MemberList(MemberListResponse {
        header: Some(*header),
        members: vec![member.clone()],
    })
}

/// Returns the list of all registered proxies, or `None` if there are none.
pub(super) fn registered(
    range: &RangeResponse,
    read: fn(&KeyValue) -> Option<Member>,
) -> Option<Response> {
    let members: Vec<Member> = range.kvs.iter().filter_map(read).collect();
    (!members.is_empty()).then(|| {
        Response::MemberList(MemberListResponse {
            header: range.header,
            members,
        })
    })
}
