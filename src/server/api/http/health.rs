//! `/health`, `/livez`, `/readyz` and their individual checks, with the same texts as etcd.
//!
//! The checks cover only this member, except `linearizable_read`. A lost quorum therefore fails
//! `/health` and `/readyz` but never `/livez`, because a restart would not restore it. In addition
//! to etcd's checks, `/livez` has `write_path`, which fails when a write to the disk has taken
//! longer than `WRITE_STALL_MAX`. `non_learner` also fails while the member is being refilled, so
//! that a rolling restart waits until it counts for the quorum again. Invariants: each check has a
//! timeout. A slow client delays no other client.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request, Response};
use fated_proto::etcdserverpb::{AlarmType, RangeRequest, StatusRequest, StatusResponse};
use http::{Request as Incoming, StatusCode};
use serde_json::json;

use super::{Page, TEXT, endpoints::reject_unless_get, page, with_nosniff};
use crate::api::Handle;

/// Duration of a disk write after which `/livez` fails. Far above the latency of a slow disk, so
/// that a member is not restarted because its disk is slow.
pub const WRITE_STALL_MAX: Duration = Duration::from_secs(60);

/// A health check that can be requested by name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    WritePath,
}

const LIVEZ: &[HealthCheck] = &[HealthCheck::SerializableRead, HealthCheck::WritePath];
const READYZ: &[HealthCheck] = &[
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::WritePath => "write_path",
        }
    }

    async fn run(self, handle: &Handle) -> Result<(), String> {
        match self {
            Self::DataCorruption => match status(handle).await {
                Ok(status) if alarms(&status).contains(&AlarmType::Corrupt) => {
                    Err("alarm activated: CORRUPT".to_owned())
                }
                Ok(_) => Ok(()),
                Err(error) => run_upstream(handle, "/readyz/data_corruption", error).await,
            },
            Self::SerializableRead => read(handle, true).await,
            Self::LinearizableRead => read(handle, false).await,
            Self::NonLearner => match status(handle).await {
                Err(error) => run_upstream(handle, "/readyz/non_learner", error).await,
                Ok(status) if status.is_learner => Err("not supported for learner".to_owned()),
                Ok(_) => match handle.gauge("fated_member_refilling").await {
                    Some(1) => Err("the member does not vote until it is refilled".to_owned()),
                    Some(_) | None => Ok(()),
                },
            },
            Self::WritePath => match handle.instruments().stalled() {
                stalled if stalled < WRITE_STALL_MAX => Ok(()),
                stalled => Err(format!(
                    "a disk write has been pending for {} seconds",
                    stalled.as_secs()
                )),
            },
        }
    }
}

/// Runs a check at the member behind a proxy, which has no credentials to read the status itself.
/// Any other `error` of the status fails the check.
async fn run_upstream(handle: &Handle, path: &'static str, error: ApiError) -> Result<(), String> {
    let (Some(members), ApiError::UserEmpty) = (handle.upstream(), error) else {
        return Err(error.to_string());
    };
    // A version of etcd without this check passes it.
    match members.page(path).await?.split_once(" failed: ") {
        Some((_, reason)) => Err(reason.trim_end().to_owned()),
        None => Ok(()),
    }
}

/// Serves a health check. Returns `None` for any other path.
pub async fn respond<B>(handle: &Handle, incoming: &Incoming<B>) -> Option<Page> {
    let path = incoming.uri().path();
    let query = Query(incoming.uri().query().unwrap_or_default());
    if path == "/health" {
        return Some(match reject_unless_get(incoming) {
            Some(rejection) => rejection,
            None => health(handle, query).await,
        });
    }
    let (kind, checks, rest) = match path.strip_prefix("/livez") {
        Some(rest) => ("livez", LIVEZ, rest),
        None => ("readyz", READYZ, path.strip_prefix("/readyz")?),
    };
    let selected: Vec<HealthCheck> = match rest.strip_prefix('/') {
        None if rest.is_empty() => {
            let excluded = query.all("exclude");
            let kept = checks
                .iter()
                .filter(|check| !excluded.contains(check.name()));
            kept.copied().collect()
        }
        None => return None,
        Some(name) => {
            let named = checks.iter().find(|check| check.name() == name);
            vec![*named?]
        }
    };
    Some(match reject_unless_get(incoming) {
        Some(rejection) => rejection,
        None => run(handle, kind, &selected, query).await,
    })
}

/// Runs the checks one after the other and reports the result of each.
async fn run(
    handle: &Handle,
    kind: &'static str,
    checks: &[HealthCheck],
    query: Query<'_>,
) -> Page {
    let mut message = String::new();
    let mut healthy = true;
    for check in checks {
        let result = with_timeout(handle, check.run(handle)).await;
        handle
            .instruments()
            .health()
            .record_check(kind, check.name(), result.is_ok());
        match result {
            Ok(()) => message.push_str(&format!("[+]{} ok\n", check.name())),
            Err(reason) => {
                healthy = false;
                message.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
            }
        }
    }
    let body = match (healthy, query.has("verbose")) {
        (false, _) => format!("{message}\n"),
        (true, true) => format!("{message}ok\n"),
        (true, false) => "ok\n".to_owned(),
    };
    let code = match healthy {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    with_nosniff(page(code, TEXT, body))
}

async fn health(handle: &Handle, query: Query<'_>) -> Page {
    let probe = with_timeout(handle, probe(handle, query)).await;
    let metrics = handle.instruments().health();
    match probe {
        Ok(()) => {
            metrics.success.inc();
            let body = r#"{"health":"true","reason":""}"#;
            page(StatusCode::OK, TEXT, body.to_owned())
        }
        Err(reason) => {
            metrics.failures.inc();
            let body = format!("{{\"health\":\"false\",\"reason\":{}}}\n", json!(reason));
            with_nosniff(page(StatusCode::SERVICE_UNAVAILABLE, TEXT, body))
        }
    }
}

/// Checks the alarms, then the leader, then a read.
async fn probe(handle: &Handle, query: Query<'_>) -> Result<(), String> {
    let serializable = query.first("serializable") == Some("true");
    let excluded = query.all("exclude");
    let failed = |reason: String| format!("RANGE ERROR:{reason}");
    let status = status(handle).await;
    let status = status.map_err(|error| failed(error.to_string()))?;
    let raised = alarms(&status);
    let counts = |alarm: &&AlarmType| !excluded.contains(alarm.as_str_name());
    match raised.iter().find(counts) {
        Some(AlarmType::Nospace) => return Err("ALARM NOSPACE".to_owned()),
        Some(AlarmType::Corrupt) => return Err("ALARM CORRUPT".to_owned()),
        Some(AlarmType::None) => return Err("ALARM UNKNOWN".to_owned()),
        None => {}
    }
    if !serializable && status.leader == 0 {
        return Err("RAFT NO LEADER".to_owned());
    }
    read(handle, serializable).await.map_err(failed)
}

/// Runs a check with a timeout.
async fn with_timeout<F>(handle: &Handle, check: F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>>,
{
    let timeout = tokio::time::timeout(handle.limits().health_timeout, check);
    timeout
        .await
        .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
}

/// Returns the status of this member. Needs no other member.
pub(super) async fn status(handle: &Handle) -> Result<StatusResponse, ApiError> {
    let request = Request::Status(StatusRequest::default());
    match handle.call(Credentials::MEMBER, request).await {
        Ok(Response::Status(status)) => Ok(status),
        Ok(_) => Err(ApiError::Stopped),
        Err(error) => Err(error),
    }
}

/// Returns the alarms from a member's status, which contains texts such as `memberID:1
/// alarm:NOSPACE `.
fn alarms(status: &StatusResponse) -> Vec<AlarmType> {
    let named = status.errors.iter().filter_map(|error| {
        let (_, name) = error.split_once("alarm:")?;
        Some(AlarmType::from_str_name(name.trim()).unwrap_or(AlarmType::None))
    });
    named.collect()
}

/// Reads a key to test that the core responds. A serializable read that is rejected with
/// `TooManyRequests` counts as a success, because a busy member is alive. So does one rejected with
/// `Corrupt`: after a restart, that member would serve its state until all voters have reported.
async fn read(handle: &Handle, serializable: bool) -> Result<(), String> {
    let request = Request::Range(RangeRequest {
        key: Bytes::from_static(b"\0"),
        keys_only: true,
        limit: 1,
        serializable,
        ..RangeRequest::default()
    });
    match handle.call(Credentials::MEMBER, request).await {
        // A proxy has no credentials, and the rejection shows that its member serves.
        Ok(_) | Err(ApiError::UserEmpty) => Ok(()),
        Err(ApiError::TooManyRequests | ApiError::Corrupt) if serializable => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// The query string of a URL.
#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn pairs(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let parts = self.0.split('&').filter(|part| !part.is_empty());
        parts.map(|part| part.split_once('=').unwrap_or((part, "")))
    }

    fn has(self, name: &str) -> bool {
        self.pairs().any(|(key, _)| key == name)
    }

    fn first(self, name: &str) -> Option<&'a str> {
        self.pairs()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    fn all(self, name: &str) -> BTreeSet<&'a str> {
        let own = self
            .pairs()
            .filter(|(key, value)| *key == name && !value.is_empty());
        own.map(|(_, value)| value).collect()
    }
}

#[cfg(test)]
mod tests;
