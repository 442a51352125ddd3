//! Tests of the readers on directories in the states that a crash of etcd can leave.

use std::fs;

use fated_core::{
    apply::StateMachine,
    backend::Memory,
    kernel::{EntryId, LeaseId, MemberId, RequestId},
    membership::Version,
    node::mail::encode_command,
    raft::{Entry, EntryKind},
};
use fated_proto::{
    etcdserverpb::{self as rpc, AlarmType},
    fated::command::command::Body,
};
use prost::Message;
use tempfile::TempDir;

use super::{
    EtcdDirectory, EtcdPaths, EtcdPosition,
    fuzz::{APPLIED, IDS, SETTINGS, change, entries, member, members, put, request, store_file},
    log::{REQUEST_ENTRY, SegmentEncoder, StateRecord},
    members::EtcdMembers,
    output::{store_records, translate},
    request::{EtcdAction, EtcdCaller, EtcdRequest, V2Request, VersionRequest},
};

/// A directory of etcd 3.5 whose store has no keys.
struct TestDirectory {
    paths: EtcdPaths,
    segment: SegmentEncoder,
    _home: TempDir,
}

impl TestDirectory {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let paths = EtcdPaths::new(home.path(), None);
        fs::create_dir_all(&paths.snap_dir).unwrap();
        fs::create_dir_all(&paths.wal_dir).unwrap();
        let (segment, _home) = (SegmentEncoder::new(IDS), home);
        let mut dir = Self {
            paths,
            segment,
            _home,
        };
        dir.write_store("db", &members(), APPLIED);
        dir.add_snapshot(APPLIED);
        dir.commit(APPLIED.index);
        dir
    }

    fn write_store(&self, name: &str, members: &EtcdMembers, applied: EtcdPosition) {
        let file = store_file(store_records(members, applied, Version::new(3, 5, 0)));
        fs::write(self.paths.snap_dir.join(name), file).unwrap();
    }

    fn add_snapshot(&mut self, at: EtcdPosition) {
        let name = format!("{:016x}-{:016x}.snap", at.term, at.index);
        fs::write(self.paths.snap_dir.join(name), members().to_snapshot(at)).unwrap();
        self.segment.add_snapshot(at, members().roles());
    }

    fn append(&mut self, term: u64, first: u64, all: &[(i32, Vec<u8>)]) {
        (entries(term, first, all).iter()).for_each(|entry| self.segment.add_entry(entry));
    }

    fn commit(&mut self, commit: u64) {
        let (term, vote) = (4, 0);
        self.segment.add_state(StateRecord { term, vote, commit });
    }

    fn open_with(&self, segment: &[u8]) -> Result<EtcdDirectory, String> {
        let preallocated = [segment, &[0; 2048]].concat();
        fs::write(self.paths.wal_dir.join(SegmentEncoder::NAME), preallocated).unwrap();
        EtcdDirectory::open(&self.paths, 1).map_err(|error| error.to_string())
    }

    fn open(&self) -> Result<EtcdDirectory, String> {
        self.open_with(&self.segment.bytes)
    }

    fn convert(&self) -> StateMachine<Memory> {
        let memory = Memory::default();
        self.open().unwrap().convert(&memory, SETTINGS).unwrap();
        StateMachine::load(memory, 1).unwrap()
    }
}

fn puts(keys: &[&'static str]) -> Vec<(i32, Vec<u8>)> {
    let entry = |key: &&'static str| request(EtcdAction::Put(put(key, 0)));
    keys.iter().map(entry).collect()
}

/// Returns the keys with their revisions.
fn keys(machine: &StateMachine<Memory>) -> String {
    let all = rpc::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let found = machine.range(&all).unwrap().kvs.into_iter();
    let found = found.map(|kv| format!("{}{}", kv.key.escape_ascii(), kv.mod_revision));
    found.collect::<Vec<_>>().join(" ")
}

#[test]
fn open_entries_are_applied_and_replaced_ones_are_not() {
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &puts(&["a", "b", "c"]));
    dir.append(3, 7, &puts(&["d"]));
    let opened = dir.open().unwrap();
    assert_eq!(opened.last, EtcdPosition { term: 3, index: 7 });
    assert_eq!((opened.commit, opened.term), (5, 4));
    let machine = dir.convert();
    assert_eq!(keys(&machine), "a2 d3");
    assert!(machine.cluster().is_removed(MemberId::new(7)));
}

/// Goal: etcd receives no put that needs the record of a key that its transaction has deleted.
#[test]
fn an_open_put_of_a_deleted_key_loses_its_ignore_flags() {
    use rpc::request_op::Request;
    let txn = |requests: Vec<Request>| {
        let requests = requests.into_iter().map(Some);
        rpc::TxnRequest {
            success: requests.map(|request| rpc::RequestOp { request }).collect(),
            ..Default::default()
        }
    };
    let touch = |key, ignores| {
        Request::RequestPut(rpc::PutRequest {
            ignore_value: ignores,
            ignore_lease: ignores,
            ..put(key, 0)
        })
    };
    let whole = |ignores| {
        let delete = Request::RequestDeleteRange(rpc::DeleteRangeRequest {
            key: "b".into(),
            range_end: "\0".into(),
            ..Default::default()
        });
        let nested = Request::RequestTxn(txn(vec![touch("c", ignores)]));
        txn(vec![delete, touch("a", true), touch("b", ignores), nested])
    };
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &puts(&["a", "b", "c"]));
    let mut machine = dir.convert();
    let EntryId { term, index } = machine.applied();
    let index = index.next();
    let entry = Entry {
        id: EntryId { term, index },
        kind: EntryKind::Normal,
        data: encode_command(RequestId::ZERO, MemberId::new(1), Body::Txn(whole(true))),
    };
    let record = translate(&mut machine, &entry).unwrap();
    let action = EtcdRequest::decode(&record.data).unwrap().action;
    assert!(matches!(action, Some(EtcdAction::Txn(found)) if found == whole(false)));
}

#[test]
fn a_received_store_counts_once_the_log_commits_it() {
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &puts(&["a", "b", "c", "d"]));
    let received = EtcdPosition { term: 3, index: 8 };
    dir.add_snapshot(received);
    assert_eq!(keys(&dir.convert()), "a2 b3");
    dir.commit(8);
    assert!(dir.open().unwrap_err().contains("before the last snapshot"));
    dir.write_store("0000000000000008.snap.db", &members(), received);
    assert_eq!(dir.open().unwrap().last, received);
    dir.append(3, 9, &puts(&["e"]));
    assert_eq!(keys(&dir.convert()), "e2");
}

/// Goal: a write that ends at any sector is dropped, and no changed byte loses an entry.
#[test]
fn a_torn_write_is_dropped_and_damage_is_reported() {
    let mut dir = TestDirectory::new();
    let large = rpc::PutRequest {
        value: vec![1; 700].into(),
        ..put("k", 0)
    };
    dir.append(2, 6, &puts(&["a", "b"]));
    let acknowledged = dir.segment.bytes.len();
    dir.append(2, 8, &vec![request(EtcdAction::Put(large)); 2]);
    let whole = &dir.segment.bytes;
    for (sectors, last) in [(1, 7), (2, 8), (3, 8)] {
        let torn = dir.open_with(&whole[..sectors * 512]).unwrap();
        assert_eq!((torn.is_torn, torn.last.index), (true, last));
    }
    for at in 0..acknowledged {
        for mask in [0x08, whole[at]] {
            let mut changed = whole.clone();
            changed[at] ^= mask;
            let last = dir.open_with(&changed).map(|opened| opened.last.index);
            assert!(matches!(last, Ok(9) | Err(_)), "byte {at}: {last:?}");
        }
    }
}

#[test]
fn missing_and_unknown_data_are_rejected() {
    let rejected = |prepare: &dyn Fn(&mut TestDirectory), cause: &str| {
        let mut dir = TestDirectory::new();
        prepare(&mut dir);
        let error = dir.open().unwrap_err();
        assert!(error.contains(cause), "{error}");
    };
    rejected(&|dir| dir.append(2, 7, &puts(&["a"])), "are missing");
    rejected(&|dir| dir.commit(6), "6 is committed");
    let unknown = [(REQUEST_ENTRY, vec![0x62, 0])];
    rejected(&|dir| dir.append(2, 6, &unknown), "entry 6 is unknown");
    rejected(&|dir| dir.append(2, 6, &[(2, vec![])]), "is unknown");
    rejected(&|dir| dir.segment.add(6, vec![1]), "damaged record");
    let ahead = EtcdPosition { term: 2, index: 6 };
    rejected(&|dir| dir.write_store("db", &members(), ahead), "ends at");
    let newer = EtcdMembers {
        version: "3.8.0".to_owned(),
        ..members()
    };
    let store = store_file(store_records(&newer, APPLIED, Version::new(3, 8, 0)));
    rejected(&|dir| fs::write(dir.paths.store(), &store).unwrap(), "3.8");
}

/// Goal: the error for a key that `etcdctl migrate` has written twice names the remedy.
#[test]
fn contradicting_records_need_a_compaction() {
    let dir = TestDirectory::new();
    let record = |main: u8| {
        let key = [&u64::from(main).to_be_bytes()[..], b"_", &[0; 8]].concat();
        (key, vec![10, 1, b'k', 16, main, 24, main, 32, 1])
    };
    let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
    records.insert("key", [record(2), record(3)].into());
    fs::write(dir.paths.store(), store_file(records)).unwrap();
    let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
    let error = converted.unwrap_err().to_string();
    assert!(error.contains("etcdctl compaction --physical"), "{error}");
}

#[test]
fn a_damaged_lease_is_rejected() {
    let dir = TestDirectory::new();
    let convert = |ttl_byte: u8| {
        let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
        let lease = (8_i64.to_be_bytes().to_vec(), vec![0x08, 8, 0x10, ttl_byte]);
        records.insert("lease", [lease].into());
        fs::write(dir.paths.store(), store_file(records)).unwrap();
        dir.open().unwrap().convert(&Memory::default(), SETTINGS)
    };
    convert(0x64).unwrap();
    let error = convert(0xe4).unwrap_err().to_string();
    assert!(error.contains("lease record"), "{error}");
}

/// Goal: damage that hides whole records does not yield a store without them.
#[test]
fn damaged_buckets_and_lost_revisions_are_rejected() {
    const PAGE_BYTES: usize = 4096;
    let dir = TestDirectory::new();
    let store = |bucket: &'static str, first: u8| {
        let record = |main: u8| {
            let key = [&u64::from(main).to_be_bytes()[..], b"_", &[0; 8]].concat();
            (key, vec![10, 1, main, 16, main, 24, main, 32, 1])
        };
        let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
        records.insert(bucket, (first..=127).map(record).collect());
        store_file(records)
    };
    let convert = |file: Vec<u8>| -> Result<i64, String> {
        fs::write(dir.paths.store(), file).unwrap();
        let converted = dir.open()?.convert(&Memory::default(), SETTINGS);
        converted.map_err(|error| error.to_string())
    };
    let cleared = |at: usize| {
        let mut file = store("key", 2);
        file[at] = 0;
        file
    };
    assert_eq!(convert(store("key", 2)), Ok(127));
    // Page 4 is the branch of the keys. Page 5 is the root, and they are its second element.
    for (file, cause) in [
        (store("kex", 2), "unknown bucket \"kex\""),
        (store("key", 3), "lacks revision 2"),
        (cleared(4 * PAGE_BYTES + 10), "branch without children"),
        (cleared(5 * PAGE_BYTES + 32), "in place of a bucket"),
    ] {
        let error = convert(file).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

/// Goal: a dry run finds the names and the gaps between revisions that a takeover refuses.
#[test]
fn a_sample_has_the_roles_and_the_compactions() {
    let dir = TestDirectory::new();
    let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
    let mut sample_with = |bucket: &'static str, key: &[u8], value: &[u8]| {
        let table = records.entry(bucket).or_default();
        table.insert(key.to_vec(), value.to_vec());
        fs::write(dir.paths.store(), store_file(records.clone())).unwrap();
        let sampled = dir.open().unwrap().convert_sample(&Memory::default(), 100);
        sampled.map_err(|error| error.to_string())
    };
    let revision = [&9_u64.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let error = sample_with("key", &revision, &[10, 1, b'k', 16, 4, 24, 9, 32, 1]).unwrap_err();
    assert!(error.contains("lacks revision 8"), "{error}");
    sample_with("meta", b"finishedCompactRev", &revision).unwrap();
    let error = sample_with("authRoles", b"b\xfcro", b"\x0a\x04b\xfcro").unwrap_err();
    assert!(error.contains(r"b\xfcro"), "{error}");
    assert!(error.contains("not UTF-8"), "{error}");
}

/// Goal: the gaps that `etcdctl migrate` leaves between revisions do not count as damage.
#[test]
fn a_store_that_was_migrated_from_v2_may_lack_revisions() {
    let mut dir = TestDirectory::new();
    let key = [&9_u64.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let record = vec![10, 1, b'k', 16, 4, 24, 9, 32, 1];
    let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
    records.insert("key", [(key, record)].into());
    fs::write(dir.paths.store(), store_file(records)).unwrap();
    let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
    let error = converted.unwrap_err().to_string();
    assert!(error.contains("`etcdctl compaction 8`"), "{error}");
    let request = V2Request {
        method: "PUT".into(),
        path: "/1/k".into(),
        value: "v".into(),
    };
    dir.append(2, 6, &[(REQUEST_ENTRY, request.encode_to_vec())]);
    assert_eq!(keys(&dir.convert()), "k9");
}

#[test]
fn the_members_follow_the_v2_store_and_the_log() {
    let mut dir = TestDirectory::new();
    let mut restored = members();
    restored.members.insert(66, member(66, false));
    dir.write_store("db", &restored, APPLIED);
    let v2 = |path: &'static str, value: &'static str| {
        let (method, path, value) = ("PUT".into(), path.into(), value.into());
        let request = V2Request {
            method,
            path,
            value,
        };
        (REQUEST_ENTRY, request.encode_to_vec())
    };
    let committed = [
        change(3, &member(2, true)),
        change(3, &member(3, true)),
        change(0, &member(7, false)),
        v2("/0/members/2/attributes", r#"{"name":"second"}"#),
    ];
    dir.append(2, 6, &committed);
    dir.commit(9);
    assert!(!dir.open().unwrap().has_v2_keys());
    dir.append(2, 10, &[change(0, &member(4, false)), v2("/1/k", "v")]);
    let opened = dir.open().unwrap();
    assert!(opened.has_v2_keys());
    assert_eq!(opened.voters, [[1].into(), [1, 4].into()]);
    let machine = dir.convert();
    let found = machine
        .members()
        .map(|it| (it.id.get(), &*it.name, it.learner));
    let expected = [(1, "", false), (2, "second", true), (4, "", false)];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

fn by(user: &str, auth_revision: u64, action: EtcdAction) -> (i32, Vec<u8>) {
    let caller = Some(EtcdCaller {
        request_id: 1,
        user: user.to_owned(),
        auth_revision,
    });
    let action = Some(action);
    (
        REQUEST_ENTRY,
        EtcdRequest { caller, action }.encode_to_vec(),
    )
}

fn add(name: &str) -> EtcdAction {
    EtcdAction::UserAdd(rpc::AuthUserAddRequest {
        name: name.to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    })
}

/// Returns a directory whose entries 6 to 9 enable authentication and add `guest` without roles.
fn with_guest() -> TestDirectory {
    let (user, role) = ("root".to_owned(), "root".to_owned());
    let grant = rpc::AuthUserGrantRoleRequest { user, role };
    let mut dir = TestDirectory::new();
    let all = [
        request(add("root")),
        request(EtcdAction::UserGrantRole(grant)),
        request(EtcdAction::AuthEnable(rpc::AuthEnableRequest {})),
        by("root", 1, add("guest")),
    ];
    dir.append(2, 6, &all);
    dir
}

#[test]
fn a_user_without_a_password_needs_no_valid_hash() {
    let request = rpc::AuthUserAddRequest {
        name: "certified".to_owned(),
        hashed_password: "!".to_owned(),
        options: Some(fated_proto::authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let mut dir = with_guest();
    dir.append(2, 10, &[by("root", 4, EtcdAction::UserAdd(request))]);
    assert!(dir.convert().auth().user("certified").is_some());
    let before = dir.convert().auth().revision();
    for (index, name, added) in [(11, "guest", 0), (12, "certified", 1)] {
        let action = EtcdAction::UserChangePassword(rpc::AuthUserChangePasswordRequest {
            name: name.to_owned(),
            hashed_password: "!".to_owned(),
            ..Default::default()
        });
        dir.append(2, index, &[by("root", 5, action)]);
        assert_eq!(dir.convert().auth().revision(), before + added, "{name}");
    }
}

/// Goal: a transaction that etcd may have acknowledged is not dropped.
#[test]
fn a_transaction_whose_permission_depends_on_the_release_is_refused() {
    let txn = |request| rpc::TxnRequest {
        success: vec![rpc::RequestOp {
            request: Some(request),
        }],
        ..Default::default()
    };
    let plain = txn(rpc::request_op::Request::RequestPut(put("k", 0)));
    let nested = txn(rpc::request_op::Request::RequestTxn(plain.clone()));
    for (user, alarm) in [("guest", AlarmType::None), ("root", AlarmType::Nospace)] {
        let alarm = rpc::AlarmRequest {
            action: i32::from(alarm != AlarmType::None),
            member_id: 1,
            alarm: alarm as i32,
        };
        let mut dir = with_guest();
        dir.append(2, 10, &[request(EtcdAction::Alarm(alarm))]);
        dir.append(2, 11, &[by(user, 4, EtcdAction::Txn(plain.clone()))]);
        assert_eq!(keys(&dir.convert()), "");
        dir.append(2, 12, &[by(user, 4, EtcdAction::Txn(nested.clone()))]);
        let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
        let error = converted.unwrap_err().to_string();
        assert!(error.contains("entry 12 of etcd's log is a"), "{error}");
    }
}

/// Goal: a grant with an empty key, which etcd 3.4.23 stores, is not dropped.
#[test]
fn a_grant_whose_validity_depends_on_the_release_is_refused() {
    let name = "reader".to_owned();
    let role = rpc::AuthRoleAddRequest { name: name.clone() };
    let perm = Some(fated_proto::authpb::Permission {
        range_end: "\0".into(),
        ..Default::default()
    });
    let grant = rpc::AuthRoleGrantPermissionRequest { name, perm };
    let all = [
        request(EtcdAction::RoleAdd(role)),
        request(EtcdAction::RoleGrantPermission(grant)),
    ];
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &all);
    let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
    let error = converted.unwrap_err().to_string();
    assert!(error.contains("entry 7 of etcd's log is a"), "{error}");
}

#[test]
fn requests_that_etcd_rejects_have_no_effect() {
    let alarm = rpc::AlarmRequest {
        action: 1,
        member_id: 1,
        alarm: AlarmType::Nospace as i32,
    };
    let mut dir = with_guest();
    let all = [
        by("guest", 4, add("intruder")),
        by("guest", 4, EtcdAction::Put(put("denied", 0))),
        by("root", 3, EtcdAction::Put(put("stale", 0))),
        by("root", 4, EtcdAction::Put(put("unleased", 8))),
        request(EtcdAction::LeaseGrant(rpc::LeaseGrantRequest {
            ttl: 1,
            id: 8,
        })),
        by("root", 4, EtcdAction::Put(put("kept", 8))),
        by(
            "guest",
            4,
            EtcdAction::LeaseRevoke(rpc::LeaseRevokeRequest { id: 8 }),
        ),
        request(EtcdAction::Alarm(alarm)),
        by("root", 4, EtcdAction::Put(put("full", 0))),
    ];
    dir.append(2, 10, &all);
    let machine = dir.convert();
    assert_eq!(keys(&machine), "kept2");
    assert_eq!(machine.lessor().granted_ttl(LeaseId::new(8)), Some(2));
    assert!(machine.auth().users().eq(["guest", "root"]));
    let hash = machine.auth().user("root").unwrap().password().unwrap();
    assert!(bcrypt::verify("secret", std::str::from_utf8(hash).unwrap()).unwrap());
    assert!(machine.alarms().any(AlarmType::Nospace));
}

#[test]
fn a_deactivation_for_member_zero_keeps_the_alarms_of_other_members() {
    use rpc::alarm_request::AlarmAction::{Activate, Deactivate};

    let changes = [(Activate, 0), (Activate, 7), (Deactivate, 0)];
    let changes = changes.map(|(action, member_id)| {
        request(EtcdAction::Alarm(rpc::AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        }))
    });
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &changes);
    dir.append(2, 9, &puts(&["rejected"]));
    let machine = dir.convert();
    assert_eq!(keys(&machine), "");
    let alarms = machine.alarms().list(0);
    assert!(alarms.iter().map(|alarm| alarm.member_id).eq([7]));
}

/// Goal: a role keeps the access of etcd's duplicates, so that the puts that it permits are kept.
#[test]
fn a_repeated_grant_has_the_effect_that_it_has_in_etcd() {
    use fated_proto::authpb::{Permission, Role, permission::Type};

    let permission = |end: &'static str, access: Type| Permission {
        perm_type: access as i32,
        key: "k".into(),
        range_end: end.into(),
    };
    let name = || "app".to_owned();
    let grant = |end: &'static str, access: Type| {
        EtcdAction::RoleGrantPermission(rpc::AuthRoleGrantPermissionRequest {
            name: name(),
            perm: Some(permission(end, access)),
        })
    };
    let revoke = EtcdAction::RoleRevokePermission(rpc::AuthRoleRevokePermissionRequest {
        role: name(),
        key: "k".into(),
        range_end: "z".into(),
    });
    let assign = EtcdAction::UserGrantRole(rpc::AuthUserGrantRoleRequest {
        user: "guest".to_owned(),
        role: name(),
    });
    let role = Role {
        name: name().into(),
        key_permission: vec![permission("z", Type::Read), permission("", Type::Write)],
    };
    let mut dir = with_guest();
    let mut records = store_records(&members(), APPLIED, Version::new(3, 5, 0));
    let stored = (name().into_bytes(), role.encode_to_vec());
    records.insert("authRoles", [stored].into());
    fs::write(dir.paths.store(), store_file(records)).unwrap();
    let all = [
        by("root", 4, assign),
        by("guest", 5, grant("", Type::Readwrite)),
        by("root", 5, grant("", Type::Read)),
        by("guest", 6, EtcdAction::Put(put("k", 0))),
    ];
    dir.append(2, 10, &all);
    assert_eq!(keys(&dir.convert()), "k2");
    // The permission to write is now the first one with its key, so the grant replaces it.
    let all = [by("root", 6, revoke), by("root", 7, grant("", Type::Read))];
    dir.append(2, 14, &all);
    let expected = [permission("", Type::Read)];
    assert_eq!(dir.convert().auth().role("app"), Some(&expected[..]));
}

#[test]
fn an_empty_password_has_a_hash_only_in_the_oldest_version() {
    for (version, is_valid) in [("3.4.0", true), ("3.5.0", false)] {
        let version = version.to_owned();
        let action = EtcdAction::UserChangePassword(rpc::AuthUserChangePasswordRequest {
            name: "guest".to_owned(),
            ..Default::default()
        });
        let all = [
            request(EtcdAction::Version(VersionRequest { version })),
            by("root", 4, action),
        ];
        let mut dir = with_guest();
        dir.append(2, 10, &all);
        let machine = dir.convert();
        let hash = machine.auth().user("guest").unwrap().password().unwrap();
        let verified = bcrypt::verify("", std::str::from_utf8(hash).unwrap());
        assert_eq!(verified.unwrap_or(false), is_valid);
    }
}

fn txn_of(operations: Vec<rpc::request_op::Request>) -> rpc::TxnRequest {
    let requests = operations.into_iter().map(Some);
    rpc::TxnRequest {
        success: requests.map(|request| rpc::RequestOp { request }).collect(),
        ..Default::default()
    }
}

/// Goal: the last entry of each case is refused up to the versions in which its result is unknown.
#[test]
fn a_request_whose_result_is_not_in_the_log_is_refused() {
    use AlarmType::{Corrupt, Nospace};
    use rpc::alarm_request::AlarmAction::{Activate, Deactivate};
    use rpc::request_op::Request::{RequestPut, RequestTxn};

    let alarm = |action: rpc::alarm_request::AlarmAction, kind: AlarmType| {
        request(EtcdAction::Alarm(rpc::AlarmRequest {
            action: action as i32,
            member_id: 1,
            alarm: kind as i32,
        }))
    };
    let plain = || txn_of(vec![RequestPut(put("k", 0))]);
    let nested = || EtcdAction::Txn(txn_of(vec![RequestTxn(plain())]));
    let grant = EtcdAction::LeaseGrant(rpc::LeaseGrantRequest { ttl: 9, id: 8 });
    let revoke = EtcdAction::LeaseRevoke(rpc::LeaseRevokeRequest { id: 8 });
    let leased = by("root", 4, EtcdAction::Put(put("k", 8)));
    let (full, corrupt) = (|| alarm(Activate, Nospace), alarm(Activate, Corrupt));
    let mixed = vec![full(), corrupt, alarm(Deactivate, Corrupt), leased.clone()];
    let cases = [
        (vec![by("root", 3, EtcdAction::Txn(plain()))], 5),
        (vec![by("root", 3, nested())], 7),
        (vec![by("", 0, nested())], 7),
        (vec![full(), by("root", 4, add(""))], 5),
        (vec![full(), by("guest", 4, add("other"))], 6),
        (mixed, 6),
        (vec![request(grant), leased, by("root", 3, revoke)], 6),
    ];
    for (case, (all, known_from)) in cases.into_iter().enumerate() {
        for minor in 5..=7 {
            let version = format!("3.{minor}.0");
            let version = request(EtcdAction::Version(VersionRequest { version }));
            let mut dir = with_guest();
            dir.append(2, 10, &[version]);
            dir.append(2, 11, &all);
            let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
            assert_eq!(converted.is_ok(), minor >= known_from, "{case} in {minor}");
        }
    }
}

#[test]
fn a_write_is_refused_if_the_store_has_only_one_of_two_earlier_alarms() {
    for earlier in [AlarmType::Nospace, AlarmType::Corrupt] {
        let (mut cleared, mut raised) = <(rpc::AlarmRequest, rpc::AlarmMember)>::default();
        (cleared.action, cleared.alarm) = (2, earlier as i32);
        (raised.member_id, raised.alarm) = (1, AlarmType::Nospace as i32);
        let applied = EtcdPosition { term: 2, index: 6 };
        let mut records = store_records(&members(), applied, Version::new(3, 5, 0));
        records.insert("alarm", [(raised.encode_to_vec(), Vec::new())].into());
        let mut dir = TestDirectory::new();
        fs::write(dir.paths.store(), store_file(records)).unwrap();
        dir.append(2, 6, &[request(EtcdAction::Alarm(cleared))]);
        dir.append(2, 7, &puts(&["k"]));
        let converted = dir.open().unwrap().convert(&Memory::default(), SETTINGS);
        assert_eq!(converted.is_ok(), earlier == AlarmType::Nospace);
    }
}

#[test]
fn a_transaction_with_an_undefined_sort_order_is_applied() {
    use rpc::request_op::Request::{RequestPut, RequestRange, RequestTxn};

    let range = RequestRange(rpc::RangeRequest {
        key: "k".into(),
        sort_order: 3,
        ..Default::default()
    });
    let operations = vec![RequestTxn(txn_of(vec![range])), RequestPut(put("k", 0))];
    let mut dir = TestDirectory::new();
    dir.append(2, 6, &[request(EtcdAction::Txn(txn_of(operations)))]);
    assert_eq!(keys(&dir.convert()), "k2");
}
