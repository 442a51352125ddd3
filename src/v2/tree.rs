//! Computes the changes that a write makes to the tree, from the nodes that were read.
//!
//! The order of the checks and the content of events are etcd's.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_proto::fated::v2::{Event, Node, Shown, event::Action};

use super::{Code, Error, Path, layout};

/// Earliest expiration time, the year 2000, in nanoseconds since 1970. A node created with an
/// earlier one does not expire, as in etcd.
const EXPIRATION_MIN: i64 = 946_684_800 * NANOS;
const NANOS: i64 = 1_000_000_000;

/// A write that a client requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// Path of the node.
    pub path: Path,
    /// Operation on the node.
    pub kind: WriteKind,
    /// New value of the node.
    pub value: Bytes,
    /// Expiration time in nanoseconds since 1970.
    pub expiration: Option<i64>,
    /// Whether to keep the value and not notify waiting clients.
    pub refresh: bool,
}

/// Operation on a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// Creates or replaces the node.
    Set { dir: bool },
    /// Creates the node. Fails if it exists.
    Create { dir: bool },
    /// Creates a child whose name is the index of the change.
    CreateInOrder { dir: bool },
    /// Replaces the value of an existing node.
    Update,
    /// Replaces the value if the condition holds.
    CompareAndSwap(Condition),
    /// Removes the node.
    Delete { dir: bool, recursive: bool },
    /// Removes the node if the condition holds.
    CompareAndDelete(Condition),
}

/// Expected state of a node. An empty value or a zero index matches every node.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Condition {
    /// Expected value.
    pub value: Bytes,
    /// Expected index of the last change.
    pub index: u64,
}

/// Part of the tree that a write has to read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Lookup {
    /// The node at this path.
    Node(Path),
    /// Whether this directory has children.
    Children(Path),
}

/// Error code and cause of a rejected write.
pub(super) type Rejection = (Code, Bytes);

/// Part of the tree at one index.
#[derive(Clone, Default, Debug)]
pub(super) struct TreeView {
    /// Index of the last change.
    pub index: u64,
    /// Modification revision of the head. Zero if the head does not exist.
    pub guard: i64,
    pub nodes: BTreeMap<Path, Option<Node>>,
    /// Whether each directory has children.
    pub directories_with_children: BTreeMap<Path, bool>,
}

/// Records to write, and the event of the change.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct TreeChange {
    pub event: Event,
    pub puts: Vec<(Path, Node)>,
    /// Removed node. If it is a directory, everything below it is removed, too.
    pub removed: Option<(Path, Node)>,
    /// Expiration time of the replaced or removed node, whose record must be removed.
    pub outdated: Option<i64>,
    /// Path that was not read and must not exist.
    pub absent: Option<Path>,
}

impl TreeView {
    /// Returns a node that was read, or `None` if it does not exist.
    fn node(&self, path: &Path) -> Option<&Node> {
        self.nodes.get(path).and_then(Option::as_ref)
    }

    /// Applies a change to the view. Discards which directories have children.
    pub fn apply(&mut self, change: &TreeChange) {
        self.index += 1;
        if let Some((removed, _)) = &change.removed {
            for (path, node) in &mut self.nodes {
                if path == removed || path.is_below(removed) {
                    *node = None;
                }
            }
        }
        for (path, node) in &change.puts {
            self.nodes.insert(path.clone(), Some(node.clone()));
        }
        self.directories_with_children.clear();
    }

    /// Returns an existing node, or `None` for the root. The error names the first missing part.
    pub fn find(&self, path: &Path) -> Result<Option<&Node>, Rejection> {
        let mut found = None;
        for way in path.prefixes() {
            let Some(node) = self.node(&way) else {
                return rejection(Code::KeyNotFound, &way);
            };
            if !node.dir && way != *path {
                return rejection(Code::NotDir, &way);
            }
            found = Some(node);
        }
        Ok(found)
    }

    /// Returns an existing node. Rejects the root.
    fn target(&self, path: &Path) -> Result<&Node, Rejection> {
        match self.find(path)? {
            Some(node) => Ok(node),
            None => Err(root()),
        }
    }

    /// Returns a file that meets the condition.
    fn matching_file(&self, path: &Path, condition: &Condition) -> Result<&Node, Rejection> {
        let node = match self.find(path)? {
            Some(node) if !node.dir => node,
            Some(_) | None => return rejection(Code::NotFile, path),
        };
        let value = node.value.clone().unwrap_or_default();
        let by_index = condition.index == 0 || condition.index == node.modified_index;
        let by_value = condition.value.is_empty() || condition.value == value;
        let index = format!("[{} != {}]", condition.index, node.modified_index);
        let value = [b"[", &condition.value[..], b" != ", &value, b"]"].concat();
        let cause = match (by_index, by_value) {
            (true, true) => return Ok(node),
            (false, true) => index.into_bytes(),
            (true, false) => value,
            (false, false) => [&value[..], b" ", index.as_bytes()].concat(),
        };
        Err((Code::TestFailed, cause.into()))
    }

    pub fn refuse(&self, (code, cause): Rejection) -> Error {
        Error {
            code,
            cause,
            index: self.index,
        }
    }
}

fn rejection<T>(code: Code, path: &Path) -> Result<T, Rejection> {
    Err((code, path.bytes().clone()))
}

fn root() -> Rejection {
    (Code::RootReadOnly, Bytes::from_static(b"/"))
}

impl Write {
    /// Returns the parts of the tree that the write depends on. A generated name is not among them
    /// because it depends on the index.
    pub(super) fn lookups(&self) -> Vec<Lookup> {
        let mut lookups: Vec<Lookup> = self.path.prefixes().map(Lookup::Node).collect();
        if self.kind
            == (WriteKind::Delete {
                dir: true,
                recursive: false,
            })
        {
            lookups.push(Lookup::Children(self.path.clone()));
        }
        lookups
    }

    /// Checks the conditions of `WriteExchange::with_expected`.
    pub(super) fn check(
        &self,
        view: &TreeView,
        expected: Option<&Node>,
        now: i64,
    ) -> Result<(), Rejection> {
        if let Some((directory, _)) = self.path.split() {
            view.find(&directory)?;
        }
        let has_ended = self.expiration.is_some_and(|at| at <= now);
        match has_ended || view.node(&self.path) != expected {
            true => rejection(Code::TestFailed, &self.path),
            false => Ok(()),
        }
    }

    /// Computes the change from the current state.
    pub(super) fn apply(&self, view: &TreeView, now: i64) -> Result<TreeChange, Rejection> {
        match &self.kind {
            WriteKind::Set { dir } => self.set(view, *dir, now),
            WriteKind::Create { dir } => {
                self.create(view, self.path.clone(), *dir, Action::Create, now)
            }
            WriteKind::CreateInOrder { dir } => {
                let name = layout::in_order(view.index + 1);
                let path = self.path.child(name.as_bytes());
                self.create(view, path, *dir, Action::Create, now)
            }
            WriteKind::Update if self.path.is_root() => Err(root()),
            WriteKind::Update => {
                let before = view.target(&self.path)?;
                if before.dir && !self.value.is_empty() {
                    return rejection(Code::NotFile, &self.path);
                }
                Ok(self.replace(view, before, Action::Update, now))
            }
            WriteKind::CompareAndSwap(_) if self.path.is_root() => Err(root()),
            WriteKind::CompareAndSwap(condition) => {
                let before = view.matching_file(&self.path, condition)?;
                Ok(self.replace(view, before, Action::CompareAndSwap, now))
            }
            WriteKind::Delete { dir, recursive } => {
                let before = match self.path.is_root() {
                    true => return Err(root()),
                    false => view.target(&self.path)?,
                };
                if before.dir && !*recursive {
                    if !*dir {
                        return rejection(Code::NotFile, &self.path);
                    }
                    if view.directories_with_children.get(&self.path) != Some(&false) {
                        return rejection(Code::DirNotEmpty, &self.path);
                    }
                }
                Ok(remove(
                    view.index + 1,
                    &self.path,
                    before,
                    Action::Delete,
                    now,
                ))
            }
            WriteKind::CompareAndDelete(condition) => {
                let before = view.matching_file(&self.path, condition)?;
                let (index, action) = (view.index + 1, Action::CompareAndDelete);
                Ok(remove(index, &self.path, before, action, now))
            }
        }
    }

    fn set(&self, view: &TreeView, dir: bool, now: i64) -> Result<TreeChange, Rejection> {
        let before = match view.find(&self.path) {
            Ok(before) => before,
            Err((Code::KeyNotFound, _)) if !self.refresh => None,
            Err(rejection) => return Err(rejection),
        };
        let kept = before.and_then(|before| before.value.clone());
        let write = Self {
            value: match self.refresh {
                true => kept.unwrap_or_default(),
                false => self.value.clone(),
            },
            ..self.clone()
        };
        let mut change = write.create(view, self.path.clone(), dir, Action::Set, now)?;
        change.event.refresh = self.refresh;
        Ok(change)
    }

    /// Creates a node with all missing directories on its path.
    fn create(
        &self,
        view: &TreeView,
        path: Path,
        dir: bool,
        action: Action,
        now: i64,
    ) -> Result<TreeChange, Rejection> {
        let index = view.index + 1;
        let Some((directory, _)) = path.split() else {
            return Err(root());
        };
        let fresh = |dir, value| Node {
            dir,
            value,
            created_index: index,
            modified_index: index,
            expiration: None,
        };
        let mut change = TreeChange::default();
        for way in directory.prefixes() {
            match view.node(&way) {
                Some(node) if node.dir => {}
                Some(_) => return rejection(Code::NotDir, &way),
                None => change.puts.push((way, fresh(true, None))),
            }
        }
        let before = view.node(&path);
        // A generated name is the only one that was not read: it depends on the index in the head.
        change.absent = (!view.nodes.contains_key(&path)).then(|| path.clone());
        let replaces = action == Action::Set;
        match before {
            Some(_) if !replaces => return rejection(Code::NodeExist, &path),
            Some(before) if before.dir => return rejection(Code::NotFile, &path),
            Some(_) | None => {}
        }
        let node = Node {
            expiration: self.expiration.filter(|time| *time >= EXPIRATION_MIN),
            ..fresh(dir, (!dir).then(|| self.value.clone()))
        };
        change.outdated = before.and_then(|before| before.expiration);
        change.event = Event {
            action: action as i32,
            node: Some(client_node(&path, &node, now)),
            prev_node: before.map(|before| client_node(&path, before, now)),
            refresh: false,
        };
        change.puts.push((path, node));
        Ok(change)
    }

    /// Replaces the value of an existing node.
    fn replace(&self, view: &TreeView, before: &Node, action: Action, now: i64) -> TreeChange {
        let index = view.index + 1;
        let value = match self.refresh {
            true => before.value.clone(),
            false => Some(self.value.clone()),
        };
        let event_node = Node {
            dir: before.dir,
            value: value.filter(|_| !before.dir),
            created_index: before.created_index,
            modified_index: index,
            expiration: self.expiration,
        };
        let node = Node {
            expiration: self.expiration,
            // As in etcd, the event of a directory has the new index, but the stored directory
            // keeps the old one.
            modified_index: match before.dir {
                true => before.modified_index,
                false => index,
            },
            ..event_node.clone()
        };
        TreeChange {
            event: Event {
                action: action as i32,
                node: Some(client_node(&self.path, &event_node, now)),
                prev_node: Some(client_node(&self.path, before, now)),
                refresh: self.refresh,
            },
            puts: vec![(self.path.clone(), node)],
            outdated: before.expiration,
            ..TreeChange::default()
        }
    }
}

/// Removes a node with everything below it.
pub(super) fn remove(
    index: u64,
    path: &Path,
    before: &Node,
    action: Action,
    now: i64,
) -> TreeChange {
    let event_node = Node {
        dir: before.dir,
        value: None,
        created_index: before.created_index,
        modified_index: index,
        expiration: None,
    };
    TreeChange {
        event: Event {
            action: action as i32,
            node: Some(client_node(path, &event_node, now)),
            prev_node: Some(client_node(path, before, now)),
            refresh: false,
        },
        removed: Some((path.clone(), before.clone())),
        outdated: before.expiration,
        ..TreeChange::default()
    }
}

/// Returns a node as clients see it, with the remaining seconds rounded up.
pub(super) fn client_node(path: &Path, node: &Node, now: i64) -> Shown {
    let left = node.expiration.map_or(0, |time| time.saturating_sub(now));
    Shown {
        path: path.bytes().clone(),
        node: Some(node.clone()),
        ttl: left / NANOS + i64::from(left % NANOS > 0),
    }
}
