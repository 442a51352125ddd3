//! Waits for an event: first searches the stored events, then filters new ones.
//!
//! As in etcd, the two follow different rules. In stored events, hidden nodes below the path match,
//! and the removal of a directory matches every path that starts with the same characters. In new
//! events, hidden nodes below the path do not match, and the removal of a directory matches only
//! paths below it.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request, Response, limits};
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    fated::v2::{Event, event::Action},
    mvccpb::KeyValue,
};

use super::{
    Code, Error, Exchange, ExchangeError, ExchangeStep, Path,
    exchange::{INDEX_MAX, decoded, get, head_index, range_at, range_op, reads, txn_response},
    layout,
};

/// Maximum number of events in a page.
const PAGE_EVENTS: i64 = 50;
/// Maximum size of the events of a page that are kept after the first match.
const FURTHER_BYTES_MAX: usize = 256 * 1024;

/// Exchange that searches the stored events.
#[derive(Debug)]
pub struct WaitExchange {
    path: Path,
    recursive: bool,
    /// Index of the first event to consider. Zero selects only new events.
    since: u64,
    /// Index from which stored events follow the rules for new ones.
    first_new: u64,
    history: u64,
    /// Index of the tree at the first read.
    index: u64,
    revision: i64,
    /// Number of events in a page. It is halved while a page is too large for a response.
    page_events: i64,
    /// Matches that follow the first one in its page.
    further: Vec<Event>,
}

/// Result of the search.
#[derive(Clone, PartialEq, Debug)]
pub struct WaitResult {
    /// Index of the tree.
    pub index: u64,
    /// First matching event.
    pub event: Option<Event>,
    /// First index to consider in new events.
    pub next: u64,
}

/// Whether a new event matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventMatch {
    /// It does not match.
    Passes,
    /// It matches.
    Matches,
    /// It matches if the path existed, because a directory above it was removed.
    IfThere,
}

impl WaitExchange {
    /// Creates a search for changes of `path`, and of everything below it if `recursive`.
    pub fn new(path: Path, recursive: bool, since: u64) -> Self {
        Self {
            path,
            recursive,
            since,
            first_new: u64::MAX,
            history: limits::V2_EVENTS_MAX,
            index: 0,
            revision: 0,
            page_events: fated_core::bound!("v2 page_items", PAGE_EVENTS),
            further: Vec::new(),
        }
    }

    /// Sets the number of events that the tree keeps. Must match `WriteExchange::with_history`.
    #[must_use]
    pub fn with_history(self, history: u64) -> Self {
        Self { history, ..self }
    }

    /// Applies the rules for new events from index `first_new` on, because the client was already
    /// waiting for those. The removal of a directory above the path always matches.
    #[must_use]
    pub fn with_first_new(self, first_new: u64) -> Self {
        Self { first_new, ..self }
    }

    /// Returns the matches that directly follow the result of the search, as far as it has read
    /// them. A stream that searched again for each event could not keep up with the writers.
    pub fn take_further_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.further)
    }

    /// Returns whether a new event matches.
    pub fn match_event(&self, event: &Event) -> EventMatch {
        let Some(node) = event.node.as_ref().filter(|_| !event.refresh) else {
            return EventMatch::Passes;
        };
        let changed = Path::stored(node.path.clone());
        if changed == self.path {
            return EventMatch::Matches;
        }
        if self.path.is_below(&changed) {
            return match removes(event) {
                true => EventMatch::IfThere,
                false => EventMatch::Passes,
            };
        }
        let below = changed.bytes().strip_prefix(&self.path.bytes()[..]);
        let shown = below.is_some_and(|below| !below.windows(2).any(|pair| pair == b"/_"));
        match self.recursive && changed.is_below(&self.path) && shown {
            true => EventMatch::Matches,
            false => EventMatch::Passes,
        }
    }

    /// Returns true if a stored event matches.
    fn matches_stored(&self, event: &Event) -> bool {
        if index_of(event) >= self.first_new {
            return self.match_event(event) != EventMatch::Passes;
        }
        let Some(node) = event.node.as_ref().filter(|_| !event.refresh) else {
            return false;
        };
        let changed = Path::stored(node.path.clone());
        let removed = removes(event) && self.path.bytes().starts_with(&node.path);
        changed == self.path || (self.recursive && changed.is_below(&self.path)) || removed
    }

    fn page(&self, from: u64) -> RangeRequest {
        let (key, range_end) = layout::events_from(from);
        RangeRequest {
            key,
            range_end,
            limit: self.page_events,
            revision: self.revision,
            serializable: true,
            ..RangeRequest::default()
        }
    }

    fn begin(&mut self) -> ExchangeStep<WaitResult> {
        (self.index, self.revision) = (0, 0);
        let head = get(Bytes::from_static(layout::HEAD.as_bytes()), true);
        // A wait for new events reads an empty page, so that the core checks the permission.
        let from = match self.since {
            0 => u64::MAX,
            since => since,
        };
        ExchangeStep::Ask(reads(vec![head, range_op(self.page(from))]))
    }

    fn on_first_page(
        &mut self,
        reply: Result<Response, ApiError>,
    ) -> Result<ExchangeStep<WaitResult>, ExchangeError> {
        let mut txn = txn_response(reply)?;
        self.revision = txn.header.as_ref().map_or(0, |header| header.revision);
        if let Some(kv) = range_at(&mut txn, 0).kvs.first() {
            self.index = head_index(kv)?;
        }
        if self.since == 0 {
            return Ok(self.ended(None));
        }
        let oldest = (self.index + 1).saturating_sub(self.history).max(1);
        if self.index > 0 && self.since < oldest {
            let since = self.since;
            let cause = format!("the requested history has been cleared [{oldest}/{since}]");
            return Err(ExchangeError::Tree(Error {
                code: Code::EventIndexCleared,
                cause: cause.into(),
                index: self.index,
            }));
        }
        self.search_page(&range_at(&mut txn, 1))
    }

    fn search_page(
        &mut self,
        page: &RangeResponse,
    ) -> Result<ExchangeStep<WaitResult>, ExchangeError> {
        for (position, kv) in page.kvs.iter().enumerate() {
            if let Some(event) = self.matching_event(kv)? {
                self.further = self.further_matches(&page.kvs[position + 1..]);
                return Ok(self.ended(Some(event)));
            }
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            return Ok(self.ended(None));
        };
        // The index in a record that a v3 client has written may not match its key.
        Ok(ExchangeStep::Ask(Request::Range(RangeRequest {
            key: [&last.key[..], &[0]].concat().into(),
            ..self.page(0)
        })))
    }

    /// Returns the event of a record if it matches.
    fn matching_event(&self, kv: &KeyValue) -> Result<Option<Event>, ExchangeError> {
        let event = decoded(kv)?;
        if !self.matches_stored(&event) {
            return Ok(None);
        }
        // A stream continues after this index. A wrong one would repeat or skip events.
        let index = index_of(&event);
        match index > INDEX_MAX || kv.key != layout::event(index) {
            true => Err(ExchangeError::Damaged(kv.key.clone())),
            false => Ok(Some(event)),
        }
    }

    /// Returns the matches among the first records. The next search reports a damaged one.
    fn further_matches(&self, records: &[KeyValue]) -> Vec<Event> {
        let mut bytes = 0;
        let records = records.iter().take_while(|kv| {
            bytes += kv.value.len();
            bytes <= FURTHER_BYTES_MAX
        });
        let matches = records.map_while(|kv| self.matching_event(kv).ok());
        matches.flatten().collect()
    }

    fn ended(&self, event: Option<Event>) -> ExchangeStep<WaitResult> {
        let next = match &event {
            Some(event) => index_of(event) + 1,
            None => self.since.max(self.index + 1),
        };
        ExchangeStep::End(Ok(WaitResult {
            index: self.index,
            event,
            next,
        }))
    }
}

/// Returns true if the event removed a directory.
fn removes(event: &Event) -> bool {
    let before = event
        .prev_node
        .as_ref()
        .and_then(|shown| shown.node.as_ref());
    let ends = matches!(event.action(), Action::Delete | Action::Expire);
    ends && before.is_some_and(|node| node.dir)
}

/// Returns the index of an event.
pub fn index_of(event: &Event) -> u64 {
    let node = event.node.as_ref().and_then(|shown| shown.node.as_ref());
    node.map_or(0, |node| node.modified_index)
}

impl Exchange for WaitExchange {
    type End = WaitResult;

    fn turn(&mut self, reply: Option<Result<Response, ApiError>>) -> ExchangeStep<WaitResult> {
        let Some(reply) = reply else {
            return self.begin();
        };
        if matches!(reply, Err(ApiError::ResponseTooLarge)) && self.page_events > 1 {
            self.page_events /= 2;
            return self.begin();
        }
        let taken = match self.revision {
            0 => self.on_first_page(reply),
            _ => match reply.map(Response::joined) {
                Ok(Response::Range(page)) => self.search_page(&page),
                // The remaining events were compacted meanwhile. Start again.
                Err(ApiError::Compacted) => return self.begin(),
                Ok(_) => Err(ExchangeError::Store(ApiError::UnknownMethod)),
                Err(error) => Err(ExchangeError::Store(error)),
            },
        };
        taken.unwrap_or_else(|failure| ExchangeStep::End(Err(failure)))
    }
}
