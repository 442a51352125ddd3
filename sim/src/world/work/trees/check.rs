//! Checks the responses about the v2 tree against the order of changes in the log.

use std::collections::BTreeMap;

use fated_proto::fated::v2::{Event, Head, Node as Record, Shown, event::Action};
use fated_v2::{Error, Found, Listed, Path, Waited, Write, Written, layout};
use prost::Message;

use super::{
    HISTORY,
    model::{Node, Told, Tree, is_in},
};

/// Guarantee that this module checks.
pub const GUARANTEE: &str = "the v2 tree is what its requests make of it";

/// Request about the v2 tree.
#[derive(Clone, Debug)]
pub(super) enum Asked {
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

impl Asked {
    /// Returns true if the response must not be older than earlier responses to other clients.
    pub fn must_be_new(&self) -> bool {
        match self {
            Self::Read { quorum, .. } => *quorum,
            Self::Write { .. } => true,
            Self::Expire { .. } | Self::Wait { .. } => false,
        }
    }
}

/// Response to a request that changed nothing.
#[derive(Debug)]
pub(super) enum Answer {
    Found(Found),
    Waited(Waited),
    Refused(Error),
}

/// Changed records of one transaction.
#[derive(Debug)]
pub struct Change {
    /// Unique tag of the transaction.
    pub tag: Vec<u8>,
    /// Keys with their new values. `None` for deleted keys.
    pub records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// Requests and responses of all clients.
#[derive(Debug, Default)]
pub struct Trees {
    sent: BTreeMap<Vec<u8>, Asked>,
    /// Events returned to the clients that made the changes, by index.
    written: BTreeMap<u64, Event>,
    /// Other responses, by the index of the tree that they describe.
    answers: BTreeMap<u64, Vec<(Asked, Answer)>>,
    /// Highest index that any client has received.
    told: u64,
    /// Index of the last confirmed change of each path.
    changed: BTreeMap<Path, u64>,
}

impl Trees {
    pub(super) fn told(&self) -> u64 {
        self.told
    }

    pub(super) fn changed(&self, path: &Path) -> u64 {
        self.changed.get(path).copied().unwrap_or(1)
    }

    pub(super) fn on_sent(&mut self, tag: Vec<u8>, asked: Asked) {
        self.sent.insert(tag, asked);
    }

    pub(super) fn on_written(&mut self, path: Path, written: Written) {
        self.changed.insert(path, written.index);
        self.written.insert(written.index, written.event);
    }

    pub(super) fn on_told(&mut self, index: u64, asked: Asked, answer: Option<Answer>) {
        self.told = self.told.max(index);
        if let Some(answer) = answer {
            self.answers.entry(index).or_default().push((asked, answer));
        }
    }

    /// Returns true if a write was sent.
    pub fn is_used(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Replays the changes, which are in log order, and checks all responses. Returns the final
    /// index, or an error message.
    pub fn check(&self, changes: &[Change]) -> Result<u64, String> {
        let mut replay = Replay::default();
        self.check_answers(&replay)?;
        for change in changes {
            let Some(asked) = self.sent.get(&change.tag) else {
                return Err(format!("nobody sent {}", change.tag.escape_ascii()));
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
            self.check_events(&mut replay, asked, &events)?;
        }
        if let Some((index, _)) = self.answers.range(replay.tree.index + 1..).next() {
            return Err(format!(
                "somebody was told of {index}, and there is {}",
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
        replay: &mut Replay,
        asked: &Asked,
        events: &[Event],
    ) -> Result<(), String> {
        let (mut writes, now) = match asked {
            Asked::Write { writes, now } => (writes.iter(), *now),
            Asked::Read { .. } | Asked::Expire { .. } | Asked::Wait { .. } => ([].iter(), 0),
        };
        for event in events {
            let told = match asked {
                Asked::Write { .. } => writes
                    .find_map(|write| replay.tree.write(write, now).ok())
                    .ok_or_else(|| format!("{asked:?} had to be refused, and did {event:?}"))?,
                Asked::Expire { until } => {
                    let ended = replay.tree.expire(*until);
                    ended.ok_or_else(|| format!("nothing was due at {until}, and {event:?}"))?
                }
                Asked::Read { .. } | Asked::Wait { .. } => {
                    return Err(format!("{asked:?} has changed something"));
                }
            };
            if reported_event(event) != Some(told.clone()) {
                return Err(format!(
                    "{asked:?} is told as {event:?} and not as {told:?}"
                ));
            }
            replay.told.push(told);
            let heard = self.written.get(&replay.tree.index);
            if heard.is_some_and(|heard| heard != event) {
                return Err(format!("a client was told {heard:?} of {event:?}"));
            }
            self.check_answers(replay)?;
        }
        Ok(())
    }

    fn check_answers(&self, replay: &Replay) -> Result<(), String> {
        for (asked, answer) in self.answers.get(&replay.tree.index).into_iter().flatten() {
            replay
                .check_answer(asked, answer)
                .map_err(|reason| format!("{asked:?} was answered {answer:?}: {reason}"))?;
        }
        Ok(())
    }
}

/// Tree after a change, with all events and records up to it.
#[derive(Debug, Default)]
struct Replay {
    tree: Tree,
    told: Vec<Told>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Replay {
    fn check_answer(&self, asked: &Asked, answer: &Answer) -> Result<(), String> {
        match (asked, answer) {
            (Asked::Write { writes, now }, Answer::Refused(error)) => {
                let right = self.tree.clone().write(&writes[0], *now).map(drop);
                same(&right, &Err(refusal_of(error)))
            }
            (Asked::Read { path, .. }, Answer::Refused(error)) => {
                let right = self.tree.get(&text(path.bytes())).map(drop);
                same(&right, &Err(refusal_of(error)))
            }
            (
                Asked::Read {
                    path, recursive, ..
                },
                Answer::Found(found),
            ) => {
                let mut listed = Vec::new();
                flatten(&found.listed, &mut listed);
                same(&self.listed(&text(path.bytes()), *recursive), &listed)
            }
            (
                Asked::Wait {
                    path,
                    recursive,
                    since,
                },
                answer,
            ) => {
                let path = text(path.bytes());
                let oldest = (self.tree.index + 1).saturating_sub(HISTORY).max(1);
                let cleared = self.tree.index > 0 && *since < oldest;
                let seen = self.told.iter().find(|told| {
                    told.now.modified >= *since && is_delivered(told, &path, *recursive)
                });
                match answer {
                    Answer::Refused(error) => same(&cleared, &(error.code as u32 == 401)),
                    Answer::Waited(waited) => {
                        let event = waited.event.as_ref().and_then(reported_event);
                        same(&(false, seen.cloned()), &(cleared, event))
                    }
                    Answer::Found(_) => Err("it was no read".to_owned()),
                }
            }
            (_, _) => Err("this is no answer to it".to_owned()),
        }
    }

    /// Returns a node and its visible descendants or children.
    fn listed(&self, path: &str, recursive: bool) -> Vec<(String, Option<Node>)> {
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
                same(&self.tree.index, &head.index)?;
            }
        }
        same(&self.tree.nodes, &nodes)?;
        let oldest = (self.tree.index + 1).saturating_sub(HISTORY).max(1);
        same(&(oldest..=self.tree.index).collect(), &events)?;
        for (path, node) in &self.tree.nodes {
            let key = |ends| layout::expiration(ends, &Path::clean(path.as_bytes()));
            if node
                .ends
                .is_some_and(|ends| !self.records.contains_key(&key(ends)[..]))
            {
                return Err(format!("nothing says when {path} ends"));
            }
        }
        Ok(())
    }
}

/// Returns true if a client that waits for a path receives this event.
fn is_delivered(told: &Told, path: &str, recursive: bool) -> bool {
    let removed = matches!(told.action, "delete" | "expire") && told.is_dir;
    let inside = recursive && is_in(&told.key, path);
    !told.quiet && (told.key == path || inside || (removed && path.starts_with(&told.key)))
}

fn same<T: PartialEq + std::fmt::Debug>(right: &T, found: &T) -> Result<(), String> {
    match right == found {
        true => Ok(()),
        false => Err(format!("right is {right:?}, and there is {found:?}")),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn refusal_of(error: &Error) -> (u32, String) {
    (error.code as u32, text(&error.cause))
}

fn node_of(record: &Record) -> Node {
    Node {
        value: record.value.as_ref().map(|value| text(value)),
        created: record.created_index,
        modified: record.modified_index,
        ends: record.expiration,
    }
}

fn flatten(listed: &Listed, out: &mut Vec<(String, Option<Node>)>) {
    let path = text(&listed.shown.path);
    let node = listed.shown.node.as_ref().filter(|_| !path.is_empty());
    out.push((path, node.map(node_of)));
    let at = out.len();
    listed.nodes.iter().for_each(|listed| flatten(listed, out));
    out[at..].sort_by(|one, other| one.0.cmp(&other.0));
}

fn reported_event(event: &Event) -> Option<Told> {
    let node = |shown: &Option<Shown>| shown.as_ref().and_then(|shown| shown.node.clone());
    let now = node(&event.node)?;
    Some(Told {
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
        quiet: event.refresh,
    })
}
