//! Reads the state and the limits of a cluster for the first line of a history.
//!
//! No call of the API returns the limits, and only maintenance calls return the compacted revision.
//! They are found with requests that change neither keys nor the revision.

use bytes::Bytes;
use fated_checker::history::{LINE_BYTES_MAX, Meta};
use fated_client::{Client, UnaryCall};
use fated_core::kernel::ApiError;
use fated_proto::etcdserverpb as rpc;
use fated_record::convert;

use crate::{
    ctl::{CommandContext, range::next_page},
    failure::Failure,
};

/// Number of keys in one response. Keeps responses with the largest values below 2 GiB.
const PAGE_KEYS: i64 = 500;
/// Highest `--max-txn-ops` that is distinguished from no limit. The probe then has 128 KiB.
const TXN_OPS_PROBED_MAX: i64 = 1 << 16;
/// Tolerated difference in speed between two clocks. NTP adjusts each by at most 500 ppm.
const DRIFT_PPM: u64 = 1000;

/// Returns the current state. It is consistent if no client writes meanwhile; leases may expire.
pub(super) async fn read(context: &CommandContext, client: &Client) -> Result<Meta, Failure> {
    let reader = InitialStateReader { context, client };
    reader.read().await.map_err(|failure| {
        let error = Failure::error(format!(
            "cannot read the initial state: {}",
            failure.reason()
        ));
        match has_text(&failure, ApiError::UserEmpty)
            || has_text(&failure, ApiError::PermissionDenied)
        {
            true => error.with_advice("set --user to a user with the role root"),
            false => error,
        }
    })
}

struct InitialStateReader<'a> {
    context: &'a CommandContext,
    client: &'a Client,
}

impl InitialStateReader<'_> {
    async fn read(&self) -> Result<Meta, Failure> {
        let mut meta = Meta {
            drift_ppm: DRIFT_PPM,
            ..Meta::default()
        };
        // etcd lists leases from local state, which a linearizable read brings up to date.
        self.call(read_at(0)).await?;
        // Leases come first, so that the lease of every key is listed even if it expires now.
        for lease in self.call(rpc::LeaseLeasesRequest {}).await?.leases {
            let request = rpc::LeaseTimeToLiveRequest {
                id: lease.id,
                keys: false,
            };
            let ttl = self.call(request).await?.granted_ttl;
            meta.leases.extend((ttl > 0).then_some((lease.id, ttl)));
        }
        meta.revision = self
            .call(read_at(0))
            .await?
            .header
            .unwrap_or_default()
            .revision;
        self.read_keys(&mut meta).await?;
        let compacted = self
            .count_while(meta.revision, ApiError::Compacted, read_at)
            .await?;
        if compacted > 0 {
            meta.compact_revision = compacted + 1;
        } else if let Ok(hash) = self.call(rpc::HashKvRequest { revision: 0 }).await {
            // No read fails after a compaction at 0 or 1, but its repetition does. The hash is
            // optional, because it can time out on a large store.
            meta.compact_revision = hash.compact_revision;
        }
        // Members check the length of a transaction before its keys.
        let ops = self.count_while(TXN_OPS_PROBED_MAX, ApiError::EmptyKey, txn_without_keys);
        meta.txn_ops_max = match ops.await? {
            TXN_OPS_PROBED_MAX => u32::MAX as usize,
            ops => usize::try_from(ops).unwrap_or_default(),
        };
        match self.call(rpc::LeaseGrantRequest { ttl: 1, id: 0 }).await {
            Ok(lease) => {
                meta.lease_ttl_min = lease.ttl;
                if self
                    .call(rpc::LeaseRevokeRequest { id: lease.id })
                    .await
                    .is_err()
                {
                    meta.leases.push((lease.id, lease.ttl));
                }
            }
            Err(failure) if has_text(&failure, ApiError::NoSpace) => {}
            Err(failure) => return Err(failure),
        }
        Ok(meta)
    }

    async fn read_keys(&self, meta: &mut Meta) -> Result<(), Failure> {
        let mut request = rpc::RangeRequest {
            range_end: Bytes::from_static(b"\0"),
            limit: PAGE_KEYS,
            ..read_at(meta.revision)
        };
        // The margin covers the fields that are set later.
        let mut line_bytes = serde_json::to_vec(meta).map_err(Failure::error)?.len() + 1024;
        loop {
            let page = self.call(request.clone()).await?;
            let pairs: Vec<_> = page.kvs.iter().map(convert::pair).collect();
            line_bytes += serde_json::to_vec(&pairs).map_err(Failure::error)?.len();
            if line_bytes > LINE_BYTES_MAX {
                return Err(Failure::error(format!(
                    "it exceeds {} MiB as JSON; record a cluster with less data",
                    LINE_BYTES_MAX >> 20
                )));
            }
            meta.kvs.extend(pairs);
            match next_page(request, &page) {
                Some(next) => request = next,
                None => return Ok(()),
            }
        }
    }

    /// Returns how many of the requests from 1 to `last` fail with `error`, by bisection. Those
    /// that do must precede the others, which succeed or have too many operations.
    async fn count_while<Q: UnaryCall>(
        &self,
        last: i64,
        error: ApiError,
        request: fn(i64) -> Q,
    ) -> Result<i64, Failure> {
        let (mut low, mut high) = (0, last);
        while low < high {
            let middle = high - (high - low) / 2;
            match self.call(request(middle)).await {
                Err(failure) if has_text(&failure, error) => low = middle,
                Err(failure) if !has_text(&failure, ApiError::TooManyOps) => return Err(failure),
                Ok(_) | Err(_) => high = middle - 1,
            }
        }
        Ok(low)
    }

    async fn call<Q: UnaryCall>(&self, request: Q) -> Result<Q::Response, Failure> {
        self.context.call(self.client, request).await
    }
}

fn has_text(failure: &Failure, error: ApiError) -> bool {
    failure.text.as_deref() == Some(error.text())
}

/// Returns a read of the lowest key.
fn read_at(revision: i64) -> rpc::RangeRequest {
    rpc::RangeRequest {
        key: Bytes::from_static(b"\0"),
        revision,
        ..Default::default()
    }
}

fn txn_without_keys(comparisons: i64) -> rpc::TxnRequest {
    rpc::TxnRequest {
        compare: (0..comparisons).map(|_| rpc::Compare::default()).collect(),
        ..Default::default()
    }
}
