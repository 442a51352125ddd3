//! Checks the responses about the v2 tree against the order of changes in the log.

use std::collections::BTreeMap;

use fated_proto::fated::v2::{Event, Head, Node as Record, Shown, event::Action};
use fated_v2::{Error, NodeListing, Path, ReadResult, WaitResult, Write, WriteResult, layout};
use prost::Message;

use super::{
    HISTORY,
    model::{ModelNode, ModelTree, TreeEvent, is_in},
};

/// Guarantee that this module checks.
pub const GUARANTEE: &str = "the v2 tree is what its requests make of it";

/// Request about the v2 tree.
#[derive(Clone, Debug)]
pub(super) enum TreeRequest {
    Read {
        path: Path,
        recursive: bool,
        quorum: bool,
    },
    Write {
        writes: Vec<Write>,
        now: i64,
    },
    Expire {
        until: i64,
    },
    Wait {
        path: Path,
        recursive: bool,
        since: u64,
    },
}

impl TreeRequest {
    /// Returns true if the response must not be older than earlier responses to other clients.
    pub fn is_linearizable(&self) -> bool {
        match self {
            Self::Read { quorum, .. } => *quorum,
            Self::Write { .. } => true,
            Self::Expire { .. } | Self::Wait { .. } => false,
        }
    }
}

/// Response to a request that changed nothing.
#[derive(Debug)]
pub(super) enum TreeResponse {
    Found(ReadResult),
    Waited(WaitResult),
    Refused(Error),
}

/// Changed records of one transaction.
#[derive(Debug)]
pub struct TreeChange {
    /// Unique tag of the transaction.
    pub tag: Vec<u8>,
    /// Keys with their new values. `None` for deleted keys.
    pub records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// Requests and responses of all clients.
#[derive(Debug, Default)]
pub struct TreeHistory {
    /// Request of each transaction, and the number of earlier ones that were too large. After one,
    /// its stored events may lack their values. An expiry skips a node after three.
    sent: BTreeMap<Vec<u8>, (TreeRequest, usize)>,
    /// Events returned to the clients that made the changes, by index.
    written: BTreeMap<u64, Event>,
    /// Other responses, by the index of the tree that they describe.
    answers: BTreeMap<u64, Vec<(TreeRequest, TreeResponse)>>,
    /// Highest index that any client has received.
    highest_index: u64,
    /// Index of the last confirmed change of each path.
    changed: BTreeMap<Path, u64>,
}

impl TreeHistory {
    pub(super) fn highest_index(&self) -> u64 {
        self.highest_index
    }

    pub(super) fn changed(&self, path: &Path) -> u64 {
        self.changed.get(path).copied().unwrap_or(1)
    }

    pub(super) fn on_sent(&mut self, tag: Vec<u8>, operation: TreeRequest, too_large: usize) {
        self.sent.insert(tag, (operation, too_large));
    }

    pub(super) fn on_written(&mut self, path: Path, written: WriteResult) {
        self.changed.insert(path, written.index);
        self.written.insert(written.index, written.event);
    }

    pub(super) fn on_response(
        &mut self,
        index: u64,
        operation: TreeRequest,
        answer: Option<TreeResponse>,
    ) {
        self.highest_index = self.highest_index.max(index);
        if let Some(answer) = answer {
            self.answers
                .entry(index)
                .or_default()
                .push((operation, answer));
        }
    }

    /// Returns true if a write was sent.
    pub fn is_used(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Replays the changes, which are in log order, and checks all responses. Returns the final
    /// index, or an error message.
    pub fn check(&self, changes: &[TreeChange]) -> Result<u64, String> {
        let mut replay = TreeReplay::default();
        self.check_answers(&replay)?;
        for change in changes {
            let Some((operation, too_large)) = self.sent.get(&change.tag) else {
                return Err(format!("no client sent {}", change.tag.escape_ascii()));
            };
            let mut events = Vec::new();
            for (key, value) in &change.records {
                if let (true, Some(value)) = (key.starts_with(layout::EVENTS.as_bytes()), value) {
                    events.push(Event::decode(&value[..]).map_err(|error| error.to_string())?);
                }
                match value {
                    Some(value) => replay.records.insert(key.clone(), value.clone()),
                    None => replay.records.remove(key),
                };
            }
            events.sort_by_key(fated_v2::index_of);
            self.check_events(&mut replay, operation, *too_large, &events)?;
        }
        if let Some((index, _)) = self.answers.range(replay.tree.index + 1..).next() {
            return Err(format!(
                "a client received index {index}, but the tree is at {}",
                replay.tree.index
            ));
        }
        replay.check_records()?;
        Ok(replay.tree.index)
    }

    /// Checks the events of one transaction. With several writes, some may have been rejected and
    /// the last ones postponed.
    fn check_events(
        &self,
        replay: &mut TreeReplay,
        operation: &TreeRequest,
        too_large: usize,
        events: &[Event],
    ) -> Result<(), String> {
        let (mut writes, now) = match operation {
            TreeRequest::Write { writes, now } => (writes.iter(), *now),
            TreeRequest::Read { .. } | TreeRequest::Expire { .. } | TreeRequest::Wait { .. } => {
                ([].iter(), 0)
            }
        };
        let is_reduced = too_large > 0;
        for event in events {
            let expected = match operation {
                TreeRequest::Write { .. } => writes
                    .find_map(|write| replay.tree.write(write, now).ok())
                    .ok_or_else(|| format!("{operation:?} must fail, but caused {event:?}"))?,
                TreeRequest::Expire { until } => {
                    let key = reported_event(event).map(|it| it.key);
                    let ended = replay.tree.expire(*until, too_large / 3, key);
                    ended.ok_or_else(|| format!("nothing was due at {until}, and {event:?}"))?
                }
                TreeRequest::Read { .. } | TreeRequest::Wait { .. } => {
                    return Err(format!("{operation:?} has changed something"));
                }
            };
            let mut reduced = expected.clone();
            let nodes = reduced.before.iter_mut().chain([&mut reduced.now]);
            nodes.for_each(|node| node.value = None);
            let is_allowed = |one: &TreeEvent| *one == expected || (is_reduced && *one == reduced);
            let Some(stored) = reported_event(event).filter(is_allowed) else {
                return Err(format!(
                    "{operation:?} produced {event:?} instead of {expected:?}"
                ));
            };
            replay.events.push(stored);
            let received = self.written.get(&replay.tree.index);
            let is_complete = |one| reported_event(one).as_ref() == Some(&expected);
            if received.is_some_and(|one| one != event && !(is_reduced && is_complete(one))) {
                return Err(format!("a client received {received:?} for {event:?}"));
            }
            self.check_answers(replay)?;
        }
        Ok(())
    }

    fn check_answers(&self, replay: &TreeReplay) -> Result<(), String> {
        for (operation, answer) in self.answers.get(&replay.tree.index).into_iter().flatten() {
            replay
                .check_answer(operation, answer)
                .map_err(|reason| format!("{operation:?} was answered {answer:?}: {reason}"))?;
        }
        Ok(())
    }
}

/// Tree after a change, with all events and records up to it.
#[derive(Debug, Default)]
struct TreeReplay {
    tree: ModelTree,
    events: Vec<TreeEvent>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl TreeReplay {
    fn check_answer(&self, operation: &TreeRequest, answer: &TreeResponse) -> Result<(), String> {
        match (operation, answer) {
            (TreeRequest::Write { writes, now }, TreeResponse::Refused(error)) => {
                let expected = self.tree.clone().write(&writes[0], *now).map(drop);
                expect_equal(&expected, &Err(refusal_of(error)))
            }
            (TreeRequest::Read { path, .. }, TreeResponse::Refused(error)) => {
                let expected = self.tree.get(&text(path.bytes())).map(drop);
                expect_equal(&expected, &Err(refusal_of(error)))
            }
            (
                TreeRequest::Read {
                    path, recursive, ..
                },
                TreeResponse::Found(found),
            ) => {
                let mut listed = Vec::new();
                flatten(&found.listed, &mut listed);
                expect_equal(&self.listed(&text(path.bytes()), *recursive), &listed)
            }
            (
                TreeRequest::Wait {
                    path,
                    recursive,
                    since,
                },
                answer,
            ) => {
                let path = text(path.bytes());
                let oldest = (self.tree.index + 1).saturating_sub(HISTORY).max(1);
                let cleared = self.tree.index > 0 && *since < oldest;
                let seen = self.events.iter().find(|expected| {
                    expected.now.modified >= *since && is_delivered(expected, &path, *recursive)
                });
                match answer {
                    TreeResponse::Refused(error) => {
                        expect_equal(&cleared, &(error.code as u32 == 401))
                    }
                    TreeResponse::Waited(waited) => {
                        let event = waited.event.as_ref().and_then(reported_event);
                        expect_equal(&(false, seen.cloned()), &(cleared, event))
                    }
                    TreeResponse::Found(_) => Err("the request is not a read".to_owned()),
                }
            }
            (_, _) => Err("the response does not match the request".to_owned()),
        }
    }

    /// Returns a node and its visible descendants or children.
    fn listed(&self, path: &str, recursive: bool) -> Vec<(String, Option<ModelNode>)> {
        let mut listed = vec![(path.to_owned(), self.tree.nodes.get(path).cloned())];
        let inside = self.tree.nodes.iter().filter(|(key, _)| {
            let below = key.strip_prefix(path).filter(|_| is_in(key, path));
            below.is_some_and(|below| {
                !below.contains("/_") && (recursive || below.matches('/').count() == 1)
            })
        });
        listed.extend(inside.map(|(key, node)| (key.clone(), Some(node.clone()))));
        listed
    }

    fn check_records(&self) -> Result<(), String> {
        let mut nodes = BTreeMap::new();
        let mut events = Vec::new();
        for (key, value) in &self.records {
            if let Some(path) = layout::path_of(key) {
                let record = Record::decode(&value[..]).map_err(|error| error.to_string())?;
                nodes.insert(text(path.bytes()), node_of(&record));
            } else if key.starts_with(layout::EVENTS.as_bytes()) {
                let event = Event::decode(&value[..]).map_err(|error| error.to_string())?;
                events.push(fated_v2::index_of(&event));
            } else if key == layout::HEAD.as_bytes() {
                let head = Head::decode(&value[..]).map_err(|error| error.to_string())?;
                expect_equal(&self.tree.index, &head.index)?;
            }
        }
        expect_equal(&self.tree.nodes, &nodes)?;
        let oldest = (self.tree.index + 1).saturating_sub(HISTORY).max(1);
        expect_equal(&(oldest..=self.tree.index).collect(), &events)?;
        for (path, node) in &self.tree.nodes {
            let key = |ends| layout::expiration(ends, &Path::clean(path.as_bytes()));
            if node
                .ends
                .is_some_and(|ends| !self.records.contains_key(&key(ends)[..]))
            {
                return Err(format!("{path} has no expiration record"));
            }
        }
        Ok(())
    }
}

/// Returns true if a client that waits for a path receives this event.
fn is_delivered(expected: &TreeEvent, path: &str, recursive: bool) -> bool {
    let removed = matches!(expected.action, "delete" | "expire") && expected.is_dir;
    let inside = recursive && is_in(&expected.key, path);
    !expected.is_refresh
        && (expected.key == path || inside || (removed && path.starts_with(&expected.key)))
}

fn expect_equal<T: PartialEq + std::fmt::Debug>(expected: &T, found: &T) -> Result<(), String> {
    match expected == found {
        true => Ok(()),
        false => Err(format!("expected {expected:?}, found {found:?}")),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn refusal_of(error: &Error) -> (u32, String) {
    (error.code as u32, text(&error.cause))
}

fn node_of(record: &Record) -> ModelNode {
    ModelNode {
        value: record.value.as_ref().map(|value| text(value)),
        created: record.created_index,
        modified: record.modified_index,
        ends: record.expiration,
    }
}

fn flatten(listed: &NodeListing, out: &mut Vec<(String, Option<ModelNode>)>) {
    let path = text(&listed.shown.path);
    let node = listed.shown.node.as_ref().filter(|_| !path.is_empty());
    out.push((path, node.map(node_of)));
    let at = out.len();
    listed.nodes.iter().for_each(|listed| flatten(listed, out));
    out[at..].sort_by(|one, other| one.0.cmp(&other.0));
}

fn reported_event(event: &Event) -> Option<TreeEvent> {
    let node = |shown: &Option<Shown>| shown.as_ref().and_then(|shown| shown.node.clone());
    let now = node(&event.node)?;
    Some(TreeEvent {
        action: match event.action() {
            Action::Unknown => "",
            Action::Get => "get",
            Action::Create => "create",
            Action::Set => "set",
            Action::Update => "update",
            Action::Delete => "delete",
            Action::CompareAndSwap => "compareAndSwap",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Expire => "expire",
        },
        key: text(&event.node.as_ref()?.path),
        is_dir: now.dir,
        now: node_of(&now),
        before: node(&event.prev_node).as_ref().map(node_of),
        seconds_left: event.node.as_ref()?.ttl,
        is_refresh: event.refresh,
    })
}
