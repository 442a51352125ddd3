//! Reverts the nodes of the v2 API with v2 writes. Plain writes of their keys would bypass the
//! index, the events and the expiration records, and could leave nodes without their directory.
//!
//! Invariants: the index never falls. A node is written only if it is still as the preview showed
//! it and its directory exists. A directory is deleted only if it is empty.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use fated_client::Client;
use fated_core::kernel::{ApiError, Request, Response, limits};
use fated_proto::{
    etcdserverpb::{RangeRequest, TxnRequest},
    fated::v2::{Head, Node},
    mvccpb::KeyValue,
};
use fated_server::host::clock::Clock;
use fated_v2::{
    Code, Error, Exchange, ExchangeError, ExchangeStep, PATH_PARTS_MAX, Path, Write, WriteExchange,
    WriteKind, layout,
};
use prost::Message;

use super::{KeyChange, REPEAT_ADVICE, earlier::Pairs, preview_line, quoted_value};
use crate::{ctl::CommandContext, failure::Failure, go};

/// Maximum number of writes in one transaction.
const TXN_WRITES_MAX: usize = 64;
/// Number of requests after which a transaction that keeps losing to other writers fails.
const REQUESTS_MAX: usize = 1_000;

type Nodes = BTreeMap<Path, Node>;

/// The writes that revert the tree.
#[derive(Default)]
pub(super) struct TreePlan {
    /// New index, if the head was deleted, damaged or lowered. It lies beyond the earlier history,
    /// so that waits from there get an error.
    index: Option<u64>,
    changes: Vec<NodeChange>,
}

/// A write of one node.
struct NodeChange {
    current: Option<Node>,
    earlier: Option<Node>,
    path: Path,
}

/// Returns true if a key or a prefix selects only nodes. All keys of v2 must then be read, because
/// the head and the directories above the nodes lie outside of that range.
pub(super) fn selects_only_nodes(key: &[u8]) -> bool {
    key.starts_with(layout::NODES.as_bytes())
}

/// Keeps the selected keys, the head, and the missing directories of selected nodes.
pub(super) fn narrow(
    earlier: &mut Pairs,
    current: &mut Pairs,
    is_selected: impl Fn(&[u8]) -> bool,
) {
    let mut needed = BTreeSet::from([Bytes::from_static(layout::HEAD.as_bytes())]);
    for path in earlier
        .keys()
        .filter(|key| is_selected(key))
        .filter_map(|key| node_path(key))
    {
        let above = path.prefixes().map(|directory| layout::node(&directory));
        needed.extend(above.filter(|key| !current.contains_key(key)));
    }
    for pairs in [earlier, current] {
        pairs.retain(|key, _| is_selected(key) || needed.contains(key));
    }
}

impl TreePlan {
    /// Moves the keys of v2 out of both states, except for damaged nodes. With
    /// `removes_ended_ttls`, an expired node returns without its TTL.
    pub fn take(earlier: &mut Pairs, current: &mut Pairs, removes_ended_ttls: bool) -> Self {
        let index = |pairs: &Pairs| head_index(pairs.get(layout::HEAD.as_bytes())?);
        let lost = index(earlier).filter(|before| Some(*before) > index(current));
        let is_derived =
            |key: &[u8]| key.starts_with(layout::PREFIX.as_bytes()) && !selects_only_nodes(key);
        earlier.retain(|key, _| !is_derived(key));
        current.retain(|key, _| !is_derived(key));
        Self {
            index: lost.map(|before| before.saturating_add(limits::V2_EVENTS_MAX + 1)),
            changes: differences(take_nodes(earlier, current), removes_ended_ttls),
        }
    }

    /// Returns one line for each key that changes.
    pub fn preview(&self) -> impl Iterator<Item = String> {
        let head = go::quoted(layout::HEAD.as_bytes());
        let head = self
            .index
            .map(|index| format!("change {head} to the index {index}"));
        head.into_iter()
            .chain(self.changes.iter().map(NodeChange::preview))
    }

    /// Writes the changes, and returns the number of those that were skipped.
    pub async fn write(&self, context: &CommandContext, client: &Client) -> Result<usize, Failure> {
        // The names of new nodes would otherwise collide with those that return.
        if let Some(index) = self.index {
            raise_index(context, client, index).await?;
        }
        write_nodes(context, client, &self.changes).await
    }
}

fn head_index(head: &KeyValue) -> Option<u64> {
    Some(Head::decode(&head.value[..]).ok()?.index)
}

/// Returns the writes that turn the present nodes into the earlier ones, in their order.
fn differences((before, mut present): (Nodes, Nodes), removes_ended_ttls: bool) -> Vec<NodeChange> {
    let (now, mut writes, mut deletions) = (now(), Vec::new(), Vec::new());
    let mut skipped = BTreeSet::new();
    let is_skipped =
        |skipped: &BTreeSet<Path>, path: &Path| path.prefixes().any(|it| skipped.contains(&it));
    // A directory sorts before its content.
    for (path, mut node) in before {
        let mut current = present.remove(&path);
        if is_skipped(&skipped, &path) || current.as_ref().is_some_and(|it| is_equal(it, &node)) {
            continue;
        }
        if node.expiration.take_if(|at| *at <= now).is_some() && !removes_ended_ttls {
            let key = go::quoted(&layout::node(&path));
            eprintln!("Warning: skipped {key}: its TTL has ended (--detach-leases)");
            skipped.insert(path);
            continue;
        }
        deletions.extend(
            current
                .take_if(|it| it.dir != node.dir)
                .map(|it| (path.clone(), it)),
        );
        if !current.as_ref().is_some_and(|it| is_equal(it, &node)) {
            let earlier = Some(node);
            writes.push(NodeChange {
                current,
                earlier,
                path,
            });
        }
    }
    deletions.extend(
        present
            .into_iter()
            .filter(|(path, _)| !is_skipped(&skipped, path)),
    );
    deletions.sort_by_key(|(path, _)| Reverse(path.parts()));
    let deletions = deletions.into_iter().map(|(path, node)| NodeChange {
        current: Some(node),
        earlier: None,
        path,
    });
    deletions.chain(writes).collect()
}

/// Returns the path of a key that v2 can have written.
fn node_path(key: &[u8]) -> Option<Path> {
    let path = Path::clean(layout::path_of(key)?.bytes());
    (layout::node(&path) == key && path.parts() <= PATH_PARTS_MAX).then_some(path)
}

/// Moves out the nodes whose records are valid in both states.
fn take_nodes(earlier: &mut Pairs, current: &mut Pairs) -> (Nodes, Nodes) {
    let paths = earlier
        .keys()
        .chain(current.keys())
        .filter_map(|key| node_path(key));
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
    fn preview(&self) -> String {
        let text = |node: &Node| {
            let content = match node.dir {
                true => "a directory".to_owned(),
                false => quoted_value(node.value.as_deref().unwrap_or_default()),
            };
            match node
                .expiration
                .map(|at| at.saturating_sub(now()) / 1_000_000_000)
            {
                Some(ttl) => format!("{content} with a TTL of {ttl} s"),
                None => content,
            }
        };
        let [current, earlier] = [&self.current, &self.earlier].map(|it| it.as_ref().map(text));
        preview_line(&layout::node(&self.path), current, earlier)
    }

    /// Returns the write. If both nodes exist, both are files or both are directories.
    fn to_write(&self) -> Write {
        let kind = match (&self.current, &self.earlier) {
            (None, Some(node)) => WriteKind::Create { dir: node.dir },
            (Some(_), Some(_)) => WriteKind::Update,
            (current, None) => WriteKind::Delete {
                dir: current.as_ref().is_some_and(|node| node.dir),
                recursive: false,
            },
        };
        let node = self.earlier.clone().unwrap_or_default();
        Write {
            path: self.path.clone(),
            kind,
            value: node.value.unwrap_or_default(),
            expiration: node.expiration,
            refresh: false,
        }
    }
}

/// Sets the index of the head, unless other writers have reached it.
async fn raise_index(context: &CommandContext, client: &Client, index: u64) -> Result<(), Failure> {
    let key = Bytes::from_static(layout::HEAD.as_bytes());
    for _ in 0..REQUESTS_MAX {
        let request = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let current = context.call(client, request).await?.kvs.pop();
        if current.as_ref().and_then(head_index) >= Some(index) {
            return Ok(());
        }
        let value = Head { index }.encode_to_vec().into();
        let earlier = Some(KeyValue {
            value,
            ..KeyValue::default()
        });
        let change = KeyChange {
            key: key.clone(),
            current,
            earlier,
        };
        let request = TxnRequest {
            compare: vec![change.is_unchanged()],
            success: vec![change.operation()],
            failure: Vec::new(),
        };
        context.call(client, request).await?;
    }
    Err(starved())
}

fn starved() -> Failure {
    Failure::error("other clients of v2 write too often, and some keys are not reverted")
        .with_advice("pause these clients or move closer to the leader, and run the command again")
}

async fn write_nodes(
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
                    go::quoted(&layout::node(&change.path))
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
    let exchange = WriteExchange::new(batch.iter().map(NodeChange::to_write).collect(), now());
    let expected = batch.iter().map(|change| change.current.clone());
    let (mut exchange, mut reply) = (exchange.with_expected(expected.collect()), None);
    for _ in 0..REQUESTS_MAX {
        let request = match exchange.turn(reply) {
            ExchangeStep::Ask(Request::Txn(request)) => request,
            ExchangeStep::Ask(_) => unreachable!("a write sends only transactions"),
            ExchangeStep::End(results) => {
                let reason = |error: Error| {
                    match error.code {
                        Code::DirNotEmpty => "the directory is not empty",
                        Code::KeyNotFound | Code::NotDir => "its directory is missing",
                        _ => "it has changed since the preview, or its TTL has ended",
                    }
                    .to_owned()
                };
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
    Err(starved())
}
