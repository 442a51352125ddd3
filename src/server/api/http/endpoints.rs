//! `/version`, `/metrics` and `/debug/vars`.

use std::time::Duration;

use fated_core::kernel::{
    Credentials, Request, Response,
    metric::Metric,
    redact::{REDACTED, redact, redact_url},
};
use http::{HeaderMap, Method, Request as Incoming, StatusCode};
use serde_json::json;

use super::{Page, gzip, health, page, reject_method};
use crate::api::{Handle, metrics};

/// Maximum time to wait for the core. After that, the page is sent without the core's data.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns an error page unless the method is GET.
pub fn reject_unless_get<B>(incoming: &Incoming<B>) -> Option<Page> {
    reject_method(&[Method::GET], incoming.method())
}

/// Serves `/version`: etcd's versions of the server, the cluster and the storage, and fated's own
/// version and commit.
pub async fn version<B>(handle: &Handle, incoming: &Incoming<B>) -> Page {
    if let Some(rejection) = reject_unless_get(incoming) {
        return rejection;
    }
    let storage_version = tokio::time::timeout(TIMEOUT, storage_version(handle)).await;
    let storage_version = storage_version.ok().flatten().unwrap_or_default();
    let (cluster, storage) = match storage_version.as_str() {
        "" | "not_decided" => ("not_decided", "unknown"),
        version => (version, version),
    };
    let body = format!(
        r#"{{"etcdserver":{},"etcdcluster":{},"storage":{},"fated":{},"fatedcommit":{}}}"#,
        json!(handle.limits().version),
        json!(cluster),
        json!(storage),
        json!(crate::config::FATED_VERSION),
        json!(crate::config::FATED_COMMIT),
    );
    page(StatusCode::OK, "application/json", body)
}

/// Returns the version of the storage, which equals that of the cluster.
async fn storage_version(handle: &Handle) -> Option<String> {
    if let Ok(status) = health::status(handle).await {
        return Some(status.storage_version);
    }
    // With authentication, the status needs credentials that a proxy does not have.
    let page = handle.upstream()?.page("/version").await.ok()?;
    let versions: serde_json::Value = serde_json::from_str(&page).ok()?;
    Some(versions["etcdcluster"].as_str()?.to_owned())
}

/// Serves `/metrics` for any method. If the core does not respond, only its own metrics are
/// missing.
pub async fn metrics(handle: &Handle, request_headers: &HeaderMap) -> Page {
    // The page takes milliseconds, and needs no login. Fails only when the runtime shuts down.
    let _ = handle.large_reads().pacer().enqueue_for_round().await;
    let core = core_metrics(handle).await.unwrap_or_default();
    let text = handle.instruments().text(&core);
    match gzip::accepts_gzip(request_headers) {
        true => {
            let page = page(StatusCode::OK, metrics::CONTENT_TYPE, String::new());
            gzip::with_compressed_body(page, text).await
        }
        false => page(StatusCode::OK, metrics::CONTENT_TYPE, text),
    }
}

/// Returns the metrics of the core, or `None` if it does not respond.
pub(super) async fn core_metrics(handle: &Handle) -> Option<Vec<Metric>> {
    let call = handle.call(Credentials::MEMBER, Request::Metrics);
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(Ok(Response::Metrics(core))) => Some(core),
        Ok(Ok(_)) | Ok(Err(_)) | Err(_) => None,
    }
}

/// Serves `/debug/vars`: the command line and the state of Raft.
pub async fn variables<B>(handle: &Handle, incoming: &Incoming<B>) -> Page {
    if let Some(rejection) = reject_unless_get(incoming) {
        return rejection;
    }
    let arguments = std::env::args_os();
    let arguments = arguments.map(|argument| argument.to_string_lossy().into_owned());
    let cmdline = without_secrets(arguments);
    let mut body = format!("{{\n\"cmdline\": {}", json!(cmdline));
    let status = tokio::time::timeout(TIMEOUT, health::status(handle)).await;
    if let Ok(Ok(status)) = status {
        let id = status.header.as_ref().map_or(0, |header| header.member_id);
        let state = match status.leader {
            leader if leader == id => "StateLeader",
            _ => "StateFollower",
        };
        let raft = json!({
            "id": format!("{id:x}"),
            "term": status.raft_term,
            "commit": status.raft_index,
            "applied": status.raft_applied_index,
            "lead": format!("{:x}", status.leader),
            "raftState": state,
        });
        body.push_str(&format!(",\n\"raft.status\": {raft}"));
    }
    body.push_str("\n}\n");
    page(StatusCode::OK, "application/json; charset=utf-8", body)
}

/// Returns a command line without passwords, tokens and keys.
fn without_secrets(arguments: impl Iterator<Item = String>) -> Vec<String> {
    const SECRET: [&str; 5] = ["backup-key", "password", "secret", "token", "user"];
    let mut secret_follows = false;
    let hide = |argument: String| {
        let is_value = std::mem::take(&mut secret_follows);
        let (flag, value) = argument.split_once('=').unzip();
        let flag = flag.unwrap_or(&argument);
        let is_secret = flag.starts_with('-') && SECRET.iter().any(|word| flag.contains(word));
        match (is_value, is_secret, value) {
            (true, _, _) => REDACTED.to_owned(),
            (false, true, Some(_)) => format!("{flag}={REDACTED}"),
            (false, _, _) => {
                secret_follows = is_secret;
                // `redact` recognizes a URL with a user only if it has a scheme.
                match argument.contains('@') && argument.contains(':') {
                    true => hide_user(&argument),
                    false => redact(&argument).into_owned(),
                }
            }
        }
    };
    arguments.map(hide).collect()
}

/// Removes the user from URLs in `flag=value` or in a value alone.
fn hide_user(argument: &str) -> String {
    match argument
        .split_once('=')
        .filter(|_| argument.starts_with('-'))
    {
        Some((flag, value)) => format!("{flag}={}", redact_url(value)),
        None => redact_url(argument).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::ApiLimits;

    #[tokio::test]
    async fn a_scrape_waits_for_the_pacer() {
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        assert!(metrics(&handle, &HeaderMap::new()).now_or_never().is_none());
        assert!(events.try_recv().is_err());
    }

    #[test]
    fn a_command_line_shows_no_password() {
        let line = "fated --name m1 --discovery-password hidden -discovery-user=a:hidden --debug";
        let shown = without_secrets(line.split(' ').map(str::to_owned)).join(" ");
        let expected = "fated --name m1 --discovery-password *** -discovery-user=*** --debug";
        assert_eq!(shown, expected);
        for (argument, expected) in [
            ("--auth-token=jwt,priv-key=hidden", "--auth-token=***"),
            ("--backup-key-file=hidden", "--backup-key-file=***"),
            ("--join=http://u:hidden@a:1", "--join=http://***@a:1"),
            ("u:hidden@a:1", "***@a:1"),
            (
                "--initial-cluster=a=http://a:1",
                "--initial-cluster=a=http://a:1",
            ),
        ] {
            let shown = without_secrets([argument.to_owned()].into_iter());
            assert_eq!(shown, [expected]);
        }
    }
}
