//! Simple model of the v2 tree: a flat map of all nodes, changed one at a time.
//!
//! Shares no code with the members except the types of requests.

use std::collections::BTreeMap;

use fated_v2::{Write, WriteKind};

const SECOND: i64 = 1_000_000_000;

/// Node of the tree. Files have a value and directories have none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModelNode {
    pub value: Option<String>,
    pub created: u64,
    pub modified: u64,
    pub ends: Option<i64>,
}

/// Event that describes a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeEvent {
    pub action: &'static str,
    pub key: String,
    /// Node after the change. Has no value if the node was removed.
    pub now: ModelNode,
    pub is_dir: bool,
    pub before: Option<ModelNode>,
    pub seconds_left: i64,
    pub is_refresh: bool,
}

/// Error code and cause.
pub type TreeRefusal = (u32, String);

#[derive(Clone, Default, Debug)]
pub struct ModelTree {
    pub index: u64,
    pub nodes: BTreeMap<String, ModelNode>,
}

fn parent(path: &str) -> &str {
    &path[..path.rfind('/').unwrap_or(0)]
}

pub fn is_in(path: &str, directory: &str) -> bool {
    path.len() > directory.len() && path.starts_with(&format!("{directory}/"))
}

fn seconds(ends: Option<i64>, now: i64) -> i64 {
    match ends {
        Some(ends) if ends > now => (ends - now + SECOND - 1) / SECOND,
        Some(ends) => -((now - ends) / SECOND),
        None => 0,
    }
}

impl ModelTree {
    /// Returns a node, or the first error on its path.
    pub fn get(&self, path: &str) -> Result<&ModelNode, TreeRefusal> {
        let above = parent(path);
        if !above.is_empty() {
            let directory = self.get(above)?;
            if directory.value.is_some() {
                return Err((104, above.to_owned()));
            }
        }
        self.nodes.get(path).ok_or((100, path.to_owned()))
    }

    fn remove_subtree(&mut self, path: &str) {
        self.nodes.retain(|key, _| key != path && !is_in(key, path));
    }

    fn make_directories(&mut self, path: &str, index: u64) -> Result<(), TreeRefusal> {
        if path.is_empty() {
            return Ok(());
        }
        self.make_directories(parent(path), index)?;
        let fresh = ModelNode {
            value: None,
            created: index,
            modified: index,
            ends: None,
        };
        match self.nodes.entry(path.to_owned()).or_insert(fresh).value {
            Some(_) => Err((104, path.to_owned())),
            None => Ok(()),
        }
    }

    /// Applies a write. Returns an error and changes nothing if it is rejected.
    pub fn write(&mut self, write: &Write, now: i64) -> Result<TreeEvent, TreeRefusal> {
        let mut after = self.clone();
        after.index += 1;
        let updated = after.change(write, now)?;
        *self = after;
        Ok(updated)
    }

    fn change(&mut self, write: &Write, now: i64) -> Result<TreeEvent, TreeRefusal> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("clients write text");
        let mut path = text(write.path.bytes());
        let index = self.index;
        let found = self.get(&path).cloned();
        let check_condition =
            |node: &ModelNode, condition: &fated_v2::Condition| match node.value.is_some()
                && condition.index != 0
                && condition.index != node.modified
            {
                true => Err((101, format!("[{} != {}]", condition.index, node.modified))),
                false if node.value.is_none() => Err((102, text(write.path.bytes()))),
                false => Ok(()),
            };
        let mut value = text(&write.value);
        let (action, dir) = match &write.kind {
            WriteKind::Delete { recursive, .. } => {
                let node = found?;
                let full = self.nodes.keys().any(|key| is_in(key, &path));
                if full && !recursive {
                    return Err((108, path));
                }
                return Ok(self.remove("delete", &path, node));
            }
            WriteKind::CompareAndDelete(condition) => {
                let node = found?;
                check_condition(&node, condition)?;
                return Ok(self.remove("compareAndDelete", &path, node));
            }
            WriteKind::Update => {
                let node = found?;
                if node.value.is_none() && !value.is_empty() {
                    return Err((102, path));
                }
                return Ok(self.rewrite("update", &path, node, (write, now)));
            }
            WriteKind::CompareAndSwap(condition) => {
                let node = found?;
                check_condition(&node, condition)?;
                return Ok(self.rewrite("compareAndSwap", &path, node, (write, now)));
            }
            WriteKind::Set { dir } => {
                if write.refresh {
                    value = found?.value.unwrap_or_default();
                }
                ("set", *dir)
            }
            WriteKind::Create { dir } => ("create", *dir),
            WriteKind::CreateInOrder { dir } => {
                path = format!("{path}/{index:020}");
                ("create", *dir)
            }
        };
        self.make_directories(parent(&path), index)?;
        let before = self.nodes.get(&path).cloned();
        match &before {
            Some(_) if action == "create" => return Err((105, path)),
            Some(node) if node.value.is_none() => return Err((102, path)),
            _ => {}
        }
        let node = ModelNode {
            value: if dir { None } else { Some(value) },
            created: index,
            modified: index,
            ends: write.expiration,
        };
        self.nodes.insert(path.clone(), node.clone());
        Ok(TreeEvent {
            action,
            key: path,
            seconds_left: seconds(node.ends, now),
            now: node,
            is_dir: dir,
            before,
            is_refresh: action == "set" && write.refresh,
        })
    }

    fn rewrite(
        &mut self,
        action: &'static str,
        path: &str,
        before: ModelNode,
        (write, now): (&Write, i64),
    ) -> TreeEvent {
        let is_dir = before.value.is_none();
        let given = String::from_utf8(write.value.to_vec()).expect("clients write text");
        let value = match before.value.clone() {
            Some(_) if !write.refresh => Some(given),
            kept => kept,
        };
        let updated = ModelNode {
            value,
            created: before.created,
            modified: self.index,
            ends: write.expiration,
        };
        let mut stored = updated.clone();
        if is_dir {
            stored.modified = before.modified;
        }
        self.nodes.insert(path.to_owned(), stored);
        TreeEvent {
            action,
            key: path.to_owned(),
            seconds_left: seconds(updated.ends, now),
            now: updated,
            is_dir,
            before: Some(before),
            is_refresh: write.refresh,
        }
    }

    fn remove(&mut self, action: &'static str, path: &str, before: ModelNode) -> TreeEvent {
        self.remove_subtree(path);
        TreeEvent {
            action,
            key: path.to_owned(),
            now: ModelNode {
                value: None,
                created: before.created,
                modified: self.index,
                ends: None,
            },
            is_dir: before.value.is_none(),
            before: Some(before),
            seconds_left: 0,
            is_refresh: false,
        }
    }

    /// Removes the node that expired first, if any is due by `until`. Removes the node `key`
    /// instead if at most `skipped` ones expired before it.
    pub fn expire(&mut self, until: i64, skipped: usize, key: Option<String>) -> Option<TreeEvent> {
        let nodes = self.nodes.iter();
        let due = nodes.filter_map(|(path, node)| Some((node.ends?, path.clone())));
        let mut due: Vec<_> = due.filter(|(ends, _)| *ends <= until).collect();
        due.sort();
        let paths = due.into_iter().take(skipped + 1).map(|(_, path)| path);
        let path = paths.min_by_key(|path| Some(path) != key.as_ref())?;
        self.index += 1;
        let node = self.nodes[&path].clone();
        Some(self.remove("expire", &path, node))
    }
}
