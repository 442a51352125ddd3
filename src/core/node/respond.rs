//! Completes a response with the data of the responding member: the header, and the configured
//! names of initial members that have not published theirs.

use std::collections::BTreeMap;

use fated_proto::etcdserverpb::{Member, ResponseHeader};

use crate::{
    apply::InitialMember,
    kernel::{ClusterId, MemberId, Response, Term},
    responses,
};

/// Configured names by member id.
#[derive(Debug, Default)]
pub struct MemberNames(BTreeMap<MemberId, String>);

impl MemberNames {
    /// Returns the names in the configuration.
    pub fn from_config(members: &[InitialMember]) -> Self {
        let members = members.iter();
        Self(members.map(|told| (told.id, told.name.clone())).collect())
    }

    /// Returns the name of a member.
    pub fn get(&self, id: MemberId) -> Option<&str> {
        let name = self.0.get(&id)?;
        (!name.is_empty()).then_some(name)
    }

    fn fill(&self, members: &mut [Member]) {
        for member in members {
            if let (true, Some(name)) = (
                member.name.is_empty(),
                self.0.get(&MemberId::new(member.id)),
            ) {
                member.name.clone_from(name);
            }
        }
    }
}

/// Sets the cluster, member and term of the header, and missing member names. The revision was set
/// when the request was executed.
pub fn fill(
    response: &mut Response,
    names: &MemberNames,
    cluster: ClusterId,
    member: MemberId,
    term: Term,
) {
    let mut members: &mut [Member] = &mut [];
    let header = match response {
        Response::Range(response) => &mut response.header,
        Response::EncodedRange(range) => &mut range.rest.header,
        Response::RangeChunk(chunk) => &mut chunk.response.header,
        Response::Put(response) => &mut response.header,
        Response::DeleteRange(response) => &mut response.header,
        Response::Txn(response) => &mut response.header,
        Response::EncodedTxn(txn) => &mut txn.rest.header,
        Response::Compact(response) => &mut response.header,
        Response::LeaseGrant(response) => &mut response.header,
        Response::LeaseRevoke(response) => &mut response.header,
        Response::LeaseKeepAlive(response) => &mut response.header,
        Response::LeaseTimeToLive(response) => &mut response.header,
        Response::LeaseLeases(response) => &mut response.header,
        Response::MemberList(response) => {
            members = &mut response.members;
            &mut response.header
        }
        Response::MemberAdd(response) => {
            members = &mut response.members;
            &mut response.header
        }
        Response::MemberRemove(response) => {
            members = &mut response.members;
            &mut response.header
        }
        Response::MemberUpdate(response) => {
            members = &mut response.members;
            &mut response.header
        }
        Response::MemberPromote(response) => {
            members = &mut response.members;
            &mut response.header
        }
        Response::Alarm(response) => &mut response.header,
        Response::Status(response) => &mut response.header,
        Response::Downgrade(response) => &mut response.header,
        Response::Revision(response) => &mut response.header,
        Response::Prefixes(response) => &mut response.header,
        Response::Auth(response) => response.header(),
        Response::Hash(response) => &mut response.header,
        Response::HashKv(response) => &mut response.header,
        // These responses have no header, as in etcd.
        Response::Defragment(_)
        | Response::MoveLeader(_)
        | Response::Health
        | Response::Metrics(_)
        | responses!(Snapshot) => return,
    };
    fill_header(header.get_or_insert_default(), cluster, member, term);
    names.fill(members);
}

fn fill_header(header: &mut ResponseHeader, cluster: ClusterId, member: MemberId, term: Term) {
    header.cluster_id = cluster.get();
    header.member_id = member.get();
    header.raft_term = term
        .get()
        .saturating_sub(u64::from(crate::mutant!("header-of-the-term-before")));
}
