//! `why`: summarizes the slow calls of all members by cause, member and prefix.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use fated_client::Login;
use fated_proto::etcdserverpb::{Member, MemberListRequest};
use fated_server::api::{SlowCallGroup, SlowCallReport};
use futures_util::future::join_all;
use serde_json::json;

use super::{
    CommandContext,
    print::{OutputFormat, print_line, write_stdout},
};
use crate::{failure::Failure, flags::duration, table::table};

/// Shows why calls were slow in the last minutes, by cause, member and prefix
///
/// A call is slow if it exceeds --warning-unary-request-duration of its member. With
/// authentication enabled, only root sees prefixes.
#[derive(Args, Clone, Debug)]
pub struct Why {
    /// Age of the oldest calls to include; members keep 15 minutes
    #[arg(long, default_value = "10m", value_parser = duration)]
    since: Duration,
    /// Number of rows to show
    #[arg(long, default_value = "20")]
    rows: usize,
}

/// The name of a member, and its report or the reason why there is none.
type MemberReport = (String, Result<SlowCallReport, String>);

impl Why {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let client = context.global.connect_without_probe(&login).await?;
        let list = context.call(&client, MemberListRequest::default()).await?;
        let requests = list.members.iter().map(|member| async {
            let report = self.fetch(context, &login, member);
            let limit = context.global.command_timeout;
            let report = tokio::time::timeout(limit, report).await;
            let report = report.unwrap_or_else(|_| Err(format!("no response within {limit:?}")));
            (name_of(member), report)
        });
        let reports: Vec<MemberReport> = join_all(requests).await;
        for (name, report) in &reports {
            if let Err(reason) = report {
                eprintln!("cannot read the slow calls of {name}: {reason}");
            }
        }
        if reports.iter().all(|(_, report)| report.is_err()) {
            return Err(Failure::error("no member has returned its slow calls"));
        }
        if context.printer.format == OutputFormat::Json {
            let member = |(name, report): &MemberReport| match report {
                Ok(report) => json!({ "member": name, "report": report }),
                Err(reason) => json!({ "member": name, "error": reason }),
            };
            return print_line(&json!(reports.iter().map(member).collect::<Vec<_>>()).to_string());
        }
        write_stdout(self.summary(&reports, &list.members).as_bytes())
    }

    async fn fetch(
        &self,
        context: &CommandContext,
        login: &Login,
        member: &Member,
    ) -> Result<SlowCallReport, String> {
        let endpoint = member.client_ur_ls.first();
        let endpoint = endpoint.ok_or("the member has not started yet")?;
        let client = context.global.connect_endpoint(endpoint, login).await;
        let client = client.map_err(|failure| failure.reason())?;
        let path = format!(
            "/debug/slow-calls?prefixes&seconds={}",
            self.since.as_secs()
        );
        let page = client.fetch_page(&path).await?;
        let unknown = "it does not record them; etcd and earlier versions of fated do not";
        serde_json::from_str(&page).map_err(|_| unknown.to_owned())
    }

    fn summary(&self, reports: &[MemberReport], members: &[Member]) -> String {
        let mut groups: Vec<(&str, &SlowCallGroup)> = Vec::new();
        let (mut limit, mut has_prefixes) = (0.0, true);
        for (name, report) in reports {
            let Ok(report) = report else { continue };
            groups.extend(report.groups.iter().map(|group| (name.as_str(), group)));
            limit = report.limit_seconds.max(limit);
            has_prefixes &= report.has_prefixes;
        }
        let limit = Duration::try_from_secs_f64(limit).unwrap_or(Duration::MAX);
        let since = self.since;
        let calls: u64 = groups.iter().map(|(_, group)| group.calls).sum();
        if calls == 0 {
            return format!("No call took longer than {limit:?} in the last {since:?}.\n");
        }
        let noun = if calls == 1 { "call" } else { "calls" };
        let mut text =
            format!("{calls} {noun} took longer than {limit:?} in the last {since:?}.\n");
        text += &causes(&groups, calls);
        groups.sort_by(|one, other| other.1.seconds.total_cmp(&one.1.seconds));
        let row = |(name, group): &(&str, &SlowCallGroup)| {
            let id = group.slowest_member.clone().unwrap_or_default();
            let slowest = members.iter().find(|it| format!("{:x}", it.id) == id);
            vec![
                group.cause.clone(),
                (*name).to_owned(),
                slowest.map_or(id, name_of),
                group.method.clone(),
                group.prefix.clone(),
                group.calls.to_string(),
                format!("{:.2} s", group.longest_seconds),
            ]
        };
        let rows: Vec<_> = groups.iter().take(self.rows).map(row).collect();
        let headers = [
            "cause",
            "member",
            "slowest member",
            "method",
            "prefix",
            "calls",
            "longest",
        ];
        text += &table(&headers, &rows);
        if groups.len() > rows.len() {
            text += &format!("--rows={} shows all rows.\n", groups.len());
        }
        if !has_prefixes {
            text += "Prefixes are missing for learners, and unless the user has the role root.\n";
        }
        text
    }
}

/// Returns a line for each cause with its share of the calls and its remedy, the largest first.
fn causes(groups: &[(&str, &SlowCallGroup)], calls: u64) -> String {
    let mut counts = BTreeMap::<(&str, &str), u64>::new();
    for (_, group) in groups {
        *counts.entry((&group.cause, &group.advice)).or_default() += group.calls;
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let line = |((cause, advice), count)| {
        let percent = 100.0 * count as f64 / calls as f64;
        format!("{percent:3.0}% {cause}: {advice}\n")
    };
    counts.into_iter().map(line).collect()
}

fn name_of(member: &Member) -> String {
    match member.name.is_empty() {
        true => format!("{:x}", member.id),
        false => member.name.escape_debug().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_beyond_all_durations_is_summarized() {
        let report = SlowCallReport {
            limit_seconds: 1e300,
            ..SlowCallReport::default()
        };
        let (since, rows) = (Duration::ZERO, 1);
        let text = Why { since, rows }.summary(&[(String::new(), Ok(report))], &[]);
        assert!(text.starts_with("No call took longer"), "{text}");
    }
}
