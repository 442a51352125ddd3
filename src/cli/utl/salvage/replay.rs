//! Prepares and reports the replay of the log on a store that has lost records.

use std::{collections::BTreeSet, ops::ControlFlow};

use bytes::Bytes;
use fated_core::{
    apply::{AppliedEntry, decode_command},
    backend::{Backend, Bucket, View},
    kernel::{Fault, MemberId},
    membership::{Cluster, Member},
    raft::{Entry, EntryKind},
    wal::RecoveredLog,
};
use fated_lmdb::{Lmdb, StoreReport};
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
    fated::command::{ConfChangeCommand, command::Body, conf_change_command::Kind},
};
use prost::Message;

/// Replaces an incomplete member list by the intact members, the owner of the log and the proposers
/// of its entries. The state machine does not load an inconsistent list, and skips the commands of
/// a proposer that is not in it. The snapshot omits the list.
pub fn replace_lost_members(
    store: &Lmdb,
    report: &StoreReport,
    log: &RecoveredLog,
) -> Result<(), Fault> {
    let mut view = View::new(store.clone())?;
    let mut tables = report.incomplete.iter();
    if tables.all(|(bucket, _)| *bucket != Bucket::Members)
        && Cluster::load(&view).is_ok_and(|cluster| cluster.members().next().is_some())
    {
        return Ok(());
    }
    let (cluster, own) = log.header;
    let mut ids = BTreeSet::<u64>::new();
    // In reverse, so that a member that the replay adds is removed after its last command.
    for entry in log.entries.iter().rev() {
        if entry.kind != EntryKind::ConfChange {
            let decoded = decode_command(&entry.data).ok();
            ids.extend(decoded.map(|(command, _)| command.proposer));
        } else if let Ok(change) = ConfChangeCommand::decode(entry.data.clone())
            && matches!(change.kind(), Kind::AddVoter | Kind::AddLearner)
            && (report.position).is_some_and(|(applied, _)| entry.id.index > applied.index)
        {
            ids.remove(&change.member_id);
        }
    }
    ids.insert(own.get());
    for bucket in [Bucket::Cluster, Bucket::Members, Bucket::MembersRemoved] {
        let mut keys = Vec::new();
        let scanned = view.range(bucket, b"", None, &mut |key, _| {
            keys.push(Bytes::copy_from_slice(key));
            ControlFlow::Continue(())
        });
        scanned?;
        for key in keys {
            if bucket == Bucket::Members {
                ids.extend(key.first_chunk().copied().map(u64::from_be_bytes));
            }
            view.delete(bucket, key);
        }
    }
    let members = ids.into_iter().filter(|id| *id != 0).map(|id| Member {
        id: MemberId::new(id),
        peer_urls: vec![format!("http://{id:x}.invalid:2380")],
        ..Member::default()
    });
    Cluster::default()
        .bootstrap(&mut view, cluster, members.collect())
        .map_err(Fault::State)?;
    view.cut()
        .map_or(Ok(()), |batch| store.commit(&batch).map(drop))
        .map_err(Fault::Disk)
}

/// Prints an entry that has failed or has comparisons, with the keys that it can write. With the
/// lost records, it may have had another result.
pub fn print_if_uncertain(entry: &Entry, applied: &AppliedEntry) {
    let (Some(op), Ok((command, _))) = (applied.op, decode_command(&entry.data)) else {
        return;
    };
    let mut writes = CommandWrites::default();
    match &command.body {
        Some(Body::Put(put)) => writes.add_put(put),
        Some(Body::DeleteRange(delete)) => writes.add_delete(delete),
        Some(Body::Txn(txn)) => writes.add_txn(txn),
        Some(_) | None => {}
    }
    let reason = match &applied.result {
        Err(error) => format!("has failed ({error})"),
        Ok(_) if writes.is_conditional && !writes.keys.is_empty() => "has comparisons".to_owned(),
        Ok(_) => return,
    };
    let keys = String::from_iter(writes.keys.iter().map(|keys| format!("; check {keys}")));
    let index = applied.id.index;
    println!("uncertain: entry {index} ({op}) {reason}{keys}");
}

/// The writes in all branches of a command.
#[derive(Default)]
struct CommandWrites {
    /// Descriptions of the keys and ranges.
    keys: BTreeSet<String>,
    is_conditional: bool,
}

impl CommandWrites {
    fn add_put(&mut self, put: &PutRequest) {
        let key = put.key.escape_ascii();
        self.keys.insert(format!("key \"{key}\""));
    }

    fn add_delete(&mut self, delete: &DeleteRangeRequest) {
        let (key, end) = (delete.key.escape_ascii(), delete.range_end.escape_ascii());
        self.keys.insert(match delete.range_end.is_empty() {
            true => format!("key \"{key}\""),
            false => format!("keys from \"{key}\" to \"{end}\""),
        });
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        self.is_conditional |= !txn.compare.is_empty();
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestDeleteRange(delete)) => self.add_delete(delete),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                Some(Request::RequestRange(_)) | None => {}
            }
        }
    }
}
