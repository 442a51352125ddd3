//! Finds writes that are repeated after an unknown outcome although they are not idempotent.
//!
//! A retry often uses another connection, so writes are matched by content. Repeating a put or a
//! conditional transaction unchanged is usually harmless. These retries are reported:
//! - the same unconditional write, if it overwrites another write or returns the previous value;
//! - the same value under a new key of the same directory, as when an item is queued twice;
//! - an increment by the same program that starts from the result of the first attempt.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::access::{KeyAccess, directory};
use super::programs::{Programs, RecentMap};
use super::{MistakeKind, MistakeList, SECOND, push_bounded};
use crate::history::{Outcome, Text, Time};

/// Time after a call in which a similar one counts as its retry. Exceeds common timeouts.
const RETRY_WINDOW: Time = 30 * SECOND;
/// Number of writes with an unknown outcome that are compared with later writes.
const ATTEMPTS_MAX: usize = 128;

/// Write with an unknown outcome.
#[derive(Debug)]
struct AmbiguousWrite {
    id: u64,
    client: u64,
    call: Time,
    key: Text,
    request_hash: u64,
    /// Hash of directory and value, if no earlier put had both.
    item_hash: Option<u64>,
    /// New value, if the write is a conditional update of a number.
    counter: Option<i64>,
    /// Id of a different, later write to the key.
    overwritten_by: Option<u64>,
}

/// Compares writes with the recent ones whose outcome is unknown.
#[derive(Debug, Default)]
pub(super) struct RetryRule {
    attempts: VecDeque<AmbiguousWrite>,
    /// Hashes of directory and value of recent puts. A common value does not identify an item.
    items: RecentMap<u64, ()>,
}

impl RetryRule {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut MistakeList) {
        let op = access.op;
        let (key, returns_previous) = match (access.puts.first(), access.deletes.first()) {
            (Some(put), _) => (&put.key, put.prev_kv),
            (None, Some((delete, _))) => (&delete.key, delete.prev_kv),
            (None, None) => return,
        };
        if matches!(op.outcome, Outcome::Failed(_)) {
            return;
        }
        let (request_hash, item, counter) = (hash(&op.request), item_hash(access), counter(access));
        self.attempts.retain_mut(|first| {
            if op.call <= first.call || access.reply.is_none() {
                return true;
            }
            if op.call - first.call > RETRY_WINDOW {
                return false;
            }
            let effect = if first.request_hash == request_hash {
                match first.overwritten_by {
                    _ if !access.compares.is_empty() => return false,
                    Some(_) => "and overwrote a write between the two attempts".to_owned(),
                    None if returns_previous => {
                        "and may have returned the wrong previous value".to_owned()
                    }
                    None => return false,
                }
            } else if first.key != *key {
                if item.is_none() || first.item_hash != item {
                    return true;
                }
                format!("under the new key {key:?}, so the value may be stored twice")
            } else if !programs.is_same(first.client, op.client) {
                first.overwritten_by = Some(op.id);
                return true;
            } else if counter.is_some()
                && first.overwritten_by.is_none()
                && first.counter.and_then(|value| value.checked_add(1)) == counter
            {
                "on top of its own result, so the number may be incremented twice".to_owned()
            } else {
                return false;
            };
            let text = format!(
                "a write of {:?} with an unknown outcome was repeated {effect}",
                first.key
            );
            let ops = [first.id]
                .into_iter()
                .chain(first.overwritten_by)
                .chain([op.id]);
            found.add(
                MistakeKind::UnsafeRetry,
                key,
                op.call,
                &Vec::from_iter(ops),
                text,
            );
            false
        });
        if access.reply.is_none() {
            let attempt = AmbiguousWrite {
                id: op.id,
                client: op.client,
                call: op.call,
                key: key.clone(),
                request_hash,
                item_hash: item.filter(|item| self.items.get(item).is_none()),
                counter,
                overwritten_by: None,
            };
            push_bounded(&mut self.attempts, attempt, ATTEMPTS_MAX);
        }
        if let Some(item) = item {
            self.items.insert(item, ());
        }
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the hash of directory and value of a put. A duplicate with a lease is only temporary.
fn item_hash(access: &KeyAccess) -> Option<u64> {
    let put = access
        .puts
        .iter()
        .find(|put| put.lease == 0 && !put.value.is_empty())?;
    let parent = directory(&put.key);
    (!parent.is_empty()).then(|| hash(&(parent, &put.value)))
}

/// Returns the new value of a compare-and-swap that writes a number and nothing else.
fn counter(access: &KeyAccess) -> Option<i64> {
    match (&access.puts[..], &access.compares[..]) {
        ([put], [compare]) if compare.key == put.key => {
            std::str::from_utf8(put.value.bytes()).ok()?.parse().ok()
        }
        _ => None,
    }
}
