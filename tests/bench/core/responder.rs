//! Replaces the API layer: receives responses and sends the next requests.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Operated,
};
use fated_core::kernel::{
    ApiError, CallId, Credentials, Event, Request, Response, Signal, StreamId, StreamItem,
};
use fated_server::host::ClientResponder;
use hdrhistogram::Histogram;
use prometheus::Registry;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    CorePlan, Operation,
    usage::{ResourceUsage, syncs},
};
use crate::{key, workload::scramble};

/// Number of keys in a large range and in a range within a transaction. Equal to those of the load
/// benchmark.
const RANGE_KEYS: u64 = 1000;
const TXN_KEYS: u64 = 100;

/// Upper limit of recorded latencies.
const LATENCY_MAX: Duration = Duration::from_secs(60);

/// Response sink that takes the place of the API layer.
pub struct Responder {
    state: Arc<Mutex<ResponderState>>,
}

/// Result of a run, available after its end.
pub struct RunOutcome(Arc<Mutex<ResponderState>>);

/// Measurements of a run.
pub struct CoreMeasurements {
    micros: Histogram<u64>,
    elapsed: Duration,
    used: ResourceUsage,
}

/// Phase of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunPhase {
    /// Writes every key once.
    Filling,
    Measuring,
    /// Sends no more requests and waits for those in flight.
    Ending,
}

struct ResponderState {
    plan: CorePlan,
    events: UnboundedSender<Event>,
    value: Bytes,
    phase: RunPhase,
    /// Number of requests sent in this phase.
    sent: u64,
    in_flight: u64,
    /// Start time of each request in flight, by slot.
    sent_at: Vec<Instant>,
    started_at: Option<(Instant, ResourceUsage)>,
    micros: Histogram<u64>,
    measurements: Option<(Duration, ResourceUsage)>,
    failed: Option<ApiError>,
}

impl Responder {
    /// Creates the responder and the handle for its result.
    pub(super) fn new(plan: CorePlan, events: UnboundedSender<Event>) -> (Self, RunOutcome) {
        let longest = u64::try_from(LATENCY_MAX.as_micros()).expect("a minute");
        let places = usize::try_from(plan.in_flight).expect("the count fits in usize");
        let state = Arc::new(Mutex::new(ResponderState {
            plan,
            events,
            value: Bytes::from(vec![b'v'; plan.value_bytes]),
            phase: RunPhase::Filling,
            sent: 0,
            in_flight: 0,
            sent_at: vec![Instant::now(); places],
            started_at: None,
            micros: Histogram::new_with_bounds(1, longest, 3).expect("sound bounds"),
            measurements: None,
            failed: None,
        }));
        let outcome = RunOutcome(Arc::clone(&state));
        (Self { state }, outcome)
    }

    fn state(&self) -> MutexGuard<'_, ResponderState> {
        self.state.lock().expect("the lock is not poisoned")
    }
}

impl ClientResponder for Responder {
    fn reply(&self, call: CallId, result: Result<Response, ApiError>) {
        self.state().on_response(call, result);
    }

    fn stream(&self, _stream: StreamId, _item: StreamItem) {
        unreachable!("no stream was opened");
    }

    fn ready(&self) {
        let mut state = self.state();
        for slot in 0..state.plan.in_flight {
            state.send_request(slot);
        }
    }
}

impl ResponderState {
    fn on_response(&mut self, call: CallId, result: Result<Response, ApiError>) {
        let slot = call.get() % self.plan.in_flight;
        let index = usize::try_from(slot).expect("the slot fits in usize");
        self.in_flight -= 1;
        match result {
            Ok(response) if !self.is_complete(&response) => self.fail(ApiError::KeyNotFound),
            Ok(_) => {}
            Err(error) => self.fail(error),
        }
        let now = Instant::now();
        if self.phase == RunPhase::Measuring {
            let micros = (now - self.sent_at[index]).as_micros();
            let micros = u64::try_from(micros).unwrap_or(u64::MAX);
            self.micros.saturating_record(micros);
            self.maybe_end(now);
        }
        if self.phase == RunPhase::Filling && self.sent == self.plan.keys {
            if self.in_flight > 0 {
                return;
            }
            // All keys are written. The measurement starts with all slots at once.
            self.phase = RunPhase::Measuring;
            self.sent = 0;
            self.started_at = Some((Instant::now(), ResourceUsage::now()));
            (0..self.plan.in_flight).for_each(|slot| self.send_request(slot));
            return;
        }
        if self.phase == RunPhase::Ending {
            if self.in_flight == 0 {
                self.send_event(Event::Signal(Signal::Terminate));
            }
            return;
        }
        self.send_request(slot);
    }

    fn maybe_end(&mut self, now: Instant) {
        if let Some((started_at, usage)) = &self.started_at
            && now - *started_at >= self.plan.duration
        {
            self.measurements = Some((now - *started_at, ResourceUsage::now().since(usage)));
            self.phase = RunPhase::Ending;
        }
    }

    fn fail(&mut self, error: ApiError) {
        self.failed.get_or_insert(error);
        self.phase = RunPhase::Ending;
    }

    fn send_request(&mut self, slot: u64) {
        let filling = self.phase == RunPhase::Filling;
        if filling && self.sent == self.plan.keys {
            return;
        }
        let request = match (filling, self.plan.op) {
            (true, _) | (false, Operation::Put) => Request::Put(self.put(self.sent)),
            (false, Operation::Range | Operation::Serializable) => Request::Range(RangeRequest {
                key: self.key(self.sent),
                serializable: self.plan.op == Operation::Serializable,
                ..RangeRequest::default()
            }),
            (false, Operation::RangeKeys) => {
                Request::Range(self.range(scramble(self.sent), RANGE_KEYS))
            }
            (false, Operation::TxnMixed) => Request::Txn(self.txn(scramble(self.sent))),
        };
        self.sent += 1;
        self.in_flight += 1;
        self.sent_at[usize::try_from(slot).expect("the slot fits in usize")] = Instant::now();
        // Each slot has at most one call at a time, so call ids can be reused.
        let call = CallId::new(self.plan.in_flight + slot);
        self.send_event(Event::Call {
            call,
            credentials: Credentials::default(),
            request,
        });
    }

    fn key(&self, number: u64) -> Bytes {
        key(number % self.plan.keys).into()
    }

    fn put(&self, number: u64) -> PutRequest {
        PutRequest {
            key: self.key(number),
            value: self.value.clone(),
            ..PutRequest::default()
        }
    }

    /// Returns a range of `keys` keys that lies within the existing ones.
    fn range(&self, number: u64, keys: u64) -> RangeRequest {
        let from = number % self.plan.keys.saturating_sub(keys).max(1);
        RangeRequest {
            key: key(from).into(),
            range_end: key(from + keys).into(),
            ..RangeRequest::default()
        }
    }

    /// Returns a transaction with a range or a put, in turn.
    fn txn(&self, number: u64) -> TxnRequest {
        let operation = match number % 2 {
            0 => Operated::RequestRange(self.range(number / 2, TXN_KEYS)),
            _ => Operated::RequestPut(self.put(number / 2)),
        };
        TxnRequest {
            success: vec![RequestOp {
                request: Some(operation),
            }],
            ..TxnRequest::default()
        }
    }

    /// Returns true if the response contains the expected number of keys.
    fn is_complete(&self, response: &Response) -> bool {
        let keys = RANGE_KEYS.min(self.plan.keys);
        match (self.plan.op, response) {
            (Operation::RangeKeys, Response::EncodedRange(range)) => {
                range.rest.count.unsigned_abs() == keys
            }
            (Operation::RangeKeys, Response::Range(range)) => range.kvs.len() as u64 == keys,
            (_, Response::Range(range)) => range.kvs.len() == 1,
            (_, _) => true,
        }
    }

    fn send_event(&self, event: Event) {
        // The event loop may have stopped. Its own error is then reported.
        let _ = self.events.send(event);
    }
}

impl RunOutcome {
    /// Returns the measurements, or the error of the run.
    pub fn take(self) -> Result<CoreMeasurements, String> {
        let state = self.0.lock().expect("the lock is not poisoned");
        if let Some(error) = state.failed {
            return Err(format!("a request failed: {}", error.text()));
        }
        let (elapsed, used) = state
            .measurements
            .clone()
            .ok_or("the run ended without measurements")?;
        Ok(CoreMeasurements {
            micros: state.micros.clone(),
            elapsed,
            used,
        })
    }
}

impl CoreMeasurements {
    /// Formats the measurements as one JSON object.
    pub(super) fn line(&self, plan: CorePlan, registry: &Registry) -> String {
        let count = self.micros.len();
        let per = |total: f64| total / count.max(1) as f64;
        let millis = |quantile| self.micros.value_at_quantile(quantile) as f64 / 1000.0;
        let allocations = self.used.allocations.map_or_else(
            || "null".to_owned(),
            |total| format!("{:.2}", per(total as f64)),
        );
        format!(
            concat!(
                r#"{{"bench":"core","op":"{}","in_flight":{},"value_bytes":{},"count":{},"#,
                r#""rate":{:.0},"p50_ms":{:.3},"p99_ms":{:.3},"max_ms":{:.3},"#,
                r#""core_thread_us":{:.3},"process_us":{:.3},"#,
                r#""written_bytes":{:.0},"allocations":{},"syncs_of_the_whole_run":{}}}"#
            ),
            plan.op.name(),
            plan.in_flight,
            plan.value_bytes,
            count,
            count as f64 / self.elapsed.as_secs_f64(),
            millis(0.5),
            millis(0.99),
            self.micros.max() as f64 / 1000.0,
            per(self.used.core.as_secs_f64() * 1e6),
            per(self.used.process.as_secs_f64() * 1e6),
            per(self.used.written as f64),
            allocations,
            syncs(registry),
        )
    }
}
