//! Serves transactions of ranges only, and passes their long lists to the read workers.
//!
//! The applier evaluates the compares, counts the keys of the lists, and reads all other ranges. It
//! can pause in each phase; see `pacing`. The lists then take the path of `ranges`, one at a time.
//!
//! The size of a list is known only afterwards, so the number of transactions at the workers limits
//! their memory. A single page does not count, because it returns to the step and its pacer if it
//! is large.
//!
//! Invariant: all ranges of a transaction see the state of its first step. It begins again if a
//! compaction passes one of its revisions during a pause.

use std::collections::VecDeque;

use fated_proto::etcdserverpb::{RangeRequest, TxnRequest};

use super::{
    Applier, Mail,
    pacing::{PacedCall, PausedWork, ReadAllowance},
    ranges::{RangeKind, RangeScheduler, SHORT_LIST_KEYS},
};
use crate::{
    apply::{
        ApplyError, StateMachine, kv, read_limits, split_error,
        txn::{self, TxnRead},
    },
    backend::Backend,
    bound,
    kernel::{
        ApiError, CallId, Context, EncodedRange, EncodedTxn, Fault, Identity, Request, Response,
        limits,
    },
    mvcc::{RECORD_OVERHEAD_BYTES, RangeWalk, ReadBudget, Store},
};

/// Records of the lists of a transaction that are read in the step, in about 3 ms.
const STEP_RECORDS_MAX: usize = 4096;
/// The same while the workers have `LONG_TXNS_MAX` transactions, or the pacer has a backlog. A
/// longer one is rejected, and the API layer retries it.
const BUSY_STEP_RECORDS_MAX: usize = 65_536;
/// Number of transactions with more than a page at the workers. Each may have `TXN_READ_BYTES_MAX`.
const LONG_TXNS_MAX: usize = 2;

/// Transaction before the workers get its lists.
#[derive(Debug)]
pub(super) struct StepTxn {
    identity: Identity,
    request: TxnRequest,
    read: TxnRead,
    /// `None` once `lists` has only those for the workers.
    count: Option<ListCount>,
    lists: TxnLists,
}

/// Progress of counting the lists of a transaction.
#[derive(Debug)]
struct ListCount {
    /// Number of ranges that are counted.
    ranges: usize,
    /// Records of those that are not short.
    records: usize,
    /// Copy of the budget, because a list that stays in the step counts its keys itself.
    budget: ReadBudget,
}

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
        self.begin_steps(call, identity, request, true, cx)
    }

    fn begin_steps(
        &mut self,
        call: CallId,
        identity: Identity,
        request: TxnRequest,
        may_use_workers: bool,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let mut allowance = self.pacer.begin(cx.now, self.step_budget.delayed_until);
        let read = match TxnRead::new(&self.machine, &request, &mut allowance.budget) {
            Ok(read) => read,
            Err(error) => return self.fail_txn(&(call, allowance), error.into(), cx),
        };
        let count = ListCount {
            ranges: 0,
            records: 0,
            budget: allowance.budget,
        };
        let txn = StepTxn {
            identity,
            request,
            read,
            count: may_use_workers.then_some(count),
            lists: TxnLists::default(),
        };
        self.continue_txn((call, allowance), txn, cx)
    }

    /// Continues a transaction after a pause, in which permissions may have changed.
    pub(super) fn resume_txn(
        &mut self,
        paced: PacedCall,
        txn: StepTxn,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let request = Request::Txn(txn.request.clone());
        if let Err(error) = self.machine.admits(&txn.identity, &request) {
            self.fail_txn(&paced, error.into(), cx)
        } else if txn.read.is_compacted(self.machine.store(), &txn.request) {
            self.start_txn(paced.0, txn.identity, txn.request, cx)
        } else {
            self.continue_txn(paced, txn, cx)
        }
    }

    fn continue_txn(
        &mut self,
        mut paced: PacedCall,
        mut txn: StepTxn,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        match txn.advance(&self.machine, &self.ranges, &mut paced.1) {
            Ok(true) => self.finish_steps(&paced, txn, cx),
            Ok(false) => self.pacer.pause(paced, PausedWork::Read(Box::new(txn))),
            Err(error) => return self.fail_txn(&paced, error, cx),
        }
        Ok(())
    }

    /// Responds, or passes the first list to the workers.
    fn finish_steps(
        &mut self,
        (call, allowance): &PacedCall,
        mut txn: StepTxn,
        cx: &mut Context<'_, Mail>,
    ) {
        let (admitted, answer) = (self.pacer.finish(allowance), txn.read.answer);
        let Some((position, walk)) = txn.lists.walks.pop_front().filter(|_| admitted.is_ok())
        else {
            let result = admitted.map(|()| txn::into_response(answer));
            return self.reply_to_read(*call, result, false, cx);
        };
        let kind = RangeKind::Txn(Box::new(ListTxn {
            request: txn.request,
            answer,
            position,
            later: txn.lists,
            step_bytes: allowance.budget.used.bytes,
        }));
        self.add_range(*call, txn.identity, kind, walk, cx);
    }

    /// Responds with the error of the pacer, or else with the given one.
    fn fail_txn(
        &mut self,
        (call, allowance): &PacedCall,
        error: ApplyError,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let result = self.pacer.finish(allowance).and(split_error(Err(error))?);
        self.reply_to_read(*call, result, false, cx);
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
        let admitted = match txn.is_page() {
            true => (self.machine).admits(identity, &Request::Txn(txn.request.clone())),
            false => Err(ApiError::ResponseTooLarge),
        };
        match admitted {
            Ok(()) => self.begin_steps(call, identity.clone(), txn.request.clone(), false, cx)?,
            Err(error) => self.reply_to_read(call, Err(error), false, cx),
        }
        Ok(())
    }
}

impl StepTxn {
    /// Runs one slice. Returns true after the last one.
    fn advance<B: Backend>(
        &mut self,
        machine: &StateMachine<B>,
        scheduler: &RangeScheduler,
        allowance: &mut ReadAllowance,
    ) -> Result<bool, ApplyError> {
        let visits_max = allowance.visits_max();
        if !self
            .read
            .choose_branch(machine, &self.request, visits_max)?
        {
            return Ok(false);
        }
        if let Some(mut count) = self.count.take() {
            let page_keys = scheduler.step_limits().keys_max;
            if !self.count_lists(machine.store(), &mut count, page_keys, visits_max)? {
                self.count = Some(count);
                return Ok(false);
            }
            self.select_lists(&count, page_keys, scheduler, allowance)?;
        }
        let walks = &self.lists.walks;
        let is_omitted = |position| walks.binary_search_by_key(&position, |it| it.0).is_ok();
        let limits = (&mut allowance.budget, visits_max);
        (self.read).read_ranges(machine, &self.request, is_omitted, limits)
    }

    /// Adds the lists that are not short to `lists`. Returns false if it pauses.
    fn count_lists(
        &mut self,
        store: &Store,
        count: &mut ListCount,
        page_keys: usize,
        visits_max: usize,
    ) -> Result<bool, ApplyError> {
        let short_keys = page_keys.min(bound!("range short_keys", SHORT_LIST_KEYS));
        let end = count.budget.used.keys.saturating_add(visits_max);
        let branch = txn::ranges(&self.request, self.read.answer.rest.succeeded);
        for range in branch.skip(count.ranges) {
            let limit = kv::read_limit(range);
            let is_short = (1..=short_keys + 1).contains(&limit);
            if count.budget.pauses_at(end) {
                return Ok(false);
            } else if kv::is_list(range) && !is_short && !count.budget.is_exceeded() {
                let mut walk = store.walk_seen_at(&kv::query(range, limit), self.read.revision)?;
                let records = walk.count_records(store, &mut count.budget);
                if records > short_keys {
                    self.lists.walks.push_back((count.ranges, walk));
                    count.records += records;
                }
            }
            count.ranges += 1;
        }
        Ok(true)
    }

    /// Clears `lists` unless the workers read them.
    fn select_lists(
        &mut self,
        count: &ListCount,
        page_keys: usize,
        scheduler: &RangeScheduler,
        allowance: &mut ReadAllowance,
    ) -> Result<(), ApiError> {
        let records = count.records;
        let is_page =
            count.ranges == 1 && (page_keys + 1..=limits::RANGE_FIRST_KEYS + 1).contains(&records);
        let is_long = !is_page && records > bound!("txn step_records", STEP_RECORDS_MAX);
        let is_busy = is_long
            && (allowance.is_reduced
                || scheduler.long_txns() >= bound!("txn long_max", LONG_TXNS_MAX));
        let fits_step = is_busy && records <= bound!("txn busy_records", BUSY_STEP_RECORDS_MAX);
        if !(is_page || is_long) || fits_step {
            self.lists.walks.clear();
            return Ok(());
        }
        allowance.budget = count.budget;
        let bytes_max =
            (read_limits::cost_max().bytes).checked_sub(records * RECORD_OVERHEAD_BYTES);
        self.lists.bytes_max = bytes_max.ok_or(ApiError::ResponseTooLarge)?;
        self.lists.is_page = is_page;
        if is_busy {
            return Err(ApiError::TooManyRequests);
        } else if is_page {
            self.lists.bytes_max = self.lists.bytes_max.min(limits::RANGE_FIRST_BYTES);
        }
        Ok(())
    }
}
