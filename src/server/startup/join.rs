//! `--join`: a process without data becomes a member of a running cluster. It requests the list of
//! members at their client URLs, has itself added as a learner, and uses the id in the response.
//!
//! A member that has lost its data returns under its id. The cluster may have no quorum without it,
//! so it uses the local lists of the members if none returns a current one.
//!
//! Invariant: only a current list lets a member start as a new one. If an earlier attempt has added
//! the member, its id is used again.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::time::{Duration, Instant};

use fated_client::Connector;
use fated_core::{
    kernel::{ApiError, ClusterId, Fault, MemberId, limits::FRAME_BYTES_MAX},
    membership::Member,
};
use fated_proto::etcdserverpb::{
    AuthenticateRequest, Member as WireMember, MemberAddRequest, MemberListRequest, ResponseHeader,
    auth_client::AuthClient, cluster_client::ClusterClient,
};
use fated_tls::Tls;
use serde_json::json;
use tonic::{
    Code, Request, Status,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use super::admission::{JoiningMember, RunningCluster, find_slot};
use crate::{
    config::{
        files::{SETTINGS_BYTES_MAX, read_text},
        join::JoinLogin,
        redaction::redact_path,
        urls::Url,
    },
    host::log::Log,
};

/// Time without any response after which joining fails. The cluster may be starting, too.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a call, after which the next member is tried.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds over all members.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval at which the same reason for waiting is logged again.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Membership that was assigned to this process.
pub(crate) struct AssignedMembership {
    /// Id of this member.
    pub member: MemberId,
    /// Id and members of the cluster.
    pub running: RunningCluster,
}

/// Running members that can add this one.
#[derive(Clone, Copy)]
pub(crate) struct JoinEndpoints<'a> {
    pub urls: &'a [Url],
    /// TLS settings for members that use it.
    pub tls: Option<&'a Tls>,
    /// Credentials for members that require them.
    pub login: Option<&'a JoinLogin>,
}

/// Connection to a running member, with the token of the login if the cluster has issued one.
struct JoinSession {
    client: ClusterClient<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl JoinSession {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Result of an attempt to join.
enum JoinOutcome {
    Joined(AssignedMembership),
    /// Repeating the attempt would not help.
    Rejected(String),
    /// The cluster cannot add a member now.
    Busy(String),
    /// The member did not respond.
    Unreachable(String),
}

/// Reason why a member has not returned the list of members.
enum MemberListError {
    /// The credentials are missing or invalid.
    Rejected(String),
    Unreachable(String),
}

impl From<Status> for MemberListError {
    fn from(status: Status) -> Self {
        let reason = status.message();
        let is_about_login = [
            ApiError::UserEmpty,
            ApiError::AuthFailed,
            ApiError::NoPasswordUser,
        ];
        match is_about_login.iter().any(|error| error.text() == reason) {
            true => Self::Rejected(login_error(reason)),
            false => Self::Unreachable(reason.to_owned()),
        }
    }
}

fn login_error(reason: &str) -> String {
    format!(
        "cannot join: {reason}; set --join-user and --join-password-file to a user with the role \
         root"
    )
}

/// Has this process added to the cluster. Repeats the attempt until it succeeds or cannot succeed.
pub(crate) fn join_cluster(
    members: JoinEndpoints<'_>,
    applicant: &JoiningMember<'_>,
    log: &Log,
) -> Result<AssignedMembership, Fault> {
    run(async {
        let mut retry_log = JoinRetryLog::new(log);
        loop {
            let mut has_quorum = false;
            for url in members.urls {
                match try_join(url, members, applicant).await {
                    JoinOutcome::Joined(slot) => return Ok(slot),
                    JoinOutcome::Rejected(reason) => return Err(Fault::State(reason)),
                    JoinOutcome::Busy(reason) => {
                        has_quorum = true;
                        retry_log.on_rejection(&reason);
                    }
                    JoinOutcome::Unreachable(reason) => {
                        retry_log.log_reason(&format!("{url}: {reason}"));
                    }
                }
            }
            let own_id = |running: &RunningCluster| find_slot(&running.members, applicant).ok()?;
            if !has_quorum && let Some(slot) = find_in_local_lists(members, own_id).await {
                return Ok(slot);
            }
            retry_log.check_timeout()?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })
}

/// Returns the first local member list in which the member that `own_id` selects has run. Such a
/// member does not vote until it is refilled, so the list may be outdated.
async fn find_in_local_lists(
    members: JoinEndpoints<'_>,
    own_id: impl Fn(&RunningCluster) -> Option<MemberId>,
) -> Option<AssignedMembership> {
    for url in members.urls {
        if let Ok((_, running)) = member_list(url, members, false).await
            && let Some(member) = own_id(&running)
            && running.has_run(member)
        {
            return Some(AssignedMembership { member, running });
        }
    }
    None
}

/// Returns all members of the cluster of `member`. `inquire_peers` is the last source of each
/// round. It needs no login, and may block.
pub(crate) fn list_members(
    members: JoinEndpoints<'_>,
    member: MemberId,
    inquire_peers: impl Fn() -> Option<RunningCluster>,
    log: &Log,
) -> Result<RunningCluster, Fault> {
    run(async {
        let mut retry_log = JoinRetryLog::new(log);
        loop {
            for url in members.urls {
                match member_list(url, members, true).await {
                    Ok((_, running)) => return Ok(running),
                    Err(MemberListError::Rejected(reason)) => {
                        return inquire_peers().ok_or(Fault::State(reason));
                    }
                    Err(MemberListError::Unreachable(reason)) => {
                        retry_log.log_reason(&format!("{url}: {reason}"));
                    }
                }
            }
            if let Some(slot) = find_in_local_lists(members, |_| Some(member)).await {
                return Ok(slot.running);
            }
            if let Some(running) = inquire_peers() {
                return Ok(running);
            }
            retry_log.check_timeout()?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })
}

/// Returns true if a member runs at one of the URLs, even if it requires a login. Skips the `own`
/// URLs, at which this process accepts connections but does not respond yet.
pub(super) fn responds(members: JoinEndpoints<'_>, own: &[Url]) -> Result<bool, Fault> {
    // A login would need a quorum.
    let members = JoinEndpoints {
        login: None,
        ..members
    };
    run(async {
        for url in members.urls.iter().filter(|url| !own.contains(url)) {
            let list = member_list(url, members, false).await;
            if !matches!(list, Err(MemberListError::Unreachable(_))) {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

/// Runs a future to completion on its own runtime.
pub(crate) fn run<T>(work: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Fault::State(format!("cannot start a runtime: {error}")))?;
    runtime.block_on(work)
}

/// Logs why the process waits, and limits the time without a response.
pub(super) struct JoinRetryLog<'a> {
    log: &'a Log,
    /// Time of the last response, even if it was a rejection.
    last_response: Instant,
    last_warning: Option<(String, Instant)>,
}

impl<'a> JoinRetryLog<'a> {
    pub fn new(log: &'a Log) -> Self {
        Self {
            log,
            last_response: Instant::now(),
            last_warning: None,
        }
    }

    fn on_rejection(&mut self, reason: &str) {
        self.last_response = Instant::now();
        self.log_reason(reason);
    }

    /// Fails if no member has responded in time. Called only after a round and its local lists,
    /// because the calls to a few members without a quorum can together exceed the timeout.
    fn check_timeout(&self) -> Result<(), Fault> {
        if let Some((reason, _)) = &self.last_warning
            && self.last_response.elapsed() > TIMEOUT
        {
            return Err(Fault::State(format!(
                "cannot join: no member answers at the URLs of --join ({reason}); start a member \
                 of the cluster, or give client URLs of members that run. If the cluster has no \
                 quorum without this member, replace --join by --initial-cluster with all members \
                 and --initial-cluster-state=existing. If only learners have data, restart one \
                 with --force-new-cluster"
            )));
        }
        Ok(())
    }

    pub fn log_reason(&mut self, reason: &str) {
        let recent = |last_warning: &(String, Instant)| {
            last_warning.0 == reason && last_warning.1.elapsed() < WARN_INTERVAL
        };
        if !self.last_warning.as_ref().is_some_and(recent) {
            let message = "waiting to be added to the cluster";
            self.log.warn(message, &[("reason", json!(reason))]);
            self.last_warning = Some((reason.to_owned(), Instant::now()));
        }
    }
}

async fn try_join(
    url: &Url,
    members: JoinEndpoints<'_>,
    applicant: &JoiningMember<'_>,
) -> JoinOutcome {
    let (mut session, running) = match member_list(url, members, true).await {
        Ok(response) => response,
        Err(MemberListError::Rejected(reason)) => return JoinOutcome::Rejected(reason),
        Err(MemberListError::Unreachable(reason)) => return JoinOutcome::Unreachable(reason),
    };
    match find_slot(&running.members, applicant) {
        Err(refusal) => return JoinOutcome::Rejected(refusal.to_string()),
        Ok(Some(member)) => return JoinOutcome::Joined(AssignedMembership { member, running }),
        Ok(None) => {}
    }
    let request = session.request(MemberAddRequest {
        peer_ur_ls: applicant.peer_urls.to_vec(),
        is_learner: true,
    });
    let added = match with_call_timeout(session.client.member_add(request)).await {
        Ok(added) => added,
        Err(status) => return classify_rejection(&status),
    };
    match (added.member, cluster_from_wire(added.header, added.members)) {
        (Some(member), Some(running)) => JoinOutcome::Joined(AssignedMembership {
            member: MemberId::new(member.id),
            running,
        }),
        (None, _) | (_, None) => JoinOutcome::Busy("the response contains no member".to_owned()),
    }
}

async fn member_list(
    url: &Url,
    members: JoinEndpoints<'_>,
    linearizable: bool,
) -> Result<(JoinSession, RunningCluster), MemberListError> {
    let channel = connect(url, members.tls).await;
    let channel = channel.map_err(MemberListError::Unreachable)?;
    let token = match members.login {
        Some(login) => log_in(channel.clone(), login).await?,
        None => None,
    };
    let client = ClusterClient::new(channel).max_decoding_message_size(FRAME_BYTES_MAX);
    let mut session = JoinSession { client, token };
    let request = session.request(MemberListRequest { linearizable });
    let member_list = with_call_timeout(session.client.member_list(request)).await?;
    match cluster_from_wire(member_list.header, member_list.members) {
        Some(running) => Ok((session, running)),
        None => Err(MemberListError::Unreachable(
            "the member list is empty".to_owned(),
        )),
    }
}

async fn connect(url: &Url, tls: Option<&Tls>) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(url.to_string()).map_err(|error| error.to_string())?;
    let tls = tls.filter(|_| url.is_secure()).cloned();
    Connector::new(CONNECT_TIMEOUT, tls)
        .connect(&endpoint)
        .await
        .map_err(|error| {
            // The text of the error itself is only "transport error".
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            cause.unwrap_or_else(|| error.to_string())
        })
}

/// Returns a token, or `None` if authentication is disabled.
async fn log_in(
    channel: Channel,
    login: &JoinLogin,
) -> Result<Option<AsciiMetadataValue>, MemberListError> {
    let password = read_text(&login.password_file, SETTINGS_BYTES_MAX).map_err(|error| {
        let path = login.password_file.to_string_lossy();
        MemberListError::Rejected(format!(
            "cannot join: cannot read {}: {error}; correct --join-password-file",
            redact_path(&path)
        ))
    })?;
    let request = AuthenticateRequest {
        name: login.user.clone(),
        password: password.trim_end_matches('\n').to_owned(),
    };
    match with_call_timeout(AuthClient::new(channel).authenticate(request)).await {
        Ok(response) => Ok(response.token.parse().ok()),
        Err(status) if status.message() == ApiError::AuthNotEnabled.text() => Ok(None),
        Err(status) => Err(status.into()),
    }
}

async fn with_call_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer in time")),
    }
}

fn cluster_from_wire(
    header: Option<ResponseHeader>,
    members: Vec<WireMember>,
) -> Option<RunningCluster> {
    let running = RunningCluster {
        cluster: ClusterId::new(header?.cluster_id),
        members: members.into_iter().map(Member::from_wire).collect(),
    };
    (!running.members.is_empty()).then_some(running)
}

/// Decides whether a rejected addition should be repeated.
fn classify_rejection(status: &Status) -> JoinOutcome {
    let reason = status.message().to_owned();
    // Users have changed since the login. The next attempt logs in again.
    let is_outdated = [ApiError::UserEmpty, ApiError::AuthOldRevision];
    match status.code() {
        _ if is_outdated.iter().any(|error| error.text() == reason) => JoinOutcome::Busy(reason),
        Code::InvalidArgument => JoinOutcome::Rejected(format!(
            "cannot join: {reason}; correct --initial-advertise-peer-urls"
        )),
        Code::PermissionDenied => JoinOutcome::Rejected(login_error(&reason)),
        Code::FailedPrecondition if reason.contains(&ApiError::TooManyLearners.to_string()) => {
            JoinOutcome::Busy(format!(
                "{reason}: promote or remove one, or let the members run with a higher \
                 --max-learners"
            ))
        }
        // The cluster is unhealthy, has no leader, or the outcome is unknown. The next list of
        // members will show it.
        _ => JoinOutcome::Busy(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_name_a_remedy_or_are_retried() {
        let outcome = |code, text: &str| match classify_rejection(&Status::new(code, text)) {
            JoinOutcome::Rejected(reason) => (true, reason),
            JoinOutcome::Busy(reason) => (false, reason),
            JoinOutcome::Joined(_) | JoinOutcome::Unreachable(_) => panic!("a refusal"),
        };
        let (is_final, reason) = outcome(Code::InvalidArgument, "bad");
        assert!(is_final && reason.contains("--initial-advertise-peer-urls"));
        assert!(outcome(Code::PermissionDenied, "no").0);
        let full = ApiError::TooManyLearners.to_string();
        let (is_final, reason) = outcome(Code::FailedPrecondition, &full);
        assert!(!is_final && reason.contains("--max-learners"), "{reason}");
        assert!(!outcome(Code::Unavailable, "etcdserver: unhealthy cluster").0);
        assert!(!outcome(Code::DeadlineExceeded, "no answer in time").0);
    }
}
