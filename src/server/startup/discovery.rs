//! Finds the members of a new cluster through another cluster, of etcd or of fated:
//!
//! ```text
//! /_etcd/registry/<token>/_config/size     number of initial members
//! /_etcd/registry/<token>/members/<id>     name=url,name=url of a registered member
//! ```
//!
//! The members that register first form the cluster. Later ones receive an error because it is
//! full. Invariant: all members with the same token get the same list, because it is ordered by
//! create revision and registrations are never removed.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::time::Duration;

use bytes::Bytes;
use fated_client::Connector;
use fated_core::kernel::{
    Fault, MemberId,
    redact::{REDACTED, redact_url},
};
use fated_net::ProxyRules;
use fated_proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
};
use fated_tls::{Party, Tls, settings::Settings};
use serde_json::json;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use super::join::run;
use crate::{config::security, host::log::Log};

const PREFIX: &str = "/_etcd/registry";
/// Interval between requests for the registered members.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of times that the pause after a failed request doubles. It begins with 2 s.
const DOUBLINGS_MAX: u32 = 8;
/// Minimum interval between pings. The service closes connections with more frequent ones. Go's
/// clients have the same minimum.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Settings of the discovery service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Discovery {
    /// Value of `--discovery-endpoints`.
    pub endpoints: Vec<String>,
    /// Value of `--discovery-token`.
    pub token: String,
    /// Value of `--discovery-dial-timeout`.
    pub dial_timeout: Duration,
    /// Value of `--discovery-request-timeout`.
    pub request_timeout: Duration,
    /// Value of `--discovery-keepalive-time`.
    pub keepalive_time: Duration,
    /// Value of `--discovery-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// Values of `--discovery-user` and `--discovery-password`.
    pub user: Option<(String, String)>,
}

/// Reason why a request failed.
enum End {
    /// Repeating the request would not help.
    Final(&'static str),
    /// The service did not respond, or responded with an error.
    Unanswered(String),
}

/// Registers this member at the service and waits for the others. Returns all of them as
/// `name=url,name=url`.
pub(crate) fn join(
    discovery: &Discovery,
    tls: Option<&Settings>,
    member: MemberId,
    own: &str,
    log: &Log,
) -> Result<String, Fault> {
    run(async {
        let mut service = Service {
            channels: channels(discovery, tls, log)?,
            at: 0,
            discovery,
            pass: None,
            log,
        };
        let found = service.join(member, own).await;
        found.map_err(|reason| {
            let fields = [
                ("discovery-token", json!(REDACTED)),
                ("discovery-endpoints", json!(discovery.endpoints)),
                ("error", json!(reason)),
            ];
            log.warn(
                "failed to bootstrap; discovery token was already used",
                &fields,
            );
            let advice = "do not reuse discovery token; generate a new one to bootstrap a cluster";
            log.warn(advice, &[]);
            Fault::State(format!("failed to join discovery cluster ({reason})"))
        })
    })
}

/// Creates a channel for each endpoint, which connects at its first use. Endpoints without a scheme
/// use TLS if there are settings for it.
fn channels(
    discovery: &Discovery,
    tls: Option<&Settings>,
    log: &Log,
) -> Result<Vec<Channel>, Fault> {
    let mut channels = Vec::new();
    let mut opened: Option<Tls> = None;
    for text in &discovery.endpoints {
        let url = match (text.contains("://"), tls) {
            (true, _) => text.clone(),
            (false, Some(_)) => format!("https://{text}"),
            (false, None) => format!("http://{text}"),
        };
        let endpoint = Endpoint::from_shared(url).ok();
        let is_secure = endpoint
            .as_ref()
            .and_then(|endpoint| match endpoint.uri().scheme_str() {
                Some("http") => Some(false),
                Some("https") => Some(true),
                Some(_) | None => None,
            });
        let (Some(endpoint), Some(is_secure)) = (endpoint, is_secure) else {
            let reason = "it must be host:port, http://host:port or https://host:port";
            let text = format!("--discovery-endpoints: {}: {reason}", redact_url(text));
            return Err(Fault::State(text));
        };
        let endpoint = endpoint
            .timeout(discovery.request_timeout)
            .http2_keep_alive_interval(discovery.keepalive_time.max(PING_INTERVAL_MIN))
            .keep_alive_timeout(discovery.keepalive_timeout);
        if is_secure && opened.is_none() {
            let settings = tls.cloned().unwrap_or_default();
            opened = Some(security::open(Party::Clients, &settings, log)?);
        }
        let tls = opened.clone().filter(|_| is_secure);
        let connector = Connector::new(discovery.dial_timeout, tls)
            .with_proxies(ProxyRules::from_environment());
        channels.push(connector.connect_lazy(&endpoint));
    }
    Ok(channels)
}

struct Service<'a> {
    channels: Vec<Channel>,
    /// Index of the current endpoint. It changes after a failure.
    at: usize,
    discovery: &'a Discovery,
    /// Token for the requests of a user.
    pass: Option<AsciiMetadataValue>,
    log: &'a Log,
}

/// A registered member.
struct Registered {
    key: String,
    urls: String,
    revision: i64,
}

impl Service<'_> {
    async fn join(&mut self, member: MemberId, own: &str) -> Result<String, &'static str> {
        let key = format!("{}/{:x}", self.members_key(), member.get());
        self.retry_until_response(member, &key, own, Step::Look)
            .await?;
        self.retry_until_response(member, &key, own, Step::Register)
            .await?;
        self.log.info(
            "register member itself successfully",
            // The key is omitted because it contains the token.
            &[
                ("memberID", json!(format!("{:x}", member.get()))),
                ("memberInfo", json!(own)),
            ],
        );
        let mut told = usize::MAX;
        loop {
            let (size, members) = self
                .retry_until_response(member, &key, own, Step::Look)
                .await?;
            if members.len() >= size {
                let urls: Vec<String> =
                    members.into_iter().take(size).map(|one| one.urls).collect();
                self.log
                    .info("found all needed peers from discovery service", &[]);
                return Ok(urls.join(","));
            }
            if told != members.len() {
                told = members.len();
                let fields = [("clusterSize", json!(size)), ("found-peers", json!(told))];
                self.log
                    .info("waiting for peers from discovery service", &fields);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Repeats a step until the service responds, because it may be starting, too.
    async fn retry_until_response(
        &mut self,
        member: MemberId,
        key: &str,
        own: &str,
        step: Step,
    ) -> Result<(usize, Vec<Registered>), &'static str> {
        let mut failed = 0;
        let mut rounds = 0;
        loop {
            let done = match step {
                Step::Look => self.look(key).await,
                Step::Register => self.register(key, own).await,
            };
            match done {
                Ok(found) => return Ok(found),
                Err(End::Final(reason)) => return Err(reason),
                Err(End::Unanswered(reason)) => {
                    self.pass = None;
                    self.at = (self.at + 1) % self.channels.len();
                    failed += 1;
                    if failed % self.channels.len() != 0 {
                        continue; // another endpoint may respond
                    }
                    rounds = (rounds + 1).min(DOUBLINGS_MAX);
                    let backoff = Duration::from_secs(1 << rounds);
                    let fields = [
                        ("backoff", json!(format!("{backoff:?}"))),
                        ("local-member-id", json!(format!("{:x}", member.get()))),
                        ("reason", json!(reason)),
                    ];
                    self.log
                        .warn("retry connecting to discovery service", &fields);
                    tokio::time::sleep(backoff).await;
                }
            }
        }
    }

    fn client(&self) -> KvClient<Channel> {
        KvClient::new(self.channels[self.at].clone())
    }

    fn members_key(&self) -> String {
        format!("{PREFIX}/{}/members", self.discovery.token)
    }

    /// Returns the size of the cluster and the registered members, in the order of their
    /// registration.
    async fn look(&mut self, own_key: &str) -> Result<(usize, Vec<Registered>), End> {
        let size_key = format!("{PREFIX}/{}/_config/size", self.discovery.token);
        let size = self.range(size_key, false).await?;
        let size = size
            .first()
            .ok_or(End::Final("discovery: size key not found"))?;
        let size = size.urls.parse::<usize>().ok().filter(|size| *size > 0);
        let size = size.ok_or(End::Final("discovery: size key is bad"))?;
        let mut members = self.range(self.members_key(), true).await?;
        members.retain(|member| member.urls.contains('='));
        members.sort_by_key(|member| member.revision);
        let among_first = members
            .iter()
            .take(size)
            .any(|member| member.key == own_key);
        if members.len() >= size && !among_first {
            return Err(End::Final("discovery: cluster is full"));
        }
        Ok((size, members))
    }

    async fn register(&mut self, key: &str, own: &str) -> Result<(usize, Vec<Registered>), End> {
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(own.as_bytes()),
            ..Default::default()
        };
        let request = self.signed(request).await?;
        self.client().put(request).await.map_err(unanswered)?;
        Ok((0, Vec::new()))
    }

    async fn range(&mut self, key: String, prefix: bool) -> Result<Vec<Registered>, End> {
        let range_end = match prefix {
            true => end_of_prefix(&key),
            false => Bytes::new(),
        };
        let request = RangeRequest {
            key: key.into(),
            range_end,
            ..Default::default()
        };
        let request = self.signed(request).await?;
        let answer = self.client().range(request).await.map_err(unanswered)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let found = answer.into_inner().kvs.into_iter().map(|kv| Registered {
            key: text(&kv.key),
            urls: text(&kv.value),
            revision: kv.create_revision,
        });
        Ok(found.collect())
    }

    /// Creates a request with the token of the configured user. Logs in first if necessary.
    async fn signed<T>(&mut self, request: T) -> Result<Request<T>, End> {
        let mut request = Request::new(request);
        if let Some((name, password)) = &self.discovery.user {
            if self.pass.is_none() {
                let mut client = AuthClient::new(self.channels[self.at].clone());
                let who = AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                let answer = client.authenticate(who).await.map_err(unanswered)?;
                let pass = AsciiMetadataValue::try_from(answer.into_inner().token);
                self.pass = pass.ok();
            }
            if let Some(pass) = &self.pass {
                request.metadata_mut().insert("token", pass.clone());
            }
        }
        Ok(request)
    }
}

#[derive(Clone, Copy)]
enum Step {
    Look,
    Register,
}

#[allow(clippy::needless_pass_by_value, reason = "it stands in map_err")]
fn unanswered(status: Status) -> End {
    End::Unanswered(status.message().to_owned())
}

/// Returns the first key after all keys with this prefix.
fn end_of_prefix(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    let last = end.last_mut().expect("a prefix is not empty");
    *last += 1; // the last byte is a letter, so it cannot overflow
    end.into()
}
