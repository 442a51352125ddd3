//! Gives priority to the member whose change has lost races for the head for the longest time.
//!
//! The leader has the shortest path to the log, so under load it would win every race. An exchange
//! therefore takes the revision of its first lost race as its ticket. After a further loss, it
//! stores the ticket as the claim, unless the claim holds an earlier one. Each transaction requires
//! that the claim is as the exchange last read it, at first absent, and deletes it. An exchange
//! that finds an earlier ticket waits until that claim is gone, or for `CLAIM_WAIT_MAX`.
//!
//! Invariant: the claim affects only the order of changes. The comparison of the head keeps them
//! correct, so older members may ignore the claim.

use std::time::Duration;

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request, Response};
use fated_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request as Operation,
};
use fated_v2::{Exchange, ExchangeError, ExchangeStep};
use tokio::time::{Instant, sleep};

use crate::api::{Handle, paced};

/// Key of the claim.
const CLAIM_KEY: Bytes = Bytes::from_static(b"/_v2/claim");
/// Time after which a claim is ignored, because its member may have stopped. A running member needs
/// one round trip to the leader and one commit.
const CLAIM_WAIT_MAX: Duration = Duration::from_millis(500);
/// Pause between two local reads of a claim. Short, because no member writes between the deletion
/// of a claim and the next read.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The claim as an exchange has last read it. The default is an absent claim.
#[derive(Debug, Default)]
struct HeadClaim {
    mod_revision: i64,
    /// Encoded ticket.
    value: Option<Bytes>,
}

impl HeadClaim {
    /// Reads the claim from the state of this member.
    async fn read(handle: &Handle) -> Result<Self, ApiError> {
        let request = Request::Range(RangeRequest {
            key: CLAIM_KEY,
            serializable: true,
            ..RangeRequest::default()
        });
        let Response::Range(mut range) = handle.call(Credentials::MEMBER, request).await?.joined()
        else {
            return Err(ApiError::UnknownMethod);
        };
        Ok(range.kvs.pop().map_or_else(Self::default, |kv| Self {
            mod_revision: kv.mod_revision,
            value: Some(kv.value),
        }))
    }

    /// Returns true if the claim holds an earlier ticket.
    fn precedes(&self, ticket: i64) -> bool {
        let value = self.value.as_ref();
        value.is_some_and(|value| *value < encode_ticket(ticket))
    }

    /// Makes a transaction require that the claim is unchanged, and delete it.
    fn add_guard(&self, txn: &mut TxnRequest) {
        txn.compare.push(Compare {
            key: CLAIM_KEY,
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(self.mod_revision)),
            ..Compare::default()
        });
        if self.value.is_some() {
            let request = Some(Operation::RequestDeleteRange(DeleteRangeRequest {
                key: CLAIM_KEY,
                ..DeleteRangeRequest::default()
            }));
            txn.success.push(RequestOp { request });
        }
    }
}

/// Runs an exchange that changes the tree. It starts again whenever it finds that the claim has
/// changed, because its reads are then outdated. None of its transactions has succeeded by then.
///
/// After the request timeout, a lost race ends the exchange. Its clients have received an error,
/// and a later attempt could overwrite the values that they have written since.
pub(super) async fn run_with_claim<E: Exchange>(
    handle: &Handle,
    credentials: &Credentials,
    create: impl Fn() -> E,
) -> Result<E::End, ExchangeError> {
    let (mut exchange, mut last_result) = (create(), None);
    let (mut claim, mut ticket) = (HeadClaim::default(), None);
    let deadline = Instant::now() + handle.limits().health_timeout;
    let end = loop {
        let mut request = match exchange.turn(last_result.take()) {
            ExchangeStep::Ask(request) => request,
            ExchangeStep::End(end) => break end,
        };
        let is_change = match &mut request {
            Request::Txn(txn) if !txn.compare.is_empty() => {
                claim.add_guard(txn);
                true
            }
            _ => false,
        };
        let result = paced::call(handle, credentials.clone(), request).await;
        let result = result.map(Response::joined);
        match &result {
            Ok(Response::Txn(txn)) if is_change && txn.succeeded => claim = HeadClaim::default(),
            Ok(Response::Txn(txn)) if is_change => {
                let is_repeated = ticket.is_some();
                let revision = txn.header.as_ref().map_or(0, |header| header.revision);
                let own = *ticket.get_or_insert(revision);
                let known = claim.mod_revision;
                let current = wait_for_priority(handle, own, is_repeated, known).await;
                claim = current.map_err(ExchangeError::Store)?;
                if Instant::now() >= deadline {
                    break Err(ExchangeError::Store(ApiError::Timeout));
                }
                if claim.mod_revision != known {
                    exchange = create();
                    continue;
                }
            }
            _ => {}
        }
        last_result = Some(result);
    };
    // An exchange can end without a change, for example if a condition no longer holds.
    if ticket.is_some_and(|own| claim.value == Some(encode_ticket(own))) {
        let mut release = TxnRequest::default();
        claim.add_guard(&mut release);
        handle.call_detached(Credentials::MEMBER, Request::Txn(release));
    }
    end
}

/// Handles a lost race: stores the ticket if the loss is repeated, and waits for claims with
/// earlier tickets, except for the one at the revision `known`. Returns the current claim.
async fn wait_for_priority(
    handle: &Handle,
    ticket: i64,
    is_repeated: bool,
    mut known: i64,
) -> Result<HeadClaim, ApiError> {
    let mut claim = HeadClaim::read(handle).await?;
    if is_repeated && !claim.precedes(ticket + 1) {
        paced::call(handle, Credentials::MEMBER, store_ticket(ticket)).await?;
        claim = HeadClaim::read(handle).await?;
    }
    while claim.mod_revision != known && claim.precedes(ticket) {
        known = claim.mod_revision;
        let deadline = Instant::now() + CLAIM_WAIT_MAX;
        while claim.mod_revision == known && Instant::now() < deadline {
            sleep(CLAIM_POLL_INTERVAL).await;
            claim = HeadClaim::read(handle).await?;
        }
    }
    Ok(claim)
}

/// Returns the transaction that stores a ticket, unless the claim holds an earlier or equal one.
/// Exchanges with equal tickets share the claim, so that they cannot replace it in a loop.
fn store_ticket(ticket: i64) -> Request {
    let request = Some(Operation::RequestPut(PutRequest {
        key: CLAIM_KEY,
        value: encode_ticket(ticket),
        ..PutRequest::default()
    }));
    Request::Txn(TxnRequest {
        // The comparison of a value also fails if the key does not exist.
        compare: vec![Compare {
            key: CLAIM_KEY,
            result: CompareResult::Less as i32,
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value(encode_ticket(ticket + 1))),
            ..Compare::default()
        }],
        success: Vec::new(),
        failure: vec![RequestOp { request }],
    })
}

/// Returns a ticket with 20 digits, so that the order of the bytes is that of the numbers.
fn encode_ticket(ticket: i64) -> Bytes {
    format!("{ticket:020}").into()
}
