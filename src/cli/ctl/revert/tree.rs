//! Reverts the nodes of the v2 API with v2 writes. Plain writes of their keys would bypass the
//! index, the events and the expiration records, and could leave nodes without their directory.
//!
//! Invariants: the index never falls. A file is written only if it is still as the preview showed
//! it, and a directory is deleted only if it is empty.

use std::collections::BTreeMap;

use fated_client::Client;
use fated_core::kernel::{ApiError, Request, Response, limits};
use fated_proto::{
    fated::v2::{Head, Node},
    mvccpb::KeyValue,
};
use fated_server::host::clock::Clock;
use fated_v2::{
    Condition, Exchange, ExchangeError, ExchangeStep, PATH_PARTS_MAX, Path, Write, WriteExchange,
    WriteKind, layout,
};
use prost::Message;

use super::{KeyChange, REPEAT_ADVICE, earlier::Pairs};
use crate::{ctl::CommandContext, failure::Failure, go};

/// Maximum number of writes in one transaction.
const TXN_WRITES_MAX: usize = 64;
/// Number of requests after which a transaction that keeps losing to other writers fails.
const REQUESTS_MAX: usize = 1_000;

type Nodes = BTreeMap<Path, Node>;

/// A write of one node.
pub(super) struct NodeChange {
    /// The key and the values of the node, for the preview.
    pub shown: KeyChange,
    write: Write,
}

/// Removes the records that v2 derives from its nodes. Keeps a head that was deleted, damaged or
/// lowered, with an index beyond the earlier history, so that waits from there get an error.
pub(super) fn remove_derived_records(earlier: &mut Pairs, current: &mut Pairs) {
    let head = layout::HEAD.as_bytes();
    let index = |pairs: &Pairs| Some(Head::decode(&pairs.get(head)?.value[..]).ok()?.index);
    let lost = index(earlier).filter(|before| Some(*before) > index(current));
    if let Some((before, pair)) = lost.zip(earlier.get_mut(head)) {
        let index = before.saturating_add(limits::V2_EVENTS_MAX + 1);
        pair.value = Head { index }.encode_to_vec().into();
    }
    for pairs in [earlier, current] {
        pairs.retain(|key, _| {
            !key.starts_with(layout::PREFIX.as_bytes())
                || layout::path_of(key).is_some()
                || (key == head && lost.is_some())
        });
    }
}

/// Moves the nodes out of both states, and returns the writes that revert them, in their order.
/// Damaged records remain. With `removes_ended_ttls`, an expired node returns without its TTL.
pub(super) fn take_changes(
    earlier: &mut Pairs,
    current: &mut Pairs,
    removes_ended_ttls: bool,
) -> Vec<NodeChange> {
    let (before, mut present) = take_nodes(earlier, current);
    let (now, mut writes, mut deletions) = (now(), Vec::new(), Vec::new());
    let mut absent = None::<Path>;
    // A directory sorts before its content, but other paths can lie between them.
    let mut before = Vec::from_iter(before);
    before.sort_by_cached_key(|(path, _)| Vec::from_iter(path.prefixes()));
    for (path, mut node) in before {
        if absent.as_ref().is_some_and(|above| path.is_below(above)) {
            continue;
        }
        let mut replaced = present.remove(&path);
        if replaced.as_ref().is_some_and(|it| is_equal(it, &node)) {
            continue;
        }
        if node.expiration.take_if(|at| *at <= now).is_some() && !removes_ended_ttls {
            let key = go::quoted(&layout::node(&path));
            eprintln!("Warning: skipped {key}: its TTL has ended (--detach-leases)");
            if !replaced.is_some_and(|it| it.dir) {
                absent = Some(path);
            }
            continue;
        }
        deletions.extend(
            replaced
                .take_if(|it| it.dir != node.dir)
                .map(|it| (path.clone(), it)),
        );
        if !replaced.as_ref().is_some_and(|it| is_equal(it, &node)) {
            writes.push(NodeChange::new(path, replaced, Some(node)));
        }
    }
    deletions.extend(present);
    deletions.sort_by_key(|(path, _)| std::cmp::Reverse(path.parts()));
    let deletions = deletions.into_iter();
    let deletions = deletions.map(|(path, node)| NodeChange::new(path, Some(node), None));
    deletions.chain(writes).collect()
}

/// Moves out the nodes whose records are valid in both states.
fn take_nodes(earlier: &mut Pairs, current: &mut Pairs) -> (Nodes, Nodes) {
    let paths = earlier.keys().chain(current.keys()).filter_map(|key| {
        let path = Path::clean(layout::path_of(key)?.bytes());
        (layout::node(&path) == key && path.parts() <= PATH_PARTS_MAX).then_some(path)
    });
    let (mut before, mut present) = (Nodes::new(), Nodes::new());
    for path in Vec::from_iter(paths) {
        let key = layout::node(&path);
        let node = |pairs: &Pairs| pairs.get(&key).map(|it| Node::decode(it.value.clone()));
        if let (Ok(old), Ok(new)) = (node(earlier).transpose(), node(current).transpose()) {
            before.extend(old.map(|node| (path.clone(), node)));
            present.extend(new.map(|node| (path, node)));
            earlier.remove(&key);
            current.remove(&key);
        }
    }
    (before, present)
}

/// Returns true if two nodes differ at most by refreshes of their TTL.
fn is_equal(left: &Node, right: &Node) -> bool {
    (left.dir, &left.value, left.expiration.is_some())
        == (right.dir, &right.value, right.expiration.is_some())
}

/// Returns the current time in nanoseconds since 1970.
fn now() -> i64 {
    (Clock::wall().as_millis().cast_signed()).saturating_mul(1_000_000)
}

impl NodeChange {
    /// If both nodes exist, they must both be files or both directories.
    fn new(path: Path, current: Option<Node>, earlier: Option<Node>) -> Self {
        let unchanged = |node: &Node| Condition {
            index: node.modified_index,
            ..Condition::default()
        };
        let kind = match (&current, &earlier) {
            (None, earlier) => WriteKind::Create {
                dir: earlier.as_ref().is_some_and(|node| node.dir),
            },
            (Some(node), Some(_)) if node.dir => WriteKind::Update,
            (Some(node), Some(_)) => WriteKind::CompareAndSwap(unchanged(node)),
            (Some(node), None) if node.dir => WriteKind::Delete {
                dir: true,
                recursive: false,
            },
            (Some(node), None) => WriteKind::CompareAndDelete(unchanged(node)),
        };
        let expiration = earlier.as_ref().and_then(|node| node.expiration);
        let pair = |node: Node| KeyValue {
            value: node.value.unwrap_or_default(),
            ..KeyValue::default()
        };
        let shown = KeyChange {
            key: layout::node(&path),
            current: current.map(pair),
            earlier: earlier.map(pair),
        };
        let write = Write {
            path,
            kind,
            value: shown.earlier.clone().unwrap_or_default().value,
            expiration,
            refresh: false,
        };
        Self { shown, write }
    }
}

/// Writes the changes, and returns the number of those that were skipped.
pub(super) async fn write(
    context: &CommandContext,
    client: &Client,
    mut changes: &[NodeChange],
) -> Result<usize, Failure> {
    let (mut skipped, mut writes_max) = (0, TXN_WRITES_MAX);
    while !changes.is_empty() {
        let batch = &changes[..changes.len().min(writes_max)];
        let reasons = match run_exchange(context, client, batch).await? {
            Ok(reasons) => reasons,
            Err(_) if batch.len() > 1 => {
                writes_max = 1;
                continue;
            }
            Err(ExchangeError::Damaged(key)) => {
                vec![Some(format!("{} is damaged", go::quoted(&key)))]
            }
            Err(_) => vec![Some(ApiError::RequestTooLarge.text().to_owned())],
        };
        for (change, reason) in changes.iter().zip(&reasons) {
            if let Some(reason) = reason {
                eprintln!(
                    "Warning: skipped {}: {reason}",
                    go::quoted(&change.shown.key)
                );
                skipped += 1;
            }
        }
        (changes, writes_max) = (&changes[reasons.len()..], TXN_WRITES_MAX);
    }
    Ok(skipped)
}

/// Writes the first changes in one transaction. Returns for each the reason of its rejection.
async fn run_exchange(
    context: &CommandContext,
    client: &Client,
    batch: &[NodeChange],
) -> Result<Result<Vec<Option<String>>, ExchangeError>, Failure> {
    let writes = batch.iter().map(|change| change.write.clone());
    let (mut exchange, mut reply) = (WriteExchange::new(writes.collect(), now()), None);
    for _ in 0..REQUESTS_MAX {
        let request = match exchange.turn(reply) {
            ExchangeStep::Ask(Request::Txn(request)) => request,
            ExchangeStep::Ask(_) => unreachable!("a write sends only transactions"),
            ExchangeStep::End(results) => {
                let reason = |_| "it or its directory has changed since the preview".to_owned();
                let reasons = |results: Vec<Result<_, _>>| {
                    Vec::from_iter(results.into_iter().map(|it| it.err().map(reason)))
                };
                return Ok(results.map(reasons));
            }
        };
        reply = Some(match context.call(client, request).await {
            Ok(response) => Ok(Response::Txn(response)),
            Err(failure) if super::is_too_large(&failure) => Err(ApiError::RequestTooLarge),
            Err(failure) => return Err(failure.with_advice(REPEAT_ADVICE)),
        });
    }
    let failure = Failure::error("other clients of v2 write too often");
    Err(failure.with_advice(REPEAT_ADVICE))
}
