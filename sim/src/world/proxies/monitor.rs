//! Checks the effects of the proxy against its events. The checks hold during all faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fated_core::kernel::{CallId, Effect, Event, Identity, Instant, Request, Response, StreamItem};
use fated_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use fated_proxy::{ProxyEffect, ProxyEvent, UpstreamError};

/// Longest pause before a request is repeated, and longest time in the cache.
const RETRY_NANOS_MAX: u64 = 50_000_000;
const CACHE_NANOS_MAX: u64 = 1_000_000_000;

/// State of the proxy as its events and effects show it.
#[derive(Debug, Default)]
pub(super) struct ProxyMonitor {
    /// Endpoint that the proxy has announced, and the requests that have failed there since.
    current: usize,
    failed: BTreeSet<CallId>,
    pub calls: BTreeSet<CallId>,
    /// Endpoint of each running request, and the lease that it renews for a caller.
    asks: BTreeMap<CallId, (usize, Option<(Identity, i64)>)>,
    /// Responses of members to reads, with the time of their arrival.
    reads: VecDeque<(u64, RangeResponse)>,
    /// Newest header that a client has received with a read.
    pub header: ResponseHeader,
}

impl ProxyMonitor {
    pub fn on_event(&mut self, now: u64, event: &ProxyEvent) {
        match event {
            ProxyEvent::Client(Event::Call { call, .. }) => drop(self.calls.insert(*call)),
            ProxyEvent::Client(Event::Cancel { call }) => drop(self.calls.remove(call)),
            ProxyEvent::Answered { ask, outcome } => {
                let endpoint = self.asks.remove(ask).map(|(endpoint, _)| endpoint);
                self.reads.retain(|(at, _)| now < at + CACHE_NANOS_MAX);
                match outcome {
                    Ok(Response::Range(read)) => self.reads.push_back((now, read.clone())),
                    Err(UpstreamError::Unreachable | UpstreamError::Lost)
                        if endpoint == Some(self.current) =>
                    {
                        self.failed.insert(*ask);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }

    /// Returns a description of the effect if it is wrong.
    pub fn on_effect(&mut self, now: u64, effect: &ProxyEffect) -> Option<&'static str> {
        match effect {
            ProxyEffect::Turn { endpoint } => {
                (self.current, self.failed) = (*endpoint, BTreeSet::new())
            }
            ProxyEffect::GiveUp { ask } => {
                // Its failure may have arrived in the same step, after its cancellation.
                self.failed.remove(ask);
                self.asks.remove(ask);
            }
            ProxyEffect::Ask { endpoint, .. } | ProxyEffect::Watch { endpoint, .. }
                if *endpoint != self.current =>
            {
                return Some("does not use its current member");
            }
            ProxyEffect::Ask {
                ask,
                endpoint,
                credentials,
                request,
            } => {
                let renewal = match request {
                    Request::LeaseKeepAlive(it) => Some((credentials.identity.clone(), it.id)),
                    _ => None,
                };
                let is_second = renewal.is_some() && self.asks.values().any(|it| it.1 == renewal);
                self.asks.insert(*ask, (*endpoint, renewal));
                return is_second.then_some("does not combine renewals");
            }
            ProxyEffect::Client(Effect::Reply { call, result }) => {
                self.calls.remove(call);
                let Ok(Response::Range(read)) = result else {
                    return None;
                };
                let header = read.header.filter(|it| it.revision > self.header.revision);
                self.header = header.unwrap_or(self.header);
                let mut reads = self.reads.iter();
                let is_recent = reads.any(|(at, it)| now < at + CACHE_NANOS_MAX && it == read);
                return (!is_recent).then_some("returns a read that is old or of no member");
            }
            ProxyEffect::Client(Effect::Stream {
                item: StreamItem::Watch { response, .. },
                ..
            }) => {
                let header = response.header.unwrap_or_default();
                let is_old = header.revision < self.header.revision && response.created;
                return is_old.then_some("creates a watch before a revision that it has returned");
            }
            _ => {}
        }
        None
    }

    /// Returns a description of work that a step of the proxy has left undone.
    pub fn on_step_end(
        &self,
        now: u64,
        deadline: Option<Instant>,
        endpoints: usize,
    ) -> Option<&'static str> {
        let retries = deadline.is_some_and(|at| at.as_nanos() <= now + RETRY_NANOS_MAX);
        if self.asks.is_empty() && !self.calls.is_empty() && !retries {
            return Some("has a call, and sends no request for it");
        }
        (!self.failed.is_empty() && endpoints > 1).then_some("stays with a failed member")
    }
}
