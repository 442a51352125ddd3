//! A sequence of requests to two new servers.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use fated::pb::etcdserverpb::{RangeRequest, StatusRequest, watch_request::RequestUnion};

use crate::{
    Options,
    ask::{ApiRequest, ApiResponse, CallResult, GrpcError, IdMap},
    compare::{ResponsePair, Rules},
    differences,
    generate::{self, RequestGroups},
    older::{self, Reference, ReferenceSource},
    servers::Server,
    side::{Progress, ServerClient},
    streams, users,
    world::GeneratorState,
};

/// Timeout for the streams of both servers to become equal.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
/// Polling interval.
const COMPARE_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout for etcd to delete compacted records. The deletions become visible with its next commit,
/// every 100 ms. Until then, its hash of a revision without live keys includes records that are
/// about to be deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for etcd to sync its unsynced watchers.
const CATCH_UP: Duration = Duration::from_millis(150);

/// A difference that no rule covers.
pub struct Finding {
    /// Episode number.
    pub episode: usize,
    /// Number of the request.
    pub request: usize,
    /// Name of the call.
    pub call: &'static str,
    /// Request.
    pub api_request: String,
    /// Response of etcd.
    pub reference: String,
    /// Response of fated.
    pub subject: String,
}

impl Finding {
    /// Returns true if the only cause is a broken connection to the reference.
    pub fn is_connection_failure(&self) -> bool {
        let broke =
            |text: &str| text.contains("h2 protocol error") || text.contains("transport error");
        broke(&self.reference) && !broke(&self.subject)
    }
}

/// Progress of a stream on both servers, and the number of requested watches.
type ComparedProgress = ((Progress, Progress), usize);

/// Two servers and the state of the comparison.
pub struct Episode {
    number: usize,
    trace: bool,
    switches: RequestGroups,
    world: GeneratorState,
    ids: IdMap,
    reference: ServerClient,
    subject: ServerClient,
    /// Number of requested watches of each stream.
    created: BTreeMap<usize, usize>,
    /// State of each stream at its last comparison, and whether it was equal.
    compared: BTreeMap<usize, (ComparedProgress, bool)>,
    /// Number of requests so far.
    pub requests_sent: usize,
    /// Whether only etcd executed the last request, which is a known difference.
    diverged: bool,
    /// Number of progress notifications from both servers.
    pub progress: usize,
    /// Number of hashes that etcd returned correctly only after it had deleted compacted records.
    pub early_hashes: usize,
    /// Processes of etcd and fated.
    servers: (Server, Server),
}

impl Episode {
    /// Starts both servers.
    pub async fn start(
        number: usize,
        seed: u64,
        trace: bool,
        switches: RequestGroups,
        (options, version): (&Options, Reference),
    ) -> Result<Self, String> {
        let servers = (
            Server::start(&options.reference)?,
            Server::start(&options.subject)?,
        );
        let mut reference = ServerClient::new(&servers.0.endpoint, options.gateway);
        if version == Reference::Newest {
            wait_for_storage_version(&mut reference).await?;
        }
        Ok(Self {
            number,
            trace,
            switches,
            world: users::prepare_episode(GeneratorState::new(seed, version), switches.users),
            ids: IdMap::default(),
            reference,
            subject: ServerClient::new(&servers.1.endpoint, options.gateway),
            created: BTreeMap::new(),
            compared: BTreeMap::new(),
            requests_sent: 0,
            diverged: false,
            progress: 0,
            early_hashes: 0,
            servers,
        })
    }

    /// Returns the end of the reference's log, or its panic message.
    pub fn reference_log_tail(&self) -> String {
        let log = self.servers.0.process.log().whole();
        let lines: Vec<&str> = log.lines().collect();
        let panic = lines.iter().position(|line| line.contains("panic"));
        let from = panic.unwrap_or(lines.len().saturating_sub(5));
        let words = lines[from..].iter().take(8);
        words.map(|line| format!("    {line}\n")).collect()
    }

    /// Sends `requests` requests. Stops early if the servers no longer have the same state.
    pub async fn run(
        &mut self,
        requests: usize,
        rules: &mut Rules,
        calls: &mut BTreeMap<&'static str, usize>,
        findings: &mut Vec<Finding>,
    ) {
        while self.requests_sent < requests {
            let api_request = generate::next(&mut self.world, self.switches);
            if self.trace {
                println!("{} {api_request:?}", self.requests_sent);
            }
            let finding = if api_request == ApiRequest::Settle {
                self.settle(Duration::ZERO).await
            } else if api_request == ApiRequest::SettleBehind {
                self.settle(CATCH_UP).await
            } else {
                self.requests_sent += 1;
                *calls.entry(api_request.name()).or_default() += 1;
                self.step(&api_request, rules).await
            };
            if finding.is_none() && std::mem::take(&mut self.diverged) && !self.same_state().await {
                return; // the servers have different keys after a known difference
            }
            let Some(finding) = finding else { continue };
            let streams = finding.call == "Settle";
            findings.push(finding);
            if streams || !self.same_state().await {
                return; // later requests would differ for the same reason
            }
        }
        let last = Duration::from_millis(300);
        findings.extend(self.settle(last).await);
        let open: Vec<usize> = self.created.keys().copied().collect();
        for number in open {
            self.count_known_differences(number, rules);
        }
    }

    async fn step(&mut self, api_request: &ApiRequest, rules: &mut Rules) -> Option<Finding> {
        self.note(api_request, rules);
        if self.switches.users {
            let current_user = users::choose_user(api_request, &mut self.world);
            (self.reference.current_user, self.subject.current_user) = (current_user, current_user);
            if self.trace {
                println!("    as {current_user:?}");
            }
        }
        let translated = self.ids.translate_request(api_request);
        let query = differences::reference_request(api_request);
        let query = match self.world.reference {
            Reference::Newest => ReferenceSource::Send(query),
            Reference::Older => older::reference_request(&query),
        };
        let (reference, subject) = match query {
            ReferenceSource::Send(query) => {
                tokio::join!(
                    self.reference.execute(query),
                    self.subject.execute(translated)
                )
            }
            ReferenceSource::Known(response) => {
                rules.count_uses(older::BAD_SORT, 1);
                (response, self.subject.execute(translated).await)
            }
        };
        if matches!(api_request, ApiRequest::Lock(_) | ApiRequest::Campaign(_))
            && reference.is_err()
        {
            let waited = reference
                .as_ref()
                .is_err_and(GrpcError::is_timeout_or_cancel);
            if let Some(removal) =
                users::delete_abandoned_key(api_request).filter(|_| self.switches.users && waited)
            {
                self.log_in_as_root().await;
                // If the key does not exist, there is nothing to remove.
                let _ = self.reference.execute(removal).await;
            }
            // The key of a call that timed out is removed after its response.
            self.wait_for_equal_revisions().await;
        }
        if let (ApiRequest::RangeStream(request), Ok(ApiResponse::RangeStream(merged))) =
            (api_request, &subject)
        {
            let whole = self
                .subject
                .execute(ApiRequest::Range(request.clone()))
                .await;
            if whole != Ok(ApiResponse::Range(merged.clone())) {
                let label = format!("as a Range and as a stream {request:?}");
                return Some(self.finding("RangeStream", &label, &whole, &subject));
            }
        }
        let reference = self
            .hash_after_removal(api_request, reference, &subject)
            .await;
        self.pair_ids(&reference, &subject);
        if self.trace {
            println!("    {reference:?}\n    {subject:?}");
        }
        self.world.update(api_request, &reference);
        let mut pair = ResponsePair {
            api_request,
            reference: users::strip_generated_values(reference),
            subject: users::strip_generated_values(subject),
        };
        let diverged = pair.reference.is_ok() && pair.subject.is_err();
        if rules.agree(&mut pair, &self.ids) {
            self.diverged = diverged;
            return None;
        }
        Some(self.finding(
            api_request.name(),
            &format!("{api_request:?}"),
            &pair.reference,
            &pair.subject,
        ))
    }

    /// Repeats a HashKV call until the reference has deleted compacted records, if that gives
    /// fated's result. Otherwise returns the first response.
    async fn hash_after_removal(
        &mut self,
        api_request: &ApiRequest,
        first: CallResult,
        subject: &CallResult,
    ) -> CallResult {
        let hash = |response: &CallResult| match response {
            Ok(ApiResponse::HashKv(reply)) => Some((reply.hash, reply.compact_revision)),
            _ => None,
        };
        let expected = hash(subject);
        let of_nothing =
            matches!(&first, Ok(ApiResponse::HashKv(reply)) if reply.hash_revision == 0);
        if of_nothing && self.world.reference == Reference::Newest {
            return first; // permanent, see `differences`
        }
        if hash(&first) == expected || expected.is_none() || hash(&first).is_none() {
            return first;
        }
        let started_at = tokio::time::Instant::now();
        while started_at.elapsed() < REMOVAL_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let again = self.reference.execute(api_request.clone()).await;
            if hash(&again) == expected {
                self.early_hashes += 1;
                return again;
            }
        }
        first
    }

    fn finding(
        &self,
        call: &'static str,
        api_request: &str,
        reference: &dyn std::fmt::Debug,
        subject: &dyn std::fmt::Debug,
    ) -> Finding {
        let short = |text: String| match text.char_indices().nth(3000) {
            Some((end, _)) => format!("{} ... ({} bytes)", &text[..end], text.len()),
            None => text,
        };
        Finding {
            episode: self.number,
            request: self.requests_sent,
            call,
            api_request: short(api_request.to_owned()),
            reference: short(format!("{reference:?}")),
            subject: short(format!("{subject:?}")),
        }
    }

    fn note(&mut self, api_request: &ApiRequest, rules: &mut Rules) {
        match api_request {
            ApiRequest::OpenStream(number) => {
                self.created.insert(*number, 0);
            }
            ApiRequest::CloseStream(number) => {
                self.created.remove(number);
                self.count_known_differences(*number, rules);
            }
            ApiRequest::Watch(number, request) => {
                let older = self.world.reference == Reference::Older;
                if older && older::has_negative_start(request) {
                    rules.count_uses(older::NEGATIVE_START, 1);
                }
                if let Some(RequestUnion::CreateRequest(_)) = &request.request_union {
                    *self.created.entry(*number).or_default() += 1;
                }
            }
            ApiRequest::MemberAdd(request) => {
                let useless = differences::has_unusable_url(request);
                rules.count_uses(differences::UNUSABLE_URL, useless.into());
            }
            _ => {}
        }
    }

    /// Counts the known differences on a stream.
    fn count_known_differences(&mut self, number: usize, rules: &mut Rules) {
        let one = self.reference.received(number);
        let two = self.subject.received(number);
        let compactions = &self.world.compactions;
        let reference = self.world.reference;
        let known = streams::count_known(reference, compactions, &one, &two);
        match reference {
            Reference::Newest => rules.count_uses(differences::PROGRESS, known.progress_withheld),
            Reference::Older => {
                rules.count_uses(older::TOMBSTONE, known.kept_deletions);
                rules.count_uses(older::PROGRESS, known.progress_withheld);
            }
        }
        self.progress += known.progress_sent;
    }

    /// Records ids that each server generated itself.
    fn pair_ids(&mut self, reference: &CallResult, subject: &CallResult) {
        match (reference, subject) {
            (Ok(ApiResponse::LeaseGrant(one)), Ok(ApiResponse::LeaseGrant(two))) => {
                self.ids.lease(one.id, two.id);
            }
            (Ok(ApiResponse::MemberAdd(one)), Ok(ApiResponse::MemberAdd(two))) => {
                if let (Some(one), Some(two)) = (&one.member, &two.member) {
                    self.ids.member(one.id, two.id);
                }
            }
            _ => {}
        }
    }

    /// Waits until every stream has received the same from both servers and nothing more arrives.
    async fn settle(&mut self, at_least: Duration) -> Option<Finding> {
        let started_at = tokio::time::Instant::now();
        let mut before = None;
        loop {
            let now = (self.reference.progress(), self.subject.progress());
            let open: Vec<usize> = self.created.keys().copied().collect();
            let odd = open.into_iter().find(|stream| {
                let progress = (now.0[stream], now.1[stream]);
                !self.is_same(*stream, progress)
            });
            let alarm_resets = odd.is_none() && before.as_ref() == Some(&now);
            if alarm_resets && started_at.elapsed() >= at_least {
                return None;
            }
            if started_at.elapsed() > SETTLE_TIMEOUT {
                return odd.and_then(|stream| self.first_difference(stream));
            }
            before = Some(now);
            tokio::time::sleep(COMPARE_INTERVAL).await;
        }
    }

    /// Returns true if both servers have sent the same on a stream. Compares only after progress,
    /// because streams are long and polled often.
    fn is_same(&mut self, stream: usize, progress: (Progress, Progress)) -> bool {
        let state = (progress, self.created[&stream]);
        if let Some((compared, same)) = self.compared.get(&stream)
            && *compared == state
        {
            return *same;
        }
        let same = self.first_difference(stream).is_none();
        self.compared.insert(stream, (state, same));
        same
    }

    /// Returns the first difference on a stream.
    fn first_difference(&self, number: usize) -> Option<Finding> {
        let one = self.reference.received(number);
        let mut two = self.subject.received(number);
        for response in &mut two.responses {
            self.ids.translate_watch_response(response);
        }
        let reference = self.world.reference;
        if reference == Reference::Older {
            two = older::normalize_cancel_reason(two);
        }
        let expected = self.created[&number];
        let difference =
            streams::first_difference(reference, expected, &self.world.compactions, &one, &two)?;
        let api_request = format!("stream {number}, {}", difference.place);
        Some(self.finding(
            "Settle",
            &api_request,
            &difference.reference,
            &difference.subject,
        ))
    }

    /// Waits until both servers have the same stable revision, or a timeout.
    async fn wait_for_equal_revisions(&mut self) {
        self.log_in_as_root().await;
        let started_at = tokio::time::Instant::now();
        let mut alarm_resets = 0;
        while alarm_resets < 3 && started_at.elapsed() < SETTLE_TIMEOUT {
            tokio::time::sleep(COMPARE_INTERVAL).await;
            let any = || {
                ApiRequest::Range(RangeRequest {
                    key: Bytes::from_static(b"a"),
                    ..Default::default()
                })
            };
            let one = revision(self.reference.execute(any()).await);
            let two = revision(self.subject.execute(any()).await);
            alarm_resets = if one == two { alarm_resets + 1 } else { 0 };
        }
    }

    /// Authenticates as root on both servers if users are enabled.
    async fn log_in_as_root(&mut self) {
        if self.switches.users {
            for side in [&mut self.reference, &mut self.subject] {
                side.current_user = Some(users::ROOT);
                // Fails if authentication is disabled.
                let _ = side.execute(users::log_in(users::ROOT, users::ROOT)).await;
            }
        }
    }

    /// Returns true if both servers have the same keys at the same revision.
    async fn same_state(&mut self) -> bool {
        let everything = || {
            ApiRequest::Range(RangeRequest {
                key: Bytes::from_static(b"\0"),
                range_end: Bytes::from_static(b"\0"),
                ..Default::default()
            })
        };
        self.log_in_as_root().await;
        let one = self.reference.execute(everything()).await;
        let two = self.subject.execute(everything()).await;
        let api_request = everything();
        let mut pair = ResponsePair {
            api_request: &api_request,
            reference: one,
            subject: two,
        };
        Rules::new(self.world.reference).agree(&mut pair, &self.ids)
    }
}

/// Waits until etcd reports its own version as storage version. It sets that in steps after it
/// starts to serve. Until then its snapshots contain no version or an older one.
async fn wait_for_storage_version(reference: &mut ServerClient) -> Result<(), String> {
    let started_at = tokio::time::Instant::now();
    while started_at.elapsed() < SETTLE_TIMEOUT {
        let status = reference
            .execute(ApiRequest::Status(StatusRequest {}))
            .await;
        if let Ok(ApiResponse::Status(status)) = &status
            && minor(&status.storage_version) == minor(&status.version)
        {
            return Ok(());
        }
        tokio::time::sleep(COMPARE_INTERVAL).await;
    }
    Err("etcd does not report its storage version".to_owned())
}

/// Returns a version without its patch number.
fn minor(version: &str) -> Option<&str> {
    version.rsplit_once('.').map(|(minor, _)| minor)
}

fn revision(response: CallResult) -> Option<i64> {
    let mut seen = None;
    if let Ok(mut reply) = response {
        reply.each_header(&mut |header| seen = Some(header.revision));
    }
    seen
}
