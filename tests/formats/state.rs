//! Applies one log with every kind of command, and compares the entries, the state hashes, the
//! stored records and the snapshot stream with the stored examples.

use std::ops::ControlFlow;

use bytes::Bytes;
use fated_core::{
    apply::{InitialMember, StateMachine},
    backend::{Backend, Bucket, Memory, ReadSnapshot, WriteBatch, stream},
    kernel::{Instant, TokenDigest},
    raft::{Entry, EntryKind, LEAVE_JOINT},
};
use fated_proto::{
    authpb::Permission,
    etcdserverpb::{self as rpc, AlarmType, alarm_request::AlarmAction, request_op},
    fated::{
        auth::{AuthCommand, Login, Tokens, auth_command::Action},
        command::{self, Command, ConfChangeCommand, command::Body, conf_change_command::Kind},
    },
};
use prost::Message;

use super::{A, B, CLUSTER, assert_stored, hex, id, variant};

const LEASE: i64 = 0x1e;

/// State machine with one line for each applied entry.
struct ExampleLog {
    backend: Memory,
    machine: StateMachine<Memory>,
    lines: Vec<String>,
}

impl ExampleLog {
    fn new() -> Self {
        let backend = Memory::default();
        let mut machine = StateMachine::load(backend.clone(), 1).unwrap();
        let member = InitialMember {
            id: A,
            name: "a".into(),
            peer_urls: vec!["http://a:1".into()],
        };
        machine.bootstrap(CLUSTER, A, &[member]).unwrap();
        let mut log = Self {
            backend,
            machine,
            lines: Vec::new(),
        };
        log.apply("Empty", EntryKind::Normal, Vec::new());
        log.change_keys();
        log.change_cluster();
        log.change_users();
        log.change_members();
        log.machine.commit_now().unwrap();
        log
    }

    fn apply(&mut self, name: &str, kind: EntryKind, data: Vec<u8>) {
        let index = self.machine.applied_index().next().get();
        let entry = Entry {
            id: id(2, index),
            kind,
            data: data.into(),
        };
        let applied = self.machine.apply(&entry, Instant::ZERO).unwrap();
        let result = applied.result.err().map_or(0, |error| error.number());
        let (hash, data) = (self.machine.state_hash(), hex(&entry.data));
        self.lines.push(format!(
            "{index} {name} error={result} hash={hash:016x} data={data}"
        ));
    }

    fn command(&self, body: Body) -> Command {
        Command {
            request_id: self.machine.applied_index().get(),
            proposer: A.get(),
            body: Some(body),
            ..Default::default()
        }
    }

    fn run(&mut self, body: Body) {
        let name = variant(&body);
        self.apply(&name, EntryKind::Normal, self.command(body).encode_to_vec());
    }

    fn change_keys(&mut self) {
        let put = |key: &'static str, lease| rpc::PutRequest {
            key: key.into(),
            value: "value".into(),
            lease,
            ..Default::default()
        };
        for id in [LEASE, LEASE + 1] {
            self.run(Body::LeaseGrant(rpc::LeaseGrantRequest { id, ttl: 60 }));
        }
        for lease in [0, LEASE, LEASE + 2] {
            self.run(Body::Put(put("a", lease)));
        }
        let op = |put| rpc::RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        };
        self.run(Body::Txn(rpc::TxnRequest {
            success: vec![op(put("b", 0)), op(put("c", LEASE + 1))],
            ..Default::default()
        }));
        self.run(Body::Compact(rpc::CompactionRequest {
            revision: 3,
            physical: false,
        }));
        self.run(Body::DeleteRange(rpc::DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        }));
        let leases = vec![command::LeaseRemaining {
            id: LEASE,
            remaining_ms: 30_000,
            grant_index: 2,
        }];
        self.run(Body::LeaseCheckpoint(command::LeaseCheckpoint { leases }));
        self.run(Body::LeaseRevoke(command::LeaseRevoke {
            ids: vec![LEASE + 1],
            expired: true,
            grant_indexes: vec![3],
        }));
        // The same command twice in the envelope of session 1, with the time of its writer.
        let command = Command {
            written_at: 1_700_000_000_123,
            ..self.command(Body::Put(put("d", 0)))
        };
        let data = [&[0, 4][..], &1_u64.to_le_bytes(), &command.encode_to_vec()].concat();
        self.apply("Envelope", EntryKind::Normal, data.clone());
        self.apply("Duplicate", EntryKind::Normal, data);
    }

    fn change_cluster(&mut self) {
        self.run(Body::MemberPublish(command::MemberPublish {
            id: A.get(),
            name: "a".into(),
            client_urls: vec!["http://a:2".into()],
        }));
        self.run(Body::ClusterVersion(command::ClusterVersion {
            version: "3.6.0".into(),
        }));
        self.run(Body::Downgrade(command::DowngradeSet {
            enabled: true,
            version: "3.5.0".into(),
        }));
        self.run(Body::Alarm(rpc::AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: A.get(),
            alarm: AlarmType::Nospace.into(),
        }));
    }

    fn change_users(&mut self) {
        let root = || String::from("root");
        let token = Bytes::from(vec![0x70; TokenDigest::BYTES]);
        let perm = Some(Permission {
            perm_type: 2,
            key: "a".into(),
            range_end: "c".into(),
        });
        let actions = [
            Action::UserAdd(rpc::AuthUserAddRequest {
                name: root(),
                hashed_password: "aGFzaA==".into(),
                ..Default::default()
            }),
            Action::RoleAdd(rpc::AuthRoleAddRequest { name: root() }),
            Action::RoleGrantPermission(rpc::AuthRoleGrantPermissionRequest { name: root(), perm }),
            Action::UserGrantRole(rpc::AuthUserGrantRoleRequest {
                user: root(),
                role: root(),
            }),
            Action::UserDelete(Default::default()),
            Action::UserChangePassword(Default::default()),
            Action::UserRevokeRole(Default::default()),
            Action::RoleDelete(Default::default()),
            Action::RoleRevokePermission(Default::default()),
            Action::Disable(Default::default()),
            Action::Enable(Default::default()),
            Action::Login(Login {
                user: root(),
                token: token.clone(),
                revision: 5,
            }),
            Action::TokensUsed(Tokens {
                tokens: vec![token],
            }),
            Action::TokensEnded(Tokens::default()),
        ];
        for action in actions {
            let name = variant(&action);
            let command = self.command(Body::Auth(AuthCommand {
                action: Some(action),
            }));
            self.apply(&name, EntryKind::Auth, command.encode_to_vec());
        }
    }

    fn change_members(&mut self) {
        let change = |log: &mut Self, kind: Kind, member_id: u64, joint| {
            let command = ConfChangeCommand {
                request_id: 1,
                proposer: A.get(),
                kind: kind.into(),
                member_id,
                peer_urls: vec![format!("http://{}:1", variant(&kind).to_lowercase())],
                joint,
                ..Default::default()
            };
            log.apply(
                &variant(&kind),
                EntryKind::ConfChange,
                command.encode_to_vec(),
            );
        };
        change(self, Kind::AddLearner, B.get(), false);
        change(self, Kind::Update, B.get(), false);
        change(self, Kind::Promote, B.get(), true);
        self.apply("LeaveJoint", EntryKind::ConfChange, LEAVE_JOINT.to_vec());
        change(self, Kind::Remove, B.get(), false);
        self.run(Body::MembersSettled(command::MembersSettled {
            index: self.machine.applied_index().get(),
        }));
        change(self, Kind::ForceNewCluster, A.get(), false);
        change(self, Kind::AddLearner, 0xc3, false);
        change(self, Kind::AddVoter, 0xd4, true);
    }
}

/// Goal: every command is encoded as before, and has the same result and state hash.
#[test]
fn entries_and_state_hashes_are_unchanged() {
    assert_stored("entries.txt", &ExampleLog::new().lines);
}

/// Goal: the records of all buckets are stored as before, and a restart loads them.
#[test]
fn stored_records_are_unchanged() {
    let log = ExampleLog::new();
    let snapshot = log.backend.snapshot().unwrap();
    let mut lines = Vec::new();
    for bucket in Bucket::ALL {
        let before = lines.len();
        let mut add = |key: &[u8], value: &[u8]| {
            lines.push(format!(
                "{} key={} value={}",
                bucket.name(),
                hex(key),
                hex(value)
            ));
            ControlFlow::Continue(())
        };
        snapshot
            .range(bucket, &[], None, &mut |key, value| add(key, value))
            .unwrap();
        assert!(lines.len() > before, "{bucket:?} has no example");
    }
    assert_stored("records.txt", &lines);
    let loaded = StateMachine::load(log.backend, 1).unwrap();
    assert_eq!(loaded.state_hash(), log.machine.state_hash());
    assert_eq!(loaded.conf_state(), log.machine.conf_state());
    assert_eq!(loaded.store().revision(), log.machine.store().revision());
}

/// Goal: a snapshot of several chunks is encoded as before, and these bytes are decoded.
#[test]
fn the_snapshot_stream_is_unchanged() {
    let log = ExampleLog::new();
    // The version that wrote the example had no id of the history.
    let mut batch = WriteBatch::default();
    batch.delete(Bucket::Meta, Bucket::HISTORY_KEY.into());
    batch.delete(Bucket::Meta, Bucket::PUBLICATION_KEY.into());
    (batch.consistent, batch.state_hash) = (log.machine.applied(), log.machine.state_hash());
    log.backend.commit(&batch).unwrap();
    let snapshot = log.backend.snapshot().unwrap();
    let (mut lines, mut decoder, mut cursor) = (Vec::new(), stream::Decoder::new(), None);
    while lines.is_empty() || cursor.is_some() {
        let (chunk, next) = stream::read_chunk(&snapshot, cursor.as_ref(), 256).unwrap();
        decoder.push(&chunk).unwrap();
        lines.push(format!("{} {}", lines.len(), hex(&chunk)));
        cursor = next;
    }
    assert_stored("snapshot.txt", &lines);
    let trailer = decoder.finish().unwrap();
    assert_eq!(trailer.consistent, log.machine.applied());
    assert_eq!(trailer.state_hash, log.machine.state_hash());
}
