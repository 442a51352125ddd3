//! Outcomes as weakened checkers read them, for tests of the checkers.

use super::prepare::Op;
use super::{CheckOptions, Weakness};
use crate::history::*;
use crate::model::Model;

/// Returns the outcome as a checker with these weaknesses reads it. Fields that it ignores are
/// taken from the model after its last step.
pub fn outcome(options: &CheckOptions, model: &Model, op: &Op<'_>) -> Option<Outcome> {
    let Outcome::Ok(response) = &op.source.outcome else {
        return None;
    };
    let mut response = response.clone();
    if options.is_weak(Weakness::NoHeaders) {
        response.header.revision = 0;
    }
    if options.is_weak(Weakness::KeysOnly)
        && let (Request::Range(range), Reply::Range(reply)) = (&*op.request, &mut response.reply)
        && range.revision == 0
    {
        for kv in &mut reply.kvs {
            if let Some(current) = model.kvs().get(&kv.key) {
                *kv = current.clone();
            }
        }
    }
    Some(Outcome::Ok(response))
}

/// Same as [`outcome`], but returns `None` if no weakness is enabled.
pub fn outcome_if_weak(options: &CheckOptions, model: &Model, op: &Op<'_>) -> Option<Outcome> {
    if options.weak.is_empty() {
        return None;
    }
    outcome(options, model, op)
}
