//! Finds programs that lose a lease, and continue without its key or as the holder of its lock.
//!
//! A program may let a lease expire on purpose, so the confidence is low.

use std::collections::VecDeque;

use super::access::KeyAccess;
use super::programs::Programs;
use super::{Confidence, SECOND, WarningKind, WarningList, key_pattern, push_bounded};
use crate::history::*;

/// Number of keys with a lease that are tracked.
const KEYS_MAX: usize = 256;
/// Time for which a run must continue after the loss of a lease.
const REACTION_TIME: Time = SECOND / 20;

#[derive(Debug)]
struct LeasedKey {
    /// Ids of the put, and of the call that showed the end of the lease.
    ops: Vec<u64>,
    client: u64,
    key: Text,
    lease: i64,
    /// Time of the first response that showed the end of the lease.
    end_time: Time,
    /// Whether the key was created if absent, as a lock is.
    is_lock: bool,
    /// Whether the program has released the lock only after the loss.
    is_released: bool,
}

impl LeasedKey {
    fn loss_time(&self, programs: &Programs) -> Time {
        self.end_time.min(programs.deadline(self.lease))
    }
}

/// Tracks keys with leases until their program removes or replaces them.
#[derive(Debug, Default)]
pub(super) struct LeaseRule {
    keys: VecDeque<LeasedKey>,
}

impl LeaseRule {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs) {
        let (op, ended) = (access.op, access.ended_lease());
        self.keys.retain_mut(|old| {
            let is_lost = op.call > old.loss_time(programs);
            let is_revoked = matches!(&op.request, Request::LeaseRevoke(it) if it.id == old.lease);
            let is_removed = (is_revoked && programs.is_related(old.client, op.client))
                || access.deletes.iter().any(|(it, _)| it.key == old.key);
            let is_replaced = access.puts.iter().any(|put| {
                put.key == old.key
                    || (is_lost
                        && put.lease != 0
                        && programs.is_same(old.client, op.client)
                        && key_pattern(put.key.bytes()) == key_pattern(old.key.bytes()))
            });
            if ended == Some(old.lease) && old.end_time == Time::MAX {
                old.end_time = access.end();
                old.ops.push(op.id);
            }
            let is_late = op.call.saturating_sub(old.loss_time(programs)) > REACTION_TIME;
            old.is_released |= old.is_lock && is_removed && is_late;
            old.is_released || !(is_replaced || (is_removed && !is_late))
        });
        for put in access.puts.iter().filter(|put| put.lease != 0) {
            if access.reply.is_some() {
                let new = LeasedKey {
                    ops: vec![op.id],
                    client: op.client,
                    key: put.key.clone(),
                    lease: put.lease,
                    end_time: Time::MAX,
                    is_lock: access.compares.iter().any(|it| it.key == put.key),
                    is_released: false,
                };
                push_bounded(&mut self.keys, new, KEYS_MAX);
            }
        }
    }

    pub fn finish(&self, programs: &Programs, found: &mut WarningList) {
        for lost in &self.keys {
            let time = lost.loss_time(programs);
            if programs.facts.end.saturating_sub(time) < REACTION_TIME {
                continue;
            }
            let effect = match (lost.is_released, lost.is_lock) {
                (true, _) => "used the lock or leadership until it released it later",
                (false, true) => "continued without acquiring or creating the key again",
                (false, false) => "continued without creating the key again",
            };
            let text = format!(
                "the lease of {:?} expired, and the program {effect}",
                lost.key
            );
            let kind = WarningKind::IgnoredLeaseLoss;
            found.add(&lost.key, kind.at(time, Confidence::Low, &lost.ops, text));
        }
    }
}
