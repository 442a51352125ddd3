//! Finds writes that are repeated after an unknown outcome although they are not idempotent.
//!
//! A retry often uses another connection, so writes are matched by content. Repeating a put or a
//! conditional transaction unchanged is usually harmless. These retries are reported:
//! - the same unconditional write, if it overwrites another write or returns the previous value;
//! - the same value under a new key of the same directory, as when an item is queued twice;
//! - a new value of the key that the same program has derived from the first attempt;
//! - the same write, if it fails its condition or deletes nothing because of the first attempt.
//!
//! A program may tolerate each of these effects, so the confidence is never high.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::Confidence::{self, Low, Medium};
use super::access::{KeyAccess, directory};
use super::programs::{Programs, RecentMap};
use super::{SECOND, Warning, WarningKind, WarningList, push_bounded};
use crate::history::{CompareTarget, Outcome, Text, Time};

/// Time after a call in which a similar one counts as its retry. Exceeds common timeouts.
const RETRY_WINDOW: Time = 30 * SECOND;
/// Number of writes with an unknown outcome that are compared with later writes.
const ATTEMPTS_MAX: usize = 128;
/// Number of keys of a transaction that are compared.
const KEYS_MAX: usize = 8;

/// Content of a write, by which it is compared with others.
#[derive(Debug)]
struct WriteContent {
    id: u64,
    client: u64,
    call: Time,
    /// First key that the write changes.
    key: Text,
    /// First keys of its puts, whose order may differ between attempts.
    keys: Vec<Text>,
    request_hash: u64,
    /// Hash of directory and value.
    item_hash: Option<u64>,
    /// New value, if the write stores a number and nothing else.
    counter: Option<i64>,
    /// Keys that it creates if they are absent. A write without one of them is another one.
    markers: Vec<Text>,
    is_conditional: bool,
    is_put: bool,
}

/// Write with an unknown outcome.
#[derive(Debug)]
struct AmbiguousWrite {
    content: WriteContent,
    /// Whether the facts of the run show that the write was applied.
    is_applied: bool,
    /// Whether a later read of the key has returned.
    is_read: bool,
    /// Id of a different, later write to the key.
    overwritten_by: Option<u64>,
}

/// Relation of a later write to one with an unknown outcome.
enum RetryMatch {
    Unrelated,
    Harmless,
    /// A retry with its effect. One with low confidence may be followed by a clearer one.
    Unsafe(Confidence, String),
}

/// Compares writes with the recent ones whose outcome is unknown.
#[derive(Debug, Default)]
pub(super) struct RetryRule {
    attempts: VecDeque<(AmbiguousWrite, Option<Warning>)>,
    /// Hashes of directory and value of recent puts. A common value does not identify an item.
    items: RecentMap<u64, ()>,
}

impl RetryRule {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut WarningList) {
        let op = access.op;
        for (first, _) in &mut self.attempts {
            let mut kvs = access.reads.iter().flat_map(|(_, reply)| &reply.kvs);
            first.is_read |= kvs.any(|kv| kv.key == first.content.key);
        }
        let is_failed = matches!(op.outcome, Outcome::Failed(_));
        let Some(mut new) = WriteContent::of(access).filter(|_| !is_failed) else {
            return;
        };
        self.attempts.retain_mut(|(first, weak)| {
            if op.call <= first.content.call || access.reply.is_none() {
                return true;
            }
            let relation = match op.call - first.content.call > RETRY_WINDOW {
                true => RetryMatch::Harmless,
                false => first.compare(&new, access, programs),
            };
            match relation {
                RetryMatch::Unrelated => return true,
                RetryMatch::Harmless => {}
                RetryMatch::Unsafe(confidence, effect) => {
                    *weak = Some(first.warning(&new, confidence, &effect));
                    if confidence == Low && !programs.is_same(first.content.client, new.client)
                        || access.is_rejected()
                    {
                        return true;
                    }
                }
            }
            if let Some(warning) = weak.take() {
                found.add(&first.content.key, warning);
            }
            false
        });
        let item = new.item_hash;
        if access.reply.is_none() {
            let outcome = programs.facts.failed_ops.get(&op.id).copied();
            // A write that never arrived has stored nothing that could be stored twice.
            new.item_hash =
                item.filter(|item| self.items.get(item).is_none() && outcome != Some(false));
            let attempt = AmbiguousWrite {
                content: new,
                is_applied: outcome == Some(true),
                is_read: false,
                overwritten_by: None,
            };
            push_bounded(&mut self.attempts, (attempt, None), ATTEMPTS_MAX);
        }
        if let Some(item) = item {
            self.items.insert(item, ());
        }
    }

    pub fn finish(&mut self, found: &mut WarningList) {
        for (first, weak) in self.attempts.drain(..) {
            if let Some(warning) = weak {
                found.add(&first.content.key, warning);
            }
        }
    }
}

impl AmbiguousWrite {
    fn compare(
        &mut self,
        new: &WriteContent,
        access: &KeyAccess,
        programs: &Programs,
    ) -> RetryMatch {
        let first = &self.content;
        let is_same = programs.is_same(first.client, new.client);
        let is_related = programs.is_related(first.client, new.client);
        if first.request_hash == new.request_hash {
            return self.compare_identical(access, is_related && !is_same);
        }
        if access.is_rejected() {
            return RetryMatch::Unrelated;
        }
        if new.item_hash.is_some() && first.item_hash == new.item_hash && first.key != new.key {
            let effect = format!(
                "under the new key {:?}, so the value may be stored twice",
                new.key
            );
            return RetryMatch::Unsafe(Medium, effect);
        }
        if first.key != new.key && !new.keys.contains(&first.key) {
            return RetryMatch::Unrelated;
        }
        let step = first
            .counter
            .zip(new.counter)
            .map(|(a, b)| b.checked_sub(a));
        let is_next =
            self.overwritten_by.is_none() && first.is_conditional && step == Some(Some(1));
        let is_derived = self.is_applied
            && (self.is_read || first.is_conditional)
            && (first.is_put
                && new.is_put
                && first.markers.iter().all(|key| new.keys.contains(key)));
        let effect = match step {
            Some(_) => "on top of its own result, so the number may be incremented twice",
            None => "on top of its own result, so the change may be applied twice",
        };
        if is_same && (is_next || is_derived) {
            RetryMatch::Unsafe(if step.is_some() { Medium } else { Low }, effect.to_owned())
        } else if is_same && (first.is_conditional || !programs.has_facts()) {
            RetryMatch::Harmless
        } else if is_related && is_derived {
            RetryMatch::Unsafe(Low, effect.to_owned())
        } else {
            self.overwritten_by = Some(new.id);
            RetryMatch::Unrelated
        }
    }

    /// Another client of the process may send the same request, for example with the same counter.
    fn compare_identical(&self, access: &KeyAccess, is_other_client: bool) -> RetryMatch {
        let returns_previous = access.puts.iter().any(|put| put.prev_kv)
            || access.deletes.iter().any(|(delete, _)| delete.prev_kv);
        let (confidence, effect) = if access.is_rejected() && self.is_applied {
            // The program can recognize its write in a read of the other branch.
            if !access.reads.is_empty() {
                return RetryMatch::Unrelated;
            }
            (Low, "and failed its condition because of the first attempt")
        } else if self.content.is_conditional {
            return match is_other_client || access.is_rejected() {
                true => RetryMatch::Unrelated,
                false => RetryMatch::Harmless,
            };
        } else if self.overwritten_by.is_some() {
            (Medium, "and overwrote a write between the two attempts")
        } else if returns_previous {
            (Medium, "and may have returned the wrong previous value")
        } else if self.is_applied && matches!(access.deletes[..], [(_, false)]) {
            (
                Low,
                "and found nothing, because the first attempt had deleted the key",
            )
        } else {
            return RetryMatch::Harmless;
        };
        RetryMatch::Unsafe(confidence, effect.to_owned())
    }

    fn warning(&self, new: &WriteContent, confidence: Confidence, effect: &str) -> Warning {
        let first = &self.content;
        let text = format!(
            "a write of {:?} with an unknown outcome was repeated {effect}",
            first.key
        );
        let ops = [Some(first.id), self.overwritten_by, Some(new.id)];
        let ops = Vec::from_iter(ops.into_iter().flatten());
        WarningKind::UnsafeRetry.at(new.call, confidence, &ops, text)
    }
}

impl WriteContent {
    fn of(access: &KeyAccess) -> Option<Self> {
        let (op, planned) = (access.op, access.planned());
        let is_created = |key: &Text| {
            use CompareTarget::{Create, Mod, Version};
            let mut compares = planned.compares.iter();
            compares
                .any(|it| it.key == *key && matches!(it.target, Create(0) | Mod(0) | Version(0)))
        };
        let key = access.written_key()?.clone();
        let keys = Vec::from_iter(
            planned
                .puts
                .iter()
                .take(KEYS_MAX)
                .map(|put| put.key.clone()),
        );
        let counter = match planned.puts[..] {
            [put] => std::str::from_utf8(put.value.bytes()).ok(),
            _ => None,
        };
        Some(Self {
            id: op.id,
            client: op.client,
            call: op.call,
            key,
            request_hash: hash(&op.request),
            item_hash: item_hash(&planned),
            counter: counter.and_then(|text| text.parse().ok()),
            markers: keys.iter().filter(|key| is_created(key)).cloned().collect(),
            keys,
            is_conditional: !planned.compares.is_empty(),
            is_put: planned.puts.first().is_some_and(|put| put.lease == 0),
        })
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the hash of directory and value of a put. A duplicate with a lease is only temporary.
fn item_hash(access: &KeyAccess) -> Option<u64> {
    let mut puts = access.puts.iter().rev();
    let put = puts.find(|put| put.lease == 0 && !put.value.is_empty())?;
    let parent = directory(&put.key);
    (!parent.is_empty()).then(|| hash(&(parent, &put.value)))
}
