//! A cluster member, its record, and the ids of members and clusters, which equal etcd's.

use bytes::Bytes;
use fated_proto::etcdserverpb::Member as Wire;
use prost::Message;
use sha1::{Digest, Sha1};

use crate::kernel::{ClusterId, MemberId};

/// Cluster member.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Member {
    /// Id. Never zero and never reused.
    pub id: MemberId,
    /// Name. Empty until the member has started for the first time.
    pub name: String,
    /// URLs for other members.
    pub peer_urls: Vec<String>,
    /// URLs for clients, published by the member itself.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner, which receives the log without voting.
    pub learner: bool,
}

impl Member {
    /// Returns true if the member has started and published its name or its client URLs. The name
    /// of a member that has joined may be empty.
    pub fn started(&self) -> bool {
        !self.name.is_empty() || !self.client_urls.is_empty()
    }

    /// Returns the message for clients.
    pub fn to_wire(&self) -> Wire {
        Wire {
            id: self.id.get(),
            name: self.name.clone(),
            peer_ur_ls: self.peer_urls.clone(),
            client_ur_ls: self.client_urls.clone(),
            is_learner: self.learner,
        }
    }

    /// Converts a message from another member or from the store.
    pub fn from_wire(wire: Wire) -> Self {
        Self {
            id: MemberId::new(wire.id),
            name: wire.name,
            peer_urls: wire.peer_ur_ls,
            client_urls: wire.client_ur_ls,
            learner: wire.is_learner,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        self.to_wire().encode_to_vec().into()
    }

    /// Decodes a record. Returns `None` if it is invalid or has another id.
    pub(super) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let id = decode_id(key)?;
        let member = Self::from_wire(Wire::decode(value).ok()?);
        (member.id == id && !member.peer_urls.is_empty()).then_some(member)
    }
}

/// Returns the id of a member: SHA-1 over its sorted peer URLs, the cluster token and, for a member
/// added to a running cluster (whose token counts as empty), the decimal Unix time.
pub fn member_id(peer_urls: &[String], token: &str, unix_seconds: Option<u64>) -> MemberId {
    let mut sorted: Vec<&String> = peer_urls.iter().collect();
    sorted.sort_unstable();
    let mut hash = Sha1::new();
    for url in sorted {
        hash.update(url);
    }
    hash.update(token);
    if let Some(seconds) = unix_seconds {
        hash.update(seconds.to_string());
    }
    MemberId::new(hash_prefix(hash))
}

/// Returns the id of a cluster: SHA-1 over the sorted big-endian ids of its initial members.
pub fn cluster_id(members: impl IntoIterator<Item = MemberId>) -> ClusterId {
    let mut ids: Vec<MemberId> = members.into_iter().collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.get().to_be_bytes());
    }
    ClusterId::new(hash_prefix(hash))
}

/// Backup that a cluster is restored from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backup {
    /// Digest of the restored records, a raised revision included.
    pub digest: u64,
    /// Cluster that the backup was saved from. Zero if the file does not name it.
    pub saved_from: ClusterId,
}

/// Returns the id of a cluster restored from a backup: SHA-1 over the id of a new cluster with the
/// same members, the digest of the backup and the id of the cluster that it was saved from.
///
/// The restored members have the same ids as in the old cluster. Only the different cluster id
/// prevents members that were not restored from replicating their log to restored ones. It depends
/// on the restored records and not on the bytes of the file, so members may be restored from files
/// that several members of an idle cluster saved.
pub fn restored_cluster_id(initial: ClusterId, backup: &Backup) -> ClusterId {
    let mut hash = Sha1::new();
    for part in [initial.get(), backup.digest, backup.saved_from.get()] {
        hash.update(part.to_be_bytes());
    }
    match crate::mutant!("restored-cluster-keeps-its-id") {
        true => initial,
        false => ClusterId::new(hash_prefix(hash)),
    }
}

pub(super) fn encode_id(id: MemberId) -> Bytes {
    Bytes::copy_from_slice(&id.get().to_be_bytes())
}

pub(super) fn decode_id(key: &[u8]) -> Option<MemberId> {
    let id = u64::from_be_bytes(key.try_into().ok()?);
    (id != 0).then(|| MemberId::new(id))
}

fn hash_prefix(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    let prefix = digest[..8].try_into().expect("SHA-1 gives twenty bytes");
    u64::from_be_bytes(prefix)
}
