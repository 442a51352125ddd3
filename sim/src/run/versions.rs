//! Final phase of a run with downgrades: checks that the cluster reaches the target version of the
//! last downgrade, and the server version after the downgrade is cancelled.

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::downgrade_request::DowngradeAction};

use super::{Answer, Asked, Runner};
use crate::world::work::downgrades::{GUARANTEE, levels};

impl Runner {
    /// Waits for the target version of the active downgrade, cancels it, and waits for the server
    /// version.
    pub(super) async fn settle_versions(&self) {
        if self.await_version(None).await != Some(true) {
            return;
        }
        {
            let mut world = self.shared.world();
            world
                .env
                .counters
                .hit("version: a downgrade came to its end");
            let Some(leader) = world.hosts.leader() else {
                return;
            };
            let action = DowngradeAction::Cancel as i32;
            let version = String::new();
            let request = rpc::DowngradeRequest { action, version };
            world.send_call(leader, Request::Downgrade(request));
        }
        if self.await_version(Some(false)).await.is_some() {
            let mut world = self.shared.world();
            world
                .env
                .counters
                .hit("version: raised again behind a downgrade");
        }
    }

    /// Waits until all voters report the correct version and the expected downgrade state. Returns
    /// whether a downgrade is active.
    async fn await_version(&self, wanted: Option<bool>) -> Option<bool> {
        let request = Request::Status(rpc::StatusRequest::default());
        let lowered = |answers: &[Answer]| wanted.or(answers.first().and_then(stands));
        let agreed = |answers: &[Answer]| {
            let lowered = lowered(answers);
            lowered.is_some() && answers.iter().all(|answer| stands(answer) == lowered)
        };
        match self.ask_until(&request, agreed).await {
            Asked::Wanted(answers) => lowered(&answers),
            Asked::Other(answers) => {
                self.fail(GUARANTEE, format!("at the end: {answers:?}"));
                None
            }
            Asked::Nothing => {
                self.fail("a healed cluster serves", "no answer to Status".to_owned());
                None
            }
        }
    }
}

/// Returns whether a downgrade is active, or `None` if the cluster version does not match it.
fn stands(answer: &Answer) -> Option<bool> {
    let Ok(Response::Status(status)) = answer else {
        return None;
    };
    let [own, below] = levels(&status.version)?;
    let downgrade = status
        .downgrade_info
        .as_ref()
        .is_some_and(|info| info.enabled);
    let wanted = match downgrade {
        true => below,
        false => own,
    };
    (status.storage_version == wanted).then_some(downgrade)
}
