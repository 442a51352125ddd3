//! Checks that all voters of a healed cluster return the same hashes and member lists.

use std::fmt::Debug;

use fated_core::kernel::{Request, Response};
use fated_proto::etcdserverpb as rpc;

use super::{Answer, Asked, Runner};

impl Runner {
    /// Compares the `HashKV` hashes of the whole history.
    pub(super) async fn compare_hashes(&self) {
        let hash = |answer: &Answer| match answer {
            Ok(Response::HashKv(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.compact_revision,
                hash.hash,
            )),
            _ => None,
        };
        let request = Request::HashKv(rpc::HashKvRequest { revision: 0 });
        self.compare(&request, "HashKV", hash).await;
    }

    /// Checks that every voter returns the applied member list, for both linearizable and local
    /// requests.
    pub(super) async fn compare_members(&self) {
        for linearizable in [true, false] {
            let request = Request::MemberList(rpc::MemberListRequest { linearizable });
            let Some(answers) = self.ask_voters(&request).await else {
                let message = "no answer to MemberList".to_owned();
                return self.fail("a healed cluster serves", message);
            };
            let world = self.shared.world();
            let cluster = world.hosts.observer().roster.cluster();
            let applied: Vec<_> = cluster.members().map(|member| member.to_wire()).collect();
            drop(world);
            let agrees = |answer: &Answer| match answer {
                Ok(Response::MemberList(list)) => list.members == applied,
                _ => false,
            };
            if let Some(other) = answers.iter().find(|answer| !agrees(answer)) {
                let message = format!("applied is {applied:?}, a member says {other:?}");
                self.fail("every member lists the members that were applied", message);
            }
        }
    }

    /// Compares the `Hash` responses of all voters, to detect records that a finished compaction
    /// has not removed everywhere.
    pub(super) async fn compare_contents(&self) {
        let hash = |answer: &Answer| match answer {
            Ok(Response::Hash(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.hash,
            )),
            _ => None,
        };
        self.compare(&Request::Hash(rpc::HashRequest {}), "Hash", hash)
            .await;
    }

    /// Repeats a request until all voters return the same result. A lease may expire between two
    /// responses.
    async fn compare<T: PartialEq + Debug>(
        &self,
        request: &Request,
        name: &str,
        told: impl Fn(&Answer) -> Option<T>,
    ) {
        let equal = |answers: &[Answer]| {
            let first = answers.first().and_then(&told);
            first.is_some() && answers.iter().all(|answer| told(answer) == first)
        };
        match self.ask_until(request, equal).await {
            Asked::Wanted(_) => {}
            Asked::Other(answers) => {
                let told: Vec<_> = answers.iter().map(&told).collect();
                self.fail("healed members become equal", format!("{name}: {told:?}"));
            }
            Asked::Nothing => self.fail("a healed cluster serves", format!("no answer to {name}")),
        }
    }
}
