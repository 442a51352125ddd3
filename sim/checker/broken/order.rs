//! Wrong histories of the operation order, the committed log, reads of old revisions, and the
//! format.

use super::recording::*;
use super::{CheckerTrial, TrialCase, guided_only};
use crate::history::*;
use crate::model::Refusal;
use crate::{CheckOptions, Guarantee, Weakness};

pub(super) fn order_cases() -> Vec<TrialCase> {
    use Guarantee::Linearizable;
    vec![
        (
            "a read misses a write that had returned",
            |history| {
                let old = history.ops[3].outcome.clone();
                history.ops[5].outcome = old;
            },
            Linearizable,
            &[Weakness::NoRealTime],
        ),
        (
            "a read returns a value that was never written",
            |history| range_reply(&mut history.ops[3]).kvs[0].value = "other".into(),
            Linearizable,
            &[Weakness::KeysOnly],
        ),
        (
            "a read shows a wrong version",
            |history| range_reply(&mut history.ops[3]).kvs[0].version += 1,
            Linearizable,
            &[Weakness::KeysOnly],
        ),
        (
            "a read shows a key that was deleted",
            |history| {
                let old = range_reply(&mut history.ops[3]).clone();
                *range_reply(&mut history.ops[5]) = old;
            },
            Linearizable,
            &[],
        ),
        (
            "the revision of a read does not match its data",
            |history| *header(&mut history.ops[9]) = 6,
            Linearizable,
            &[Weakness::NoHeaders],
        ),
        (
            "a count is wrong",
            |history| range_reply(&mut history.ops[3]).count = 2,
            Linearizable,
            &[],
        ),
        (
            "two writes produce the same revision",
            |history| *header(&mut history.ops[1]) = 2,
            Linearizable,
            &[],
        ),
        (
            "two conflicting conditional writes succeed",
            |history| {
                let mut recording = Recording::new();
                recording.execute(put("a", "a2"));
                let compare = Compare {
                    key: "a".into(),
                    range_end: Text::default(),
                    result: CompareResult::Equal,
                    target: CompareTarget::Mod(2),
                };
                for value in ["x", "y"] {
                    recording.execute(Request::Txn(TxnRequest {
                        compare: vec![compare.clone()],
                        success: vec![put("a", value)],
                        failure: vec![],
                    }));
                }
                *history = without_log(recording);
                let mut success_outcome = history.ops[1].outcome.clone();
                std::mem::swap(&mut success_outcome, &mut history.ops[2].outcome);
                *header(&mut history.ops[2]) = 4;
            },
            Linearizable,
            &[],
        ),
        (
            "a rejected write is read",
            |history| history.ops[6].outcome = failed("etcdserver: no leader"),
            Linearizable,
            &[],
        ),
        (
            "an unknown write takes effect twice",
            |history| {
                let mut recording = Recording::new();
                for value in ["once", "other", "once"] {
                    recording.execute(put("k", value));
                    recording.execute(get("k"));
                }
                *history = without_log(recording);
                drop_response(&mut history.ops[0]);
                history.ops.remove(4);
            },
            Linearizable,
            &[],
        ),
        (
            "a write is read before it is called",
            |history| {
                drop_response(&mut history.ops[6]);
                history.ops[6].client = 2;
                history.ops[6].call = history.ops[9].ret.unwrap() + 1;
            },
            Linearizable,
            &[Weakness::NoRealTime],
        ),
        (
            "an existing key is reported as missing",
            |history| {
                let mut recording = base();
                let at = recording.execute(Request::Put(PutRequest {
                    key: "a".into(),
                    ignore_value: true,
                    ..PutRequest::default()
                }));
                *history = without_log(recording);
                history.ops[at].outcome = refused(Refusal::KeyNotFound);
            },
            Linearizable,
            &[Weakness::NoErrors],
        ),
        (
            "an available revision is reported as compacted",
            |history| {
                let Request::Range(range) = &mut history.ops[9].request else {
                    panic!()
                };
                range.revision = 3;
                history.ops[9].outcome = refused(Refusal::Compacted);
            },
            Linearizable,
            &[Weakness::NoErrors],
        ),
        (
            "a valid request is rejected as malformed",
            |history| history.ops[9].outcome = refused(Refusal::EmptyKey),
            Linearizable,
            &[],
        ),
        (
            "no operation explains a revision",
            |history| {
                history.ops.remove(6);
            },
            Linearizable,
            &[],
        ),
    ]
}

pub(super) fn log_cases() -> Vec<TrialCase> {
    use Guarantee::{Committed, Linearizable};
    vec![
        (
            "an acknowledged write is lost",
            |history| {
                history.commits.pop();
                history.ops.pop();
            },
            Committed,
            &[Weakness::NoCommitted],
        ),
        (
            "a write is in the log twice",
            |history| {
                let mut duplicate = history.commits[0].clone();
                duplicate.index = 1000;
                history.commits.push(duplicate);
            },
            Committed,
            &[Weakness::NoCommitted],
        ),
        (
            "a rejected write is in the log",
            |history| history.ops[8].outcome = failed("etcdserver: no leader"),
            Committed,
            &[Weakness::NoCommitted],
        ),
        (
            "a write is acknowledged before it is applied",
            |history| history.commits[0].time = history.ops[0].ret.map(|ret| ret + 1),
            Committed,
            &[Weakness::NoCommitted],
        ),
        (
            "the log contains a different request",
            |history| history.commits[0].request = put("a", "other"),
            Committed,
            &[Weakness::NoCommitted],
        ),
        (
            "the log order contradicts real time",
            |history| {
                let mut recording = Recording::new();
                recording.execute(put("a", "1"));
                recording.execute(put("b", "2"));
                *history = recording.history;
                for op in &mut history.ops {
                    let swapped = 5 - *header(op);
                    *header(op) = swapped;
                }
                history.commits.reverse();
                for (at, commit) in history.commits.iter_mut().enumerate() {
                    (commit.index, commit.time) = (at as u64, None);
                }
            },
            Linearizable,
            &[Weakness::NoRealTime],
        ),
        (
            "a lease in the log is reported as missing",
            |history| {
                let mut recording = base();
                let at = recording.execute(attach("m", "m8", 7));
                *history = recording.history;
                history.commits.pop();
                history.ops[at].outcome = refused(Refusal::LeaseNotFound);
            },
            Linearizable,
            &[Weakness::NoErrors],
        ),
    ]
}

/// Returns the history of [`base`] without its log, and a serializable read of b as operation 10.
pub(super) fn with_stale_read() -> History {
    let mut recording = base();
    recording.execute(Request::Range(RangeRequest {
        key: "b".into(),
        serializable: true,
        ..RangeRequest::default()
    }));
    without_log(recording)
}

pub(super) fn stale_cases() -> Vec<TrialCase> {
    use Guarantee::Serializable;
    vec![
        (
            "a stale read returns a state that never existed",
            |history| range_reply(&mut history.ops[10]).kvs[0].value = "other".into(),
            Serializable,
            &[Weakness::NoSerializable],
        ),
        (
            "a stale read mixes two revisions",
            |history| *header(&mut history.ops[10]) = 3,
            Serializable,
            &[Weakness::NoSerializable],
        ),
        (
            "a stale read is from the future",
            |history| {
                let mut read = history.ops.pop().unwrap();
                (read.client, read.call, read.ret) = (2, 10, Some(20));
                history.ops.insert(0, read);
            },
            Serializable,
            &[Weakness::NoSerializable],
        ),
        (
            "a read at an old revision returns current data",
            |history| {
                let Request::Range(range) = &mut history.ops[10].request else {
                    panic!()
                };
                (range.serializable, range.revision) = (false, 3);
            },
            Serializable,
            &[Weakness::NoSerializable],
        ),
    ]
}

pub(super) fn format_cases() -> Vec<TrialCase> {
    vec![
        (
            "an id is used twice",
            |history| history.ops[1].id = 1,
            Guarantee::Format,
            &[],
        ),
        (
            "operations of one process overlap",
            |history| history.ops[1].call = history.ops[0].call + 1,
            Guarantee::Format,
            &[],
        ),
        (
            "the log is out of order",
            |history| {
                *history = base().history;
                history.commits[1].index = 1;
            },
            Guarantee::Format,
            &[],
        ),
    ]
}

/// Returns trials without a broken cluster guarantee: a correct history must pass, and a search
/// that gives up must report [`Guarantee::Undecided`].
pub(super) fn verdict_trials() -> Vec<CheckerTrial> {
    let mut recording = base();
    recording.execute(get("b"));
    let mut unanswered = without_log(recording);
    drop_response(&mut unanswered.ops[6]);
    vec![
        CheckerTrial {
            name: "a correct history with a lost write response".into(),
            history: unanswered,
            expected: None,
            needs: vec![Weakness::UnknownNeverApplied],
            options: guided_only(),
        },
        CheckerTrial {
            name: "a history that exceeds the step limit".into(),
            history: without_log(base()),
            expected: Some(Guarantee::Undecided),
            needs: vec![Weakness::GivingUpPasses],
            options: CheckOptions {
                steps_max: 3,
                ..guided_only()
            },
        },
    ]
}
