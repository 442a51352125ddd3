//! `/ui`: serves the web page that shows and manages a cluster.
//!
//! The files are static and contain no data of the store. The page uses only the JSON
//! gateway and `/metrics`, where the usual permissions apply. Invariants: only these scripts run,
//! and stored data is never interpreted as markup. The scripts write text only, and the content
//! security policy makes browsers reject everything else.

use std::{collections::BTreeSet, fmt::Write, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use fated_core::kernel::{Credentials, Request, Response};
use fated_proto::etcdserverpb::{Member, MemberListRequest};
use http::{HeaderMap, HeaderValue, Request as Incoming, StatusCode, Uri, header};
use http_body_util::Full;

use super::{Page, TEXT, endpoints::reject_unless_get, page, router::not_found};
use crate::api::Handle;

const INDEX: &str = "/ui";
/// Maximum time to wait for the member list. Without it, the page can send requests only to this
/// member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Path, content type and content of a file.
type File = (&'static str, &'static str, &'static str);

macro_rules! file {
    ($name:literal, $kind:literal) => {
        (
            concat!("/ui/", $name),
            $kind,
            include_str!(concat!("ui/", $name)),
        )
    };
}

const HTML: &str = include_str!("ui/index.html");
const FILES: &[File] = &[
    file!("style.css", "text/css; charset=utf-8"),
    file!("views.css", "text/css; charset=utf-8"),
    file!("api.js", "text/javascript; charset=utf-8"),
    file!("changes.js", "text/javascript; charset=utf-8"),
    file!("dialog.js", "text/javascript; charset=utf-8"),
    file!("diff.js", "text/javascript; charset=utf-8"),
    file!("editor.js", "text/javascript; charset=utf-8"),
    file!("figures.js", "text/javascript; charset=utf-8"),
    file!("formats.js", "text/javascript; charset=utf-8"),
    file!("history.js", "text/javascript; charset=utf-8"),
    file!("key.js", "text/javascript; charset=utf-8"),
    file!("keys.js", "text/javascript; charset=utf-8"),
    file!("kubernetes.js", "text/javascript; charset=utf-8"),
    file!("leases.js", "text/javascript; charset=utf-8"),
    file!("list.js", "text/javascript; charset=utf-8"),
    file!("main.js", "text/javascript; charset=utf-8"),
    file!("maintenance.js", "text/javascript; charset=utf-8"),
    file!("members.js", "text/javascript; charset=utf-8"),
    file!("overview.js", "text/javascript; charset=utf-8"),
    file!("plot.js", "text/javascript; charset=utf-8"),
    file!("protobuf.js", "text/javascript; charset=utf-8"),
    file!("ranges.js", "text/javascript; charset=utf-8"),
    file!("schema.js", "text/javascript; charset=utf-8"),
    file!("search.js", "text/javascript; charset=utf-8"),
    file!("show.js", "text/javascript; charset=utf-8"),
    file!("store.js", "text/javascript; charset=utf-8"),
    file!("tree.js", "text/javascript; charset=utf-8"),
    file!("users.js", "text/javascript; charset=utf-8"),
    file!("value.js", "text/javascript; charset=utf-8"),
    file!("watches.js", "text/javascript; charset=utf-8"),
];

/// Returns true if the path belongs to the page.
pub fn is_ui_path(path: &str) -> bool {
    path.strip_prefix(INDEX)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Serves a path for which `is_ui_path` returns true.
pub async fn respond<B>(handle: &Handle, incoming: &Incoming<B>) -> Page {
    if let Some(rejection) = reject_unless_get(incoming) {
        return rejection;
    }
    if !handle.limits().gateway {
        let text = "The page shows what the JSON gateway answers, and that is switched off by \
                    --enable-grpc-gateway=false.\n";
        return page(StatusCode::NOT_FOUND, TEXT, text.to_owned());
    }
    match incoming.uri().path() {
        INDEX => {
            let policy = policy(&sources(&members(handle).await));
            file_response(
                incoming.headers(),
                ("text/html; charset=utf-8", HTML),
                &policy,
            )
        }
        // The redirect is relative because a proxy may have removed a path prefix.
        "/ui/" => {
            let mut redirect = page(StatusCode::TEMPORARY_REDIRECT, TEXT, String::new());
            let location = HeaderValue::from_static("../ui");
            redirect.headers_mut().insert(header::LOCATION, location);
            redirect
        }
        path => match FILES.iter().find(|(name, _, _)| *name == path) {
            Some((_, kind, text)) => {
                file_response(incoming.headers(), (*kind, *text), "default-src 'none'")
            }
            None => not_found(),
        },
    }
}

/// Returns a file, or status 304 if the browser has the current version.
fn file_response(
    request_headers: &HeaderMap,
    (kind, text): (&'static str, &'static str),
    policy: &str,
) -> Page {
    let tag = tag(text, policy);
    let mut page = page(StatusCode::OK, kind, String::new());
    if matches_etag(request_headers, &tag) {
        *page.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        *page.body_mut() = Full::new(Bytes::from_static(text.as_bytes()));
    }
    let response_headers = [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::ETAG, tag.as_str()),
        // The files may change when the member is upgraded.
        (header::CACHE_CONTROL, "no-cache"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    for (name, value) in response_headers {
        let value = HeaderValue::from_str(value).expect("the header value is ASCII");
        page.headers_mut().insert(name, value);
    }
    page
}

/// Returns the ETag of a file. It includes the policy, because browsers cache the headers too.
fn tag(text: &str, policy: &str) -> String {
    let hash = digest(&SHA256, [text, policy].concat().as_bytes());
    let mut tag = "\"".to_owned();
    for byte in &hash.as_ref()[..12] {
        write!(tag, "{byte:02x}").expect("writing to a String cannot fail");
    }
    tag + "\""
}

fn matches_etag(request_headers: &HeaderMap, tag: &str) -> bool {
    let known = request_headers.get_all(header::IF_NONE_MATCH).iter();
    let mut known = known
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    known.any(|value| matches!(value.trim(), "*") || value.trim().trim_start_matches("W/") == tag)
}

/// Returns the content security policy of the page. `members` lists further sources to which the
/// page may connect.
fn policy(members: &str) -> String {
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
         connect-src 'self'{members}; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    )
}

async fn members(handle: &Handle) -> Vec<Member> {
    let request = Request::MemberList(MemberListRequest::default());
    let call = handle.call(Credentials::MEMBER, request);
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(Ok(Response::MemberList(list))) => list.members,
        Ok(Ok(_)) | Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Returns the schemes and ports of the members. Host names are omitted, because they must not be
/// disclosed before authentication and policies do not support IPv6 addresses.
fn sources(members: &[Member]) -> String {
    let urls = members.iter().flat_map(|member| &member.client_ur_ls);
    let ports: BTreeSet<String> = urls
        .filter_map(|url| {
            let url: Uri = url.parse().ok()?;
            let (scheme, default_port) = match url.scheme_str()? {
                "https" => ("https", 443),
                "http" => ("http", 80),
                _ => return None,
            };
            let port = url.port_u16().unwrap_or(default_port);
            Some(format!(" {scheme}://*:{port}"))
        })
        .collect();
    ports.into_iter().collect()
}

#[cfg(test)]
mod tests;
