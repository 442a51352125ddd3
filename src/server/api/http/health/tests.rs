//! Tests the texts and status codes of the checks against a core with fixed responses.

use fated_core::kernel::{
    Event,
    metric::{Metric, MetricValue},
};
use fated_proto::etcdserverpb::RangeResponse;
use http::header;
use http_body_util::BodyExt;
use tokio::sync::mpsc;

use super::*;
use crate::api::{
    ApiLimits,
    metrics::{ApiMetrics, MetricsLevel},
};

/// Responses of the simulated core.
#[derive(Clone, Default)]
struct Core {
    status: StatusResponse,
    /// Results of a linearizable and of a serializable read. `None` means no response.
    reads: [Option<Result<(), ApiError>>; 2],
    stalled: Duration,
    is_refilling: bool,
}

fn healthy() -> Core {
    Core {
        status: StatusResponse {
            leader: 1,
            ..StatusResponse::default()
        },
        reads: [Some(Ok(())); 2],
        stalled: Duration::ZERO,
        is_refilling: false,
    }
}

fn start(core: Core) -> Handle {
    let (sender, mut events) = mpsc::unbounded_channel();
    let stalled = core.stalled;
    let registry = prometheus::Registry::new();
    let instruments = ApiMetrics::new(
        registry,
        MetricsLevel::Basic,
        std::sync::Arc::new(move || stalled),
    );
    let limits = ApiLimits {
        // A short timeout could expire before a response on a busy machine.
        health_timeout: Duration::from_secs(if core.reads.contains(&None) { 2 } else { 60 }),
        ..ApiLimits::default()
    };
    let handle = Handle::with_metrics(sender, limits, instruments);
    let replies = handle.clone();
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            let Event::Call { call, request, .. } = event else {
                continue;
            };
            match request {
                Request::Status(_) => {
                    replies.reply(call, Ok(Response::Status(core.status.clone())))
                }
                Request::Range(range) => {
                    let response = core.reads[usize::from(range.serializable)];
                    if let Some(response) = response {
                        let response = response.map(|()| Response::Range(RangeResponse::default()));
                        replies.reply(call, response);
                    }
                }
                Request::Metrics => {
                    let metric = Metric {
                        name: "fated_member_refilling",
                        help: "",
                        labels: Vec::new(),
                        value: MetricValue::Gauge(core.is_refilling.into()),
                    };
                    replies.reply(call, Ok(Response::Metrics(vec![metric])));
                }
                other => panic!("a health check asks for {other:?}"),
            }
        }
    });
    handle
}

async fn fetch(handle: &Handle, path: &str) -> (u16, String) {
    let request = Incoming::builder().uri(path).body(()).unwrap();
    let page = respond(handle, &request).await.expect("a known path");
    let code = page.status().as_u16();
    let body = page.into_body().collect().await.unwrap().to_bytes();
    (code, String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn health_responses_match_those_of_etcd() {
    let handle = start(healthy());
    let reported = async |path| fetch(&handle, path).await;
    let yes = r#"{"health":"true","reason":""}"#.to_owned();
    assert_eq!(reported("/health").await, (200, yes));
    assert_eq!(reported("/livez").await, (200, "ok\n".to_owned()));
    let message = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n\
        [+]non_learner ok\nok\n";
    assert_eq!(reported("/readyz?verbose").await, (200, message.to_owned()));
    let part = "[+]linearizable_read ok\nok\n".to_owned();
    assert_eq!(
        reported("/readyz/linearizable_read?verbose=1").await,
        (200, part)
    );
    let less = "[+]data_corruption ok\n[+]serializable_read ok\nok\n".to_owned();
    let path = "/readyz?verbose&exclude=linearizable_read&exclude=non_learner&exclude=what";
    assert_eq!(reported(path).await, (200, less));
    for path in [
        "/livez/linearizable_read",
        "/readyz/",
        "/livezz",
        "/readyz/a/b",
    ] {
        let request = Incoming::builder().uri(path).body(()).unwrap();
        assert!(respond(&handle, &request).await.is_none(), "{path}");
    }
    let text = handle.instruments().text(&[]);
    for line in [
        "etcd_server_health_success 1",
        "etcd_server_health_failures 0",
        "etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"} 1",
        "etcd_server_healthchecks_total\
         {name=\"linearizable_read\",status=\"success\",type=\"readyz\"} 2",
    ] {
        assert!(text.lines().any(|known| known == line), "{line} in\n{text}");
    }
}

#[tokio::test]
async fn without_a_quorum_a_member_is_alive_and_not_ready() {
    let mut core = healthy();
    core.status.leader = 0;
    core.reads[0] = None;
    let handle = start(core);
    let no = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n".to_owned();
    assert_eq!(fetch(&handle, "/health").await, (503, no));
    assert_eq!(fetch(&handle, "/health?serializable=true").await.0, 200);
    assert_eq!(fetch(&handle, "/livez").await.0, 200);
    let message = "[+]data_corruption ok\n[+]serializable_read ok\n\
        [-]linearizable_read failed: context deadline exceeded\n[+]non_learner ok\n\n";
    assert_eq!(fetch(&handle, "/readyz").await, (503, message.to_owned()));
}

#[tokio::test]
async fn readiness_reports_each_failed_check() {
    let mut core = healthy();
    core.status.errors = vec!["memberID:17 alarm:NOSPACE ".to_owned()];
    let handle = start(core.clone());
    let no = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n".to_owned();
    assert_eq!(fetch(&handle, "/health").await, (503, no));
    assert_eq!(fetch(&handle, "/health?exclude=NOSPACE").await.0, 200);
    assert_eq!(
        fetch(&handle, "/readyz").await.0,
        200,
        "a full store is ready"
    );
    core.status
        .errors
        .push("memberID:18 alarm:CORRUPT ".to_owned());
    core.status.is_learner = true;
    core.reads[0] = Some(Err(ApiError::Timeout));
    core.reads[1] = Some(Err(ApiError::TooManyRequests));
    let handle = start(core);
    let message = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
        [-]linearizable_read failed: etcdserver: request timed out\n\
        [-]non_learner failed: not supported for learner\n\n";
    assert_eq!(fetch(&handle, "/readyz").await, (503, message.to_owned()));
    let no = "{\"health\":\"false\",\"reason\":\"RANGE ERROR:etcdserver: request timed out\"}\n";
    let path = "/health?exclude=NOSPACE&exclude=CORRUPT";
    assert_eq!(fetch(&handle, path).await, (503, no.to_owned()));
}

#[tokio::test]
async fn a_member_is_alive_and_not_ready_during_a_refill() {
    let handle = start(Core {
        is_refilling: true,
        ..healthy()
    });
    assert_eq!(fetch(&handle, "/livez").await.0, 200);
    let (code, message) = fetch(&handle, "/readyz").await;
    assert_eq!(code, 503);
    let failed = "[-]non_learner failed: the member does not vote until it is refilled";
    assert!(message.contains(failed), "{message}");
}

/// Goal: a liveness probe does not restart a member that refuses to serve a doubtful state.
#[tokio::test]
async fn without_a_majority_state_a_member_is_alive_and_not_ready() {
    let handle = start(Core {
        reads: [Some(Err(ApiError::Corrupt)); 2],
        ..healthy()
    });
    assert_eq!(fetch(&handle, "/livez").await.0, 200);
    assert_eq!(fetch(&handle, "/readyz").await.0, 503);
    assert_eq!(fetch(&handle, "/health").await.0, 503);
}

#[tokio::test]
async fn a_disk_that_hangs_fails_livez_only_after_the_bound() {
    let mut core = healthy();
    core.stalled = WRITE_STALL_MAX - Duration::from_secs(1);
    assert_eq!(fetch(&start(core.clone()), "/livez").await.0, 200);
    core.stalled = WRITE_STALL_MAX;
    let handle = start(core);
    let message = "[+]serializable_read ok\n\
        [-]write_path failed: a disk write has been pending for 60 seconds\n\n";
    assert_eq!(fetch(&handle, "/livez").await, (503, message.to_owned()));
    assert_eq!(fetch(&handle, "/livez?exclude=write_path").await.0, 200);
}

#[tokio::test]
async fn a_missing_cluster_version_is_reported() {
    let request = Incoming::builder().uri("/version").body(()).unwrap();
    let page = crate::api::http::endpoints::version(&start(healthy()), &request).await;
    let body = page.into_body().collect().await.unwrap().to_bytes();
    let text = concat!(
        r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"unknown","fated":""#,
        env!("FATED_BUILD_VERSION"),
        r#"","fatedcommit":""#,
        env!("FATED_BUILD_COMMIT"),
        r#""}"#
    );
    assert_eq!(body, text);
}

#[tokio::test]
async fn only_get_is_answered() {
    let handle = start(healthy());
    for path in ["/health", "/livez", "/readyz/non_learner"] {
        let request = Incoming::builder()
            .method("POST")
            .uri(path)
            .body(())
            .unwrap();
        let page = respond(&handle, &request).await.unwrap();
        assert_eq!(page.status(), StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(page.headers()[header::ALLOW], "GET");
    }
}
