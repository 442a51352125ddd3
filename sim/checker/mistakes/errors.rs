//! Finds calls that a fault has made fail and that their program has not repeated.

use std::collections::VecDeque;

use super::access::KeyAccess;
use super::programs::Programs;
use super::{Confidence, WarningKind, WarningList, push_bounded};
use crate::history::*;

/// Number of failed calls that wait for a retry.
const CALLS_MAX: usize = 128;

#[derive(Debug)]
struct FailedCall {
    op: Operation,
    key: Text,
    is_applied: bool,
}

/// Tracks failed calls until they are repeated.
#[derive(Debug, Default)]
pub(super) struct ErrorRule {
    failed: VecDeque<FailedCall>,
}

impl ErrorRule {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs) {
        let op = access.op;
        let fault = programs.facts.failed_ops.get(&op.id);
        if self.failed.is_empty() && fault.is_none() {
            return;
        }
        let key = match &op.request {
            Request::Range(range) => range.key.clone(),
            // Libraries repeat renewals, and a lease expires without its revocation.
            Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_) => return,
            _ => access.written_key().cloned().unwrap_or_default(),
        };
        self.failed.retain(|first| {
            let is_similar = first.key == key
                && name_of(&first.op.request) == name_of(&op.request)
                && programs.is_same(first.op.client, op.client);
            op.call <= first.op.call || !(is_similar || first.op.request == op.request)
        });
        if let Some(&is_applied) = fault.filter(|_| access.reply.is_none()) {
            let op = op.clone();
            let call = FailedCall {
                op,
                key,
                is_applied,
            };
            push_bounded(&mut self.failed, call, CALLS_MAX);
        }
    }

    pub fn finish(&self, found: &mut WarningList) {
        for call in &self.failed {
            let mut text = format!("a {}", name_of(&call.op.request).replace('_', " "));
            if !call.key.is_empty() {
                text += &format!(" of {:?}", call.key);
            }
            text += &match &call.op.outcome {
                Outcome::Failed(failure) => format!(" failed with {:?}", failure.text),
                _ if call.is_applied => " was applied although its call failed,".to_owned(),
                _ => " had an unknown outcome".to_owned(),
            };
            text += " and was not repeated";
            let (kind, op) = (WarningKind::UnhandledError, &call.op);
            found.add(&call.key, kind.at(op.call, Confidence::Low, &[op.id], text));
        }
    }
}
