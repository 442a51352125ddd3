//! Reads a range of keys as it was: from the history of the cluster, or else from a backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_backup::{Catalog, Moment, RestorableRange, RestoreTarget, time_text};
use fated_client::Client;
use fated_core::{
    backend::View,
    kernel::ClusterId,
    mvcc::{RangeQuery, Store},
};
use fated_objects::BackupStore;
use fated_proto::{
    etcdserverpb::{MemberListRequest, RangeRequest},
    fated::audit::RevisionRequest,
    mvccpb::KeyValue,
};

use crate::{
    ctl::{CommandContext, range::next_page},
    failure::Failure,
    utl::{
        backup::{self, KeyFlag, MomentFlags},
        scratch::temporary_store,
    },
};

/// Number of keys in one response.
const PAGE_KEYS: i64 = 500;

/// The pairs of a range by key.
pub(super) type Pairs = BTreeMap<Bytes, KeyValue>;

/// A backup with the timelines that a cluster may use.
struct ClusterBackup {
    store: BackupStore,
    catalog: Catalog,
    cluster: ClusterId,
}

/// Reads one range of a cluster.
pub(super) struct RangeReader<'a> {
    pub context: &'a CommandContext,
    pub client: &'a Client,
    pub key: Bytes,
    pub end: Bytes,
}

impl RangeReader<'_> {
    /// Returns the pairs at a revision. Zero selects the current one.
    pub async fn read(&self, revision: i64) -> Result<Pairs, Failure> {
        let mut pairs = Pairs::new();
        let mut next = Some(RangeRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            revision,
            limit: PAGE_KEYS,
            ..Default::default()
        });
        while let Some(request) = next {
            let page = self.context.call(self.client, request.clone()).await?;
            next = next_page(request, &page);
            pairs.extend(page.kvs.into_iter().map(|pair| (pair.key.clone(), pair)));
        }
        Ok(pairs)
    }

    /// Returns the pairs at a moment, and its revision.
    pub async fn read_earlier(
        &self,
        moment: &MomentFlags,
        backup: Option<(&str, &KeyFlag)>,
    ) -> Result<(Pairs, i64), Failure> {
        let revision = match moment.target() {
            // A timeline may have another history than this cluster.
            _ if moment.timeline.is_some() => None,
            RestoreTarget::Revision(revision) => Some(revision),
            RestoreTarget::Time(time_ms) => self.revision_at(time_ms).await?,
            RestoreTarget::Latest => None,
        };
        if let (Some(revision), RestoreTarget::Time(time_ms), Some((url, key))) =
            (revision, moment.target(), backup)
        {
            let opened = self.open_backup(url, key, moment).await?;
            if !opened.is_after(time_ms, revision)
                && !self.has_reached(&opened.required_moments(time_ms)).await?
            {
                return self.read_backup(opened, moment).await;
            }
        }
        let failure = match (revision, moment.target()) {
            (Some(revision), _) => match self.read(revision).await {
                Err(failure) if is_compacted(&failure) => failure,
                read => return Ok((read?, revision)),
            },
            (None, RestoreTarget::Time(time_ms)) => Failure::error(format!(
                "the history does not show the revision at {}: it is compacted, or has no times \
                 because the members run without --audit-log",
                time_text(time_ms)
            )),
            (None, _) => Failure::error("the history has no timelines"),
        };
        match backup {
            Some((url, key)) => {
                let opened = self.open_backup(url, key, moment).await?;
                self.read_backup(opened, moment).await
            }
            None => Err(failure.with_advice("read the keys from a backup with --backup-url")),
        }
    }

    /// Returns the last revision that was written up to a time, if the history shows it.
    async fn revision_at(&self, time_ms: u64) -> Result<Option<i64>, Failure> {
        let lookup = async |revision| {
            let response = match self
                .context
                .call(self.client, RevisionRequest { revision })
                .await
            {
                Ok(response) => response,
                Err(failure) if is_compacted(&failure) => return Ok(None),
                // etcd lacks the call.
                Err(failure) if failure.reason().contains("Unimplemented") => return Ok(None),
                Err(failure) => return Err(failure),
            };
            let time = response.writer.and_then(|writer| writer.time);
            let millis = time.map(|time| time.seconds * 1000 + i64::from(time.nanos / 1_000_000));
            Ok(Some((response.revision, millis)))
        };
        let Some((current, _)) = lookup(0).await? else {
            return Ok(None);
        };
        // `low` is at or before the time, or has none. `high` is after it, or does not exist.
        let (mut low, mut high, mut is_known) = (1, current + 1, true);
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            match lookup(middle).await?.and_then(|(_, millis)| millis) {
                Some(millis) if millis > time_ms.cast_signed() => high = middle,
                millis => (low, is_known) = (middle, millis.is_some()),
            }
        }
        Ok(is_known.then_some(low))
    }

    /// Returns true if there are moments, and the history shows at least the revision of each at
    /// its time. After a restore or a loss of data, it shows an older one for the lost revisions.
    async fn has_reached(&self, moments: &[Moment]) -> Result<bool, Failure> {
        for moment in moments {
            let shown = self.revision_at(moment.time_ms).await?;
            if shown.is_none_or(|revision| revision < moment.revision) {
                return Ok(false);
            }
        }
        Ok(!moments.is_empty())
    }

    /// Lists a backup. Fails if it has no timeline of this cluster and `--timeline` is not given.
    async fn open_backup(
        &self,
        url: &str,
        key: &KeyFlag,
        moment: &MomentFlags,
    ) -> Result<ClusterBackup, Failure> {
        crate::ctl::endpoint::reject_namespace(self.client).await?;
        let backup = key.open(url).map_err(Failure::error)?;
        let catalog = Catalog::load(&backup, moment.timeline).await;
        let mut catalog = catalog.map_err(Failure::error)?;
        let members = self.context.call(self.client, MemberListRequest::default());
        let cluster = ClusterId::new(members.await?.header.unwrap_or_default().cluster_id);
        if moment.timeline.is_none() && !catalog.end_with(cluster) {
            let text = format!("the backup has no timeline of cluster {:x}", cluster.get());
            let advice = "to use the backup of another cluster, give --timeline";
            return Err(Failure::error(text).with_advice(advice));
        }
        Ok(ClusterBackup {
            store: backup,
            catalog,
            cluster,
        })
    }

    /// Restores the moment into a temporary store, and reads the range from it.
    async fn read_backup(
        &self,
        opened: ClusterBackup,
        moment: &MomentFlags,
    ) -> Result<(Pairs, i64), Failure> {
        let plan = opened.catalog.plan_for(opened.cluster, moment.target());
        let plan = plan.map_err(Failure::error)?;
        let (_scratch, store) = temporary_store(&std::env::temp_dir()).map_err(Failure::error)?;
        let restored = backup::restore(&opened.store, &plan, &store, 0).await;
        let revision = restored.map_err(Failure::error)?.moment.revision;
        let view = View::new(store).map_err(Failure::error)?;
        let query = RangeQuery {
            key: &self.key,
            range_end: &self.end,
            ..RangeQuery::default()
        };
        let found = Store::load(&view)
            .map_err(Failure::error)?
            .range(&view, &query);
        let pairs = found.map_err(Failure::error)?.kvs.into_iter();
        Ok((
            pairs.map(|pair| (pair.key.clone(), pair)).collect(),
            revision,
        ))
    }
}

impl ClusterBackup {
    /// Returns true if a time, and the `revision` that the history shows for it, are after the
    /// whole backup.
    fn is_after(&self, time_ms: u64, revision: i64) -> bool {
        let ranges = || self.catalog.ranges();
        let last = ranges().next_back();
        ranges().all(|range| range.end().time_ms < time_ms)
            && last.is_none_or(|range| range.end().revision <= revision)
    }

    /// Returns the ends of the ranges that contain a time, or else those of the two ranges of one
    /// history between which it lies, or the start of the backup if the time is before all of it.
    /// A cluster that has them has lost no revision of that time.
    fn required_moments(&self, time_ms: u64) -> Vec<Moment> {
        let ranges = || self.catalog.ranges();
        if ranges().all(|range| time_ms < range.start.time_ms) {
            return ranges().take(1).map(|range| range.start).collect();
        }
        let ends: Vec<Moment> = ranges()
            .filter(|range| (range.start.time_ms..=range.end().time_ms).contains(&time_ms))
            .map(RestorableRange::end)
            .collect();
        let gap = ranges().zip(ranges().skip(1)).find(|(earlier, later)| {
            (earlier.end().time_ms..later.start.time_ms).contains(&time_ms)
                && later.continues(earlier)
        });
        match gap {
            Some((earlier, later)) if ends.is_empty() => vec![earlier.end(), later.end()],
            _ => ends,
        }
    }
}

fn is_compacted(failure: &Failure) -> bool {
    failure
        .reason()
        .ends_with("required revision has been compacted")
}
