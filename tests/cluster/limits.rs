//! Sends generated requests at and around the limits of a request to three members, and restarts
//! them. `FATED_SEED` repeats a run.

use std::time::Duration;

use fated::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget},
    request_op::Request,
};
use fated_core::kernel::{ApiError, limits};
use prost::Message;

use crate::support::{
    client::Client,
    cluster::{Cluster, SLOW_ELECTIONS},
    random::Random,
    server::Server,
};

const MIB: usize = 1 << 20;
const SMALL_KEYS: usize = 2000;
/// Peak memory of the member that receives the requests. One response has up to 128 MiB.
const RECEIVER_BYTES_MAX: usize = 768 * MIB;
/// Peak memory of a member that only applies the requests. Too little for the largest response.
const APPLIER_GROWTH_BYTES_MAX: usize = 120 * MIB;

/// A transaction with one put, and the error that it must get.
type Case = (TxnRequest, Option<ApiError>);

/// Generates a case that puts this key. It is `excess` steps beyond a limit, or below it.
type Generator = fn(key: &str, excess: isize) -> Case;

const GENERATORS: [(&str, Generator); 6] = [
    ("depth", depth),
    ("operations", operations),
    ("parts", parts),
    ("request", request_bytes),
    ("response", response_bytes),
    ("keys", examined_keys),
];

fn op(request: Request) -> RequestOp {
    let request = Some(request);
    RequestOp { request }
}

fn put(key: &str, value_bytes: usize) -> RequestOp {
    op(Request::RequestPut(PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    }))
}

fn get(key: &'static str) -> RequestOp {
    op(Request::RequestRange(RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }))
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

/// Divides operations among nested transactions, so that no list has more than 42.
fn nest(operations: &[RequestOp]) -> Vec<RequestOp> {
    let nested = |some: &[RequestOp]| op(Request::RequestTxn(txn(some.to_vec())));
    match operations.len() {
        0..=42 => operations.to_vec(),
        _ => nest(&operations.chunks(42).map(nested).collect::<Vec<_>>()),
    }
}

fn case(txn: TxnRequest, excess: isize, error: ApiError) -> Case {
    (txn, (excess > 0).then_some(error))
}

fn depth(key: &str, excess: isize) -> Case {
    let wrap = |inner, _| txn(vec![op(Request::RequestTxn(inner))]);
    let levels = 0..limits::TXN_DEPTH_MAX.saturating_add_signed(excess);
    let request = levels.fold(txn(vec![put(key, 1)]), wrap);
    case(request, excess, ApiError::TooManyOps)
}

fn operations(key: &str, excess: isize) -> Case {
    let mut operations = vec![put(key, 1)];
    operations.resize(limits::TXN_OPS_MAX.saturating_add_signed(excess), get("k"));
    case(txn(operations), excess, ApiError::TooManyOps)
}

fn parts(key: &str, excess: isize) -> Case {
    // 63,924 operations need 1,522 and 37 transactions around them.
    let mut request = txn(vec![put(key, 1)]);
    request.failure = nest(&vec![get("k"); 63_924]);
    let left = limits::TXN_PARTS_MAX - 1 - 63_924 - 1522 - 37;
    let left = left.saturating_add_signed(excess);
    request.success.extend(vec![get("k"); left / 2]);
    let missing = Compare {
        key: "missing".into(),
        ..Compare::default()
    };
    request.compare = vec![missing; left - left / 2];
    case(request, excess, ApiError::TooManyOps)
}

fn request_bytes(key: &str, excess: isize) -> Case {
    // The header of the log entry counts too, and has fewer than 100 bytes.
    let bytes = limits::REQUEST_BYTES_MAX.saturating_add_signed((excess - 1) * 100);
    let request = txn(vec![put(key, bytes)]);
    case(request, excess, ApiError::RequestTooLarge)
}

fn response_bytes(key: &str, excess: isize) -> Case {
    let gets = (limits::TXN_READ_BYTES_MAX / MIB - 1).saturating_add_signed(excess);
    let mut operations = nest(&vec![get("large"); gets]);
    operations.push(put(key, 1));
    case(txn(operations), excess, ApiError::ResponseTooLarge)
}

fn examined_keys(key: &str, excess: isize) -> Case {
    let compare = |number: usize| {
        op(Request::RequestTxn(TxnRequest {
            compare: vec![Compare {
                key: "k".into(),
                range_end: format!("l{number}").into(),
                target: CompareTarget::Value.into(),
                result: CompareResult::Greater.into(),
                target_union: None,
            }],
            ..TxnRequest::default()
        }))
    };
    // A compared value counts as 16 keys. Finding the ends of the range adds up to one percent.
    let compares = limits::TXN_KEYS_MAX / (16 * SMALL_KEYS);
    let compares = compares.saturating_add_signed(1 + (excess - 1) * 20);
    let mut operations = nest(&(0..compares).map(compare).collect::<Vec<_>>());
    operations.push(put(key, 1));
    case(txn(operations), excess, ApiError::TooManyKeys)
}

/// Returns the peak resident memory of a member. Only Linux reports it.
fn peak_bytes(member: &Server) -> usize {
    if !cfg!(target_os = "linux") {
        return 0;
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let kib = line.unwrap().split_whitespace().nth(1).unwrap();
    kib.parse::<usize>().unwrap() * 1024
}

fn fill(client: &Client) {
    let puts = (0..SMALL_KEYS).map(|number| put(&format!("k{number:04}"), 10));
    client.txn(txn(nest(&puts.collect::<Vec<_>>()))).unwrap();
    client.put("large", vec![b'v'; MIB]).unwrap();
}

/// Goal: each request is either applied by all members or rejected without effect, and no member
/// needs much memory for it, also not when it applies its log again.
#[test]
fn requests_at_the_limits_leave_all_members_running() {
    let seed = Random::seed();
    println!("FATED_SEED={seed}");
    let mut random = Random::new(seed);
    // The backend commits rarely, so a restart applies the requests again. A slow step must not
    // cause an election or a timeout.
    let mut cluster = (Cluster::builder(3).flag("--backend-batch-interval=1h"))
        .flag(SLOW_ELECTIONS)
        .flag("--heartbeat-interval=100")
        .start();
    let receiver = random.index(3);
    let client = cluster.members[receiver].client();
    let client = client.with_timeout(Duration::from_secs(120));
    fill(&client);
    cluster.settle();
    let idle_bytes = cluster.members.iter().map(peak_bytes).max().unwrap();

    let mut cases = Vec::new();
    for (name, generate) in GENERATORS {
        let around = 2 + random.index(8) as isize;
        let around = if random.below(2) == 0 {
            around
        } else {
            -around
        };
        for excess in [0, 1, around] {
            let key = format!("{name} {excess}");
            let case = generate(&key, excess);
            cases.insert(random.index(cases.len() + 1), (key, case));
        }
    }
    let empty_operations = txn(vec![RequestOp::default(); 1_000_000]);
    cases.push((
        "empty".into(),
        (empty_operations, Some(ApiError::TooManyOps)),
    ));
    let mut keys = Vec::new();
    for (key, (request, expected)) in cases {
        let bytes = request.encoded_len();
        let error = client.txn(request).err();
        let error = error.as_ref().map(tonic::Status::message);
        assert_eq!(error, expected.map(ApiError::text), "{key}, {bytes} bytes");
        keys.push((key, expected.is_none()));
    }

    for is_restarted in [false, true] {
        cluster.assert_same_hash();
        for (number, member) in cluster.members.iter().enumerate() {
            let bytes_max = match number == receiver && !is_restarted {
                true => RECEIVER_BYTES_MAX,
                false => idle_bytes + APPLIER_GROWTH_BYTES_MAX,
            };
            let bytes = peak_bytes(member);
            assert!(bytes <= bytes_max, "m{number} used {} MiB", bytes / MIB);
            let client = member.client();
            for (key, is_written) in &keys {
                let value = client.get(key.clone()).unwrap();
                assert_eq!(value.is_some(), *is_written, "{key} at m{number}");
            }
        }
        if !is_restarted {
            cluster.kill_all();
            cluster.start_all();
        }
    }
}

/// Goal: more large transactions than a member admits at once are delayed, not rejected.
#[test]
fn concurrent_large_transactions_are_all_served() {
    // The request timeout grows with the election timeout.
    let server = Server::single(&[SLOW_ELECTIONS]);
    let client = server.client();
    client.put("large", vec![b'v'; MIB]).unwrap();
    let calls = (0..16).map(|number| {
        let mut operations = vec![get("large"); 12];
        operations.extend((number % 2 == 0).then(|| put("written", 1)));
        let mut kv = client.kv();
        async move { kv.txn(txn(operations)).await }
    });
    for response in client.block_on(futures_util::future::join_all(calls)) {
        assert!(response.unwrap().into_inner().encoded_len() > 12 * MIB);
    }
}
