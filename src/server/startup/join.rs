//! `--join`: a process without data becomes a member of a running cluster. It requests the list of
//! members at their client URLs, has itself added as a learner, and uses the id in the response.
//!
//! Invariants: it never takes the place of a member that has run. If an earlier attempt has added
//! the member, its id is used again.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::time::{Duration, Instant};

use fated_client::Connector;
use fated_core::{
    kernel::{ApiError, ClusterId, Fault, MemberId},
    membership::Member,
};
use fated_proto::etcdserverpb::{
    Member as Wire, MemberAddRequest, MemberListRequest, ResponseHeader,
    cluster_client::ClusterClient,
};
use fated_tls::Tls;
use serde_json::json;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use super::cluster_info::Running;
use crate::{config::urls::Url, host::log::Log};

/// Time without any response after which joining fails. The cluster may be starting, too.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a call, after which the next member is tried.
const CALL_LIMIT: Duration = Duration::from_secs(8);
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// Pause between two rounds over all members.
const PAUSE: Duration = Duration::from_millis(500);
/// Interval at which the same reason for waiting is logged again.
const REMIND: Duration = Duration::from_secs(10);

/// Membership that was assigned to this process.
pub(crate) struct Slot {
    /// Id of this member.
    pub member: MemberId,
    /// Id and members of the cluster.
    pub running: Running,
}

/// Name and URLs of the joining member.
pub(crate) struct Applicant<'a> {
    pub name: &'a str,
    /// Peer URLs, in the form in which members store them.
    pub peer_urls: &'a [String],
}

/// Running members that can add this one.
#[derive(Clone, Copy)]
pub(crate) struct Members<'a> {
    pub urls: &'a [Url],
    /// TLS settings for members that use it.
    pub tls: Option<&'a Tls>,
}

/// Result of an attempt to join.
enum Outcome {
    Done(Slot),
    /// Repeating the attempt would not help.
    Refused(String),
    /// The cluster cannot add a member now.
    Busy(String),
    /// The member did not respond.
    Silent(String),
}

/// Has this process added to the cluster. Repeats the attempt until it succeeds or cannot succeed.
pub(crate) fn take_slot(
    members: Members<'_>,
    applicant: &Applicant<'_>,
    log: &Log,
) -> Result<Slot, Fault> {
    run(async {
        let mut hopes = JoinRetryLog::new(log);
        loop {
            for url in members.urls {
                match ask(url, members.tls, applicant).await {
                    Outcome::Done(slot) => return Ok(slot),
                    Outcome::Refused(reason) => return Err(Fault::State(reason)),
                    Outcome::Busy(reason) => hopes.busy(&reason),
                    Outcome::Silent(reason) => hopes.silent(&format!("{url}: {reason}"))?,
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    })
}

/// Returns all members of the cluster.
pub(crate) fn look(members: Members<'_>, log: &Log) -> Result<Running, Fault> {
    run(async {
        let mut hopes = JoinRetryLog::new(log);
        loop {
            for url in members.urls {
                match list(url, members.tls).await {
                    Ok((_, running)) => return Ok(running),
                    Err(reason) => hopes.silent(&format!("{url}: {reason}"))?,
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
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
struct JoinRetryLog<'a> {
    log: &'a Log,
    /// Time of the last response, even if it was a rejection.
    heard: Instant,
    told: Option<(String, Instant)>,
}

impl<'a> JoinRetryLog<'a> {
    fn new(log: &'a Log) -> Self {
        Self {
            log,
            heard: Instant::now(),
            told: None,
        }
    }

    fn busy(&mut self, reason: &str) {
        self.heard = Instant::now();
        self.tell(reason);
    }

    fn silent(&mut self, reason: &str) -> Result<(), Fault> {
        if self.heard.elapsed() > TIMEOUT {
            return Err(Fault::State(format!(
                "cannot join: no member answers at the URLs of --join ({reason}); start a member \
                 of the cluster, or give client URLs of members that run"
            )));
        }
        self.tell(reason);
        Ok(())
    }

    fn tell(&mut self, reason: &str) {
        let recent = |told: &(String, Instant)| told.0 == reason && told.1.elapsed() < REMIND;
        if !self.told.as_ref().is_some_and(recent) {
            let message = "waiting to be added to the cluster";
            self.log.warn(message, &[("reason", json!(reason))]);
            self.told = Some((reason.to_owned(), Instant::now()));
        }
    }
}

async fn ask(url: &Url, tls: Option<&Tls>, applicant: &Applicant<'_>) -> Outcome {
    let (mut client, running) = match list(url, tls).await {
        Ok(answer) => answer,
        Err(reason) => return Outcome::Silent(reason),
    };
    match find_slot(&running.members, applicant) {
        Err(reason) => return Outcome::Refused(reason),
        Ok(Some(member)) => return Outcome::Done(Slot { member, running }),
        Ok(None) => {}
    }
    let request = MemberAddRequest {
        peer_ur_ls: applicant.peer_urls.to_vec(),
        is_learner: true,
    };
    let added = match within(client.member_add(request)).await {
        Ok(added) => added,
        Err(status) => return refusal(&status),
    };
    match (added.member, running_of(added.header, added.members)) {
        (Some(member), Some(running)) => Outcome::Done(Slot {
            member: MemberId::new(member.id),
            running,
        }),
        (None, _) | (_, None) => Outcome::Busy("an answer without a member".to_owned()),
    }
}

async fn list(url: &Url, tls: Option<&Tls>) -> Result<(ClusterClient<Channel>, Running), String> {
    let endpoint = Endpoint::from_shared(url.to_string()).map_err(|error| error.to_string())?;
    let tls = tls.filter(|_| url.is_secure()).cloned();
    let channel = Connector::new(CONNECT_LIMIT, tls)
        .connect(&endpoint)
        .await
        .map_err(|error| {
            // The text of the error itself is only "transport error".
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            cause.unwrap_or_else(|| error.to_string())
        })?;
    let mut client = ClusterClient::new(channel);
    let request = MemberListRequest { linearizable: true };
    let list = within(client.member_list(request)).await;
    let list = list.map_err(|status| status.message().to_owned())?;
    match running_of(list.header, list.members) {
        Some(running) => Ok((client, running)),
        None => Err("it knows of no members".to_owned()),
    }
}

async fn within<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(CALL_LIMIT, call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer in time")),
    }
}

fn running_of(header: Option<ResponseHeader>, members: Vec<Wire>) -> Option<Running> {
    let running = Running {
        cluster: ClusterId::new(header?.cluster_id),
        members: members.into_iter().map(Member::from_wire).collect(),
    };
    (!running.members.is_empty()).then_some(running)
}

/// Returns the id that an earlier attempt was assigned, if any. Returns an error if the name or a
/// URL belongs to another member.
fn find_slot(members: &[Member], applicant: &Applicant<'_>) -> Result<Option<MemberId>, String> {
    let Applicant { name, peer_urls } = applicant;
    let named = |member: &&Member| member.name == *name;
    if let Some(other) = members.iter().find(named) {
        return Err(format!(
            "cannot join: member {:x} at {} has the name {name:?} already; give this one another \
             --name, or, if that member is gone for good, remove it first (etcdctl member remove \
             {:x})",
            other.id.get(),
            other.peer_urls.join(","),
            other.id.get()
        ));
    }
    let shares = |member: &&Member| member.peer_urls.iter().any(|url| peer_urls.contains(url));
    let Some(other) = members.iter().find(shares) else {
        return Ok(None);
    };
    if !other.started() && other.peer_urls == *peer_urls {
        return Ok(Some(other.id));
    }
    Err(format!(
        "cannot join: member {:x} ({:?}) has the peer URL {} already; give this one another \
         --initial-advertise-peer-urls, or, if that member is gone for good, remove it first \
         (etcdctl member remove {:x})",
        other.id.get(),
        other.name,
        other.peer_urls.join(","),
        other.id.get()
    ))
}

/// Decides whether a rejected addition should be repeated.
fn refusal(status: &Status) -> Outcome {
    let reason = status.message().to_owned();
    match status.code() {
        Code::InvalidArgument => Outcome::Refused(format!(
            "cannot join: {reason}; correct --initial-advertise-peer-urls"
        )),
        Code::PermissionDenied | Code::Unauthenticated => Outcome::Refused(format!(
            "cannot join: {reason}; add the member with a client that may (etcdctl member add \
             --learner), and start this one with --initial-cluster-state=existing"
        )),
        Code::FailedPrecondition if reason.contains(&ApiError::TooManyLearners.to_string()) => {
            Outcome::Busy(format!(
                "{reason}: promote or remove one, or let the members run with a higher \
                 --max-learners"
            ))
        }
        // The cluster is unhealthy, has no leader, or the outcome is unknown. The next list of
        // members will show it.
        _ => Outcome::Busy(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, urls: &[&str]) -> Member {
        Member {
            id: MemberId::new(id),
            name: name.to_owned(),
            peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..Member::default()
        }
    }

    fn slot(members: &[Member], name: &str, url: &str) -> Result<Option<u64>, String> {
        let urls = [url.to_owned()];
        let applicant = Applicant {
            name,
            peer_urls: &urls,
        };
        find_slot(members, &applicant).map(|id| id.map(MemberId::get))
    }

    #[test]
    fn a_slot_is_free_left_over_or_taken() {
        let members = [
            member(1, "a", &["http://a:1", "http://a:2"]),
            member(2, "", &["http://b:1"]),
            member(3, "", &["http://c:1", "http://c:2"]),
        ];
        assert_eq!(slot(&members, "d", "http://d:1"), Ok(None));
        assert_eq!(slot(&members, "d", "http://b:1"), Ok(Some(2)));
        for (name, url, advice) in [
            ("a", "http://d:1", "another --name"),
            ("d", "http://a:2", "another --initial-advertise-peer-urls"),
            ("d", "http://c:1", "etcdctl member remove 3"),
        ] {
            let refused = slot(&members, name, url).unwrap_err();
            assert!(refused.contains(advice), "{refused}");
        }
    }

    #[test]
    fn refusals_say_what_to_do_or_are_waited_for() {
        let outcome = |code, text: &str| match refusal(&Status::new(code, text)) {
            Outcome::Refused(reason) => (true, reason),
            Outcome::Busy(reason) => (false, reason),
            Outcome::Done(_) | Outcome::Silent(_) => panic!("a refusal"),
        };
        let (ends, reason) = outcome(Code::InvalidArgument, "bad");
        assert!(ends && reason.contains("--initial-advertise-peer-urls"));
        assert!(outcome(Code::PermissionDenied, "no").0);
        let full = ApiError::TooManyLearners.to_string();
        let (ends, reason) = outcome(Code::FailedPrecondition, &full);
        assert!(!ends && reason.contains("--max-learners"), "{reason}");
        assert!(!outcome(Code::Unavailable, "etcdserver: unhealthy cluster").0);
        assert!(!outcome(Code::DeadlineExceeded, "no answer in time").0);
    }
}
