//! Converts requests and responses of the core to the history format.
//!
//! Invariant: only the KV, lease and watch services are converted, so no result contains a password
//! or a token.

use bytes::Bytes;
use fated_checker::history as h;
use fated_core::{
    kernel::{RangeChunk, Request, Response},
    requests, responses,
};
use fated_proto::{etcdserverpb as rpc, mvccpb};

/// Converts a request of the KV or lease service. Returns `None` for other services, and for a
/// transaction with an empty operation, which every member rejects.
pub fn request(request: &Request) -> Option<h::Request> {
    Some(match request {
        Request::Range(message) => h::Request::Range(range(message)),
        Request::RangeChunk(chunk) => h::Request::Range(range(&chunk_request(chunk))),
        Request::Put(message) => h::Request::Put(put(message)),
        Request::DeleteRange(message) => h::Request::DeleteRange(delete(message)),
        Request::Txn(message) => h::Request::Txn(txn(message)?),
        Request::Compact(message) => h::Request::Compact(h::CompactRequest {
            revision: message.revision,
            physical: message.physical,
        }),
        Request::LeaseGrant(message) => h::Request::LeaseGrant(h::LeaseGrantRequest {
            ttl: message.ttl,
            id: message.id,
        }),
        Request::LeaseRevoke(message) => {
            h::Request::LeaseRevoke(h::LeaseRequest { id: message.id })
        }
        Request::LeaseKeepAlive(message) => {
            h::Request::LeaseKeepAlive(h::LeaseRequest { id: message.id })
        }
        Request::LeaseTimeToLive(message) => {
            h::Request::LeaseTimeToLive(h::LeaseTimeToLiveRequest {
                id: message.id,
                keys: message.keys,
            })
        }
        Request::LeaseLeases(_) => h::Request::LeaseLeases,
        Request::Invalid(_, inner) => return self::request(inner),
        requests!(Cluster | Maintenance | Snapshot | Auth)
        | Request::Revision(_)
        | Request::Prefixes(_)
        | Request::Health
        | Request::Metrics => return None,
    })
}

/// Returns the range request that reads the keys of one chunk of a RangeStream.
pub fn chunk_request(chunk: &RangeChunk) -> rpc::RangeRequest {
    chunk.range_request()
}

/// Turns one of several chunks into a complete read of the keys that it covers, because the `count`
/// of such a chunk is absent or refers to the whole stream.
pub(crate) fn narrow_chunk(request: &mut h::RangeRequest, reply: &mut h::RangeReply) {
    if let Some(last) = reply.kvs.last().filter(|_| reply.more) {
        request.range_end = text(&successor(last.key.bytes()));
    }
    request.limit = 0;
    reply.more = false;
    reply.count = i64::try_from(reply.kvs.len()).unwrap_or(i64::MAX);
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn range(message: &rpc::RangeRequest) -> h::RangeRequest {
    h::RangeRequest {
        key: text(&message.key),
        range_end: text(&message.range_end),
        limit: message.limit,
        revision: message.revision,
        sort_order: sort_order(message.sort_order()),
        sort_target: sort_target(message.sort_target()),
        serializable: message.serializable,
        keys_only: message.keys_only,
        count_only: message.count_only,
        min_mod_revision: message.min_mod_revision,
        max_mod_revision: message.max_mod_revision,
        min_create_revision: message.min_create_revision,
        max_create_revision: message.max_create_revision,
    }
}

fn sort_order(order: rpc::range_request::SortOrder) -> h::SortOrder {
    use rpc::range_request::SortOrder;
    match order {
        SortOrder::None => h::SortOrder::None,
        SortOrder::Ascend => h::SortOrder::Ascend,
        SortOrder::Descend => h::SortOrder::Descend,
    }
}

fn sort_target(target: rpc::range_request::SortTarget) -> h::SortTarget {
    use rpc::range_request::SortTarget;
    match target {
        SortTarget::Key => h::SortTarget::Key,
        SortTarget::Version => h::SortTarget::Version,
        SortTarget::Create => h::SortTarget::Create,
        SortTarget::Mod => h::SortTarget::Mod,
        SortTarget::Value => h::SortTarget::Value,
    }
}

/// Converts a put request.
pub fn put(message: &rpc::PutRequest) -> h::PutRequest {
    h::PutRequest {
        key: text(&message.key),
        value: text(&message.value),
        lease: message.lease,
        prev_kv: message.prev_kv,
        ignore_value: message.ignore_value,
        ignore_lease: message.ignore_lease,
    }
}

/// Converts a delete request.
pub fn delete(message: &rpc::DeleteRangeRequest) -> h::DeleteRangeRequest {
    h::DeleteRangeRequest {
        key: text(&message.key),
        range_end: text(&message.range_end),
        prev_kv: message.prev_kv,
    }
}

/// Converts a transaction. Returns `None` if it contains an empty operation.
pub fn txn(message: &rpc::TxnRequest) -> Option<h::TxnRequest> {
    let list = |ops: &[rpc::RequestOp]| ops.iter().map(request_op).collect::<Option<Vec<_>>>();
    Some(h::TxnRequest {
        compare: message.compare.iter().map(compare).collect(),
        success: list(&message.success)?,
        failure: list(&message.failure)?,
    })
}

fn request_op(op: &rpc::RequestOp) -> Option<h::Request> {
    use rpc::request_op::Request;
    Some(match op.request.as_ref()? {
        Request::RequestRange(message) => h::Request::Range(range(message)),
        Request::RequestPut(message) => h::Request::Put(put(message)),
        Request::RequestDeleteRange(message) => h::Request::DeleteRange(delete(message)),
        Request::RequestTxn(message) => h::Request::Txn(txn(message)?),
    })
}

/// Converts a comparison as etcd evaluates it. An operand that is absent or of another kind than
/// the target counts as zero, an unknown target as equal, and an unknown operator as true.
fn compare(message: &rpc::Compare) -> h::Compare {
    use rpc::compare::{CompareResult, CompareTarget};
    let result = CompareResult::try_from(message.result).ok();
    let result = result.map(|result| match result {
        CompareResult::Equal => h::CompareResult::Equal,
        CompareResult::Greater => h::CompareResult::Greater,
        CompareResult::Less => h::CompareResult::Less,
        CompareResult::NotEqual => h::CompareResult::NotEqual,
    });
    let version = h::CompareTarget::Version;
    let (result, target) = match (result, CompareTarget::try_from(message.target).ok()) {
        (Some(result), Some(target)) => (result, operand(target, message.target_union.as_ref())),
        // Every comparison of values fails if the key does not exist.
        (None, Some(CompareTarget::Value)) => (h::CompareResult::Greater, version(0)),
        // Versions are never negative, so these two are always true and always false.
        (None | Some(h::CompareResult::Equal), _) => (h::CompareResult::Greater, version(-1)),
        (Some(_), None) => (h::CompareResult::Less, version(0)),
    };
    h::Compare {
        key: text(&message.key),
        range_end: text(&message.range_end),
        result,
        target,
    }
}

fn operand(
    target: rpc::compare::CompareTarget,
    operand: Option<&rpc::compare::TargetUnion>,
) -> h::CompareTarget {
    use rpc::compare::{CompareTarget as Target, TargetUnion as Operand};
    match (target, operand) {
        (Target::Version, Some(Operand::Version(value))) => h::CompareTarget::Version(*value),
        (Target::Version, _) => h::CompareTarget::Version(0),
        (Target::Create, Some(Operand::CreateRevision(value))) => h::CompareTarget::Create(*value),
        (Target::Create, _) => h::CompareTarget::Create(0),
        (Target::Mod, Some(Operand::ModRevision(value))) => h::CompareTarget::Mod(*value),
        (Target::Mod, _) => h::CompareTarget::Mod(0),
        (Target::Value, Some(Operand::Value(value))) => h::CompareTarget::Value(text(value)),
        (Target::Value, _) => h::CompareTarget::Value(h::Text::default()),
        (Target::Lease, Some(Operand::Lease(value))) => h::CompareTarget::Lease(*value),
        (Target::Lease, _) => h::CompareTarget::Lease(0),
    }
}

/// Converts a response of the KV or lease service. Returns `None` for other services.
pub fn response(response: &Response) -> Option<h::Response> {
    let (header, reply) = match response {
        Response::Range(message) => (&message.header, h::Reply::Range(range_reply(message))),
        Response::EncodedRange(_) | Response::EncodedTxn(_) => {
            return self::response(&response.clone().joined());
        }
        Response::RangeChunk(chunk) => (
            &chunk.response.header,
            h::Reply::Range(range_reply(&chunk.response)),
        ),
        Response::Put(message) => (&message.header, h::Reply::Put(put_reply(message))),
        Response::DeleteRange(message) => (
            &message.header,
            h::Reply::DeleteRange(delete_reply(message)),
        ),
        Response::Txn(message) => (&message.header, h::Reply::Txn(txn_reply(message)?)),
        Response::Compact(message) => (&message.header, h::Reply::Compact),
        Response::LeaseGrant(message) => (
            &message.header,
            h::Reply::LeaseGrant(h::LeaseReply {
                id: message.id,
                ttl: message.ttl,
            }),
        ),
        Response::LeaseRevoke(message) => (&message.header, h::Reply::LeaseRevoke),
        Response::LeaseKeepAlive(message) => (
            &message.header,
            h::Reply::LeaseKeepAlive(h::LeaseReply {
                id: message.id,
                ttl: message.ttl,
            }),
        ),
        Response::LeaseTimeToLive(message) => (&message.header, time_to_live_reply(message)),
        Response::LeaseLeases(message) => (
            &message.header,
            h::Reply::LeaseLeases(h::LeaseLeasesReply {
                leases: message.leases.iter().map(|lease| lease.id).collect(),
            }),
        ),
        responses!(Cluster | Maintenance | Snapshot | Auth | Internal) => return None,
    };
    let header = header.as_ref().map(|header| h::Header {
        revision: header.revision,
        member_id: header.member_id,
        raft_term: header.raft_term,
    });
    let header = header.unwrap_or_default();
    Some(h::Response { header, reply })
}

fn time_to_live_reply(message: &rpc::LeaseTimeToLiveResponse) -> h::Reply {
    h::Reply::LeaseTimeToLive(h::LeaseTimeToLiveReply {
        id: message.id,
        ttl: message.ttl,
        granted_ttl: message.granted_ttl,
        keys: message.keys.iter().map(|key| text(key)).collect(),
    })
}

fn range_reply(message: &rpc::RangeResponse) -> h::RangeReply {
    h::RangeReply {
        kvs: message.kvs.iter().map(pair).collect(),
        more: message.more,
        count: message.count,
    }
}

fn put_reply(message: &rpc::PutResponse) -> h::PutReply {
    h::PutReply {
        prev_kv: message.prev_kv.as_ref().map(pair),
    }
}

fn delete_reply(message: &rpc::DeleteRangeResponse) -> h::DeleteRangeReply {
    h::DeleteRangeReply {
        deleted: message.deleted,
        prev_kvs: message.prev_kvs.iter().map(pair).collect(),
    }
}

fn txn_reply(message: &rpc::TxnResponse) -> Option<h::TxnReply> {
    use rpc::response_op::Response;
    let one = |op: &rpc::ResponseOp| {
        Some(match op.response.as_ref()? {
            Response::ResponseRange(message) => h::Reply::Range(range_reply(message)),
            Response::ResponsePut(message) => h::Reply::Put(put_reply(message)),
            Response::ResponseDeleteRange(message) => h::Reply::DeleteRange(delete_reply(message)),
            Response::ResponseTxn(message) => h::Reply::Txn(txn_reply(message)?),
        })
    };
    Some(h::TxnReply {
        succeeded: message.succeeded,
        responses: message
            .responses
            .iter()
            .map(one)
            .collect::<Option<Vec<_>>>()?,
    })
}

/// Converts the request that creates a watch.
pub fn watch_request(message: &rpc::WatchCreateRequest) -> h::WatchRequest {
    use rpc::watch_create_request::FilterType;
    h::WatchRequest {
        key: text(&message.key),
        range_end: text(&message.range_end),
        start_revision: message.start_revision,
        no_put: message.filters.contains(&(FilterType::Noput as i32)),
        no_delete: message.filters.contains(&(FilterType::Nodelete as i32)),
        prev_kv: message.prev_kv,
        progress_notify: message.progress_notify,
        fragment: message.fragment,
    }
}

/// Converts a watch response. `create` is the time and request of the watch, which only the reply
/// to its creation needs.
pub fn watch_item(
    response: &rpc::WatchResponse,
    create: Option<(h::Time, &h::WatchRequest)>,
) -> h::WatchItem {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if response.created {
        return h::WatchItem::Created(h::WatchCreated {
            call: create.map_or(0, |(call, _)| call),
            watch_id: response.watch_id,
            revision,
            request: create
                .map(|(_, request)| request.clone())
                .unwrap_or_default(),
            canceled: response.canceled,
            cancel_reason: response.cancel_reason.clone(),
            compact_revision: response.compact_revision,
        });
    }
    if response.canceled {
        return h::WatchItem::Canceled(h::WatchCanceled {
            watch_id: response.watch_id,
            revision,
            compact_revision: response.compact_revision,
            cancel_reason: response.cancel_reason.clone(),
        });
    }
    h::WatchItem::Response(h::WatchResponse {
        watch_id: response.watch_id,
        revision,
        fragment: response.fragment,
        events: response.events.iter().filter_map(event).collect(),
    })
}

fn event(event: &mvccpb::Event) -> Option<h::WatchEvent> {
    Some(h::WatchEvent {
        kind: match event.r#type() {
            mvccpb::event::EventType::Put => h::EventKind::Put,
            mvccpb::event::EventType::Delete => h::EventKind::Delete,
        },
        kv: pair(event.kv.as_ref()?),
        prev_kv: event.prev_kv.as_ref().map(pair),
    })
}

/// Converts a key-value pair to the format of the history.
pub fn pair(message: &mvccpb::KeyValue) -> h::KeyValue {
    h::KeyValue {
        key: text(&message.key),
        create_revision: message.create_revision,
        mod_revision: message.mod_revision,
        version: message.version,
        value: text(&message.value),
        lease: message.lease,
    }
}

fn text(bytes: &[u8]) -> h::Text {
    h::Text::from(bytes)
}
