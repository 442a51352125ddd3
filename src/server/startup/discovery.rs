//! Finds the members of a new cluster through another cluster, of etcd or of fated:
//!
//! ```text
//! /_etcd/registry/<token>/_config/size     number of initial members
//! /_etcd/registry/<token>/members/<id>     name=url,name=url of a registered member
//! ```
//!
//! The members that register first form the cluster. Later ones receive an error because it is
//! full. Invariant: all members with the same token get the same list, because it is ordered by
//! create revision and registrations are never removed. A list in which two members have one name
//! is never used, because it would define one member with the URLs of both.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use fated_client::Connector;
use fated_core::kernel::{
    ApiError, Fault, MemberId,
    redact::{REDACTED, redact_url},
};
use fated_net::ProxyRules;
use fated_proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
};
use fated_tls::{Tls, TrafficKind, settings::TlsSettings};
use serde_json::json;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use super::join::run;
use crate::{
    config::{bootstrap::Discovery, security},
    host::log::Log,
};

const PREFIX: &str = "/_etcd/registry";
/// Interval between requests for the registered members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of times that the pause after a failed request doubles. It begins with 2 s.
const DOUBLINGS_MAX: u32 = 8;
/// Minimum interval between pings. The service closes connections with more frequent ones. Go's
/// clients have the same minimum.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Reason why a request failed.
enum DiscoveryError {
    /// Repeating the request would not help.
    Permanent(&'static str),
    /// The service did not respond, or responded with an error.
    Transient(String),
}

/// Registers this member at the service and waits for the others. Returns all of them as
/// `name=url,name=url`.
pub(crate) fn join(
    discovery: &Discovery,
    tls: Option<&TlsSettings>,
    member: MemberId,
    own_urls: &str,
    log: &Log,
) -> Result<String, Fault> {
    run(async {
        let mut service = DiscoveryClient {
            channels: channels(discovery, tls, log)?,
            current: 0,
            discovery,
            auth_token: None,
            log,
        };
        let found = service.join(member, own_urls).await;
        found.map_err(|reason| {
            let redacted = redacted_endpoints(discovery);
            let endpoints = Vec::from_iter(redacted.split(','));
            let fields = [
                ("discovery-token", json!(REDACTED)),
                ("discovery-endpoints", json!(endpoints)),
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

/// Returns the comma-separated endpoints without passwords. The log recognizes those only after a
/// scheme, and a comma in a password has split it into two endpoints.
fn redacted_endpoints(discovery: &Discovery) -> String {
    let endpoints = redact_url(&discovery.endpoints.join(",")).into_owned();
    // An endpoint with a password may precede the first scheme.
    match endpoints.rsplit_once('@') {
        Some((_, rest)) => format!("{REDACTED}@{rest}"),
        None => endpoints,
    }
}

/// Creates a channel for each endpoint, which connects at its first use. Endpoints without a scheme
/// use TLS if there are settings for it.
fn channels(
    discovery: &Discovery,
    tls: Option<&TlsSettings>,
    log: &Log,
) -> Result<Vec<Channel>, Fault> {
    let mut channels = Vec::new();
    let mut shared_tls: Option<Tls> = None;
    for text in &discovery.endpoints {
        let url = match (text.contains("://"), tls) {
            (true, _) => text.clone(),
            (false, Some(_)) => format!("https://{text}"),
            (false, None) => format!("http://{text}"),
        };
        // tonic reports the scheme `http` for a unix socket, which the connector cannot reach.
        let endpoint = Endpoint::from_shared(url).ok();
        let endpoint = endpoint.filter(|_| !text.starts_with("unix://"));
        let is_secure = endpoint
            .as_ref()
            .and_then(|endpoint| match endpoint.uri().scheme_str() {
                Some("http") => Some(false),
                Some("https") => Some(true),
                Some(_) | None => None,
            });
        let (Some(endpoint), Some(is_secure)) = (endpoint, is_secure) else {
            let reason = "it must be host:port, http://host:port or https://host:port";
            let value = match discovery.endpoints.iter().any(|it| it.contains('@')) {
                true => redacted_endpoints(discovery),
                false => redact_url(text).into_owned(),
            };
            let text = format!("--discovery-endpoints: {value}: {reason}");
            return Err(Fault::State(text));
        };
        let endpoint = endpoint
            .timeout(discovery.request_timeout)
            .http2_keep_alive_interval(discovery.keepalive_time.max(PING_INTERVAL_MIN))
            .keep_alive_timeout(discovery.keepalive_timeout);
        if is_secure && shared_tls.is_none() {
            let settings = tls.cloned().unwrap_or_default();
            shared_tls = Some(security::open(TrafficKind::Clients, &settings, log)?);
        }
        let tls = shared_tls.clone().filter(|_| is_secure);
        let connector = Connector::new(discovery.dial_timeout, tls)
            .with_proxies(ProxyRules::from_environment());
        channels.push(connector.connect_lazy(&endpoint));
    }
    Ok(channels)
}

struct DiscoveryClient<'a> {
    channels: Vec<Channel>,
    /// Index of the current endpoint. It changes after a failure.
    current: usize,
    discovery: &'a Discovery,
    /// Token for the requests of a user.
    auth_token: Option<AsciiMetadataValue>,
    log: &'a Log,
}

/// A registered member.
struct RegistryEntry {
    key: String,
    urls: String,
    revision: i64,
}

/// Returns the name in a registration of the form `name=url,name=url`.
fn registered_name(urls: &str) -> &str {
    urls.split_once('=').map_or(urls, |(name, _)| name)
}

/// Rejects the name of this member if another one has registered it earlier.
fn check_name(members: &[RegistryEntry], own_key: &str, own_urls: &str) -> Result<(), String> {
    let name = registered_name(own_urls);
    let mut earlier = members.iter().take_while(|entry| entry.key != own_key);
    match earlier.find(|entry| registered_name(&entry.urls) == name) {
        Some(other) => Err(format!(
            "discovery: the name {name:?} is already registered as {}; give this member another \
             --name, or, if its peer URLs have changed, start all members with a new token",
            redact_url(&other.urls)
        )),
        None => Ok(()),
    }
}

impl DiscoveryClient<'_> {
    async fn join(&mut self, member: MemberId, own_urls: &str) -> Result<String, String> {
        let key = format!("{}/{:x}", self.members_key(), member.get());
        let (_, members) = self
            .retry_until_response(member, &key, own_urls, DiscoveryRequest::ListMembers)
            .await?;
        check_name(&members, &key, own_urls)?;
        self.retry_until_response(member, &key, own_urls, DiscoveryRequest::Register)
            .await?;
        self.log.info(
            "register member itself successfully",
            // The key is omitted because it contains the token.
            &[
                ("memberID", json!(format!("{:x}", member.get()))),
                ("memberInfo", json!(own_urls)),
            ],
        );
        let mut logged_count = usize::MAX;
        loop {
            let (size, members) = self
                .retry_until_response(member, &key, own_urls, DiscoveryRequest::ListMembers)
                .await?;
            check_name(&members, &key, own_urls)?;
            // Two members can register one name at the same time. The later one exits, and replaces
            // its registration when it starts with another name.
            let first = members.iter().take(size);
            let found = BTreeSet::from_iter(first.map(|entry| registered_name(&entry.urls))).len();
            if found == size {
                let urls: Vec<String> = members
                    .into_iter()
                    .take(size)
                    .map(|entry| entry.urls)
                    .collect();
                self.log
                    .info("found all needed peers from discovery service", &[]);
                return Ok(urls.join(","));
            }
            if logged_count != found {
                logged_count = found;
                let fields = [
                    ("clusterSize", json!(size)),
                    ("found-peers", json!(logged_count)),
                ];
                self.log
                    .info("waiting for peers from discovery service", &fields);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats a step until the service responds, because it may be starting, too.
    async fn retry_until_response(
        &mut self,
        member: MemberId,
        key: &str,
        own_urls: &str,
        step: DiscoveryRequest,
    ) -> Result<(usize, Vec<RegistryEntry>), &'static str> {
        let mut failures = 0;
        let mut rounds = 0;
        loop {
            let result = match step {
                DiscoveryRequest::ListMembers => self.list_members(key).await,
                DiscoveryRequest::Register => self.register(key, own_urls).await,
            };
            match result {
                Ok(found) => return Ok(found),
                Err(DiscoveryError::Permanent(reason)) => return Err(reason),
                Err(DiscoveryError::Transient(reason)) => {
                    self.auth_token = None;
                    self.current = (self.current + 1) % self.channels.len();
                    failures += 1;
                    if failures % self.channels.len() != 0 {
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
        KvClient::new(self.channels[self.current].clone())
    }

    fn members_key(&self) -> String {
        self.key("members")
    }

    /// Returns a key below the token. As in etcd, slashes around the token are ignored.
    fn key(&self, name: &str) -> String {
        format!("{PREFIX}/{}/{name}", self.discovery.token.trim_matches('/'))
    }

    /// Returns the size of the cluster and the registered members, in the order of their
    /// registration.
    async fn list_members(
        &mut self,
        own_key: &str,
    ) -> Result<(usize, Vec<RegistryEntry>), DiscoveryError> {
        let size = self.range(self.key("_config/size"), false).await?;
        let size = size
            .first()
            .ok_or(DiscoveryError::Permanent("discovery: size key not found"))?;
        let size = size.urls.parse::<usize>().ok().filter(|size| *size > 0);
        let size = size.ok_or(DiscoveryError::Permanent("discovery: size key is bad"))?;
        let mut members = self.range(self.members_key(), true).await?;
        members.retain(|member| member.urls.contains('='));
        members.sort_by_key(|member| member.revision);
        let among_first = members
            .iter()
            .take(size)
            .any(|member| member.key == own_key);
        if members.len() >= size && !among_first {
            return Err(DiscoveryError::Permanent("discovery: cluster is full"));
        }
        Ok((size, members))
    }

    async fn register(
        &mut self,
        key: &str,
        own_urls: &str,
    ) -> Result<(usize, Vec<RegistryEntry>), DiscoveryError> {
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(own_urls.as_bytes()),
            ..Default::default()
        };
        let request = self.with_token(request).await?;
        self.client().put(request).await.map_err(transient_error)?;
        Ok((0, Vec::new()))
    }

    async fn range(
        &mut self,
        key: String,
        prefix: bool,
    ) -> Result<Vec<RegistryEntry>, DiscoveryError> {
        let range_end = match prefix {
            true => end_of_prefix(&key),
            false => Bytes::new(),
        };
        let request = RangeRequest {
            key: key.into(),
            range_end,
            ..Default::default()
        };
        let request = self.with_token(request).await?;
        let response = self
            .client()
            .range(request)
            .await
            .map_err(transient_error)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let found = response
            .into_inner()
            .kvs
            .into_iter()
            .map(|kv| RegistryEntry {
                key: text(&kv.key),
                urls: text(&kv.value),
                revision: kv.create_revision,
            });
        Ok(found.collect())
    }

    /// Creates a request with the token of the configured user. Logs in first if necessary.
    async fn with_token<T>(&mut self, request: T) -> Result<Request<T>, DiscoveryError> {
        let mut request = Request::new(request);
        if let Some((name, password)) = &self.discovery.user {
            if self.auth_token.is_none() {
                let mut client = AuthClient::new(self.channels[self.current].clone());
                let login = AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                self.auth_token = match client.authenticate(login).await {
                    Ok(response) => response.into_inner().token.try_into().ok(),
                    Err(status) if status.message() == ApiError::AuthNotEnabled.text() => None,
                    Err(status) => return Err(transient_error(status)),
                };
            }
            if let Some(auth_token) = &self.auth_token {
                request.metadata_mut().insert("token", auth_token.clone());
            }
        }
        Ok(request)
    }
}

#[derive(Clone, Copy)]
enum DiscoveryRequest {
    ListMembers,
    Register,
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn transient_error(status: Status) -> DiscoveryError {
    DiscoveryError::Transient(status.message().to_owned())
}

/// Returns the first key after all keys with this prefix.
fn end_of_prefix(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    let last = end.last_mut().expect("a prefix is not empty");
    *last += 1; // the last byte is a letter, so it cannot overflow
    end.into()
}
