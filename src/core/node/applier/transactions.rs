//! Serves transactions of ranges only, and passes their long lists to the read workers.
//!
//! The first step evaluates the compares, counts the keys of the lists, and reads all other ranges.
//! The lists then take the path of `ranges`, one after the other.
//!
//! The size of a list is known only afterwards, so the number of transactions at the workers limits
//! their memory. A single page does not count, because it returns to the step and its pacer if it
//! is large.
//!
//! Invariant: all ranges of a transaction see the state of its first step.

use std::collections::VecDeque;

use fated_proto::etcdserverpb::{RangeRequest, TxnRequest};

use super::{
    Applier, Mail,
    ranges::{RangeKind, RangeScheduler, SHORT_LIST_KEYS},
};
use crate::{
    apply::{ApplyError, StateMachine, kv, read_limits, split_error, txn},
    backend::Backend,
    bound,
    kernel::{
        ApiError, CallId, Context, EncodedRange, EncodedTxn, Fault, Identity, Request, Response,
        limits,
    },
    mvcc::{RECORD_OVERHEAD_BYTES, RangeWalk, ReadBudget},
};

/// Records of the lists of a transaction that are read in the step, in about 3 ms.
const STEP_RECORDS_MAX: usize = 4096;
/// The same while the workers have `LONG_TXNS_MAX` transactions. A longer one is rejected, and the
/// API layer retries it.
const BUSY_STEP_RECORDS_MAX: usize = 65_536;
/// Number of transactions with more than a page at the workers. Each may have `TXN_READ_BYTES_MAX`.
const LONG_TXNS_MAX: usize = 2;

/// Transaction whose lists the workers read.
#[derive(Debug)]
pub(super) struct ListTxn {
    pub request: TxnRequest,
    /// Response without the lists that are not complete.
    answer: EncodedTxn,
    /// Position of the current list in its branch.
    position: usize,
    later: TxnLists,
    /// Size of the records that were read without the workers.
    pub step_bytes: usize,
}

/// Lists of a transaction that have not begun.
#[derive(Debug, Default)]
struct TxnLists {
    /// Walks with their positions in the branch, in that order.
    walks: VecDeque<(usize, RangeWalk)>,
    /// Size of the records of the transaction above which the workers stop.
    bytes_max: usize,
    /// Whether the branch has a single page.
    is_page: bool,
}

impl ListTxn {
    /// Returns the request of the current list.
    pub fn range(&self) -> &RangeRequest {
        let range = txn::ranges(&self.request, self.answer.rest.succeeded).nth(self.position);
        range.expect("the position is in the chosen branch")
    }

    pub fn is_page(&self) -> bool {
        self.later.is_page
    }

    /// Returns the size of all records above which the workers stop.
    pub fn bytes_max(&self) -> usize {
        self.later.bytes_max
    }

    /// Returns true if a later list reads records that a compaction to this revision removes.
    pub fn reads_below(&self, compacted: i64) -> bool {
        let mut walks = self.later.walks.iter();
        walks.any(|(_, walk)| walk.revision() < compacted)
    }

    /// Adds the current list. Returns the walk of the next one.
    pub fn next_list(&mut self, list: EncodedRange) -> Option<RangeWalk> {
        self.answer.set_range(self.position, list);
        let (position, walk) = self.later.walks.pop_front()?;
        self.position = position;
        Some(walk)
    }

    /// Removes and returns the response after the last list.
    pub fn take_response(&mut self) -> Response {
        assert!(self.later.walks.is_empty(), "a list was not read");
        txn::into_response(std::mem::take(&mut self.answer))
    }
}

impl<B: Backend> Applier<B> {
    /// Starts a transaction of ranges for which `is_counted` is true.
    pub(super) fn start_txn(
        &mut self,
        call: CallId,
        identity: Identity,
        request: TxnRequest,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let (machine, until) = (&self.machine, self.step_budget.delayed_until);
        let begun = self.pacer.run(cx.now, until, |budget| {
            let succeeded = machine.choose_ranges(&request, budget)?;
            let lists = select_lists(machine, &self.ranges, (&request, succeeded), budget)?;
            let omitted = lists.walks.iter().map(|(position, _)| *position);
            let answer = machine.read_ranges((&request, succeeded), omitted, budget)?;
            Ok((answer, lists, budget.used.bytes))
        });
        let result = match split_error(begun.unwrap_or_else(|error| Err(error.into())))? {
            Ok((answer, mut later, bytes)) => match later.walks.pop_front() {
                Some((position, walk)) => {
                    let txn = ListTxn {
                        request,
                        answer,
                        position,
                        later,
                        step_bytes: bytes,
                    };
                    self.add_range(call, identity, RangeKind::Txn(Box::new(txn)), walk, cx);
                    return Ok(());
                }
                None => Ok(txn::into_response(answer)),
            },
            Err(error) => Err(error),
        };
        self.reply_to_read(call, result, false, cx);
        Ok(())
    }

    /// Ends a transaction beyond its `bytes_max`. A page is served from the current state.
    pub(super) fn end_large_txn(
        &mut self,
        call: CallId,
        identity: &Identity,
        txn: &ListTxn,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let (machine, until) = (&self.machine, self.step_budget.delayed_until);
        let mut read = || {
            if !txn.is_page() {
                return Err(ApiError::ResponseTooLarge.into());
            }
            machine.admits(identity, &Request::Txn(txn.request.clone()))?;
            let read = |budget: &mut ReadBudget| machine.read_txn_within(&txn.request, budget);
            self.pacer.run(cx.now, until, read)?
        };
        let result = split_error(read())?;
        self.reply_to_read(call, result, false, cx);
        Ok(())
    }
}

/// Returns the lists of the chosen branch that the workers read, which may be none.
fn select_lists<B: Backend>(
    machine: &StateMachine<B>,
    scheduler: &RangeScheduler,
    (request, succeeded): (&TxnRequest, bool),
    budget: &mut ReadBudget,
) -> Result<TxnLists, ApplyError> {
    let page_keys = scheduler.step_limits().keys_max;
    let short_keys = page_keys.min(bound!("range short_keys", SHORT_LIST_KEYS));
    // A list that stays in the step counts its keys itself.
    let mut counted = *budget;
    let (mut walks, mut records) = (VecDeque::new(), 0);
    for (position, range) in txn::ranges(request, succeeded).enumerate() {
        let is_short = (1..=short_keys + 1).contains(&kv::read_limit(range));
        if !kv::is_list(range) || is_short || counted.is_exceeded() {
            continue;
        }
        let mut walk = machine.range_walk(range)?;
        let count = walk.count_records(machine.store(), &mut counted);
        if count > short_keys {
            walks.push_back((position, walk));
            records += count;
        }
    }
    let is_page = txn::ranges(request, succeeded).len() == 1
        && (page_keys + 1..=limits::RANGE_FIRST_KEYS + 1).contains(&records);
    let is_long = !is_page && records > bound!("txn step_records", STEP_RECORDS_MAX);
    let is_busy = is_long && scheduler.long_txns() >= bound!("txn long_max", LONG_TXNS_MAX);
    let fits_step = is_busy && records <= bound!("txn busy_records", BUSY_STEP_RECORDS_MAX);
    if !(is_page || is_long) || fits_step {
        return Ok(TxnLists::default());
    }
    *budget = counted;
    let bytes_max = (read_limits::cost_max().bytes).checked_sub(records * RECORD_OVERHEAD_BYTES);
    let mut bytes_max = bytes_max.ok_or(ApiError::ResponseTooLarge)?;
    if is_busy {
        return Err(ApiError::TooManyRequests.into());
    } else if is_page {
        bytes_max = bytes_max.min(limits::RANGE_FIRST_BYTES);
    }
    Ok(TxnLists {
        walks,
        bytes_max,
        is_page,
    })
}
