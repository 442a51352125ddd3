//! Derives the rights that a request needs, by the rules of etcd's documentation.

use fated_core::{
    kernel::{AuthRequest, Request},
    requests,
};
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, alarm_request::AlarmAction, request_op,
};

/// Kind of caller that a request needs.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum CallerKind {
    /// Any caller with a valid token or certificate.
    #[default]
    User,
    /// A user with the role `root`.
    Root,
}

/// Range of keys that a request reads or writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyAccess {
    pub(super) writes: bool,
    pub(super) from: Vec<u8>,
    pub(super) end: Vec<u8>,
}

/// Rights that a request needs.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Demand {
    pub(super) caller: CallerKind,
    pub(super) keys: Vec<KeyAccess>,
    /// Leases whose keys are written (true) or read (false). `None` stands for all leases.
    pub(super) leases: Vec<(bool, Option<i64>)>,
}

/// Converts a range to its start and its exclusive end. A single key ends at its successor, and an
/// open range at a value above all keys.
pub(super) fn interval(key: &[u8], range_end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let end = match range_end {
        [] => [key, b"\0"].concat(),
        b"\0" => vec![0xff; 8],
        end if end <= key => [key, b"\0"].concat(),
        end => end.to_vec(),
    };
    (key.to_vec(), end)
}

impl KeyAccess {
    pub(super) fn new(writes: bool, key: &[u8], range_end: &[u8]) -> Self {
        let (from, end) = interval(key, range_end);
        Self { writes, from, end }
    }
}

impl Demand {
    /// Returns the rights for a request, or `None` if it needs none.
    pub fn of(request: &Request) -> Option<Self> {
        let mut demand = Self::default();
        match request {
            Request::Range(range) => demand.read(&range.key, &range.range_end),
            Request::RangeChunk(chunk) => demand.read(&chunk.request.key, &chunk.request.range_end),
            Request::Put(request) => demand.put(request),
            Request::DeleteRange(request) => demand.delete(request),
            Request::Txn(request) => demand.txn(request),
            Request::LeaseRevoke(request) => demand.leases.push((true, Some(request.id))),
            Request::LeaseKeepAlive(request) => demand.leases.push((true, Some(request.id))),
            Request::LeaseTimeToLive(request) if request.keys => {
                demand.leases.push((false, Some(request.id)));
            }
            Request::LeaseLeases(_) => demand.leases.push((false, None)),
            Request::Alarm(alarm) if alarm.action() == AlarmAction::Get => {}
            Request::LeaseTimeToLive(_)
            | Request::LeaseGrant(_)
            | Request::MemberList(_)
            | Request::Status(_) => {}
            Request::Auth(AuthRequest::Password { .. } | AuthRequest::Login(_))
            | Request::SnapshotRead { .. }
            | Request::SnapshotClose { .. }
            | Request::Health
            | Request::Metrics => return None,
            Request::Compact(_)
            | Request::Auth(_)
            | Request::SnapshotOpen
            | requests!(Cluster | Maintenance | Internal) => demand.caller = CallerKind::Root,
        }
        Some(demand)
    }

    /// Returns the rights for a watch.
    pub fn of_watch(key: &[u8], range_end: &[u8]) -> Self {
        let mut demand = Self::default();
        demand.read(key, range_end);
        demand
    }

    /// Returns the rights for the administration of the cluster.
    pub fn root() -> Self {
        Self {
            caller: CallerKind::Root,
            ..Self::default()
        }
    }

    fn read(&mut self, key: &[u8], range_end: &[u8]) {
        self.keys.push(KeyAccess::new(false, key, range_end));
    }

    fn put(&mut self, request: &PutRequest) {
        self.keys.push(KeyAccess::new(true, &request.key, &[]));
        if request.prev_kv {
            self.read(&request.key, &[]);
        }
        self.leases.push((true, Some(request.lease)));
    }

    fn delete(&mut self, request: &DeleteRangeRequest) {
        self.keys
            .push(KeyAccess::new(true, &request.key, &request.range_end));
        if request.prev_kv {
            self.read(&request.key, &request.range_end);
        }
    }

    fn txn(&mut self, request: &TxnRequest) {
        for compare in &request.compare {
            self.read(&compare.key, &compare.range_end);
        }
        for RequestOp { request } in request.success.iter().chain(&request.failure) {
            match request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.read(&range.key, &range.range_end);
                }
                Some(request_op::Request::RequestPut(request)) => self.put(request),
                Some(request_op::Request::RequestDeleteRange(request)) => self.delete(request),
                Some(request_op::Request::RequestTxn(nested)) => self.txn(nested),
                None => {}
            }
        }
    }
}
