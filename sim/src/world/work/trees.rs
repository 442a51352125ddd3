//! Simulates requests to etcd's v2 API with the code of the production API layer.
//!
//! All responses are recorded. They are checked at the end of the run, when the log shows the order
//! of the changes: see `model`.

use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb::request_op;
use fated_v2::{
    Condition, Error, Exchange, ExchangeError, ExchangeStep as Next, ExpiryExchange, Path,
    ReadExchange, ReadResult, WaitExchange, WaitResult, Write, WriteExchange, WriteKind,
    WriteResult,
};

use super::{
    Job, JobAction, JobContext,
    requests::{self, WriteId},
};
use crate::{
    plan::{
        draw,
        script::{V2Step, V2WriteKind},
    },
    world::operation::CallOutcome,
};

mod check;
mod model;

pub use check::{GUARANTEE, TreeChange, TreeHistory};
use check::{TreeRequest, TreeResponse};

/// Common key prefix of all records of the tree.
pub use fated_v2::layout::PREFIX;

/// Number of events kept in the history. Small, so that events are dropped during a run.
const HISTORY: u64 = 40;
/// Start of simulated time, in nanoseconds since 1970.
const EPOCH: i64 = 1_700_000_000_000_000_000;
/// Paths of the nodes: nested ones, hidden ones, and two with a common prefix.
const PATHS: [&str; 12] = [
    "/a", "/a/b", "/a/b/c", "/a/b/d", "/a/_h", "/a/_h/x", "/ab", "/b", "/b/a", "/b/a/_x", "/c",
    "/c/d/e/f",
];

/// Creates the job of a step.
pub(super) fn job(step: &V2Step) -> Box<dyn Job> {
    Box::new(TreeJob {
        step: step.clone(),
        exchange: None,
        request: None,
        index_at_start: 0,
        too_large: 0,
    })
}

/// Running exchange of requests and responses.
#[derive(Debug)]
enum TreeExchange {
    Writing(WriteExchange),
    Reading(ReadExchange),
    Expiring(ExpiryExchange),
    Waiting(WaitExchange),
}

/// Result of an exchange.
#[derive(Debug)]
enum TreeOutcome {
    Written(Vec<Result<WriteResult, Error>>),
    Found(ReadResult),
    Expired(Option<u64>),
    Waited(WaitResult),
}

impl TreeExchange {
    fn turn(&mut self, received: Option<Result<Response, ApiError>>) -> Next<TreeOutcome> {
        fn mapped<T>(turn: Next<T>, map: fn(T) -> TreeOutcome) -> Next<TreeOutcome> {
            match turn {
                Next::Ask(request) => Next::Ask(request),
                Next::End(end) => Next::End(end.map(map)),
            }
        }
        match self {
            Self::Writing(writing) => mapped(writing.turn(received), TreeOutcome::Written),
            Self::Reading(reading) => mapped(reading.turn(received), TreeOutcome::Found),
            Self::Expiring(expiring) => mapped(expiring.turn(received), TreeOutcome::Expired),
            Self::Waiting(waiting) => mapped(waiting.turn(received), TreeOutcome::Waited),
        }
    }
}

#[derive(Debug)]
struct TreeJob {
    step: V2Step,
    exchange: Option<(TreeExchange, TreeRequest)>,
    /// Next request to send.
    request: Option<Request>,
    /// Highest index that any client had received when this job started.
    index_at_start: u64,
    /// Number of transactions of the exchange that were too large.
    too_large: usize,
}

fn path_of(node: u64) -> Path {
    let at = usize::try_from(node).unwrap_or(0) % PATHS.len();
    Path::clean(PATHS[at].as_bytes())
}

impl TreeJob {
    fn begin(&self, context: &JobContext<'_>) -> (TreeExchange, TreeRequest) {
        let now = EPOCH + context.now.cast_signed();
        match &self.step {
            V2Step::Read {
                node,
                recursive,
                quorum,
            } => {
                let path = path_of(*node);
                let reading = ReadExchange::new(path.clone(), *recursive, *quorum, now);
                let operation = TreeRequest::Read {
                    path,
                    recursive: *recursive,
                    quorum: *quorum,
                };
                (TreeExchange::Reading(reading), operation)
            }
            V2Step::Write {
                node,
                way,
                ttl_ms,
                refresh,
                more,
            } => {
                let ways = V2WriteKind::ALL.iter().cycle();
                let ways = std::iter::once(way).chain(ways.skip(draw::usize(*node)));
                let writes = (*node..=node + more).zip(ways);
                let how = (now, *ttl_ms, *refresh);
                let writes = writes.map(|(node, way)| self.write(context, node, *way, how));
                let writes: Vec<Write> = writes.collect();
                let writing = WriteExchange::new(writes.clone(), now).with_history(HISTORY);
                (
                    TreeExchange::Writing(writing),
                    TreeRequest::Write { writes, now },
                )
            }
            V2Step::Expire => {
                let expiring = ExpiryExchange::new(now, now).with_history(HISTORY);
                (
                    TreeExchange::Expiring(expiring),
                    TreeRequest::Expire { until: now },
                )
            }
            V2Step::Wait {
                node,
                recursive,
                back,
            } => {
                let path = path_of(*node);
                let since = (context.shared.trees.highest_index() + 1)
                    .saturating_sub(*back)
                    .max(1);
                let waiting =
                    WaitExchange::new(path.clone(), *recursive, since).with_history(HISTORY);
                let operation = TreeRequest::Wait {
                    path,
                    recursive: *recursive,
                    since,
                };
                (TreeExchange::Waiting(waiting), operation)
            }
        }
    }

    fn write(
        &self,
        context: &JobContext<'_>,
        node: u64,
        way: V2WriteKind,
        (now, ttl_ms, refresh): (i64, Option<u64>, bool),
    ) -> Write {
        let path = path_of(node);
        let WriteId { client, serial } = context.write_id;
        let known = Condition {
            index: context.shared.trees.changed(&path),
            ..Condition::default()
        };
        let is_update = way == V2WriteKind::Update;
        let kind = match way {
            V2WriteKind::Set { dir } => WriteKind::Set { dir },
            V2WriteKind::Create { dir } => WriteKind::Create { dir },
            V2WriteKind::InOrder => WriteKind::CreateInOrder { dir: false },
            V2WriteKind::Update => WriteKind::Update,
            V2WriteKind::Swap => WriteKind::CompareAndSwap(known),
            V2WriteKind::Delete { recursive } => WriteKind::Delete {
                dir: true,
                recursive,
            },
            V2WriteKind::DeleteIf => WriteKind::CompareAndDelete(known),
        };
        let value = match refresh || (is_update && serial.is_multiple_of(2)) {
            true => String::new(),
            false => format!("{client}.{serial}"),
        };
        let ends = ttl_ms.map(|ttl| now + ttl.cast_signed() * 1_000_000);
        Write {
            path,
            kind,
            value: value.into(),
            expiration: ends,
            refresh,
        }
    }

    /// Continues the exchange with the last response.
    fn advance(
        &mut self,
        context: &mut JobContext<'_>,
        received: Option<Result<Response, ApiError>>,
    ) {
        let Some((exchange, operation)) = &mut self.exchange else {
            return;
        };
        self.too_large += usize::from(matches!(received, Some(Err(ApiError::RequestTooLarge))));
        let end = match exchange.turn(received) {
            Next::Ask(mut request) => {
                if let Some(tag) = tag_txn(&mut request, context.write_id) {
                    context
                        .shared
                        .trees
                        .on_sent(tag, operation.clone(), self.too_large);
                }
                self.request = Some(request);
                return;
            }
            Next::End(end) => end,
        };
        let (answer, index) = match end {
            Ok(TreeOutcome::Written(results)) => {
                let operation = operation.clone();
                return self.on_results(context, operation, results);
            }
            Ok(TreeOutcome::Found(found)) => {
                context.counters.hit("work: v2 read");
                let index = found.index;
                (TreeResponse::Found(found), index)
            }
            Ok(TreeOutcome::Waited(waited)) => {
                context.counters.hit(match waited.event {
                    Some(_) => "work: v2 wait found an event",
                    None => "work: v2 wait found nothing yet",
                });
                let index = waited.index;
                (TreeResponse::Waited(waited), index)
            }
            Ok(TreeOutcome::Expired(ended)) => {
                let ended = ended.unwrap_or(0);
                return context.counters.add("work: v2 node ended", ended);
            }
            Err(ExchangeError::Tree(error)) => {
                context.counters.hit("work: v2 refusal");
                let index = error.index;
                (TreeResponse::Refused(error), index)
            }
            Err(ExchangeError::Store(_)) => return,
            Err(ExchangeError::Damaged(key)) => {
                let message = format!("{} cannot be read", key.escape_ascii());
                return context.shared.fail(GUARANTEE, message);
            }
        };
        let operation = operation.clone();
        self.on_answer(context, operation, index, Some(answer));
    }

    fn on_results(
        &self,
        context: &mut JobContext<'_>,
        operation: TreeRequest,
        results: Vec<Result<WriteResult, Error>>,
    ) {
        let TreeRequest::Write { writes, now } = operation else {
            unreachable!("only writes have such results");
        };
        let several = results.iter().filter(|result| result.is_ok()).count() > 1;
        context
            .counters
            .add("work: v2 writes made together", u64::from(several));
        for (write, result) in writes.into_iter().zip(results) {
            let path = write.path.clone();
            let writes = vec![write];
            let operation = TreeRequest::Write { writes, now };
            match result {
                Ok(written) => {
                    context.counters.hit("work: v2 write");
                    let index = written.index;
                    context.shared.trees.on_written(path, written);
                    self.on_answer(context, operation, index, None);
                }
                Err(error) => {
                    context.counters.hit("work: v2 refusal");
                    let index = error.index;
                    self.on_answer(
                        context,
                        operation,
                        index,
                        Some(TreeResponse::Refused(error)),
                    );
                }
            }
        }
    }

    fn on_answer(
        &self,
        context: &mut JobContext<'_>,
        operation: TreeRequest,
        index: u64,
        answer: Option<TreeResponse>,
    ) {
        if operation.is_linearizable() && index < self.index_at_start {
            let before = self.index_at_start;
            let message =
                format!("{operation:?} was answered at {index}, after a client saw {before}");
            context.shared.fail(GUARANTEE, message);
        }
        context.shared.trees.on_response(index, operation, answer);
    }
}

/// Makes a writing transaction unique and returns its tag. Returns `None` for a read-only one.
fn tag_txn(request: &mut Request, write_id: WriteId) -> Option<Vec<u8>> {
    let Request::Txn(txn) = request else {
        return None;
    };
    let reads =
        |op: &Option<request_op::Request>| matches!(op, Some(request_op::Request::RequestRange(_)));
    if txn.success.iter().all(|op| reads(&op.request)) {
        return None;
    }
    txn.compare.push(requests::unique_compare(write_id));
    requests::tag_of(txn)
}

impl Job for TreeJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if self.exchange.is_none() {
            self.index_at_start = context.shared.trees.highest_index();
            self.exchange = Some(self.begin(context));
            self.advance(context, None);
        }
        self.request.take().map_or(JobAction::Done, JobAction::Send)
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        match outcome {
            CallOutcome::Ok(response) => self.advance(context, Some(Ok(response.clone()))),
            CallOutcome::Failed(error) => self.advance(context, Some(Err(*error))),
            // The request may still take effect. The log shows whether it did.
            CallOutcome::Open | CallOutcome::Refused | CallOutcome::Unknown => {}
        }
    }
}
