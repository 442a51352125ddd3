//! Final phase of a run with downgrades: checks that the cluster reaches the target version of the
//! last downgrade, and the server version after the downgrade is cancelled.

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::downgrade_request::DowngradeAction};

use super::{CallResult, PollOutcome, Runner, SERVES};
use crate::world::work::downgrades::{GUARANTEE, cluster_versions};

impl Runner {
    /// Waits for the target version of the active downgrade, cancels it, and waits for the server
    /// version.
    pub(super) async fn settle_versions(&self) {
        if self.await_version(None).await != Some(true) {
            return;
        }
        self.count("version: a downgrade came to its end");
        let Some(leader) = self.leader() else { return };
        let (action, version) = (DowngradeAction::Cancel as i32, String::new());
        let request = Request::Downgrade(rpc::DowngradeRequest { action, version });
        self.shared.world().send_call(leader, request);
        if self.await_version(Some(false)).await.is_some() {
            self.count("version: raised again behind a downgrade");
        }
    }

    /// Waits until all voters report the correct version and the expected downgrade state. Returns
    /// whether a downgrade is active.
    async fn await_version(&self, target: Option<bool>) -> Option<bool> {
        let request = Request::Status(rpc::StatusRequest::default());
        let is_downgraded =
            |responses: &[CallResult]| target.or(responses.first().and_then(downgrade_state));
        let agreed = |responses: &[CallResult]| {
            let is_downgraded = is_downgraded(responses);
            is_downgraded.is_some()
                && responses
                    .iter()
                    .all(|response| downgrade_state(response) == is_downgraded)
        };
        match self.request_until(&request, agreed).await {
            PollOutcome::Matched(responses) => is_downgraded(&responses),
            PollOutcome::Mismatched(responses) => {
                self.fail(GUARANTEE, format!("at the end: {responses:?}"));
                None
            }
            PollOutcome::TimedOut => {
                self.fail(SERVES, "no response to Status".to_owned());
                None
            }
        }
    }
}

/// Returns whether a downgrade is active, or `None` if the cluster version does not match it.
fn downgrade_state(response: &CallResult) -> Option<bool> {
    let Ok(Response::Status(status)) = response else {
        return None;
    };
    let [own, below] = cluster_versions(&status.version)?;
    let downgrade = status
        .downgrade_info
        .as_ref()
        .is_some_and(|info| info.enabled);
    let target = match downgrade {
        true => below,
        false => own,
    };
    (status.storage_version == target).then_some(downgrade)
}
