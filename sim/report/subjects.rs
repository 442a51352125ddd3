//! Extracts the keys and leases that an event concerns, for filters and findings.

use fated_checker::history::{Operation, Outcome, Reply, Request, Text, WatchItem};
use fated_checker::model::KeyRange;

/// Key, range of keys or lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// `key` and `range_end` as in etcd's API.
    Keys(Text, Text),
    Lease(i64),
}

impl Subject {
    /// Returns the subject for a single key.
    pub fn key(key: &Text) -> Self {
        Self::Keys(key.clone(), Text::default())
    }

    /// Returns true if both are the same lease or have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Keys(a, a_end), Self::Keys(b, b_end)) => {
                KeyRange::new(a, a_end).has(b) || KeyRange::new(b, b_end).has(a)
            }
            _ => self == other,
        }
    }

    /// Returns the start and the end as text for the page's filter.
    pub fn to_texts(&self) -> [String; 2] {
        match self {
            Self::Keys(key, end) => {
                [key, end].map(|text| String::from_utf8_lossy(text.bytes()).into_owned())
            }
            Self::Lease(id) => [format!("lease {id}"), String::new()],
        }
    }
}

/// Returns the subjects of a request and the lease that its response granted.
pub fn of_operation(op: &Operation) -> Vec<Subject> {
    if let Outcome::Ok(response) = &op.outcome
        && let Reply::LeaseGrant(lease) = &response.reply
    {
        return vec![Subject::Lease(lease.id)];
    }
    of_request(&op.request)
}

/// Returns the subjects of a request, including both branches of a transaction.
pub fn of_request(request: &Request) -> Vec<Subject> {
    let keys = |key: &Text, end: &Text| Subject::Keys(key.clone(), end.clone());
    let mut subjects = match request {
        Request::Range(range) => vec![keys(&range.key, &range.range_end)],
        Request::DeleteRange(range) => vec![keys(&range.key, &range.range_end)],
        Request::Put(put) => vec![Subject::key(&put.key), Subject::Lease(put.lease)],
        Request::Txn(txn) => (txn.compare.iter())
            .map(|compare| keys(&compare.key, &compare.range_end))
            .chain(txn.success.iter().chain(&txn.failure).flat_map(of_request))
            .collect(),
        Request::LeaseGrant(lease) => vec![Subject::Lease(lease.id)],
        Request::LeaseRevoke(lease) | Request::LeaseKeepAlive(lease) => {
            vec![Subject::Lease(lease.id)]
        }
        Request::LeaseTimeToLive(lease) => vec![Subject::Lease(lease.id)],
        Request::Compact(_) | Request::LeaseLeases => Vec::new(),
    };
    subjects.retain(|subject| *subject != Subject::Lease(0));
    subjects.dedup();
    subjects
}

/// Returns the range of a new watch, or the keys of its events.
pub fn of_watch(item: &WatchItem) -> Vec<Subject> {
    match item {
        WatchItem::Created(created) => {
            let watch = &created.request;
            vec![Subject::Keys(watch.key.clone(), watch.range_end.clone())]
        }
        WatchItem::Response(response) => (response.events.iter())
            .map(|event| Subject::key(&event.kv.key))
            .collect(),
        WatchItem::Canceled(_) | WatchItem::Closed => Vec::new(),
    }
}
