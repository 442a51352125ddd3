//! etcd's list of members, in its store, in its v2 store and in its log.
//!
//! ```text
//! snapshot file  protobuf: CRC-32C, data
//! data           protobuf: the v2 store as JSON, and Raft's configuration, index and term
//! v2 store       /0/members/ID/raftAttributes, /0/members/ID/attributes, /0/removed_members/ID,
//!                /0/version, and the keys of clients below /1
//! ```
//!
//! Up to etcd 3.5 the v2 store is authoritative, and the copy in the store may have members of the
//! cluster from which it was restored.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated_core::{kernel::MemberId, membership::Member};
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    log::{CHANGE_ENTRY, EntryRecord, EtcdPosition, REQUEST_ENTRY, RaftRoles},
    request::{EtcdAction, EtcdRequest, V2Request},
};

/// Types of changes.
const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// A member in etcd's JSON. Each record has only some of the fields.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EtcdMember {
    pub id: u64,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
    pub name: String,
    #[serde(rename = "clientURLs")]
    pub client_urls: Option<Vec<String>>,
    #[serde(rename = "isPromote", skip_serializing)]
    pub is_promotion: bool,
}

#[derive(Message)]
pub(super) struct MemberChange {
    #[prost(int32, tag = "2")]
    pub kind: i32,
    #[prost(uint64, tag = "3")]
    pub member: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub json: Bytes,
}

#[derive(Message)]
struct SnapshotEnvelope {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

#[derive(Message)]
struct V2Snapshot {
    #[prost(bytes = "bytes", tag = "1")]
    json: Bytes,
    #[prost(message, optional, tag = "2")]
    meta: Option<V2SnapshotMeta>,
}

#[derive(Message)]
struct V2SnapshotMeta {
    #[prost(message, optional, tag = "1")]
    roles: Option<RaftRoles>,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}

/// Members and version of a cluster after some entry.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct EtcdMembers {
    pub members: BTreeMap<u64, EtcdMember>,
    pub removed: BTreeSet<u64>,
    /// Cluster version. Empty until it is set.
    pub version: String,
    /// Whether clients have written to the v2 store.
    pub has_v2_keys: bool,
}

impl EtcdMembers {
    /// Decodes a snapshot file. Returns `None` if it is damaged.
    pub fn from_snapshot(file: Bytes) -> Option<Self> {
        let envelope = SnapshotEnvelope::decode(file).ok()?;
        let data = Some(envelope.data).filter(|data| crc32c::crc32c(data) == envelope.crc)?;
        let snapshot = V2Snapshot::decode(data).ok()?;
        let mut list = Self::from_v2_store(&snapshot.json)?;
        // In some versions of etcd, an update of a learner clears its flag in the v2 store.
        let roles = snapshot.meta.and_then(|meta| meta.roles);
        for id in roles.iter().flat_map(|roles| &roles.learners) {
            if let Some(member) = list.members.get_mut(id) {
                member.is_learner = true;
            }
        }
        Some(list)
    }

    pub fn from_v2_store(json: &[u8]) -> Option<Self> {
        let store: Value = serde_json::from_slice(json).ok()?;
        let top = &store["Root"]["Children"];
        let cluster = &top["0"]["Children"];
        let mut list = Self {
            version: cluster["version"]["Value"].as_str().unwrap_or("").into(),
            has_v2_keys: children(&top["1"]).next().is_some(),
            ..Self::default()
        };
        for (id, node) in children(&cluster["members"]) {
            let id = parse_id(id.as_bytes())?;
            let record = |name: &str| node["Children"][name]["Value"].as_str().map(str::as_bytes);
            // A publication after the removal of a member leaves only its attributes.
            let Some(member) = record("raftAttributes") else {
                continue;
            };
            let member = EtcdMember::decode(member)?;
            list.members.insert(id, EtcdMember { id, ..member });
            if let Some(attributes) = record("attributes") {
                list.publish(id, EtcdMember::decode(attributes)?);
            }
        }
        for (id, _) in children(&cluster["removed_members"]) {
            list.removed.insert(parse_id(id.as_bytes())?);
        }
        Some(list)
    }

    /// Encodes a snapshot file whose v2 store has only the members and the version.
    pub fn to_snapshot(&self, at: EtcdPosition) -> Vec<u8> {
        let mut root = json!({ "Path": "/", "Children": {} });
        let mut set = |path: String, value: String| {
            let (mut node, mut prefix) = (&mut root, String::new());
            for name in path.split('/') {
                prefix = format!("{prefix}/{name}");
                node = &mut node["Children"][name];
                node["Path"] = json!(prefix);
            }
            node["Value"] = json!(value);
        };
        set("0/version".to_owned(), self.version.clone());
        for (id, member) in &self.members {
            let raft = json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner });
            let own = json!({ "name": member.name, "clientURLs": member.client_urls });
            set(format!("0/members/{id:x}/raftAttributes"), raft.to_string());
            set(format!("0/members/{id:x}/attributes"), own.to_string());
        }
        for id in &self.removed {
            set(format!("0/removed_members/{id:x}"), String::new());
        }
        root["Children"]["1"] = json!({ "Path": "/1", "Children": {} });
        let store = json!({ "Root": root, "CurrentVersion": 2 });
        let snapshot = V2Snapshot {
            json: store.to_string().into(),
            meta: Some(V2SnapshotMeta {
                roles: Some(self.roles()),
                index: at.index,
                term: at.term,
            }),
        };
        let data = Bytes::from(snapshot.encode_to_vec());
        let crc = crc32c::crc32c(&data);
        SnapshotEnvelope { crc, data }.encode_to_vec()
    }

    /// Applies an entry by etcd's rules. Returns `None` if it is malformed or unknown.
    /// `admits_learner` receives the id of a new learner and the present number of learners.
    pub fn apply(
        &mut self,
        entry: &EntryRecord,
        admits_learner: &dyn Fn(u64, usize) -> bool,
    ) -> Option<()> {
        if entry.kind == CHANGE_ENTRY {
            let change = MemberChange::decode(entry.data.clone()).ok()?;
            return self.change(&change, admits_learner);
        }
        let request = EtcdRequest::decode(&entry.data).filter(|_| entry.kind == REQUEST_ENTRY)?;
        match request.action {
            Some(EtcdAction::V2(request)) => return self.apply_v2(&request),
            Some(EtcdAction::Version(request)) => self.version = request.version,
            Some(EtcdAction::Publish(request)) => {
                let attributes = request.attributes?;
                let published = EtcdMember {
                    name: attributes.name,
                    client_urls: Some(attributes.client_urls),
                    ..EtcdMember::default()
                };
                self.publish(request.member, published);
            }
            _ => {}
        }
        Some(())
    }

    fn apply_v2(&mut self, request: &V2Request) -> Option<()> {
        if request.method != "PUT" && request.method != "POST" {
            return Some(());
        }
        let member = request.path.strip_prefix(b"/0/members/");
        if let Some(id) = member.and_then(|rest| rest.strip_suffix(b"/attributes")) {
            self.publish(parse_id(id)?, EtcdMember::decode(&request.value)?);
        } else if request.path == "/0/version" {
            self.version = String::from_utf8(request.value.to_vec()).ok()?;
        }
        self.has_v2_keys |= request.path.starts_with(b"/1/");
        Some(())
    }

    fn publish(&mut self, id: u64, published: EtcdMember) {
        if let Some(member) = self.members.get_mut(&id) {
            (member.name, member.client_urls) = (published.name, published.client_urls);
        }
    }

    /// Applies a change. The log also has the changes that etcd rejects when it applies them.
    fn change(
        &mut self,
        change: &MemberChange,
        admits_learner: &dyn Fn(u64, usize) -> bool,
    ) -> Option<()> {
        let id = change.member;
        if change.kind == REMOVE {
            self.removed.extend(self.members.remove(&id).map(|_| id));
            return Some(());
        }
        let given = EtcdMember::decode(&change.json)?;
        let others = self.members.values().filter(|other| other.id != id);
        let mut used = others.flat_map(|other| other.peer_urls.iter().flatten());
        let are_urls_free = !used.any(|url| given.peer_urls.iter().flatten().any(|own| own == url));
        let is_admitted = !given.is_learner || admits_learner(id, self.roles().learners.len());
        match (change.kind, self.members.get_mut(&id)) {
            (ADD_VOTER | ADD_LEARNER, Some(member)) if given.is_promotion => {
                member.is_learner = false;
            }
            (ADD_VOTER | ADD_LEARNER, None)
                if !given.is_promotion
                    && are_urls_free
                    && is_admitted
                    && !self.removed.contains(&id) =>
            {
                self.members.insert(id, EtcdMember { id, ..given });
            }
            // Some versions of etcd also clear the learner flag here, but Raft keeps the role.
            (UPDATE, Some(member)) if are_urls_free => member.peer_urls = given.peer_urls,
            (ADD_VOTER | ADD_LEARNER | UPDATE, _) => {}
            _ => return None,
        }
        Some(())
    }

    pub fn roles(&self) -> RaftRoles {
        let ids = |is_learner| {
            let members = self.members.values();
            let members = members.filter(|member| member.is_learner == is_learner);
            members.map(|member| member.id).collect()
        };
        RaftRoles {
            voters: ids(false),
            learners: ids(true),
        }
    }
}

impl EtcdMember {
    pub fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    pub fn from_member(member: &Member) -> Self {
        Self {
            id: member.id.get(),
            peer_urls: Some(member.peer_urls.clone()),
            is_learner: member.learner,
            name: member.name.clone(),
            client_urls: Some(member.client_urls.clone()),
            is_promotion: false,
        }
    }

    pub fn to_member(&self) -> Member {
        Member {
            id: MemberId::new(self.id),
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone().unwrap_or_default(),
            client_urls: self.client_urls.clone().unwrap_or_default(),
            learner: self.is_learner,
        }
    }
}

/// Parses an id in hexadecimal digits.
pub(super) fn parse_id(text: &[u8]) -> Option<u64> {
    let id = u64::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok();
    id.filter(|id| *id != 0)
}

fn children(node: &Value) -> impl Iterator<Item = (&String, &Value)> {
    node["Children"].as_object().into_iter().flat_map(Map::iter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::fuzz::{APPLIED, member, members};

    /// Goal: a learner whose flag etcd 3.4.23 has cleared in an update does not become a voter.
    #[test]
    fn the_learners_of_a_snapshot_are_those_of_raft() {
        let mut list = members();
        list.members.insert(2, member(2, false));
        let envelope = SnapshotEnvelope::decode(&list.to_snapshot(APPLIED)[..]).unwrap();
        let mut snapshot = V2Snapshot::decode(envelope.data).unwrap();
        list.members.insert(2, member(2, true));
        snapshot.meta.as_mut().unwrap().roles = Some(list.roles());
        let data = Bytes::from(snapshot.encode_to_vec());
        let crc = crc32c::crc32c(&data);
        let file = SnapshotEnvelope { crc, data }.encode_to_vec();
        assert_eq!(EtcdMembers::from_snapshot(file.into()), Some(list));
    }
}
