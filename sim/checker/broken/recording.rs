//! Builds correct histories step by step. The trials then change one thing in them.

use crate::history::*;
use crate::model::{Model, ModelResponse, Refusal};

/// Records a correct history, one operation after the other.
pub(crate) struct Recording {
    pub(crate) model: Model,
    pub(crate) history: History,
    pub(crate) time: Time,
}

impl From<Recording> for History {
    fn from(recording: Recording) -> History {
        recording.history
    }
}

pub(crate) const SECOND: Time = 1_000_000_000;

pub(crate) fn put(key: &str, value: &str) -> Request {
    attach(key, value, 0)
}

pub(crate) fn attach(key: &str, value: &str, lease: i64) -> Request {
    Request::Put(PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    })
}

pub(crate) fn get(key: &str) -> Request {
    Request::Range(RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    })
}

pub(crate) fn delete(key: &str) -> Request {
    Request::DeleteRange(DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    })
}

pub(crate) fn txn(success: Vec<Request>) -> Request {
    Request::Txn(TxnRequest {
        success,
        ..TxnRequest::default()
    })
}

impl Recording {
    pub(crate) fn new() -> Recording {
        let meta = Meta {
            lease_late_max: Some(SECOND),
            ..Meta::default()
        };
        Recording {
            model: Model::with_archive(&meta),
            time: 1000,
            history: History {
                meta,
                ..History::default()
            },
        }
    }

    /// Appends an operation after all others and returns its index.
    pub(crate) fn execute(&mut self, request: Request) -> usize {
        let id = self.history.ops.len() as u64 + 1;
        let (call, applied, ret) = (self.time, self.time + 50, self.time + 100);
        self.time += 200;
        let outcome = outcome_of(self.model.step(&request));
        let is_read = matches!(
            request,
            Request::Range(_)
                | Request::LeaseKeepAlive(_)
                | Request::LeaseTimeToLive(_)
                | Request::LeaseLeases
        );
        if !is_read {
            self.history.commits.push(Commit {
                index: id * 10,
                op: Some(id),
                time: Some(applied),
                request: request.clone(),
            });
        }
        self.history.ops.push(Operation {
            id,
            client: 1,
            process: 0,
            call,
            ret: Some(ret),
            endpoint: String::new(),
            request,
            outcome,
        });
        self.history.ops.len() - 1
    }

    pub(crate) fn expire(&mut self, lease: i64) {
        let request = Request::LeaseRevoke(LeaseRequest { id: lease });
        self.model.step(&request).unwrap();
        let last = self.history.commits.last().map_or(0, |commit| commit.index);
        self.history.commits.push(Commit {
            index: last + 1,
            op: None,
            time: Some(self.time),
            request,
        });
        self.time += 100;
    }

    pub(crate) fn line(&mut self, item: WatchItem) {
        self.history.watches.push(WatchRecord {
            client: 9,
            stream: 1,
            time: self.time,
            endpoint: String::new(),
            item,
        });
        self.time += 10;
    }

    pub(crate) fn watch(&mut self, request: WatchRequest) {
        let created = WatchCreated {
            call: self.time,
            watch_id: 0,
            revision: self.model.revision(),
            request,
            ..WatchCreated::default()
        };
        self.line(WatchItem::Created(created));
    }

    pub(crate) fn deliver(&mut self, revision: i64, key_filter: impl Fn(&Text) -> bool) {
        let events = self.model.archive().unwrap().events_at(revision).to_vec();
        let response = WatchResponse {
            watch_id: 0,
            revision: self.model.revision(),
            fragment: false,
            events: events
                .into_iter()
                .filter(|event| key_filter(&event.kv.key))
                .collect(),
        };
        if !response.events.is_empty() {
            self.line(WatchItem::Response(response));
        }
    }
}

/// Returns the first operations of most wrong histories. Revisions: 2 puts a, 3 puts b, 4 puts a
/// and b, 5 deletes a, 6 puts a, 7 puts l.
pub(crate) fn base() -> Recording {
    let mut recording = Recording::new();
    recording.execute(put("a", "a2"));
    recording.execute(put("b", "b3"));
    recording.execute(txn(vec![put("a", "a4"), put("b", "b4")]));
    recording.execute(get("a"));
    recording.execute(delete("a"));
    recording.execute(get("a"));
    recording.execute(put("a", "a6"));
    recording.execute(Request::LeaseGrant(LeaseGrantRequest { ttl: 5, id: 7 }));
    recording.execute(attach("l", "l7", 7));
    recording.execute(get("a"));
    recording
}

/// Returns the history of [`base`] with a watch on all keys that requests `prev_kv`.
pub(crate) fn with_watch() -> Recording {
    let mut recording = base();
    recording.watch(WatchRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 2,
        prev_kv: true,
        ..WatchRequest::default()
    });
    for revision in 2..=7 {
        recording.deliver(revision, |_| true);
    }
    recording.line(WatchItem::Response(WatchResponse {
        watch_id: 0,
        revision: 7,
        ..WatchResponse::default()
    }));
    recording
}

pub(crate) fn response(history: &mut History, line: usize) -> &mut WatchResponse {
    match &mut history.watches[line].item {
        WatchItem::Response(response) => response,
        other => panic!("not a response: {other:?}"),
    }
}

pub(crate) fn reply(op: &mut Operation) -> &mut Reply {
    match &mut op.outcome {
        Outcome::Ok(response) => &mut response.reply,
        other => panic!("no reply: {other:?}"),
    }
}

pub(crate) fn range_reply(op: &mut Operation) -> &mut RangeReply {
    match reply(op) {
        Reply::Range(reply) => reply,
        other => panic!("not a range: {other:?}"),
    }
}

pub(crate) fn header(op: &mut Operation) -> &mut i64 {
    match &mut op.outcome {
        Outcome::Ok(response) => &mut response.header.revision,
        other => panic!("no header: {other:?}"),
    }
}

pub(crate) fn failed(text: &str) -> Outcome {
    Outcome::Failed(Failure {
        code: 14,
        text: text.into(),
    })
}

pub(crate) fn outcome_of(answer: Result<ModelResponse, Refusal>) -> Outcome {
    answer.map_or_else(refused, |answer| {
        Outcome::Ok(Response {
            header: Header {
                revision: answer.revision,
                ..Header::default()
            },
            reply: answer.reply,
        })
    })
}

pub(crate) fn refused(refusal: Refusal) -> Outcome {
    Outcome::Failed(refusal.failure())
}

pub(crate) fn drop_response(op: &mut Operation) {
    op.ret = None;
    op.outcome = Outcome::Unknown;
}

/// Returns the history of a recording without its committed log.
pub(crate) fn without_log(mut recording: Recording) -> History {
    recording.history.commits.clear();
    recording.history
}
