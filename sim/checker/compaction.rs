//! Derives automatic compactions from the errors that they cause.

use crate::history::*;
use crate::model::Refusal;

/// Returns, for each operation that failed because of a compaction, the lowest compaction that
/// explains the error, with unknown outcome. Returns none without [`Meta::auto_compaction`], or if
/// the history has a log, which contains all compactions.
pub(crate) fn implied_by(history: &History) -> Vec<Operation> {
    let mut implied = Vec::new();
    if !history.meta.auto_compaction || !history.commits.is_empty() {
        return implied;
    }
    for op in &history.ops {
        if matches!(&op.outcome, Outcome::Failed(failure) if Refusal::Compacted.is(failure)) {
            for part in op.request.parts() {
                let revision = match part {
                    Request::Compact(compact) => compact.revision,
                    Request::Range(it) if it.revision != 0 => it.revision.max(-1).saturating_add(1),
                    _ => continue,
                };
                let request = Request::Compact(CompactRequest {
                    revision,
                    physical: false,
                });
                implied.push(Operation {
                    request,
                    ret: None,
                    outcome: Outcome::Unknown,
                    ..op.clone()
                });
            }
        }
    }
    implied
}
