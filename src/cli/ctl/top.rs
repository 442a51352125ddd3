//! `top`: shows the load of a cluster and updates it at intervals.
//!
//! It reads the status and metrics of members, and the number of keys by prefix if they run fated.
//! So it works with clusters of etcd, too.

use std::{
    collections::BTreeMap,
    io::IsTerminal,
    time::{Duration, Instant},
};

use clap::Args;
use fated_client::{Client, Login};
use fated_proto::{
    etcdserverpb::{LeaseLeasesRequest, MemberListRequest, StatusRequest, StatusResponse},
    fated::inspect::PrefixesRequest,
};
use fated_server::size_text;

use super::{CommandContext, metrics::MetricsPage, print::write_stdout};
use crate::{failure::Failure, flags::duration, table::table};

/// Minimum interval between counts of keys, because a member has to visit each key.
const PREFIX_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of prefixes that are split into longer ones.
const LEVELS_MAX: usize = 8;
/// Escape sequence that clears the screen and moves the cursor to its top.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Shows members, load and the largest prefixes, and updates them
#[derive(Args, Clone, Debug)]
pub struct Top {
    /// Time between two updates
    #[arg(long, default_value = "1s", value_parser = duration)]
    interval: Duration,
    /// Number of updates; 0 continues until interrupted. Without a terminal, one is shown
    #[arg(long, default_value = "0", value_parser = crate::flags::number)]
    count: i64,
    /// Show only prefixes that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Number of prefixes to show
    #[arg(long, default_value = "10", value_parser = crate::flags::number)]
    prefixes: i64,
}

/// Status and metrics of a member at one time.
struct MemberSample {
    at: Instant,
    status: StatusResponse,
    metrics: MetricsPage,
    /// Duration of the status request.
    latency: Duration,
}

/// Number and size of the keys with a prefix.
#[derive(Clone, Copy, Default)]
struct PrefixUsage {
    keys: u64,
    writes: u64,
    sampled_keys: u64,
    sampled_bytes: u64,
}

impl PrefixUsage {
    fn bytes(&self) -> u64 {
        let average = self.sampled_bytes.checked_div(self.sampled_keys);
        average.unwrap_or_default().saturating_mul(self.keys)
    }
}

/// Number of leases and keys by prefix, with the time of the count.
struct KeyspaceSample {
    at: Instant,
    leases: usize,
    prefixes: BTreeMap<String, PrefixUsage>,
}

struct MonitoredMember {
    name: String,
    endpoint: String,
    client: Option<Client>,
    previous: Option<MemberSample>,
}

impl Top {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let is_live = std::io::stdout().is_terminal();
        let client = context.global.connect(&login).await?;
        let mut members = members(context, &client).await?;
        let mut prefixes: Option<KeyspaceSample> = None;
        let mut rates: BTreeMap<String, f64> = BTreeMap::new();
        let mut left = if is_live || self.count > 0 {
            self.count
        } else {
            1
        };
        self.refresh_members(context, &login, &mut members).await;
        loop {
            let due = prefixes
                .as_ref()
                .is_none_or(|last| last.at.elapsed() >= PREFIX_INTERVAL);
            if due && let Ok(keyspace) = count(&client, &self.prefix).await {
                rates = prefixes
                    .as_ref()
                    .map_or(BTreeMap::new(), |old| rate(old, &keyspace));
                prefixes = Some(keyspace);
            }
            tokio::time::sleep(self.interval).await;
            let rows = self.refresh_members(context, &login, &mut members).await;
            let mut frame = if is_live {
                CLEAR_SCREEN.to_owned()
            } else {
                String::new()
            };
            frame += &rows;
            frame += &self.prefix_table(prefixes.as_ref(), &rates);
            write_stdout(frame.as_bytes())?;
            match left {
                1 => return Ok(()),
                0 => {}
                _ => left -= 1,
            }
        }
    }

    /// Requests the status of all members. Returns a table with the rates since the last call.
    async fn refresh_members(
        &self,
        context: &CommandContext,
        login: &Login,
        members: &mut [MonitoredMember],
    ) -> String {
        let headers = [
            "member",
            "role",
            "version",
            "db size",
            "in use",
            "term",
            "applied",
            "behind",
            "writes/s",
            "reads/s",
            "fsync p99",
            "answers in",
            "watchers",
            "errors",
        ];
        let mut samples = Vec::new();
        for member in members.iter_mut() {
            samples.push(sample_member(context, login, member).await);
        }
        let newest = samples
            .iter()
            .flatten()
            .map(|sample| sample.status.raft_index)
            .max();
        let mut rows = Vec::new();
        let mut revision = 0;
        for (member, sample) in members.iter_mut().zip(samples) {
            let Some(sample) = sample else {
                let mut row = vec![member.name.clone(), "away".to_owned()];
                row.resize(headers.len(), String::new());
                rows.push(row);
                continue;
            };
            rows.push(row(member, &sample, newest.unwrap_or_default()));
            let header = sample.status.header.unwrap_or_default();
            revision = revision.max(header.revision);
            member.previous = Some(sample);
        }
        format!("revision {revision}\n{}", table(&headers, &rows))
    }

    fn prefix_table(
        &self,
        keyspace: Option<&KeyspaceSample>,
        rates: &BTreeMap<String, f64>,
    ) -> String {
        let Some(keyspace) = keyspace else {
            return "keys by prefix: requires fated, and the role root with authentication\n"
                .to_owned();
        };
        let mut found: Vec<_> = keyspace.prefixes.iter().collect();
        let write_rate = |name: &String| rates.get(name).copied().unwrap_or_default();
        // Order by write rate, then by size.
        found.sort_by(|(one, a), (other, b)| {
            write_rate(other)
                .total_cmp(&write_rate(one))
                .then(b.bytes().cmp(&a.bytes()))
        });
        found.truncate(usize::try_from(self.prefixes).unwrap_or_default());
        let rows: Vec<Vec<String>> = found
            .into_iter()
            .map(|(name, keys)| {
                let name = if name.is_empty() { "(no prefix)" } else { name };
                vec![
                    name.to_owned(),
                    keys.keys.to_string(),
                    size_text(keys.bytes()),
                    format!("{:.0}", write_rate(&name.to_owned())),
                ]
            })
            .collect();
        let leases = format!("{} leases\n", keyspace.leases);
        leases + &table(&["prefix", "keys", "about", "writes/s"], &rows)
    }
}

async fn members(
    context: &CommandContext,
    client: &Client,
) -> Result<Vec<MonitoredMember>, Failure> {
    let request = MemberListRequest { linearizable: true };
    let response = context.call(client, request).await?;
    let known = response.members.into_iter().filter_map(|member| {
        Some(MonitoredMember {
            endpoint: member.client_ur_ls.into_iter().next()?,
            name: member.name,
            client: None,
            previous: None,
        })
    });
    Ok(known.collect())
}

/// Returns the status of a member, or `None` if it does not respond in time.
async fn sample_member(
    context: &CommandContext,
    login: &Login,
    member: &mut MonitoredMember,
) -> Option<MemberSample> {
    if member.client.is_none() {
        let mut global = context.global.clone();
        global.command_timeout = global.dial_timeout.min(Duration::from_millis(500));
        member.client = global.connect_endpoint(&member.endpoint, login).await.ok();
    }
    let client = member.client.as_ref()?;
    let at = Instant::now();
    let call = client.call(StatusRequest {});
    let status = tokio::time::timeout(context.global.dial_timeout, call).await;
    let Ok(Ok(status)) = status else {
        member.client = None;
        member.previous = None;
        return None;
    };
    Some(MemberSample {
        at,
        status,
        latency: at.elapsed(),
        metrics: MetricsPage::fetch(client).await.unwrap_or_default(),
    })
}

fn row(member: &MonitoredMember, sample: &MemberSample, newest: u64) -> Vec<String> {
    let status = &sample.status;
    let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
    let role = match (member_id == status.leader, status.is_learner) {
        (true, _) => "leader",
        (false, true) => "learner",
        (false, false) => "follower",
    };
    let size = |bytes: i64| size_text(u64::try_from(bytes).unwrap_or_default());
    let calls = |methods: &[&str]| -> f64 {
        let sum = |metrics: &MetricsPage| -> f64 {
            methods
                .iter()
                .map(|method| metrics.sum("grpc_server_handled_total", method))
                .sum()
        };
        let Some(previous) = &member.previous else {
            return 0.0;
        };
        let seconds = (sample.at - previous.at).as_secs_f64();
        (sum(&sample.metrics) - sum(&previous.metrics)).max(0.0) / seconds
    };
    let fsync = member.previous.as_ref().and_then(|previous| {
        sample.metrics.quantile(
            &previous.metrics,
            "etcd_disk_wal_fsync_duration_seconds",
            0.99,
        )
    });
    vec![
        member.name.clone(),
        role.to_owned(),
        status.version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        status.raft_term.to_string(),
        status.raft_applied_index.to_string(),
        newest.saturating_sub(status.raft_applied_index).to_string(),
        format!("{:.0}", calls(&["Put", "Txn", "DeleteRange"])),
        format!("{:.0}", calls(&["Range"])),
        fsync.map_or("-".to_owned(), |seconds| {
            format!("{:.1} ms", seconds * 1000.0)
        }),
        format!("{:.1} ms", sample.latency.as_secs_f64() * 1000.0),
        format!(
            "{:.0}",
            sample.metrics.sum("etcd_debugging_mvcc_watcher_total", "")
        ),
        status.errors.join(", "),
    ]
}

/// Counts keys by prefix. A prefix with more than half of all keys is replaced by the prefixes
/// within it.
async fn count(client: &Client, prefix: &str) -> Result<KeyspaceSample, Failure> {
    let mut keyspace = count_in(client, prefix).await?;
    let total: u64 = keyspace.prefixes.values().map(|keys| keys.keys).sum();
    for _ in 0..LEVELS_MAX {
        let large = keyspace
            .prefixes
            .iter()
            .find(|(_, keys)| keys.keys * 2 > total);
        let Some(name) = large.map(|(name, _)| name.clone()) else {
            break;
        };
        let within = count_in(client, &name).await?;
        // The keys have no longer prefix in common.
        if within.prefixes.contains_key(&name) {
            break;
        }
        keyspace.prefixes.remove(&name);
        keyspace.prefixes.extend(within.prefixes);
    }
    Ok(keyspace)
}

/// Counts the keys below a prefix, with several requests.
async fn count_in(client: &Client, prefix: &str) -> Result<KeyspaceSample, Failure> {
    let mut prefixes: BTreeMap<String, PrefixUsage> = BTreeMap::new();
    let mut request = PrefixesRequest {
        prefix: prefix.to_owned().into(),
        ..Default::default()
    };
    loop {
        let response = client.call(request.clone()).await?;
        for count in response.prefixes {
            let name = String::from_utf8_lossy(&count.prefix).into_owned();
            let known = prefixes.entry(name).or_default();
            known.keys += count.keys;
            known.writes += count.writes;
            known.sampled_keys += count.sampled_keys;
            known.sampled_bytes += count.sampled_bytes;
        }
        if response.next.is_empty() {
            let leases = client.call(LeaseLeasesRequest {}).await?;
            return Ok(KeyspaceSample {
                at: Instant::now(),
                leases: leases.leases.len(),
                prefixes,
            });
        }
        request.from = response.next;
    }
}

/// Returns the writes per second for each prefix since the last count.
fn rate(old: &KeyspaceSample, new: &KeyspaceSample) -> BTreeMap<String, f64> {
    let seconds = (new.at - old.at).as_secs_f64();
    let rates = new.prefixes.iter().map(|(name, keys)| {
        let previous = old.prefixes.get(name).copied().unwrap_or_default();
        (
            name.clone(),
            keys.writes.saturating_sub(previous.writes) as f64 / seconds,
        )
    });
    rates.collect()
}
