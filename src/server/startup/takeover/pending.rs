//! Runs the election of a takeover, and creates the store and the log with which the member boots.
//!
//! Invariant: the record gets its origin last. Until then, a start discards store and log.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    time::{Duration, Instant},
};

use fated_core::{
    auth::AuthStore,
    backend::{Backend, Bucket, View, WriteBatch},
    kernel::{ClusterId, EntryId, Fault, LogIndex, MemberId, Term},
    membership::{Cluster, Member, parse_initial_cluster},
    raft::{HardState, SnapshotMeta},
    wal::{Format, Record},
};
use fated_lmdb::{Lmdb, disk_error, sync_path};
use fated_platform::failpoint;
use fated_tls::Tls;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use super::{
    TAKEOVER_PATH,
    election::{Candidacy, ElectionStep, TakeoverReport},
    own_dirs,
    record::{ClusterOrigin, TakeoverRecord},
};
use crate::{
    config::ServerConfig,
    embedded::Lifecycle,
    etcd::{EtcdDirectory, ReplaySettings},
    host::{
        lock::DirLock,
        log::Log,
        peer_page,
        seed::random_seed,
        socket::PeerListener,
        wal::{WalDir, create_private},
    },
    startup::data_dir::{has_member, names},
};

/// Pause between the requests to a member that takes part in the election, and to any other.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(100)];
/// Interval of the warnings while the election has no result.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// Distance from etcd's term to the first term of fated. A member of etcd 3.4 without a quorum
/// raises its term, and Patroni rejects a cluster whose term is below one that it has seen.
const TERM_MARGIN: u64 = 1_000_000;
/// Page on the peer port of etcd that lists the members of its cluster.
const ETCD_MEMBERS_PATH: &str = "/members";

/// An element of [`ETCD_MEMBERS_PATH`].
#[derive(Deserialize)]
struct ListedMember {
    id: u64,
}

/// Content of [`TAKEOVER_PATH`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TakeoverPage {
    Pending(TakeoverReport),
    Finished(ClusterOrigin),
}

/// A member that has read etcd's log, and has not seen the result of the election.
pub(in crate::startup) struct PendingTakeover {
    /// `None` once its data are in `store`.
    directory: Option<EtcdDirectory>,
    store: Option<Lmdb>,
    report: TakeoverReport,
    /// Highest index that is known to be committed in etcd.
    commit: u64,
    members: Vec<Member>,
    version: String,
    config: ServerConfig,
}

/// A peer URL, the time of a request to it, and its page or the reason why there is none.
type PollResult = (String, Instant, Result<TakeoverPage, String>);

/// Requests the pages of the other members, with one task for each URL.
struct PeerPolls {
    access: (Option<Tls>, Option<IpAddr>),
    election: Duration,
    tasks: JoinSet<()>,
    results: (mpsc::Sender<PollResult>, mpsc::Receiver<PollResult>),
    /// Latest report from each URL, or the reason why there is none.
    reports: BTreeMap<String, Result<TakeoverReport, String>>,
    /// Responses to earlier requests are ignored.
    since: Instant,
}

impl PendingTakeover {
    /// Prepares the election. `config` has the directories of fated.
    pub(super) fn new(directory: EtcdDirectory, config: &ServerConfig) -> Result<Self, Fault> {
        let has_files = has_member(&config.data_dir)? || !names(&config.wal_dir)?.is_empty();
        if has_files && TakeoverRecord::load(&config.data_dir)?.is_none() {
            return Err(Fault::State(format!(
                "a takeover needs {}, which has files but no member/takeover.json; if this member \
                 has served from them, etcd's files lack its writes: give --data-dir={}, and \
                 append /fated to a --wal-dir; otherwise move them away",
                own_dirs(config),
                config.data_dir.display()
            )));
        }
        let members = directory.members();
        let others = members.iter().filter(|other| other.id != directory.member);
        let mut peer_urls: BTreeSet<_> = others.flat_map(|other| other.peer_urls.clone()).collect();
        // A new member has no list of members until it has received the log.
        if members.iter().all(|other| other.id != directory.member) {
            let initial = parse_initial_cluster(&config.initial_cluster).unwrap_or_default();
            peer_urls.extend(initial.into_values().flatten());
        }
        Ok(Self {
            report: TakeoverReport {
                cluster: directory.cluster.get(),
                member: directory.member.get(),
                term: directory.term,
                last: directory.last,
                voters: match config.node.force_new_cluster {
                    true => vec![[directory.member.get()].into()],
                    false => directory.voters.clone(),
                },
                peer_urls,
                vote: None,
            },
            commit: directory.commit,
            members,
            version: directory.version().to_owned(),
            directory: Some(directory),
            store: None,
            config: config.clone(),
        })
    }

    /// Takes part in the election, and returns when the member can boot. Drops `minority` once a
    /// majority is switched.
    pub async fn run(
        mut self,
        listeners: &mut [PeerListener],
        access: (Option<Tls>, Option<IpAddr>),
        minority: oneshot::Sender<()>,
        lifecycle: &Lifecycle,
        log: &Log,
    ) -> Result<(), Fault> {
        if self.config.node.force_new_cluster {
            self.reject_running((access.0.as_ref(), access.1)).await?;
        }
        let _lock = self.begin(log)?;
        let status = "taking over from etcd; waiting for a majority to be switched";
        lifecycle.supervisor.status(status);
        let election = self.config.node.election;
        let page = watch::Sender::new(self.page());
        let serve =
            |listener| peer_page::serve(listener, TAKEOVER_PATH, page.subscribe(), election);
        let servers = join_all(listeners.iter_mut().map(serve));
        let mut polls = PeerPolls::new(access, election);
        let result = tokio::select! {
            result = self.elect(&mut polls, &page, Some(minority), log) => result,
            _ = servers => unreachable!("a listener is served without end"),
        };
        // The member does not exist yet, so it cannot be repaired.
        let result = result.and_then(|origin| self.finish(origin, log));
        result.map_err(|fault| match fault.is_damage() {
            true => Fault::State(fault.to_string()),
            false => fault,
        })
    }

    /// Rejects a force while another member runs, under etcd or fated. The forced member needs
    /// no votes, so it would lose the writes that only the other one has.
    async fn reject_running(&self, access: (Option<&Tls>, Option<IpAddr>)) -> Result<(), Fault> {
        let urls = &self.report.peer_urls;
        let states = join_all(urls.iter().map(|url| self.state_at(url, access))).await;
        match (urls.iter().zip(states)).find_map(|(url, state)| Some((url, state?))) {
            Some((url, state)) => Err(Fault::State(format!(
                "--force-new-cluster: the member at {url} {state}; remove the flag, or stop all \
                 members and force the one whose last entry in `fatedutl doctor` is the latest"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the state of another member of this cluster at `url`, or `None` if none replies.
    async fn state_at(
        &self,
        url: &str,
        access: (Option<&Tls>, Option<IpAddr>),
    ) -> Option<&'static str> {
        let fetch = |path| peer_page::fetch(url, path, access, self.config.node.election);
        let cluster = self.report.cluster;
        if let Ok(page) = fetch(TAKEOVER_PATH).await {
            return match serde_json::from_str(&page).ok()? {
                TakeoverPage::Pending(other) => (other.cluster == cluster).then_some("is switched"),
                TakeoverPage::Finished(origin) => (origin.cluster == cluster).then_some("serves"),
            };
        }
        let page = fetch(ETCD_MEMBERS_PATH).await.ok()?;
        let listed: Vec<ListedMember> = serde_json::from_str(&page).ok()?;
        let is_known = |it: &ListedMember| self.members.iter().any(|own| own.id.get() == it.id);
        listed.iter().any(is_known).then_some("serves")
    }

    /// Locks the folder, and removes the files of an interrupted takeover.
    fn begin(&mut self, log: &Log) -> Result<DirLock, Fault> {
        let folder = &self.config.data_dir.clone();
        create_private(&folder.join("member"))?;
        let lock = DirLock::acquire(folder)?;
        let record = TakeoverRecord::load(folder)?;
        if (record.as_ref()).is_some_and(|record| record.origin.is_some()) {
            let text = "another process has taken over this directory; start again";
            return Err(Fault::State(text.to_owned()));
        }
        // A vote does not bind a member whose log has changed, or whose peers are lost.
        let is_forced = self.config.node.force_new_cluster;
        let record = record.filter(|record| record.last == self.report.last && !is_forced);
        self.report.vote = record.and_then(|record| record.vote);
        self.store_record(None)?;
        sync_path(folder)?;
        sync_path(&folder.join(".."))?;
        self.discard_files()?;
        let fields = [
            ("cluster-id", json!(format!("{:x}", self.report.cluster))),
            (
                "local-member-id",
                json!(format!("{:x}", self.report.member)),
            ),
            ("etcd-cluster-version", json!(self.version)),
            ("last-term", json!(self.report.last.term)),
            ("last-index", json!(self.report.last.index)),
        ];
        log.info("taking over from etcd", &fields);
        if (self.directory.as_ref()).is_some_and(EtcdDirectory::has_v2_keys) {
            log.warn("the keys in etcd's v2 store are not converted", &[]);
        }
        Ok(lock)
    }

    async fn elect(
        &mut self,
        polls: &mut PeerPolls,
        page: &watch::Sender<String>,
        mut minority: Option<oneshot::Sender<()>>,
        log: &Log,
    ) -> Result<ClusterOrigin, Fault> {
        polls.add(&self.report.peer_urls);
        let (mut warned_at, mut majority_at) = (Instant::now(), Instant::now());
        loop {
            let others: Vec<&TakeoverReport> = polls.reports.values().flatten().collect();
            let switched = others.iter().copied().chain([&self.report]);
            if (minority.take_if(|_| self.report.has_majority(switched))).is_some() {
                majority_at = Instant::now();
            }
            match self.report.next_step(&others) {
                ElectionStep::Win => {
                    // A leader of etcd renews leases for up to two election timeouts after it has
                    // lost its majority. A new leader extends each lease by only one.
                    if !self.report.has_all_voters(&others) {
                        let timeout = self.config.node.election;
                        sleep(timeout.saturating_sub(majority_at.elapsed())).await;
                    }
                    return Ok(self.own_origin(&others));
                }
                ElectionStep::Stand => {
                    self.convert(log).await?;
                    let (member, nonce) = (self.report.member, random_seed());
                    self.report.vote = Some(Candidacy { member, nonce });
                }
                ElectionStep::Vote(candidacy) => {
                    self.report.vote = Some(candidacy);
                    self.store_record(None)?;
                    polls.forget();
                    let fields = [("member-id", json!(format!("{:x}", candidacy.member)))];
                    log.info(
                        "voted for a member with a log at least as complete",
                        &fields,
                    );
                    failpoint::hit("takeoverAfterVote");
                }
                ElectionStep::Withdraw => {
                    self.report.vote = None;
                    self.store_record(None)?;
                }
                ElectionStep::Wait => {
                    if warned_at.elapsed() >= WARNING_INTERVAL {
                        warned_at = Instant::now();
                        self.warn(polls, log);
                    }
                    match polls.receive(&self.report).await {
                        Some(origin) => return self.check_origin(origin),
                        None => continue,
                    }
                }
            }
            page.send_replace(self.page());
        }
    }

    /// Converts the data on another thread, unless that is done. Removes its files if it fails.
    async fn convert(&mut self, log: &Log) -> Result<(), Fault> {
        let Some(mut directory) = self.directory.take() else {
            return Ok(());
        };
        let settings = ReplaySettings {
            min_ttl_seconds: self.config.node.min_lease_ttl_seconds(),
            bcrypt_cost: self.config.settings.auth.bcrypt_cost,
        };
        let path = self.config.data_dir.join("member");
        let quota = u64::try_from(self.config.node.quota_bytes).ok();
        let (started, entries) = (Instant::now(), directory.tail_entries());
        let convert = move || -> Result<(i64, Lmdb), Fault> {
            let store = Lmdb::open_with_quota(&path, quota)?;
            Ok((directory.convert(&store, settings)?, store))
        };
        let converted = spawn_blocking(convert).await;
        let converted = converted.expect("the conversion does not panic");
        if converted.is_err() && self.discard_files().is_ok() {
            // The error of the conversion is the one to report. The folder may have existed before,
            // with other files, or as a mount point or a symbolic link.
            let folder = &self.config.data_dir;
            let _ = fs::remove_dir_all(folder.join("member"));
            let _ = fs::remove_file(folder.join("LOCK"));
            let _ = fs::remove_dir(folder);
        }
        let (revision, store) = converted?;
        self.store = Some(store);
        let fields = [
            ("revision", json!(revision)),
            ("entries-from-log", json!(entries)),
            ("took", json!(format!("{:?}", started.elapsed()))),
        ];
        log.info("converted etcd's store and log", &fields);
        failpoint::hit("takeoverAfterConversion");
        Ok(())
    }

    fn own_origin(&self, others: &[&TakeoverReport]) -> ClusterOrigin {
        let own = &self.report;
        let members = self
            .members
            .iter()
            .filter(|member| member.id.get() == own.member || !self.config.node.force_new_cluster);
        let members = members.map(|member| (member.id.get(), member.peer_urls.clone()));
        let supporters = others.iter().filter(|other| other.vote == own.vote);
        ClusterOrigin {
            cluster: own.cluster,
            source: own.member,
            last: own.last,
            term: supporters.map(|other| other.term).fold(own.term, u64::max),
            version: self.version.clone(),
            members: members.collect(),
        }
    }

    /// Rejects a cluster that does not have this member, or lacks writes that etcd has committed.
    fn check_origin(&self, origin: ClusterOrigin) -> Result<ClusterOrigin, Fault> {
        let own = &self.report;
        if self.commit > origin.last.index || own.last.term > origin.term {
            return Err(Fault::State(format!(
                "etcd has continued after its cluster was switched at index {}: the log of this \
                 member ends at {}. Each system may have writes that the other lacks. To keep \
                 those of fated, move this data directory away. To keep those of etcd, move away \
                 the folder `fated` on all members, and take over again",
                origin.last.index, own.last.index
            )));
        }
        if origin.members.iter().all(|(id, _)| *id != own.member) {
            return Err(Fault::State(format!(
                "member {:x} was no member when its cluster was switched from etcd; move its data \
                 directory away and add it again",
                own.member
            )));
        }
        if origin.source == own.member {
            return Err(Fault::State(
                "this member has taken over before, and its folder `fated` is missing; mount or \
                 restore the folder, or move the data directory away to copy the data from the \
                 other members"
                    .to_owned(),
            ));
        }
        Ok(origin)
    }

    /// Creates the log, and records the result.
    fn finish(&mut self, origin: ClusterOrigin, log: &Log) -> Result<(), Fault> {
        let ids = (
            ClusterId::new(origin.cluster),
            MemberId::new(self.report.member),
        );
        let mut state = HardState {
            term: Term::new(origin.term.saturating_add(TERM_MARGIN)),
            ..HardState::default()
        };
        let store = self.store.take();
        let snapshot = match store.filter(|_| origin.source == self.report.member) {
            Some(store) => Some(seal(&store, state.term, origin.last.index)?),
            None => self.discard_files().map(|()| None)?,
        };
        let mut records = Vec::new();
        if let Some((meta, format)) = &snapshot {
            state.commit = meta.id.index;
            records.extend([Record::Format(*format), Record::Snapshot(meta)]);
        }
        records.push(Record::HardState(&state));
        WalDir::open(&self.config.wal_dir, true)?.create_log(ids, &records)?;
        sync_path(&self.config.wal_dir.join(".."))?;
        failpoint::hit("takeoverBeforeRecord");
        let fields = [
            ("source-member-id", json!(format!("{:x}", origin.source))),
            ("last-index", json!(origin.last.index)),
            ("data-dir", json!(self.config.data_dir)),
        ];
        self.store_record(Some(origin))?;
        log.info("took over from etcd", &fields);
        failpoint::hit("takeoverAfterRecord");
        Ok(())
    }

    fn store_record(&self, origin: Option<ClusterOrigin>) -> Result<(), Fault> {
        let (last, vote) = (self.report.last, self.report.vote);
        TakeoverRecord { last, vote, origin }.store(&self.config.data_dir)
    }

    /// Removes the store and the log, which are incomplete or were not elected.
    fn discard_files(&self) -> Result<(), Fault> {
        let member = self.config.data_dir.join("member");
        let stores = names(&member)?.into_iter();
        let stores = stores.filter(|name| name.starts_with("store-"));
        let paths = stores.map(|name| member.join(name));
        for path in paths.chain([self.config.wal_dir.clone()]) {
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(disk_error(&path, &error).into());
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(sync_path(&member)?)
    }

    fn page(&self) -> String {
        json!(TakeoverPage::Pending(self.report.clone())).to_string()
    }

    fn warn(&self, polls: &PeerPolls, log: &Log) {
        let state = |(url, report): (&String, &Result<_, String>)| match report {
            Ok(_) => format!("{url}: switched"),
            Err(reason) => format!("{url}: {reason}"),
        };
        let members: Vec<String> = polls.reports.iter().map(state).collect();
        let message = match self.report.vote {
            Some(vote) if vote.member != self.report.member => format!(
                "waiting for member {:x}, whose data were chosen; start it with --from-etcd",
                vote.member
            ),
            Some(_) | None => {
                "waiting for a majority of the members to be started with --from-etcd".to_owned()
            }
        };
        log.warn(&message, &[("members", json!(members))]);
    }
}

/// Marks a converted store as the snapshot at the end of etcd's log. Returns that snapshot, and the
/// format that the log needs for it.
fn seal(store: &Lmdb, term: Term, last_index: u64) -> Result<(SnapshotMeta, Format), Fault> {
    let view = View::new(store.clone())?;
    // Leases record the index of their command in the conversion. Later grants need higher ones.
    let index = view.consistent_durable()?.index;
    let id = EntryId::new(term, index.max(LogIndex::new(last_index)));
    let conf_state = Cluster::load(&view)?.conf_state();
    let format = match AuthStore::load(&view)?.is_used() {
        true => Format::Users,
        false => Format::First,
    };
    let mut batch = WriteBatch {
        consistent: id,
        // The members report stores from different takeovers as different.
        state_hash: random_seed(),
        ..WriteBatch::default()
    };
    // No publication creates this id, because the members of etcd already have client URLs.
    let history = random_seed().to_be_bytes().to_vec();
    batch.put(Bucket::Meta, Bucket::HISTORY_KEY.into(), history.into());
    store.commit(&batch)?;
    store.repeat_commit()?;
    Ok((SnapshotMeta { id, conf_state }, format))
}

impl PeerPolls {
    fn new(access: (Option<Tls>, Option<IpAddr>), election: Duration) -> Self {
        Self {
            access,
            election,
            tasks: JoinSet::new(),
            results: mpsc::channel(1),
            reports: BTreeMap::new(),
            since: Instant::now(),
        }
    }

    /// Starts a task for each URL that has none.
    fn add(&mut self, urls: &BTreeSet<String>) {
        for url in urls {
            if self.reports.contains_key(url) {
                continue;
            }
            self.reports
                .insert(url.clone(), Err("no response".to_owned()));
            let (url, results) = (url.clone(), self.results.0.clone());
            let ((tls, source), election) = (self.access.clone(), self.election);
            self.tasks.spawn(async move {
                loop {
                    let (at, access) = (Instant::now(), (tls.as_ref(), source));
                    let page = peer_page::fetch(&url, TAKEOVER_PATH, access, election).await;
                    let page = page.and_then(|text| Ok(serde_json::from_str(&text)?));
                    let pause = POLL_INTERVALS[usize::from(page.is_err())];
                    let page = page.map_err(|error| error.to_string());
                    // The task is aborted when the receiver is dropped.
                    let _ = results.send((url.clone(), at, page)).await;
                    sleep(pause).await;
                }
            });
        }
    }

    /// Drops all reports, including those that are on their way.
    fn forget(&mut self) {
        self.since = Instant::now();
        for report in self.reports.values_mut() {
            *report = Err("no response".to_owned());
        }
    }

    /// Waits for the next response. Returns the result of the election if it has that.
    async fn receive(&mut self, own: &TakeoverReport) -> Option<ClusterOrigin> {
        let received = timeout(WARNING_INTERVAL, self.results.1.recv()).await;
        let (url, _, page) = received.ok()?.filter(|(_, at, _)| *at > self.since)?;
        let report = match page {
            Ok(TakeoverPage::Finished(origin)) if origin.cluster == own.cluster => {
                return Some(origin);
            }
            Ok(TakeoverPage::Pending(report)) if report.cluster == own.cluster => {
                self.add(&report.peer_urls);
                (report.member != own.member)
                    .then_some(report)
                    .ok_or("this member".to_owned())
            }
            Ok(_) => Err("belongs to another cluster".to_owned()),
            Err(reason) => Err(reason),
        };
        self.reports.insert(url, report);
        None
    }
}
