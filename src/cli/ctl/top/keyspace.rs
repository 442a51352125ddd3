//! Samples the number, size and write rate of keys by prefix. Only fated provides these counts.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fated_client::Client;
use fated_proto::{
    etcdserverpb::LeaseLeasesRequest,
    fated::inspect::{PrefixCount, PrefixesRequest},
};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tonic::{Code, Status};

use crate::failure::Failure;

/// Minimum interval between counts, because a member has to visit each key.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of prefixes that are split into longer ones.
const LEVELS_MAX: usize = 8;

type PrefixCounts = BTreeMap<Bytes, PrefixCount>;

/// Keys with one prefix.
#[derive(Clone, Debug)]
pub(super) struct PrefixUsage {
    pub prefix: Bytes,
    pub keys: u64,
    /// Size of keys and values, estimated from a sample.
    pub bytes: u64,
    /// Writes per second. Absent in the first count.
    pub writes: Option<f64>,
}

/// Leases, and the keys below one prefix.
#[derive(Clone, Debug)]
pub(super) struct KeyspaceSample {
    pub below: Bytes,
    pub leases: Option<usize>,
    /// Usage by prefix, or the reason why it is not available.
    pub prefixes: Result<Vec<PrefixUsage>, String>,
}

/// Counts keys, and compares each count with the previous one.
pub(super) struct KeyspaceSampler {
    client: Client,
    call_timeout: Duration,
    /// Time, prefix and result of the previous count.
    previous: Option<(Instant, Bytes, PrefixCounts)>,
}

impl KeyspaceSampler {
    pub fn new(client: Client, call_timeout: Duration) -> Self {
        Self {
            client,
            call_timeout,
            previous: None,
        }
    }

    /// Samples in a task, at intervals and at once after a change of the prefix. The task ends when
    /// the sender or the receiver is dropped.
    pub fn spawn(mut self, mut prefix: watch::Receiver<Bytes>) -> mpsc::Receiver<KeyspaceSample> {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while !sender.is_closed() {
                let below = prefix.borrow_and_update().clone();
                let round = async {
                    let _ = sender.send(self.sample(below).await).await;
                    tokio::time::sleep(COUNT_INTERVAL).await;
                };
                tokio::select! {
                    () = round => {}
                    changed = prefix.changed() => if changed.is_err() { return },
                }
            }
        });
        receiver
    }

    /// Returns true if the previous count is old enough for another one.
    pub fn is_due(&self) -> bool {
        (self.previous.as_ref()).is_none_or(|(at, ..)| at.elapsed() >= COUNT_INTERVAL)
    }

    /// Counts the leases and the keys below a prefix.
    pub async fn sample(&mut self, below: Bytes) -> KeyspaceSample {
        let leases = timeout(self.call_timeout, self.client.call(LeaseLeasesRequest {})).await;
        let leases = leases.ok().and_then(Result::ok).map(|it| it.leases.len());
        let prefixes = match self.count(&below).await {
            Ok(counts) => Ok(self.compare(&below, counts)),
            Err(status) => Err(match status.code() {
                Code::Unimplemented => "only fated counts keys by prefix".to_owned(),
                Code::PermissionDenied => "counts by prefix require the role root".to_owned(),
                _ => Failure::from(status).reason(),
            }),
        };
        KeyspaceSample {
            below,
            leases,
            prefixes,
        }
    }

    /// Returns the usage of each prefix, and keeps the counts for the next comparison.
    fn compare(&mut self, below: &Bytes, counts: PrefixCounts) -> Vec<PrefixUsage> {
        let previous = self.previous.take().filter(|(_, old, _)| old == below);
        let usage = counts.iter().map(|(prefix, count)| {
            let average = count.sampled_bytes.checked_div(count.sampled_keys);
            let writes = previous.as_ref().and_then(|(then, _, old)| {
                let writes = count.writes.saturating_sub(old.get(prefix)?.writes);
                Some(writes as f64 / then.elapsed().as_secs_f64())
            });
            PrefixUsage {
                prefix: prefix.clone(),
                keys: count.keys,
                bytes: average.unwrap_or_default().saturating_mul(count.keys),
                writes,
            }
        });
        let usage = usage.collect();
        self.previous = Some((Instant::now(), below.clone(), counts));
        usage
    }

    /// Counts keys by prefix. A prefix with more than half of all keys is replaced by the prefixes
    /// within it.
    async fn count(&self, below: &Bytes) -> Result<PrefixCounts, Status> {
        let mut counts = self.count_level(below).await?;
        let total: u64 = counts.values().map(|count| count.keys).sum();
        for _ in 0..LEVELS_MAX {
            let large = counts.values().find(|count| count.keys * 2 > total);
            let Some(prefix) = large.map(|count| count.prefix.clone()) else {
                break;
            };
            let within = self.count_level(&prefix).await?;
            // The keys have no longer prefix in common.
            if within.contains_key(&prefix) {
                break;
            }
            counts.remove(&prefix);
            counts.extend(within);
        }
        Ok(counts)
    }

    /// Counts the keys one level below a prefix, with several requests.
    async fn count_level(&self, below: &Bytes) -> Result<PrefixCounts, Status> {
        let mut counts = PrefixCounts::new();
        let mut request = PrefixesRequest {
            prefix: below.clone(),
            ..Default::default()
        };
        loop {
            let response = timeout(self.call_timeout, self.client.call(request.clone())).await;
            let response = response.map_err(|_| Status::deadline_exceeded("no response"))??;
            for part in response.prefixes {
                let count = counts.entry(part.prefix.clone()).or_default();
                count.prefix = part.prefix;
                count.keys += part.keys;
                count.writes += part.writes;
                count.sampled_keys += part.sampled_keys;
                count.sampled_bytes += part.sampled_bytes;
            }
            if response.next.is_empty() {
                return Ok(counts);
            }
            request.from = response.next;
        }
    }
}
