//! `make-mirror`: copies the keys of one cluster to another and follows their changes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use fated_client::{Client, Login};
use fated_core::kernel::ApiError;
use fated_proto::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        MemberListRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
        WatchCreateRequest, request_op::Request,
    },
    mvccpb::event::EventType,
};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::{
    CommandContext,
    connect::read_login,
    endpoint::{lists_proxies, reject_namespace},
    global::Global,
    print::print_line,
    range::{count_request, next_page, with_prefix},
    resumable_watch::{ResumableWatch, SET_BACK_REASON},
};
use crate::{failure::Failure, flags::number};

/// Maximum number of keys in a read.
const PAGE_KEYS_MAX: i64 = 1000;
/// Interval at which the number of copied keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Makes a mirror at the destination etcd cluster
#[derive(Args, Clone, Debug)]
pub struct MakeMirror {
    /// Endpoint of the other cluster
    destination: Vec<String>,
    /// Key-value prefix to mirror
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Begin with changes from this revision on, not with the whole store
    #[arg(long, default_value = "0", value_parser = number)]
    rev: i64,
    /// Maximum number of operations permitted in a transaction during syncing updates.
    #[arg(long, default_value = "128", value_parser = number)]
    max_txn_ops: i64,
    /// destination prefix to mirror a prefix to a different prefix in the destination cluster
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: String,
    /// mirror key-values to the root of the destination cluster
    #[arg(long)]
    no_dest_prefix: bool,
    #[command(flatten)]
    destination_flags: DestinationFlags,
}

/// Settings for connections to the other cluster.
#[derive(Args, Clone, Debug)]
pub struct DestinationFlags {
    /// Identify secure client using this TLS certificate file for the destination cluster
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_cert: String,
    /// Identify secure client using this TLS key file
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_key: String,
    /// Verify certificates of TLS enabled secure servers using this CA bundle
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_cacert: String,
    /// Disable transport security for client connections
    #[arg(long, default_value = "true")]
    dest_insecure_transport: bool,
    /// Destination username[:password] for authentication (prompt if password is not supplied)
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_user: String,
    /// Destination password for authentication
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_password: String,
}

impl DestinationFlags {
    /// Returns the login for the other cluster. Prompts for a missing password.
    pub fn login(&self) -> Result<Login, Failure> {
        match &*self.dest_user {
            "" => Ok(Login::Anonymous),
            user => read_login(user, &self.dest_password, "Destination Password: "),
        }
    }

    /// Connects to the other cluster, with the timeouts and limits of the global flags.
    pub async fn open(
        &self,
        endpoint: &str,
        login: &Login,
        global: &Global,
    ) -> Result<Client, Failure> {
        let other = Global {
            endpoints: vec![endpoint.to_owned()],
            cert: self.dest_cert.clone(),
            key: self.dest_key.clone(),
            cacert: self.dest_cacert.clone(),
            insecure_transport: self.dest_insecure_transport,
            insecure_skip_tls_verify: false,
            // The certificate of the other cluster need not name the domain of the source.
            discovery_srv: String::new(),
            ..global.clone()
        };
        // `move` polls with a timeout that may be shorter than the hashing of a password.
        let connected = other.connect_retrying_login(login).await;
        connected.map_err(|failure| Failure {
            advice: failure.advice.map(with_destination_flags),
            ..failure
        })
    }
}

/// Replaces the global flags for TLS in a remedy by those for the other cluster.
fn with_destination_flags(advice: String) -> String {
    let rename = |text: String, flag| text.replace(&format!("--{flag}"), &format!("--dest-{flag}"));
    ["cacert", "cert", "key"].into_iter().fold(advice, rename)
}

impl MakeMirror {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let [destination] = &self.destination[..] else {
            return Err(Failure::arguments(
                "make-mirror takes one destination argument",
            ));
        };
        if self.no_dest_prefix && !self.dest_prefix.is_empty() {
            return Err(Failure::arguments(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }
        let flags = &self.destination_flags;
        let login = flags.login()?;
        let to = flags.open(destination, &login, &context.global).await?;
        let to = to.wait_for_ready();
        let from = context.connect().await?.wait_for_ready();
        if self.copies_own_writes(&from, &to).await {
            let text = "the destination is within the mirrored keys of the same cluster";
            return Err(Failure::arguments(text).with_advice(
                "name the source in --endpoints, or give a --dest-prefix outside of --prefix",
            ));
        }
        let total = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&total);
        let report = tokio::spawn(async move {
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                let line = counter.load(Ordering::Relaxed).to_string();
                // The mirror continues while standard output is not read.
                let printed = spawn_blocking(move || print_line(&line)).await;
                if !matches!(printed, Ok(Ok(()))) {
                    return;
                }
            }
        });
        let result = self.copy(&from, &to, &total).await;
        report.abort();
        result
    }

    /// Returns true if the mirror would write to its own source, and so repeat old values and
    /// deletions without end. Returns false if a call fails, because some require the role root.
    async fn copies_own_writes(&self, from: &Client, to: &Client) -> bool {
        let prefix = Bytes::copy_from_slice(self.prefix.as_bytes());
        self.destination_key(&prefix).starts_with(&prefix)
            && matches!(is_one_cluster(from, to).await, Ok(true))
            && has_plain_keys(from).await
            && has_plain_keys(to).await
    }

    /// Returns the name of a key in the other cluster.
    fn destination_key(&self, key: &Bytes) -> Bytes {
        let new = match (&*self.dest_prefix, self.no_dest_prefix) {
            ("", false) => &self.prefix,
            (new, _) => new,
        };
        match key.strip_prefix(self.prefix.as_bytes()) {
            Some(rest) => [new.as_bytes(), rest].concat().into(),
            None => key.clone(),
        }
    }

    async fn copy(&self, from: &Client, to: &Client, total: &AtomicU64) -> Result<(), Failure> {
        let mut revision = self.rev.max(1) - 1;
        let (first, end) = with_prefix(Bytes::copy_from_slice(self.prefix.as_bytes()));
        if revision > 0 {
            self.warn_of_future_revision(from, first.clone()).await;
        }
        let (mut cluster, mut highest_revision) = (None, 0);
        let mut next = (revision == 0).then(|| RangeRequest {
            key: first.clone(),
            range_end: end.clone(),
            limit: PAGE_KEYS_MAX,
            ..Default::default()
        });
        while let Some(request) = next {
            let page = from.call(request.clone()).await?;
            let header = page.header.unwrap_or_default();
            check_source(&mut cluster, header.cluster_id)?;
            if header.revision < highest_revision {
                return Err(Failure::error(SET_BACK_REASON));
            }
            highest_revision = header.revision;
            if revision == 0 {
                revision = header.revision;
            }
            next = next_page(request, &page);
            for found in page.kvs {
                let request = PutRequest {
                    key: self.destination_key(&found.key),
                    value: found.value,
                    ..Default::default()
                };
                to.call(request).await?;
                total.fetch_add(1, Ordering::Relaxed);
            }
        }
        let create = WatchCreateRequest {
            key: first,
            range_end: end,
            start_revision: revision + 1,
            // A server may drop a progress request, and etcd's proxy drops all of them.
            progress_notify: true,
            ..Default::default()
        };
        let events = ResumableWatch::new(from, create, false).with_progress();
        let mut events = events.after_revision(highest_revision);
        self.follow((&mut events, cluster), to, total).await
    }

    /// Prints a warning if `--rev` skips changes that the source has not made yet. A failed read is
    /// ignored, because the watch retries or reports its cause.
    async fn warn_of_future_revision(&self, from: &Client, key: Bytes) {
        if let Ok(response) = from.call(count_request(key)).await
            && let Some(header) = response.header
            && header.revision < self.rev - 1
        {
            eprintln!(
                "Warning: the source is at revision {}; changes before --rev {} are not copied",
                header.revision, self.rev
            );
        }
    }

    async fn follow(
        &self,
        (events, mut cluster): (&mut ResumableWatch, Option<u64>),
        to: &Client,
        total: &AtomicU64,
    ) -> Result<(), Failure> {
        let ops_max = usize::try_from(self.max_txn_ops).unwrap_or_default().max(1);
        loop {
            let response = events.next().await?;
            check_source(&mut cluster, response.header.map_or(0, |it| it.cluster_id))?;
            if response.canceled {
                return Err(Failure::error(super::resumable_watch::cancel_reason(
                    &response,
                )));
            }
            let mut parts: Vec<RequestOp> = Vec::new();
            let mut last = 0;
            for event in response.events {
                let is_delete = event.r#type() == EventType::Delete;
                let pair = event.kv.unwrap_or_default();
                // Changes of one revision stay in one transaction. Different revisions do not share
                // one, because a transaction can change each key only once.
                if !parts.is_empty() && (pair.mod_revision != last || parts.len() == ops_max) {
                    send(to, std::mem::take(&mut parts)).await?;
                }
                last = pair.mod_revision;
                let key = self.destination_key(&pair.key);
                parts.push(
                    match is_delete {
                        true => Request::RequestDeleteRange(DeleteRangeRequest {
                            key,
                            ..Default::default()
                        }),
                        false => Request::RequestPut(PutRequest {
                            key,
                            value: pair.value,
                            ..Default::default()
                        }),
                    }
                    .into(),
                );
                total.fetch_add(1, Ordering::Relaxed);
            }
            if !parts.is_empty() {
                send(to, parts).await?;
            }
        }
    }
}

/// Returns true if both clients reach the same cluster. Two clusters with equal flags have equal
/// ids, so a new lease distinguishes them.
pub(super) async fn is_one_cluster(from: &Client, to: &Client) -> Result<bool, Failure> {
    if cluster_id(from).await? != cluster_id(to).await? {
        return Ok(false);
    }
    let id = to.call(LeaseGrantRequest { ttl: 60, id: 0 }).await?.id;
    let found = from.call(LeaseTimeToLiveRequest { id, keys: false });
    let is_shared = found.await?.granted_ttl > 0;
    to.call(LeaseRevokeRequest { id }).await?;
    Ok(is_shared)
}

async fn cluster_id(client: &Client) -> Result<Option<u64>, Failure> {
    let status = client.call(StatusRequest {}).await?;
    Ok(status.header.map(|header| header.cluster_id))
}

/// Returns false if the endpoint may have a namespace. etcd's proxy does not report one, but lists
/// itself without peer URLs.
async fn has_plain_keys(client: &Client) -> bool {
    let list = client.call(MemberListRequest::default()).await;
    list.is_ok_and(|list| !lists_proxies(&list)) && reject_namespace(client).await.is_ok()
}

/// Writes the operations in one transaction, or in several in their order if it is rejected.
async fn send(to: &Client, operations: Vec<RequestOp>) -> Result<(), Failure> {
    let mut pending = vec![&operations[..]];
    while let Some(batch) = pending.pop() {
        let request = TxnRequest {
            success: batch.to_vec(),
            ..Default::default()
        };
        match to.call(request).await {
            Ok(_) => {}
            Err(status) if batch.len() > 1 && needs_split(&status) => {
                let (first, second) = batch.split_at(batch.len() / 2);
                pending.extend([second, first]);
            }
            Err(status) => match &batch[0].request {
                // The largest value that a put accepts does not fit into a transaction.
                Some(Request::RequestPut(put)) if needs_split(&status) => {
                    to.call(put.clone()).await?;
                }
                _ => return Err(status.into()),
            },
        }
    }
    Ok(())
}

/// Returns true if a transaction was not applied, and its parts may be accepted. A deleted range
/// can have keys of any total size, and nested transactions can change a key twice in a revision.
fn needs_split(status: &Status) -> bool {
    let text = status.message();
    text == ApiError::DuplicateKey.text()
        || text == ApiError::RequestTooLarge.text()
        || text.contains("message larger than max")
}

/// Fails if a response is from another cluster than the first one, whose ID it stores in `cluster`.
fn check_source(cluster: &mut Option<u64>, id: u64) -> Result<(), Failure> {
    match id == 0 || *cluster.get_or_insert(id) == id {
        true => Ok(()),
        false => Err(Failure::error(
            "the source is now another cluster, as after a restore; start a new mirror",
        )),
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;
    use fated_client::ClientOptions;
    use fated_proto::{
        etcdserverpb::{RangeResponse, ResponseHeader, WatchResponse},
        mvccpb::KeyValue,
    };
    use prost::Message;

    use super::*;
    use crate::ctl::mock::with_server;

    /// Method: the first page is from cluster 1 at revision 10. Each case has the header of the
    /// later responses, and whether a second page follows.
    #[tokio::test]
    async fn a_change_of_the_source_during_the_first_copy_ends_the_mirror() {
        for (later, more, reason) in [
            ((2, 10), true, "another cluster"),
            ((1, 5), true, SET_BACK_REASON),
            ((1, 5), false, SET_BACK_REASON),
        ] {
            let calls = Arc::new(AtomicU64::new(0));
            let respond = move |path: &str| {
                let is_first = calls.fetch_add(1, Ordering::Relaxed) == 0;
                let (cluster_id, revision) = if is_first { (1, 10) } else { later };
                let header = Some(ResponseHeader {
                    cluster_id,
                    revision,
                    ..Default::default()
                });
                let mut page = RangeResponse {
                    header,
                    ..Default::default()
                };
                if is_first {
                    page.more = more;
                    page.kvs.push(KeyValue {
                        key: "a".into(),
                        ..Default::default()
                    });
                }
                let created = WatchResponse {
                    header,
                    created: true,
                    ..Default::default()
                };
                Ok(match path.ends_with("/Watch") {
                    true => created.encode_to_vec(),
                    false => page.encode_to_vec(),
                })
            };
            let test = async |options: ClientOptions| {
                let command = MakeMirror::augment_args(clap::Command::new("make-mirror"));
                let matches = command.get_matches_from(["make-mirror"]);
                let mirror = MakeMirror::from_arg_matches(&matches).unwrap();
                let client = Client::connect_lazy(&options).unwrap();
                let failure = mirror.copy(&client, &client, &AtomicU64::new(0)).await;
                let text = failure.unwrap_err().reason();
                assert!(text.contains(reason), "{text}");
            };
            with_server(Duration::ZERO, respond, test).await;
        }
    }
}
