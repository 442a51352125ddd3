//! `revert`: writes keys back as they were, as new revisions.
//!
//! The command compares the earlier state with the current one, shows the differences, and writes
//! them in transactions.
//!
//! Invariant: a key is written only if it is still as the preview showed it.

mod earlier;
mod tree;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ffi::OsString,
};

use bytes::Bytes;
use clap::Args;
use fated_backup::RestoreTarget;
use fated_client::Client;
use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::KeyValue,
};

use self::{
    earlier::{Pairs, RangeReader},
    tree::TreePlan,
};
use super::{CommandContext, kv::bytes, print::print_line, range};
use crate::{
    failure::Failure,
    go, input,
    utl::backup::{KeyFlag, MomentFlags},
};

/// Limits of one transaction: etcd's default for operations, and a part of that for requests.
const TXN_KEYS_MAX: usize = 128;
const TXN_BYTES_MAX: usize = 1 << 20;
/// Bytes that a member counts for the transaction of one key, besides the key and the value. Leaves
/// room for the header of the entry, which has the name of the user.
const TXN_OVERHEAD_BYTES: usize = 1024;
/// Number of bytes of a value in the preview.
const PREVIEW_BYTES: usize = 40;
const REPEAT_ADVICE: &str =
    "some keys may have been reverted; run the command again for the others";

/// Writes keys back as they were at a revision or a time, as new revisions
#[derive(Args, Clone, Debug)]
pub struct Revert {
    /// The key, or with --prefix the beginning of the keys
    #[arg(value_name = "KEY")]
    name: OsString,
    /// Reverts all keys with the prefix, and deletes those that did not exist
    #[arg(long)]
    prefix: bool,
    #[command(flatten)]
    moment: MomentFlags,
    /// Backup to read if the history of the cluster does not have the moment
    #[arg(long, value_name = "URL")]
    backup_url: Option<String>,
    #[command(flatten)]
    backup_key: KeyFlag,
    /// Writes keys whose lease or v2 TTL has ended without it; by default they are skipped
    #[arg(long)]
    detach_leases: bool,
    /// Shows the changes and writes nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Writes the changes without asking
    #[arg(long, short)]
    yes: bool,
}

/// A key that differs from its earlier state.
struct KeyChange {
    key: Bytes,
    current: Option<KeyValue>,
    earlier: Option<KeyValue>,
}

impl Revert {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        if self.moment.target() == RestoreTarget::Latest {
            return Err(Failure::arguments(
                "revert needs --to-revision or --to-time",
            ));
        }
        if self.backup_url.is_none()
            && (self.moment.timeline.is_some() || self.backup_key.backup_key_file.is_some())
        {
            return Err(Failure::arguments(
                "--timeline and --backup-key-file need --backup-url",
            ));
        }
        let name = bytes(&self.name);
        let has_only_nodes = tree::selects_only_nodes(&name);
        let (key, end) = match self.prefix {
            _ if has_only_nodes => range::with_prefix(fated_v2::layout::PREFIX.into()),
            true => range::with_prefix(name.clone()),
            false => (name.clone(), Bytes::new()),
        };
        let client = &context.connect().await?;
        let reader = RangeReader {
            context,
            client,
            key,
            end,
        };
        let backup = self
            .backup_url
            .as_deref()
            .map(|url| (url, &self.backup_key));
        let (mut earlier, revision) = reader.read_earlier(&self.moment, backup).await?;
        let mut current = reader.read(0).await?;
        if has_only_nodes {
            let is_selected = |key: &[u8]| key == name || (self.prefix && key.starts_with(&name));
            tree::narrow(&mut earlier, &mut current, is_selected);
        }
        // Another key of v2 that is named alone is written as it was, to repair a damaged record.
        let tree = (self.prefix || has_only_nodes)
            .then(|| TreePlan::take(&mut earlier, &mut current, self.detach_leases));
        let tree = tree.unwrap_or_default();
        let changes = self.differences(&reader, earlier, current).await?;
        let mut total = 0;
        for line in changes.iter().map(KeyChange::preview).chain(tree.preview()) {
            print_line(&line)?;
            total += 1;
        }
        if total == 0 {
            return print_line(&format!("Nothing to revert to revision {revision}"));
        }
        let summary = format!("{} to revision {revision}", count(total));
        if self.dry_run {
            return print_line(&format!("Would revert {summary}"));
        }
        if !self.yes {
            eprint!("Revert {summary}? [y/N] ");
            let answer = input::read_line().unwrap_or_default();
            if !["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
                let failure = Failure::error("nothing was written");
                return Err(failure.with_advice("answer y, or give --yes"));
            }
        }
        let skipped = write(context, client, &changes).await?;
        let skipped = skipped + tree.write(context, client).await?;
        let reverted = count(total - skipped);
        print_line(&format!("Reverted {reverted} to revision {revision}"))?;
        match skipped {
            0 => Ok(()),
            _ => Err(Failure::error(format!(
                "{} could not be reverted",
                count(skipped)
            ))),
        }
    }

    /// Returns the keys to write, in their order.
    async fn differences(
        &self,
        reader: &RangeReader<'_>,
        earlier: Pairs,
        mut current: Pairs,
    ) -> Result<Vec<KeyChange>, Failure> {
        let (mut changes, mut leases) = (Vec::new(), BTreeMap::from([(0, true)]));
        for (key, mut pair) in earlier {
            let current = current.remove(&key);
            let is_equal = |pair: &KeyValue| {
                (current.as_ref())
                    .is_some_and(|now| now.value == pair.value && now.lease == pair.lease)
            };
            if is_equal(&pair) {
                continue;
            }
            let id = pair.lease;
            if let Entry::Vacant(unknown) = leases.entry(id) {
                let request = LeaseTimeToLiveRequest { id, keys: false };
                let lease = reader.context.call(reader.client, request).await?;
                unknown.insert(lease.ttl >= 0);
            }
            if !leases[&id] {
                if !self.detach_leases {
                    let key = go::quoted(&key);
                    eprintln!(
                        "Warning: skipped {key}: its lease {id:x} has ended (--detach-leases)"
                    );
                    continue;
                }
                pair.lease = 0;
            }
            if !is_equal(&pair) {
                let earlier = Some(pair);
                changes.push(KeyChange {
                    key,
                    current,
                    earlier,
                });
            }
        }
        changes.extend(current.into_iter().map(|(key, pair)| KeyChange {
            key,
            current: Some(pair),
            earlier: None,
        }));
        changes.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        Ok(changes)
    }
}

/// Returns the beginning of a value for the preview.
fn quoted_value(value: &[u8]) -> String {
    match value.len() {
        ..=PREVIEW_BYTES => go::quoted(value),
        size => format!("{}... ({size} bytes)", go::quoted(&value[..PREVIEW_BYTES])),
    }
}

fn preview_line(key: &[u8], current: Option<String>, earlier: Option<String>) -> String {
    let key = go::quoted(key);
    match (current, earlier) {
        (Some(current), Some(earlier)) => format!("change {key} from {current} to {earlier}"),
        (None, Some(earlier)) => format!("create {key} with {earlier}"),
        (_, None) => format!("delete {key}"),
    }
}

impl KeyChange {
    fn preview(&self) -> String {
        let text = |pair: &KeyValue| match pair.lease {
            0 => quoted_value(&pair.value),
            id => format!("{} with lease {id:x}", quoted_value(&pair.value)),
        };
        let [current, earlier] = [&self.current, &self.earlier].map(|it| it.as_ref().map(text));
        preview_line(&self.key, current, earlier)
    }

    fn bytes(&self) -> usize {
        2 * self.key.len() + self.earlier.as_ref().map_or(0, |pair| pair.value.len())
    }

    /// Appends the remedy to `reason` if the transaction of this key was rejected for its size. A
    /// plain put may fit, but it could overwrite a change that the preview did not show.
    fn with_size_advice(&self, reason: String) -> String {
        if reason != ApiError::RequestTooLarge.text() && !reason.contains("larger than max") {
            return reason;
        }
        let limit = self.bytes() + TXN_OVERHEAD_BYTES;
        format!(
            "{reason}; the write needs a transaction, which is larger than a put: give the members \
             and this command at least --max-request-bytes={limit}, and run it again"
        )
    }

    fn is_unchanged(&self) -> Compare {
        let revision = self.current.as_ref().map_or(0, |pair| pair.mod_revision);
        Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            range_end: Bytes::new(),
        }
    }

    fn operation(&self) -> RequestOp {
        let key = self.key.clone();
        RequestOp::from(match &self.earlier {
            Some(pair) => Request::RequestPut(PutRequest {
                key,
                value: pair.value.clone(),
                lease: pair.lease,
                ..Default::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..Default::default()
            }),
        })
    }
}

fn count(keys: usize) -> String {
    format!("{keys} key{}", if keys == 1 { "" } else { "s" })
}

/// Returns true if a member or the client has rejected the size of a transaction.
fn is_too_large(failure: &Failure) -> bool {
    let texts = ["too many operations", "too large", "larger than max"];
    texts.iter().any(|text| failure.reason().contains(text))
}

/// Writes the changes, and returns the number of keys that were skipped. A transaction that is
/// rejected is split until the keys that cause it stand alone.
async fn write(
    context: &CommandContext,
    client: &Client,
    changes: &[KeyChange],
) -> Result<usize, Failure> {
    let (mut pending, mut skipped): (Vec<_>, _) = (changes.chunks(TXN_KEYS_MAX).rev().collect(), 0);
    while let Some(batch) = pending.pop() {
        if batch.len() == 1 || batch.iter().map(KeyChange::bytes).sum::<usize>() <= TXN_BYTES_MAX {
            let request = TxnRequest {
                compare: batch.iter().map(KeyChange::is_unchanged).collect(),
                success: batch.iter().map(KeyChange::operation).collect(),
                failure: Vec::new(),
            };
            let reason = match context.call(client, request).await {
                Ok(response) if response.succeeded => continue,
                Ok(_) => "it has changed since the preview".to_owned(),
                Err(failure)
                    if is_too_large(&failure) || failure.reason().contains("lease not found") =>
                {
                    failure.reason()
                }
                Err(failure) => return Err(failure.with_advice(REPEAT_ADVICE)),
            };
            if let [change] = batch {
                let reason = change.with_size_advice(reason);
                eprintln!("Warning: skipped {}: {reason}", go::quoted(&change.key));
                skipped += 1;
                continue;
            }
        }
        let (first, second) = batch.split_at(batch.len() / 2);
        pending.extend([second, first]);
    }
    Ok(skipped)
}
