//! Compares the responses of a server with those of a simple model for random requests.
//!
//! Goal: complete responses are equal: keys, values, all counters, order, `more`, `count`,
//! revisions, and errors with code and text. Method: uses few keys, so that requests affect each
//! other. The model keeps a complete map of keys for each revision and sorts, filters and truncates
//! vectors.

mod generate;
mod store;
mod streamed;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
        PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
        ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request as Op,
        response_op::Response as Said,
    },
    mvccpb::KeyValue,
};
use proptest::{
    collection::vec,
    option::weighted,
    prelude::*,
    test_runner::{Config, TestRunner},
};
use tonic::Code;

use self::{
    generate::{any_call, any_put},
    store::Model,
};
use super::server::{Client, Server, code_and_text};

type GrpcError = (Code, String);
type Keys = BTreeMap<Bytes, KeyValue>;
/// Keys that a branch writes, and ranges that it deletes.
type Changes = (BTreeSet<Bytes>, Vec<(Bytes, Bytes)>);

#[derive(Clone, Debug)]
enum Call {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
}

#[derive(Clone, PartialEq, Debug)]
enum Reply {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
}

/// Translates revisions of a test case to those of the server, which has earlier revisions.
struct RevisionOffset {
    base: i64,
    rounds: u32,
    /// Whether errors must match exactly. Before 3.6 a transaction checks all puts first, so with
    /// several errors it returns another one.
    strict: bool,
}

impl RevisionOffset {
    fn shift(&self, revision: &mut i64) {
        // Zero and negative numbers have a special meaning and stay unchanged.
        if *revision > 0 {
            *revision += self.base;
        }
    }

    fn range(&self, range: &mut RangeRequest) {
        self.shift(&mut range.revision);
        self.shift(&mut range.min_mod_revision);
        self.shift(&mut range.max_mod_revision);
        self.shift(&mut range.min_create_revision);
        self.shift(&mut range.max_create_revision);
    }

    fn txn(&self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            if let Some(TargetUnion::CreateRevision(number) | TargetUnion::ModRevision(number)) =
                &mut compare.target_union
            {
                self.shift(number);
            }
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Op::RequestRange(range)) => self.range(range),
                Some(Op::RequestTxn(txn)) => self.txn(txn),
                _ => {}
            }
        }
    }

    fn call(&self, call: &mut Call) {
        match call {
            Call::Range(range) => self.range(range),
            Call::Txn(txn) => self.txn(txn),
            Call::Compact(compact) => self.shift(&mut compact.revision),
            Call::Put(_) | Call::Delete(_) => {}
        }
    }
}

async fn execute(client: &mut Client, call: &Call) -> Result<Reply, GrpcError> {
    let kv = &mut client.kv;
    let reply = match call.clone() {
        Call::Range(request) => kv
            .range(request)
            .await
            .map(|response| Reply::Range(response.into_inner())),
        Call::Put(request) => kv
            .put(request)
            .await
            .map(|response| Reply::Put(response.into_inner())),
        Call::Delete(request) => kv
            .delete_range(request)
            .await
            .map(|response| Reply::Delete(response.into_inner())),
        Call::Txn(request) => kv
            .txn(request)
            .await
            .map(|response| Reply::Txn(response.into_inner())),
        Call::Compact(request) => kv
            .compact(request)
            .await
            .map(|response| Reply::Compact(response.into_inner())),
    };
    reply
        .map(strip_header_ids)
        .map_err(|status| code_and_text(&status))
}

/// Clears the cluster id, member id and term of the outermost header, which the model does not
/// have.
fn strip_header_ids(mut reply: Reply) -> Reply {
    let header = match &mut reply {
        Reply::Range(reply) => &mut reply.header,
        Reply::Put(reply) => &mut reply.header,
        Reply::Delete(reply) => &mut reply.header,
        Reply::Txn(reply) => &mut reply.header,
        Reply::Compact(reply) => &mut reply.header,
    };
    let full = header.as_mut().expect("every response has a header");
    assert!(
        full.cluster_id != 0 && full.member_id != 0 && full.raft_term != 0,
        "{full:?}"
    );
    full.cluster_id = 0;
    full.member_id = 0;
    full.raft_term = 0;
    reply
}

/// Deletes all keys and compacts the history, so that each case starts with the same state.
async fn begin(client: &mut Client, strict: bool) -> (Model, RevisionOffset) {
    let all = DeleteRangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        prev_kv: false,
    };
    client.put("x", "something to delete").await.expect("a put");
    let deleted = client
        .kv
        .delete_range(all)
        .await
        .expect("a delete")
        .into_inner();
    let base = deleted.header.expect("a header").revision;
    let request = CompactionRequest {
        revision: base,
        physical: false,
    };
    client.kv.compact(request).await.expect("a compaction");
    let history = vec![Keys::new(); usize::try_from(base).expect("small") + 1];
    let model = Model {
        history,
        compacted: base,
    };
    let shift = RevisionOffset {
        base,
        rounds: 0,
        strict,
    };
    (model, shift)
}

async fn run_case(
    client: &mut Client,
    strict: bool,
    calls: Vec<Call>,
) -> Result<(), TestCaseError> {
    let (mut model, mut shift) = begin(client, strict).await;
    for mut call in calls {
        shift.call(&mut call);
        shift.rounds += 1;
        let expected = model.call(&call);
        let got = execute(client, &call).await;
        if !shift.strict && expected.is_err() && got.is_err() {
            continue;
        }
        prop_assert_eq!(got, expected, "call {} was {:?}", shift.rounds, call);
    }
    Ok(())
}

#[test]
fn every_response_is_the_models() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.expect("a runtime");
    let (mut server, client, strict) = runtime.block_on(async {
        let server = Server::start().await;
        let client = server.connect().await;
        let strict = server.version().await >= (3, 6);
        (server, client, strict)
    });
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok());
    let config = Config {
        cases: cases.unwrap_or(64),
        failure_persistence: None,
        max_shrink_iters: 2000,
        ..Config::default()
    };
    let mut runner = TestRunner::new(config);
    let first = vec(any_put().prop_map(Call::Put), 0..10);
    let calls = (first, vec(any_call(), 1..40)).prop_map(|(first, then)| [first, then].concat());
    let result = runner.run(&calls, |calls| {
        runtime.block_on(run_case(&mut client.clone(), strict, calls))
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
    runtime.block_on(server.assert_healthy("random requests"));
}
