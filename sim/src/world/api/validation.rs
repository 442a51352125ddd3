//! Sends invalid requests, and compares their errors with a simple statement of etcd's rules.

use fated_core::kernel::{ApiError, Entropy, Request};
use fated_proto::etcdserverpb::{self as rpc, compare::TargetUnion};

use super::connection::{CallError, CallResult, Connection, framed};
use crate::world::work::requests::{self, compare, txn_of};

/// Id of the watches of [`send_watches`]. No watcher chooses it.
pub const INVALID_WATCH_ID: i64 = 1 << 60;

/// Write of a transaction: its branch, where 0 is outside of the nested one, its key, and the
/// exclusive end if it is a deletion.
type TxnWrite = (u64, u64, Option<u64>);

/// Sends a transaction whose writes never run. It is invalid if one of them hides another.
pub(super) async fn send_txn(connection: &Connection, entropy: &mut Entropy) -> CallResult {
    let name = |key: u64| format!("api/never/{key}");
    let writes = Vec::from_iter((0..entropy.between(2, 6)).map(|_| {
        let key = entropy.below(8);
        (
            entropy.below(3),
            key,
            (!entropy.one_in(3)).then(|| key + 1 + entropy.below(2)),
        )
    }));
    let hides = |one: &TxnWrite, put: &TxnWrite| {
        put.2.is_none()
            && one.0 + put.0 != 3
            && (one.1..one.2.unwrap_or(one.1 + 1)).contains(&put.1)
    };
    let mut pairs = (0..writes.len()).flat_map(|one| (0..writes.len()).map(move |two| (one, two)));
    let is_invalid = pairs.any(|(one, two)| one != two && hides(&writes[one], &writes[two]));
    let branch =
        |number| {
            Vec::from_iter(writes.iter().filter(|it| it.0 == number).map(
                |(_, key, end)| match end {
                    Some(end) if *end > key + 1 => requests::delete(name(*key), name(*end).into()),
                    Some(_) => requests::delete(name(*key), Vec::new()),
                    None => Request::Put(requests::put_value(name(*key), "")),
                },
            ))
        };
    let success = [branch(0), vec![txn_of(Vec::new(), branch(1), branch(2))]].concat();
    let never = compare(name(0), TargetUnion::Version(1));
    let Request::Txn(txn) = txn_of(vec![never], success, Vec::new()) else {
        unreachable!("`txn_of` returns a transaction");
    };
    let expected = is_invalid.then_some(ApiError::DuplicateKey);
    expect(connection, "Txn", &txn, expected).await
}

/// Sends one request that breaks each rule for single operations.
pub(super) async fn send_operations(connection: &Connection) -> CallResult {
    let put = |change: fn(&mut rpc::PutRequest)| {
        let mut put = rpc::PutRequest::default();
        (put.key, put.value, put.lease) = ("api/none".into(), "x".into(), 7);
        change(&mut put);
        put
    };
    for (put, error) in [
        (put(|it| it.key.clear()), ApiError::EmptyKey),
        (put(|it| it.ignore_value = true), ApiError::ValueProvided),
        (put(|it| it.ignore_lease = true), ApiError::LeaseProvided),
    ] {
        expect(connection, "Put", &put, Some(error)).await?;
    }
    let range = |change: fn(&mut rpc::RangeRequest)| {
        let mut range = requests::range("api/none", Vec::new());
        change(&mut range);
        range
    };
    let (no_key, bad_sort) = (Some(ApiError::EmptyKey), Some(ApiError::InvalidSortOption));
    for (method, range, error) in [
        ("DeleteRange", range(|it| it.key.clear()), no_key),
        ("RangeStream", range(|it| it.key.clear()), no_key),
        ("RangeStream", range(|it| it.sort_order = 1), None),
        ("Range", range(|it| it.sort_order = 9), bad_sort),
        ("Range", range(|it| it.sort_target = 9), bad_sort),
    ] {
        expect(connection, method, &range, error).await?;
    }
    for range in [
        range(|it| it.sort_order = 2),
        range(|it| (it.sort_order, it.sort_target) = (1, 1)),
        range(|it| it.max_mod_revision = 1),
    ] {
        let call = connection.send("etcdserverpb.KV/RangeStream", &[], framed(&range))?;
        if call.only::<()>().await.is_ok() {
            return Err(connection.malformed("a stream is sorted or filtered".to_owned()));
        }
    }
    Ok(())
}

/// Requests watches that cannot exist, and one whose id a later request repeats.
pub(super) async fn send_watches(connection: &Connection) -> CallResult {
    let mut call = connection.begin("etcdserverpb.Watch/Watch", &[])?;
    for (range_end, start_revision, reason) in [
        ("api/none", 0, "mvcc: watcher range is empty"),
        ("", -1, ApiError::Compacted.text()),
        ("", 0, ""),
        (
            "",
            0,
            "mvcc: duplicate watch ID provided on the WatchStream",
        ),
    ] {
        let create = rpc::WatchCreateRequest {
            key: "api/none".into(),
            range_end: range_end.into(),
            start_revision,
            watch_id: INVALID_WATCH_ID,
            ..Default::default()
        };
        let request_union = Some(rpc::watch_request::RequestUnion::CreateRequest(create));
        call.send(framed(&rpc::WatchRequest { request_union }), false);
        let it: rpc::WatchResponse = call.next().await?.ok_or(CallError::Broken)?;
        let id = if reason.is_empty() {
            INVALID_WATCH_ID
        } else {
            -1
        };
        let found = (it.created, it.canceled, it.watch_id, &*it.cancel_reason);
        if found != (true, id < 0, id, reason)
            && it.cancel_reason != ApiError::TooManyRequests.text()
        {
            return Err(connection.malformed(format!("{it:?} instead of `{reason}`")));
        }
    }
    Ok(())
}

async fn expect(
    connection: &Connection,
    method: &str,
    request: &(impl prost::Message + std::fmt::Debug),
    expected: Option<ApiError>,
) -> CallResult {
    let before = connection.status();
    let call = connection.send(&format!("etcdserverpb.KV/{method}"), &[], framed(request))?;
    let error = match call.only::<()>().await {
        Err(error @ (CallError::Refused | CallError::Broken)) => return Err(error),
        Err(error) if error.is(ApiError::RequestTooLarge) || error.is(ApiError::Stopped) => {
            return Ok(());
        }
        result => result.err(),
    };
    let is_right = match (&error, expected) {
        (Some(error), Some(expected)) => error.is(expected),
        (error, expected) => error.is_none() && expected.is_none(),
    };
    if !is_right && !connection.status().has_faults_since(before) {
        return Err(connection.malformed(format!("{error:?}, not {expected:?}, for {request:?}")));
    }
    connection.count("api: validity of a request confirmed");
    Ok(())
}
