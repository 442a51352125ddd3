//! Converts the results of forwarded calls to and from their messages.

use fated_proto::fated::peer::{PeerReply, peer_reply};

use crate::kernel::{ApiError, Response};

pub(super) fn reply_to_wire(id: u64, result: Result<Response, ApiError>) -> PeerReply {
    match result {
        Ok(Response::LeaseKeepAlive(response)) => {
            let response = Some(peer_reply::Response::KeepAlive(response));
            PeerReply {
                id,
                error: 0,
                response,
            }
        }
        Ok(Response::LeaseTimeToLive(response)) => {
            let response = Some(peer_reply::Response::TimeToLive(response));
            PeerReply {
                id,
                error: 0,
                response,
            }
        }
        Ok(Response::MemberPromote(response)) => {
            let response = Some(peer_reply::Response::Promote(response));
            PeerReply {
                id,
                error: 0,
                response,
            }
        }
        Ok(other) => unreachable!("unexpected response to a forwarded call: {other:?}"),
        Err(error) => PeerReply {
            id,
            error: error.number(),
            response: None,
        },
    }
}

pub(super) fn reply_from_wire(reply: PeerReply) -> Option<Result<Response, ApiError>> {
    if reply.error != 0 {
        // An unknown error number comes from a newer member. The caller may retry after a timeout.
        return Some(Err(
            ApiError::from_number(reply.error).unwrap_or(ApiError::Timeout)
        ));
    }
    Some(Ok(match reply.response? {
        peer_reply::Response::KeepAlive(response) => Response::LeaseKeepAlive(response),
        peer_reply::Response::TimeToLive(response) => Response::LeaseTimeToLive(response),
        peer_reply::Response::Promote(response) => Response::MemberPromote(response),
    }))
}
