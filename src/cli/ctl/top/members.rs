//! Samples the status and the metrics of all members, and derives their rates.

use std::time::{Duration, Instant};

use fated_client::{Client, Login};
use fated_proto::etcdserverpb::{Member, MemberListRequest, StatusResponse};
use futures_util::future::join_all;
use tokio::{sync::mpsc, time::timeout};

use crate::{
    ctl::{
        CommandContext,
        endpoint::{FatedBuild, status_and_build},
        metrics::MetricsPage,
    },
    failure::Failure,
};

/// Status and load of a member that has responded.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberLoad {
    pub status: StatusResponse,
    pub build: Option<FatedBuild>,
    /// Duration of the status request.
    pub latency: Duration,
    /// Writes per second. Like the other rates, absent without two samples of the metrics.
    pub writes: Option<f64>,
    /// Reads per second.
    pub reads: Option<f64>,
    /// 99th percentile of the log syncs since the previous sample, in seconds.
    pub fsync: Option<f64>,
    pub watchers: Option<f64>,
    /// Busy share in percent of the core, then of each thread, with their names. Empty for etcd.
    pub busy: Vec<(String, f64)>,
    /// Number of slow calls since the previous sample.
    pub slow_calls: f64,
    /// Seconds that those calls have spent in each kind of wait.
    pub waits: Vec<(String, f64)>,
}

/// One member at one time.
#[derive(Clone, Debug)]
pub(super) struct MemberSample {
    pub name: String,
    pub endpoint: String,
    /// Load, or the reason why it is not available.
    pub load: Result<MemberLoad, String>,
}

struct MonitoredMember {
    id: u64,
    client: Option<Client>,
    metrics: Option<(Instant, MetricsPage)>,
    sample: MemberSample,
}

/// Follows the member list, and keeps a connection to each member.
pub(super) struct MemberSampler {
    context: CommandContext,
    login: Login,
    /// Connection to the endpoints of the flags.
    client: Client,
    members: Vec<MonitoredMember>,
}

impl MemberSampler {
    /// Reads the member list and takes the first sample. Needs no quorum.
    pub async fn start(
        context: &CommandContext,
        login: Login,
        client: Client,
    ) -> Result<Self, Failure> {
        let list = context.call(&client, MemberListRequest::default()).await?;
        let mut sampler = Self {
            context: context.clone(),
            login,
            client,
            members: Vec::new(),
        };
        sampler.set_list(list.members);
        sampler.sample().await;
        Ok(sampler)
    }

    /// Samples in a task, which ends when the receiver is dropped.
    pub fn spawn(mut self, interval: Duration) -> mpsc::Receiver<Vec<MemberSample>> {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                if sender.send(self.sample().await).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }

    /// Returns the result of the last sample.
    pub fn latest(&self) -> Vec<MemberSample> {
        self.members.iter().map(|it| it.sample.clone()).collect()
    }

    /// Samples all members concurrently. A changed member list applies to the next sample.
    pub async fn sample(&mut self) -> Vec<MemberSample> {
        let (context, login) = (&self.context, &self.login);
        let limit = context.global.dial_timeout;
        let reachable = self.members.iter().find_map(|it| it.client.clone());
        let client = reachable.unwrap_or_else(|| self.client.clone());
        let samples = self.members.iter_mut().map(|member| async move {
            let load = timeout(limit, member.read_load(context, login)).await;
            member.sample.load = load.unwrap_or_else(|_| Err(member.timeout_reason(limit)));
            if member.sample.load.is_err() {
                (member.client, member.metrics) = (None, None);
            }
        });
        let list = timeout(limit, client.call(MemberListRequest::default()));
        let (list, _) = tokio::join!(list, join_all(samples));
        let latest = self.latest();
        if let Ok(Ok(list)) = list {
            self.set_list(list.members);
        }
        latest
    }

    fn set_list(&mut self, mut list: Vec<Member>) {
        list.sort_by(|one, other| one.name.cmp(&other.name));
        let mut known = std::mem::take(&mut self.members);
        for member in list {
            let name = match member.name.is_empty() {
                true => format!("{:x}", member.id),
                false => member.name,
            };
            let endpoint = member.client_ur_ls.into_iter().next().unwrap_or_default();
            let same = |it: &MonitoredMember| it.id == member.id && it.sample.endpoint == endpoint;
            self.members.push(match known.iter().position(same) {
                Some(at) => known.swap_remove(at),
                None => MonitoredMember {
                    id: member.id,
                    client: None,
                    metrics: None,
                    sample: MemberSample {
                        name,
                        endpoint,
                        load: Err(String::new()),
                    },
                },
            });
        }
    }
}

impl MonitoredMember {
    async fn read_load(
        &mut self,
        context: &CommandContext,
        login: &Login,
    ) -> Result<MemberLoad, String> {
        let endpoint = &self.sample.endpoint;
        if endpoint.is_empty() {
            return Err("the member has not started yet".to_owned());
        }
        let client = match &self.client {
            Some(client) => client,
            None => {
                // The attempt ends before the limit of the sample, so that its cause is shown.
                let mut global = context.global.clone();
                global.command_timeout = global.dial_timeout / 2;
                let client = global.connect_endpoint(endpoint, login).await;
                self.client.insert(client.map_err(|error| error.reason())?)
            }
        };
        let at = Instant::now();
        let response = status_and_build(client).await;
        let (status, build) = response.map_err(|status| Failure::from(status).reason())?;
        let mut load = MemberLoad {
            status,
            build,
            latency: at.elapsed(),
            ..MemberLoad::default()
        };
        let previous = self.metrics.take();
        let Ok(metrics) = MetricsPage::fetch(client).await else {
            return Ok(load);
        };
        load.watchers = Some(metrics.sum("etcd_debugging_mvcc_watcher_total", ""));
        if let Some((then, previous)) = previous {
            let rate = |methods: &[&str]| {
                let calls = |page: &MetricsPage| -> f64 {
                    let handled = |method: &&str| page.sum("grpc_server_handled_total", method);
                    methods.iter().map(handled).sum()
                };
                Some((calls(&metrics) - calls(&previous)).max(0.0) / (at - then).as_secs_f64())
            };
            load.writes = rate(&["Put", "Txn", "DeleteRange"]);
            load.reads = rate(&["Range"]);
            let core = metrics.increases(&previous, "fated_core_busy_seconds_total");
            let core = core.into_iter().map(|(_, seconds)| ("core", seconds));
            let threads = metrics.increases(&previous, "fated_thread_busy_seconds_total");
            let busy = core.chain(threads).map(|(name, seconds)| {
                let share = seconds / (at - then).as_secs_f64();
                (name.to_owned(), 100.0 * share.min(1.0))
            });
            load.busy = busy.collect();
            let slow_calls = metrics.increases(&previous, "fated_slow_calls_total");
            load.slow_calls = slow_calls.iter().map(|(_, calls)| calls).sum();
            let waits = metrics.increases(&previous, "fated_slow_call_wait_seconds_total");
            let waits = waits
                .into_iter()
                .map(|(name, time)| (name.to_owned(), time));
            load.waits = waits.collect();
            load.fsync = metrics.quantile(&previous, "etcd_disk_wal_fsync_duration_seconds", 0.99);
        }
        self.metrics = Some((at, metrics));
        Ok(load)
    }

    /// Returns the cause of the last failed connection attempt, if there was one.
    fn timeout_reason(&self, limit: Duration) -> String {
        match self.client.as_ref().map(Client::timeout_error) {
            Some(fated_client::ClientError::Unreachable(cause)) => cause.to_string(),
            Some(_) | None => format!("no response within {limit:?}"),
        }
    }
}
