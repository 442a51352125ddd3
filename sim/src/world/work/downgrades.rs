//! Starts and cancels downgrades of the cluster.
//!
//! At any time, the cluster version is that of the servers or one minor version below, and the
//! target is always the version below. The expected final version is checked at the end of a run.

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::downgrade_request::DowngradeAction};

use super::{Job, JobAction, JobContext, ok_response};
use crate::world::operation::CallOutcome;

/// Returns the permitted cluster versions for a server version: its own and the one below. Does not
/// use the members' own rules, which are under test.
pub fn cluster_versions(server: &str) -> Option<[String; 2]> {
    let mut parts = server.split('.');
    let major: u32 = parts.next()?.parse().ok()?;
    let minor: u32 = parts.next()?.parse().ok()?;
    let below = minor.checked_sub(1)?;
    Some([format!("{major}.{minor}.0"), format!("{major}.{below}.0")])
}

/// Requests the version of a member, and then starts or cancels a downgrade to the version below.
#[derive(Debug)]
pub(super) struct DowngradeTask {
    member: usize,
    begins: bool,
    cluster_versions: Option<[String; 2]>,
    requests_sent: u32,
}

impl DowngradeTask {
    pub(super) fn new(member: usize, begins: bool) -> Self {
        Self {
            member,
            begins,
            cluster_versions: None,
            requests_sent: 0,
        }
    }
}

impl Job for DowngradeTask {
    fn next(&mut self, _: &mut JobContext<'_>) -> JobAction {
        self.requests_sent += 1;
        let request = match (self.requests_sent, &self.cluster_versions) {
            (1, _) => Request::Status(rpc::StatusRequest::default()),
            (2, Some([_, below])) => Request::Downgrade(rpc::DowngradeRequest {
                action: match self.begins {
                    true => DowngradeAction::Enable,
                    false => DowngradeAction::Cancel,
                } as i32,
                version: below.clone(),
            }),
            (_, _) => return JobAction::Done,
        };
        JobAction::SendTo(self.member, request)
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match ok_response(outcome) {
            Some(Response::Status(status)) => {
                self.cluster_versions = cluster_versions(&status.version);
                check_status(status, context);
            }
            Some(Response::Downgrade(response)) => {
                context.counters.hit(match self.begins {
                    true => "work: downgrade begun",
                    false => "work: downgrade taken back",
                });
                let [own, below] = self
                    .cluster_versions
                    .as_ref()
                    .expect("the status was received");
                // The response omits the patch version. It is empty until the first leader has set
                // the cluster version.
                let reported = format!("{}.0", response.version);
                if !response.version.is_empty() && reported != *own && reported != *below {
                    let message = format!("a downgrade from {own} is answered with {reported}");
                    context.shared.fail(GUARANTEE, message);
                }
            }
            Some(_) => {}
            None if matches!(outcome, CallOutcome::Failed(_)) && self.requests_sent == 2 => {
                context.counters.hit("work: downgrade refused");
            }
            None => {}
        }
    }
}

/// Guarantee named in violations of the version checks.
pub const GUARANTEE: &str = "the version of the cluster follows its downgrade";

/// Checks the versions in a status response.
fn check_status(status: &rpc::StatusResponse, context: &mut JobContext<'_>) {
    let Some([own, below]) = cluster_versions(&status.version) else {
        let message = format!("a server of version {:?}", status.version);
        return context.shared.fail(GUARANTEE, message);
    };
    let stored = &status.storage_version;
    // The version is empty until the first leader has set it.
    if !stored.is_empty() && *stored != own && *stored != below {
        let message = format!("a server of {own} is in a cluster of {stored}");
        context.shared.fail(GUARANTEE, message);
    }
    let info = status.downgrade_info.clone().unwrap_or_default();
    if info.enabled && info.target_version != below {
        let message = format!("a server of {own} is to become {}", info.target_version);
        context.shared.fail(GUARANTEE, message);
    }
}
