//! Lets the members of one restore use the same state while the backup grows.
//!
//! The first member stores its plan in `restores/CLUSTER-GENERATION`, where `CLUSTER` is derived
//! from the members and the token of the new cluster. The others follow it. Each member adds an
//! empty file with its id when it is complete. A member that finds its own file, or a plan that has
//! expired, belongs to another restore and begins the next generation.
//!
//! ```text
//! plan := Unix time in ms | "\n" | timeline | "\n" | last segment | ("\n" | name of a snapshot)+
//! ```

use bytes::Bytes;
use fated_core::kernel::{ClusterId, MemberId, WallTime};

use crate::{
    BackupError, Catalog, ObjectStore, RestorePlan, RestoreTarget,
    layout::{self, RESTORES},
};

/// Time in which the members of one restore must begin.
const PLAN_LIFETIME_MS: u64 = 3_600_000;
/// Number of times that a member reads the plans, if others create them at the same time.
const ATTEMPTS_MAX: usize = 3;

/// The plan that the members of a new cluster share.
#[derive(Clone, Debug)]
pub struct RestoreAgreement {
    /// The files to restore.
    pub plan: RestorePlan,
    /// Unix time in milliseconds at which another member chose the plan. `None` if this one did.
    pub chosen_at_ms: Option<u64>,
    /// Name of the file that marks this member as restored.
    marker: String,
}

impl RestoreAgreement {
    /// Returns the plan of the restore that is in progress, or stores one for the end of the backup
    /// or of its timeline `only`.
    pub async fn join(
        store: &impl ObjectStore,
        only: Option<u64>,
        (cluster, member): (ClusterId, MemberId),
        now: WallTime,
    ) -> Result<Self, BackupError> {
        let (cluster, member, now_ms) = (cluster.get(), member.get(), now.as_millis());
        let name_of = |generation: u64| format!("{RESTORES}/{cluster}-{generation}");
        let agreement = |generation, plan, chosen_at_ms| Self {
            plan,
            chosen_at_ms,
            marker: format!("{}-{member}", name_of(generation)),
        };
        for _ in 0..ATTEMPTS_MAX {
            let names = store.list(RESTORES, "").await?;
            let plans = names.iter().filter_map(|name| layout::numbers(name));
            let own = plans.filter_map(|[id, generation]| (id == cluster).then_some(generation));
            let newest = own.max().unwrap_or(0);
            if newest > 0 && !names.contains(&format!("{cluster}-{newest}-{member}")) {
                let stored = match store.get(&name_of(newest)).await {
                    // The plan of an earlier restore may have a key that was replaced since.
                    Err(error) if error.is_unusable_file() => None,
                    read => read?,
                };
                if let Some((time_ms, plan)) = stored.as_deref().and_then(decode)
                    && now_ms.abs_diff(time_ms) < PLAN_LIFETIME_MS
                    && only.is_none_or(|only| only == plan.timeline)
                {
                    return Ok(agreement(newest, plan, Some(time_ms)));
                }
            }
            let plan = Catalog::load(store, only).await?;
            let plan = plan.plan(RestoreTarget::Latest)?;
            let (next, text) = (newest.saturating_add(1), encode(now_ms, &plan));
            let created = store.create(&name_of(next), text).await;
            let advice = "without the right to write, give each member the same --to-revision";
            if created.map_err(|error| BackupError::Storage(format!("{error}; {advice}")))? {
                return Ok(agreement(next, plan, None));
            }
        }
        let name = RESTORES.to_owned();
        Err(BackupError::Conflict { name })
    }

    /// Records that this member is restored.
    pub async fn complete(&self, store: &impl ObjectStore) -> Result<(), BackupError> {
        store.create(&self.marker, Bytes::new()).await.map(drop)
    }
}

fn encode(time_ms: u64, plan: &RestorePlan) -> Bytes {
    let (timeline, last, bases) = (plan.timeline, plan.last_sequence, plan.bases.join("\n"));
    format!("{time_ms}\n{timeline}\n{last}\n{bases}").into()
}

fn decode(content: &[u8]) -> Option<(u64, RestorePlan)> {
    let mut lines = str::from_utf8(content).ok()?.lines();
    let mut number = || lines.next()?.parse().ok();
    let (time_ms, timeline, last_sequence) = (number()?, number()?, number()?);
    let plan = RestorePlan {
        timeline,
        target: RestoreTarget::Latest,
        bases: lines.map(str::to_owned).collect(),
        last_sequence,
        unique_ms: 0..=u64::MAX,
    };
    (!plan.bases.is_empty()).then_some((time_ms, plan))
}
