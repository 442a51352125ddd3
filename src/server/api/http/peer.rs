//! Plain HTTP on the peer port: `/version` and `/members`, which health checks and deployment tools
//! request there from etcd, and the result of a takeover for members that are switched later.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
};

use fated_core::kernel::{Credentials, Request, Response};
use fated_net::Socket;
use fated_proto::etcdserverpb::{Member, MemberListRequest};
use http::{HeaderValue, Request as Incoming, StatusCode};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use super::{Page, TEXT, endpoints, page, router};
use crate::{api::Handle, startup::takeover::TAKEOVER_PATH};

/// Serves one request and closes the connection. Returns true if its path exists.
pub(crate) async fn serve(
    handle: Handle,
    takeover: Option<String>,
    socket: Box<dyn Socket>,
) -> bool {
    let (handle, takeover, is_known) = (&handle, &takeover, &AtomicBool::new(false));
    let service = service_fn(move |request: Incoming<hyper::body::Incoming>| async move {
        let request = request.map(drop);
        let page = match (request.uri().path(), takeover) {
            (TAKEOVER_PATH, Some(json)) => page(StatusCode::OK, "application/json", json.clone()),
            ("/version", _) => endpoints::version(handle, &request).await,
            ("/members", _) => members(handle, &request).await,
            _ => return Ok(router::not_found()),
        };
        is_known.store(true, Ordering::Relaxed);
        Ok::<_, Infallible>(page)
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true);
    builder.title_case_headers(true);
    // Invalid requests get their response from hyper.
    let _ = builder
        .serve_connection(TokioIo::new(socket), service)
        .await;
    is_known.load(Ordering::Relaxed)
}

/// Serves `/members`: the members as this one has applied them.
async fn members(handle: &Handle, request: &Incoming<()>) -> Page {
    if let Some(rejection) = endpoints::reject_unless_get(request) {
        return rejection;
    }
    let list = Request::MemberList(MemberListRequest::default());
    let list = match handle.call(Credentials::MEMBER, list).await {
        Ok(Response::MemberList(list)) => list,
        Ok(_) => return page(StatusCode::INTERNAL_SERVER_ERROR, TEXT, String::new()),
        Err(error) => return page(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{error}\n")),
    };
    let members: Value = list.members.iter().map(member_json).collect();
    let mut page = page(StatusCode::OK, "application/json", format!("{members}\n"));
    let cluster = format!("{:x}", list.header.unwrap_or_default().cluster_id);
    let cluster = HeaderValue::try_from(cluster).expect("digits are valid in a header");
    page.headers_mut().insert("x-etcd-cluster-id", cluster);
    page
}

/// Returns a member in etcd's format, which omits empty fields.
fn member_json(member: &Member) -> Value {
    let mut object = json!({ "id": member.id, "peerURLs": member.peer_ur_ls });
    if member.is_learner {
        object["isLearner"] = json!(true);
    }
    if !member.name.is_empty() {
        object["name"] = json!(member.name);
    }
    if !member.client_ur_ls.is_empty() {
        object["clientURLs"] = json!(member.client_ur_ls);
    }
    object
}
