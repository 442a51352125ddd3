//! Fuzz target for the readers of etcd's directory, and the samples that the tests share with it.

use std::path::Path;

use bytes::Bytes;
use fated_core::{
    apply::{StateMachine, export::ClusterRecords},
    backend::Memory,
    bolt::{Reader, Writer},
    membership::Version,
};
use fated_proto::etcdserverpb::{self as rpc, request_op::Request};
use prost::Message;

use super::{
    EtcdDirectory, EtcdLog, EtcdPosition, ReplaySettings,
    directory::EtcdStore,
    log::{CHANGE_ENTRY, EntryRecord, IdsRecord, REQUEST_ENTRY, SegmentEncoder, StateRecord},
    members::{EtcdMember, EtcdMembers, MemberChange},
    output::store_records,
    request::{EtcdAction, EtcdRequest},
};

pub(super) const IDS: IdsRecord = IdsRecord {
    member: 1,
    cluster: 9,
};
/// Last entry of the sample store.
pub(super) const APPLIED: EtcdPosition = EtcdPosition { term: 2, index: 5 };
pub(super) const SETTINGS: ReplaySettings = ReplaySettings {
    min_ttl_seconds: 2,
    bcrypt_cost: 4,
};

/// Converts a directory. The first byte selects the file that the others replace, or the part of it
/// that lies behind a checksum.
pub(crate) fn directory(bytes: &[u8]) {
    let Some((file, bytes)) = bytes.split_first() else {
        return;
    };
    let version = Version::new(3, 5 + u32::from(file >> 7), 0);
    let mut store = store_file(store_records(&members(), APPLIED, version));
    let (mut segment, mut v2) = (sample_log(), Some(members()));
    match file & 7 {
        0 => segment = bytes.to_vec(),
        1 => segment = log_of_records(bytes),
        2 => v2 = EtcdMembers::from_snapshot(Bytes::copy_from_slice(bytes)),
        3 => v2 = EtcdMembers::from_v2_store(bytes),
        _ => store = bytes.to_vec(),
    }
    let convert = || {
        let mut log = EtcdLog::default();
        log.add_segment(&segment.into())?;
        let (path, memory) = (Path::new("etcd"), Memory::default());
        let store = EtcdStore::new(Reader::open(&store[..], store.len() as u64).ok()?, path);
        let directory = EtcdDirectory::assemble(store.ok()?, &log, path, (APPLIED.index, v2?), 1);
        directory.ok()?.convert(&memory, SETTINGS).ok()?;
        Some(StateMachine::load(memory, 1).expect("a converted store can be loaded"))
    };
    convert();
}

/// Returns a log with valid checksums. Each record is preceded by its type and its length.
fn log_of_records(mut bytes: &[u8]) -> Vec<u8> {
    let mut segment = SegmentEncoder::new(IDS);
    while let [kind, length, rest @ ..] = bytes {
        let (data, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        segment.add(i64::from(*kind), data.to_vec());
        bytes = rest;
    }
    segment.bytes
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let records = sample_entries().into_iter().flat_map(|entry| {
        let data = entry.encode_to_vec();
        [vec![2, data.len() as u8], data].concat()
    });
    let snapshot = members().to_snapshot(APPLIED);
    let json = snapshot.iter().position(|byte| *byte == b'{');
    let json = json.zip(snapshot.iter().rposition(|byte| *byte == b'}'));
    let (first, last) = json.expect("the snapshot has the v2 store");
    let store = store_records(&members(), APPLIED, Version::new(3, 6, 0));
    vec![
        [&[0][..], &sample_log()].concat(),
        [1].into_iter().chain(records).collect(),
        [&[2][..], &snapshot].concat(),
        [&[3][..], &snapshot[first..=last]].concat(),
        [&[4][..], &store_file(store)].concat(),
    ]
}

pub(super) fn member(id: u64, is_learner: bool) -> EtcdMember {
    EtcdMember {
        id,
        peer_urls: Some(vec![format!("http://m{id}:2380")]),
        is_learner,
        ..EtcdMember::default()
    }
}

pub(super) fn members() -> EtcdMembers {
    EtcdMembers {
        members: [(1, member(1, false))].into(),
        removed: [7].into(),
        version: "3.5.0".to_owned(),
        has_v2_keys: false,
    }
}

pub(super) fn store_file(records: ClusterRecords) -> Vec<u8> {
    let fill = |mut writer: Writer| {
        for (bucket, records) in &records {
            writer.begin(bucket);
            records
                .iter()
                .for_each(|(key, value)| writer.put(key, value));
        }
        writer.finish()
    };
    fill(Writer::writing(fill(Writer::measuring()).0)).1
}

pub(super) fn request(action: EtcdAction) -> (i32, Vec<u8>) {
    let (caller, action) = (None, Some(action));
    (
        REQUEST_ENTRY,
        EtcdRequest { caller, action }.encode_to_vec(),
    )
}

pub(super) fn put(key: &'static str, lease: i64) -> rpc::PutRequest {
    rpc::PutRequest {
        key: key.into(),
        lease,
        ..Default::default()
    }
}

pub(super) fn change(kind: i32, member: &EtcdMember) -> (i32, Vec<u8>) {
    let change = MemberChange {
        kind,
        member: member.id,
        json: serde_json::json!(member).to_string().into(),
    };
    (CHANGE_ENTRY, change.encode_to_vec())
}

/// Numbers the entries of a term from an index on.
pub(super) fn entries(term: u64, first: u64, all: &[(i32, Vec<u8>)]) -> Vec<EntryRecord> {
    let entry = |((kind, data), index): (&(i32, Vec<u8>), u64)| EntryRecord {
        kind: *kind,
        term,
        index,
        data: data.clone().into(),
    };
    all.iter().zip(first..).map(entry).collect()
}

fn sample_entries() -> Vec<EntryRecord> {
    let operation = Some(Request::RequestPut(put("b", 3)));
    let txn = rpc::TxnRequest {
        success: vec![rpc::RequestOp { request: operation }],
        ..Default::default()
    };
    let user = rpc::AuthUserAddRequest {
        name: "root".to_owned(),
        hashed_password: "eA==".to_owned(),
        ..Default::default()
    };
    let grant = rpc::AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    let (revision, physical) = (3, false);
    let actions = [
        EtcdAction::LeaseGrant(rpc::LeaseGrantRequest { ttl: 9, id: 3 }),
        EtcdAction::Put(put("a", 3)),
        EtcdAction::Txn(txn),
        EtcdAction::Compact(rpc::CompactionRequest { revision, physical }),
        EtcdAction::LeaseRevoke(rpc::LeaseRevokeRequest { id: 3 }),
        EtcdAction::UserAdd(user),
        EtcdAction::UserGrantRole(grant),
        EtcdAction::AuthEnable(rpc::AuthEnableRequest {}),
    ];
    let all = actions.into_iter().map(request);
    let all: Vec<_> = all.chain([change(3, &member(2, true))]).collect();
    entries(APPLIED.term, APPLIED.index + 1, &all)
}

fn sample_log() -> Vec<u8> {
    let mut segment = SegmentEncoder::new(IDS);
    segment.add_snapshot(APPLIED, members().roles());
    (sample_entries().iter()).for_each(|entry| segment.add_entry(entry));
    let (term, commit) = (APPLIED.term, APPLIED.index);
    segment.add_state(StateRecord {
        term,
        vote: 1,
        commit,
    });
    segment.bytes
}
