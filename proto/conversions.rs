//! Conversions from the content of a `oneof` to the message that wraps it.

use crate::etcdserverpb::{
    RequestOp, WatchRequest, request_op::Request, watch_request::RequestUnion,
};

impl From<RequestUnion> for WatchRequest {
    fn from(request: RequestUnion) -> Self {
        Self {
            request_union: Some(request),
        }
    }
}

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self {
            request: Some(request),
        }
    }
}
