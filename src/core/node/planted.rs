//! Faults injected between the actors for mutation tests: lost or changed mail. Regular builds
//! contain none of this code.

use bytes::Bytes;
use fated_proto::etcdserverpb::{
    Compare, TxnRequest,
    compare::{self, CompareResult, CompareTarget},
};

use super::{
    Node,
    mail::{ConsensusInput, FrontendInput, Mail, PeersInput},
};
use crate::{
    apply::txn,
    backend::Backend,
    kernel::{DiskOp, Effect, Request, Response},
    mutant,
    raft::Role,
};

impl<B: Backend> Node<B> {
    /// Returns the mail to deliver, or `None` if an injected fault drops it.
    #[inline(always)]
    pub(super) fn inject_mail_fault(&mut self, mut mail: Mail) -> Option<Mail> {
        if mutant!("later-leader-settles-nothing")
            && matches!(
                mail,
                Mail::Consensus(ConsensusInput::UnacknowledgedRemoval { .. })
            )
            && self.consensus.raft().role() != Role::Leader
        {
            return None;
        }
        if let Mail::Frontend(FrontendInput::Load {
            overlay_bytes,
            live_bytes,
            ..
        }) = &mut mail
            && mutant!("space-on-its-way-not-counted")
        {
            *live_bytes -= *overlay_bytes as u64;
        }
        if let Mail::Peers(PeersInput::Members { members, .. }) = &mut mail
            && mutant!("moved-peer-looked-for-where-it-was")
        {
            for (id, urls) in members {
                match self.known.iter().find(|(known, _)| known == id) {
                    Some((_, old)) => urls.clone_from(old),
                    None => self.known.push((*id, urls.clone())),
                }
            }
        }
        if let Mail::Frontend(FrontendInput::Call { request, .. }) = &mut mail
            && mutant!("compare-at-propose")
            && let Request::Txn(txn) = request
            && !txn::is_read_only(txn)
        {
            self.evaluate_compares(txn);
        }
        Some(mail)
    }

    /// Evaluates the compares of a transaction before it is proposed, which is the injected fault.
    fn evaluate_compares(&self, txn: &mut TxnRequest) {
        let compares = TxnRequest {
            compare: std::mem::take(&mut txn.compare),
            ..TxnRequest::default()
        };
        let answer = self.applier.machine().read_txn(&compares);
        let holds = matches!(answer, Ok(Response::Txn(answer)) if answer.succeeded);
        // Versions are never negative, so `Greater` always holds and `Less` never does.
        let result = match holds {
            true => CompareResult::Greater,
            false => CompareResult::Less,
        };
        txn.compare.push(Compare {
            result: result as i32,
            target: CompareTarget::Version as i32,
            key: Bytes::from_static(b"k"),
            target_union: Some(compare::TargetUnion::Version(-1)),
            ..Compare::default()
        });
    }
}

/// Clears the sync flag of all log writes of a step except the last one.
pub(super) fn unsync_earlier_writes(effects: &mut [Effect]) {
    let mut last: Option<&mut bool> = None;
    for effect in effects {
        if let Effect::Disk {
            op: DiskOp::WalWrite { sync, .. },
            ..
        } = effect
            && let Some(earlier) = last.replace(sync)
        {
            *earlier = false;
        }
    }
}
