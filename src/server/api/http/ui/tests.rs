//! Tests that the page is served completely, that browsers are told to reject everything else, and
//! that its scripts cannot turn text into markup.

use fated_core::kernel::{ApiError, Event};
use fated_proto::etcdserverpb::MemberListResponse;
use http_body_util::BodyExt;
use tokio::sync::mpsc;

use super::*;
use crate::api::ApiLimits;

/// Expressions that create markup, styles or code from text, or that store data in the browser.
const MARKUP: &[&str] = &[
    "innerHTML",
    "outerHTML",
    "insertAdjacentHTML",
    "document.write",
    "DOMParser",
    "createContextualFragment",
    "setHTML",
    "srcdoc",
    "eval(",
    "Function(",
    "setTimeout(\"",
    "localStorage",
    "sessionStorage",
    "document.cookie",
    "indexedDB",
];

/// Starts a core whose members have these client URLs, or that fails to return them.
fn start(urls: Option<&'static [&'static str]>, limits: ApiLimits) -> Handle {
    let (sender, mut events) = mpsc::unbounded_channel();
    let handle = Handle::new(sender, limits);
    let replies = handle.clone();
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            let Event::Call { call, .. } = event else {
                continue;
            };
            let members = urls.map(|urls| {
                let members = urls.iter().map(|url| Member {
                    client_ur_ls: vec![(*url).to_owned()],
                    ..Member::default()
                });
                Response::MemberList(MemberListResponse {
                    members: members.collect(),
                    ..MemberListResponse::default()
                })
            });
            replies.reply(call, members.ok_or(ApiError::Timeout));
        }
    });
    handle
}

async fn get(handle: &Handle, path: &str, known: &str) -> (StatusCode, HeaderMap, String) {
    let request = Incoming::get(path).header(header::IF_NONE_MATCH, known);
    let response = respond(handle, &request.body(()).unwrap()).await;
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let text = String::from_utf8(body.to_vec()).unwrap();
    (parts.status, parts.headers, text)
}

#[tokio::test]
async fn linked_files_are_served_with_an_etag() {
    let handle = start(Some(&[]), ApiLimits::default());
    let (code, _, html) = get(&handle, "/ui", "").await;
    assert_eq!(code, StatusCode::OK);
    let mut expected: Vec<String> = vec!["/ui".to_owned()];
    let links = html
        .split(['"', '\''])
        .filter(|text| text.starts_with("ui/"));
    expected.extend(links.map(|link| format!("/{link}")));
    assert_eq!(expected.len(), 4, "a page, two styles and a script");
    let mut seen = 0;
    while let Some(path) = expected.get(seen).cloned() {
        seen += 1;
        let (code, headers, text) = get(&handle, &path, "\"another\"").await;
        assert_eq!(code, StatusCode::OK, "{path}");
        assert_eq!(headers["x-content-type-options"], "nosniff");
        assert_eq!(headers["referrer-policy"], "no-referrer");
        let tag = headers["etag"].to_str().unwrap();
        let (code, again, none) = get(&handle, &path, &format!("\"x\", W/{tag}")).await;
        assert_eq!(
            (code, none.as_str()),
            (StatusCode::NOT_MODIFIED, ""),
            "{path}"
        );
        assert_eq!(headers, again, "what is kept gets the same headers");
        for from in text.split(" from \"./").skip(1) {
            let (name, _) = from.split_once('"').expect("the name ends");
            let imported = format!("/ui/{name}");
            if !expected.contains(&imported) {
                expected.push(imported);
            }
        }
    }
    assert_eq!(seen, 1 + FILES.len(), "a file that nobody asks for");
    for unknown in ["/ui/index.html", "/ui/tests.rs", "/ui/../ui", "/ui/style"] {
        assert_eq!(get(&handle, unknown, "").await.0, StatusCode::NOT_FOUND);
    }
}

#[test]
fn the_ui_uses_no_forbidden_expressions() {
    let all = FILES.iter().copied().chain([(INDEX, "", HTML)]);
    for (path, _, text) in all {
        for word in MARKUP {
            assert!(!text.contains(word), "{path} has {word}: write text only");
        }
        let foreign = text.replace("http://www.w3.org/2000/svg", "");
        assert!(!foreign.contains("://"), "{path} names another host");
    }
    let inside = HTML.split("<script").nth(1).expect("there is a script");
    assert!(
        inside.contains("></script>"),
        "no script stands in the page"
    );
    for inline in ["style=", "onclick=", "onload=", "javascript:"] {
        assert!(!HTML.contains(inline), "{inline} is refused by browsers");
    }
}

#[tokio::test]
async fn the_csp_allows_only_member_ports() {
    let urls = &[
        "https://secret-name:2379",
        "http://[fd00::1]:2379",
        "https://secret-name",
        "unix://socket",
        "http://x; script-src *",
        "https://other:2379/",
    ];
    let handle = start(Some(urls), ApiLimits::default());
    let (_, headers, _) = get(&handle, "/ui", "").await;
    let policy = headers["content-security-policy"].to_str().unwrap();
    let request = policy
        .split("; ")
        .find(|part| part.starts_with("connect-src"));
    let expected = "connect-src 'self' http://*:2379 https://*:2379 https://*:443";
    assert_eq!(request, Some(expected));
    assert!(policy.contains("script-src 'self';") && !policy.contains("unsafe"));
    assert!(policy.contains("frame-ancestors 'none'"));
}

#[tokio::test]
async fn the_csp_defaults_to_this_member() {
    let handle = start(None, ApiLimits::default());
    let (code, headers, _) = get(&handle, "/ui", "").await;
    assert_eq!(code, StatusCode::OK);
    let policy = headers["content-security-policy"].to_str().unwrap();
    assert!(policy.contains("connect-src 'self';"));
}

#[tokio::test]
async fn the_ui_requires_the_gateway() {
    let limits = ApiLimits {
        gateway: false,
        ..ApiLimits::default()
    };
    let handle = start(Some(&[]), limits);
    let (code, _, text) = get(&handle, "/ui", "").await;
    assert_eq!(code, StatusCode::NOT_FOUND);
    assert!(text.contains("--enable-grpc-gateway"));
    let post = Incoming::post("/ui").body(()).unwrap();
    let rejection = respond(&handle, &post).await;
    assert_eq!(rejection.status(), StatusCode::METHOD_NOT_ALLOWED);
    assert!(is_ui_path("/ui") && is_ui_path("/ui/x") && !is_ui_path("/uix"));
}
