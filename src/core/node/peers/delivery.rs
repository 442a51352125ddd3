//! Converts the messages of peers into mail.

use fated_proto::fated::{
    command::Command,
    peer::{peer_call, peer_message::Body},
};
use prost::Message as _;

use super::replies::reply_from_wire;
use crate::{
    apply::identity_of,
    kernel::{Context, Identity, LogIndex, MemberId},
    node::mail::{FrontendInput, IntegrityInput, Mail, PeerRequest, RefillInput, SnapshotsInput},
};

/// Sends a message of the peer `from` to the actor that handles it.
pub(super) fn deliver(from: MemberId, body: Body, cx: &mut Context<'_, Mail>) {
    let mail = match body {
        Body::Removed(_) | Body::Ping(_) | Body::Pong(_) => return,
        Body::SnapshotChunk(chunk) => Mail::Snapshots(SnapshotsInput::Chunk { from, chunk }),
        Body::SnapshotAck(ack) => Mail::Snapshots(SnapshotsInput::Ack { from, ack }),
        Body::StateHash(report) => Mail::Integrity(IntegrityInput::Report {
            from,
            index: LogIndex::new(report.index),
            hash: report.hash,
        }),
        Body::PositionRequest(request) => Mail::Refill(RefillInput::Request { from, request }),
        Body::Position(position) => Mail::Refill(RefillInput::Report { from, position }),
        Body::Call(call) => {
            let request = match call.request {
                Some(peer_call::Request::KeepAlive(request)) => PeerRequest::KeepAlive(request),
                Some(peer_call::Request::TimeToLive(request)) => PeerRequest::TimeToLive(request),
                Some(peer_call::Request::Promote(request)) => PeerRequest::Promote(request),
                None => return,
            };
            let caller = match call.caller.map(Command::decode) {
                Some(Ok(command)) => identity_of(&command),
                Some(Err(_)) => Identity::Forged,
                // An earlier version has authorized the call only on its own state.
                None => Identity::Member,
            };
            Mail::Frontend(FrontendInput::PeerCall {
                caller,
                from,
                id: call.id,
                request,
            })
        }
        Body::Reply(reply) => {
            let id = reply.id;
            let Some(result) = reply_from_wire(reply) else {
                return;
            };
            Mail::Frontend(FrontendInput::PeerReply { id, result })
        }
    };
    cx.send(mail);
}
