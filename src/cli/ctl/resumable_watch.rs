//! A watch that resumes after its last revision when its connection is lost or its token has
//! expired.
//!
//! Each stream requires a leader, because a member that is cut off would keep it open without
//! events. The watch is cancelled if it resumes in another cluster, as after a restore, because
//! that cluster may reuse the revisions that the watch skips. The same applies to a cluster whose
//! revision has fallen.

use std::time::Duration;

use fated_client::{Client, DialError, OutageReport, normalize_status};
use fated_core::kernel::WatchId;
use fated_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use futures_util::stream::{BoxStream, unfold};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

use super::range::count_request;

/// Pause before a lost watch is requested again. Each further failure extends it by the same time.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Time without a response before progress is requested. It is shorter than the three election
/// timeouts after which a member without a leader ends the stream.
const PROGRESS_DELAY: Duration = Duration::from_millis(500);
/// Reason for the cancellation of a watch that has resumed in another cluster.
pub(super) const OTHER_CLUSTER_REASON: &str =
    "the cluster ID has changed, as after a restore; read the keys again";
/// Reason for the cancellation of a watch that has resumed in a cluster with a lower revision.
pub(super) const SET_BACK_REASON: &str =
    "the revision of the cluster has fallen, as after a loss of data; read the keys again";
/// Time for the read that confirms a lower revision. Equals the default of `--command-timeout`.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(5);

/// Stream of watch responses that survives the loss of connections.
pub struct ResumableWatch {
    client: Client,
    create: WatchCreateRequest,
    /// ID of the cluster that has first created the watch.
    cluster: Option<u64>,
    /// Highest revision in the header of a response.
    highest_revision: i64,
    /// Whether a member without a leader ends the watch, which otherwise moves to another one.
    needs_leader: bool,
    /// Whether a resumed watch begins with the last revision that was returned.
    repeats_last: bool,
    /// Whether an idle watch requests progress notifications.
    requests_progress: bool,
    stream: Option<(
        mpsc::UnboundedSender<WatchRequest>,
        Streaming<WatchResponse>,
    )>,
    /// Number of the token with which the stream was opened.
    token: u64,
    /// Number of the channel on which the stream was opened.
    channel: u64,
    /// Failures since the last response.
    failures: u32,
    outage: OutageReport,
}

impl ResumableWatch {
    /// Watches the keys of `create`. The request is sent by the first call of `next`.
    pub fn new(client: &Client, create: WatchCreateRequest, needs_leader: bool) -> Self {
        Self {
            client: client.clone(),
            create,
            cluster: None,
            highest_revision: 0,
            needs_leader,
            repeats_last: false,
            requests_progress: false,
            stream: None,
            token: 0,
            channel: 0,
            failures: 0,
            outage: client.outage_report(),
        }
    }

    /// Returns the last revision again after each new connection, so that the caller can detect a
    /// cluster with another history.
    pub(super) fn with_repetition(mut self) -> Self {
        self.repeats_last = true;
        self
    }

    /// Requests progress notifications while the watch is idle, and returns them too. Otherwise it
    /// resumes after its last event, which may be compacted.
    pub(super) fn with_progress(mut self) -> Self {
        self.requests_progress = true;
        self
    }

    /// Cancels the watch if the cluster is below a revision that the caller has read.
    pub(super) fn after_revision(mut self, revision: i64) -> Self {
        self.highest_revision = revision;
        self
    }

    /// Requests a progress notification.
    pub fn send_progress_request(&self) {
        if let Some((requests, _)) = &self.stream {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            let _ = requests.send(request.into()); // the stream may have ended
        }
    }

    /// Returns the results of [`Self::next`] as a stream, for a caller that often cancels its wait.
    /// The stream keeps an unfinished connection attempt, login or pause. It never ends.
    pub(super) fn into_stream(self) -> BoxStream<'static, Result<WatchResponse, Status>> {
        Box::pin(unfold(self, |mut watch: Self| async move {
            let response = watch.next().await;
            Some((response, watch))
        }))
    }

    /// Returns the next response, except for the confirmation that the watch was created. A
    /// response with `canceled` is the last one.
    ///
    /// Cancelling the call loses no event, but the next call repeats an unfinished attempt to
    /// open the watch. Use [`Self::into_stream`] beside a timer.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if self.stream.is_none() {
                self.token = self.client.token_number();
                self.channel = self.client.channel_number();
                match self.open().await {
                    Ok(stream) => self.stream = Some(stream),
                    Err(status) => self.back_off(status).await?,
                }
                continue;
            }
            let Some((requests, responses)) = &mut self.stream else {
                continue;
            };
            let response = match self.requests_progress {
                true => receive_with_progress(requests, responses).await,
                false => responses.message().await,
            };
            let response = response.map_err(normalize_status);
            if response.is_ok() {
                self.failures = 0;
                self.outage.on_success();
            }
            // The server keeps this stream open, and the login below may be cancelled.
            if matches!(&response, Ok(Some(response)) if response.canceled) {
                self.stream = None;
            }
            match response {
                Ok(Some(response)) if response.created && !response.canceled => {
                    let header = response.header.unwrap_or_default();
                    if let Some(reason) = self.check_history(header).await {
                        self.stream = None;
                        return Ok(WatchResponse {
                            created: false,
                            canceled: true,
                            cancel_reason: reason.to_owned(),
                            ..response
                        });
                    }
                    // A resumed watch also returns the events from now on.
                    if let (0, Some(header)) = (self.create.start_revision, response.header) {
                        self.create.start_revision = header.revision + 1;
                    }
                }
                Ok(Some(response)) if response.canceled && self.log_in(&response).await? => {}
                Ok(Some(response)) => {
                    if let (false, Some(header)) = (response.canceled, response.header) {
                        let last = response.events.last().and_then(|event| event.kv.as_ref());
                        let last = last.map_or(header.revision, |kv| kv.mod_revision);
                        let next = last + i64::from(!self.repeats_last);
                        self.create.start_revision = self.create.start_revision.max(next);
                        self.highest_revision = self.highest_revision.max(header.revision);
                    }
                    return Ok(response);
                }
                Ok(None) => self.stream = None,
                Err(status) => {
                    self.stream = None;
                    self.back_off(status).await?;
                }
            }
        }
    }

    /// Returns the reason to cancel a new stream if its cluster has another history.
    async fn check_history(&mut self, created: ResponseHeader) -> Option<&'static str> {
        let id = created.cluster_id;
        if id != 0 && *self.cluster.get_or_insert(id) != id {
            return Some(OTHER_CLUSTER_REASON);
        }
        // With `repeats_last`, the caller compares the histories.
        if self.repeats_last || created.revision >= self.highest_revision {
            self.highest_revision = self.highest_revision.max(created.revision);
            return None;
        }
        // The member may only lag behind, so a linearizable read must confirm the revision.
        let request = count_request(self.create.key.clone());
        let read = tokio::time::timeout(CONFIRM_TIME_MAX, self.client.call(request)).await;
        let revision = read.ok()?.ok()?.header?.revision;
        (revision < self.highest_revision).then_some(SET_BACK_REASON)
    }

    async fn open(
        &self,
    ) -> Result<
        (
            mpsc::UnboundedSender<WatchRequest>,
            Streaming<WatchResponse>,
        ),
        Status,
    > {
        let (requests, queue) = mpsc::unbounded_channel();
        let _ = requests.send(RequestUnion::CreateRequest(self.create.clone()).into());
        let queue = UnboundedReceiverStream::new(queue);
        let responses = self.client.streaming(queue, true).await?;
        Ok((requests, responses))
    }

    /// Logs in again if the server cancelled the watch because of its token.
    async fn log_in(&mut self, response: &WatchResponse) -> Result<bool, Status> {
        let reason = &response.cancel_reason;
        match self.client.reauthenticate(self.token, reason).await {
            // The next attempt reports the outage and waits for its end.
            Err(status) if is_temporary_failure(&status) => Ok(true),
            recovered => recovered,
        }
    }

    /// Pauses if the next attempt may succeed, otherwise returns the error.
    async fn back_off(&mut self, status: Status) -> Result<(), Status> {
        let recovered = self
            .client
            .reauthenticate(self.token, status.message())
            .await;
        if matches!(recovered, Ok(true)) {
            return Ok(());
        }
        let status = recovered.err().unwrap_or(status);
        let may_retry = is_temporary_failure(&status) || self.client.must_skip_learner(&status);
        if !may_retry || (self.needs_leader && status.message() == "etcdserver: no leader") {
            return Err(status);
        }
        self.client.replace_channel(self.channel);
        let reason = DialError::from_status(&status).map(ToString::to_string);
        let reason = reason.unwrap_or_else(|| status.message().to_owned());
        self.outage.on_failure(&reason);
        self.failures += 1;
        tokio::time::sleep((RETRY_DELAY * self.failures).min(RETRY_DELAY_MAX)).await;
        Ok(())
    }
}

/// Returns the next response, and requests a progress notification if none arrives in time.
///
/// Drops a requested notification that arrives after another response, because early releases of
/// etcd 3.4 and 3.5 send it ahead of queued events.
async fn receive_with_progress(
    requests: &mpsc::UnboundedSender<WatchRequest>,
    responses: &mut Streaming<WatchResponse>,
) -> Result<Option<WatchResponse>, Status> {
    while let Ok(received) = tokio::time::timeout(PROGRESS_DELAY, responses.message()).await {
        match received? {
            Some(response) if response.watch_id == WatchId::STREAM.get() && !response.canceled => {}
            response => return Ok(response),
        }
    }
    // A server ignores the request while the start revision of the watch is in the future.
    loop {
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        let _ = requests.send(request.into()); // the stream may have ended
        if let Ok(received) = tokio::time::timeout(PROGRESS_DELAY, responses.message()).await {
            return received;
        }
    }
}

/// Returns true if the cause of a failure may be temporary.
fn is_temporary_failure(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Internal | Code::Unknown
    )
}

/// Returns the reason why the server cancelled a watch.
pub fn cancel_reason(response: &WatchResponse) -> String {
    match &*response.cancel_reason {
        _ if response.compact_revision != 0 => {
            "etcdserver: mvcc: required revision has been compacted".to_owned()
        }
        "" => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        reason => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use fated_client::{ClientOptions, Login};
    use fated_proto::etcdserverpb::RangeResponse;
    use futures_util::{FutureExt, StreamExt};
    use prost::Message;
    use tokio::sync::Notify;

    use super::*;
    use crate::ctl::mock::with_server;

    #[tokio::test]
    async fn a_stream_opens_although_each_wait_is_cancelled() {
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let watch = ResumableWatch::new(&client, WatchCreateRequest::default(), false);
            let mut responses = watch.into_stream();
            while !matches!(responses.next().now_or_never(), Some(Some(Ok(_)))) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        with_server(Duration::ZERO, |_: &str| Ok(Vec::new()), test).await;
    }

    /// Goal: a watch does not wait for its former revision in a restored cluster. A header without
    /// a cluster ID shows no change.
    #[tokio::test]
    async fn a_watch_is_cancelled_in_another_cluster() {
        let streams = Arc::new(AtomicUsize::new(0));
        let respond = move |_: &str| {
            let ids = [0, 7, 0, 7];
            let id = ids.get(streams.fetch_add(1, Ordering::Relaxed));
            let created = WatchResponse {
                header: Some(ResponseHeader {
                    cluster_id: id.copied().unwrap_or(8),
                    ..Default::default()
                }),
                created: true,
                ..Default::default()
            };
            Ok(created.encode_to_vec())
        };
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let mut watch = ResumableWatch::new(&client, WatchCreateRequest::default(), false);
            let response = watch.next().await.unwrap();
            assert!(response.canceled);
            assert_eq!(cancel_reason(&response), OTHER_CLUSTER_REASON);
            assert_eq!(response.header.unwrap().cluster_id, 8);
        };
        with_server(Duration::ZERO, respond, test).await;
    }

    /// Goal: a watch continues at a lagging member, but not in a cluster that has lost revisions.
    #[tokio::test]
    async fn a_watch_is_cancelled_if_the_revision_has_fallen() {
        // Revisions of the first stream, and of two more streams with a read after each.
        let revisions = [5, 4, 5, 3, 3];
        let calls = Arc::new(AtomicUsize::new(0));
        let respond = move |path: &str| {
            let header = Some(ResponseHeader {
                revision: revisions[calls.fetch_add(1, Ordering::Relaxed)],
                ..Default::default()
            });
            let read = RangeResponse {
                header,
                ..Default::default()
            };
            let created = WatchResponse {
                header,
                created: true,
                ..Default::default()
            };
            Ok(match path.ends_with("/Range") {
                true => read.encode_to_vec(),
                false => created.encode_to_vec(),
            })
        };
        let test = async |options: ClientOptions| {
            let client = Client::connect_lazy(&options).unwrap();
            let mut watch = ResumableWatch::new(&client, WatchCreateRequest::default(), false);
            let response = watch.next().await.unwrap();
            assert!(response.canceled);
            assert_eq!(cancel_reason(&response), SET_BACK_REASON);
            assert_eq!(response.header.unwrap().revision, 3);
        };
        with_server(Duration::ZERO, respond, test).await;
    }

    /// Goal: after a cancelled login, the next call does not wait on a stream without a watch.
    #[tokio::test]
    async fn a_rejected_stream_is_dropped_before_the_login() {
        let login = Arc::new(Notify::new());
        let notify = Arc::clone(&login);
        let respond = move |path: &str| {
            if path.ends_with("/Authenticate") {
                notify.notify_one();
                return Err(Status::unavailable("etcdserver: no leader"));
            }
            let rejection = WatchResponse {
                canceled: true,
                cancel_reason: "etcdserver: invalid auth token".into(),
                ..Default::default()
            };
            Ok(rejection.encode_to_vec())
        };
        let test = async |mut options: ClientOptions| {
            let (name, password) = ("root".to_owned(), "secret".to_owned());
            options.login = Login::Password { name, password };
            let client = Client::connect_lazy(&options).unwrap();
            let mut watch = ResumableWatch::new(&client, WatchCreateRequest::default(), false);
            tokio::select! {
                () = login.notified() => {}
                response = watch.next() => panic!("the watch has returned {response:?}"),
            }
            assert!(watch.stream.is_none());
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
