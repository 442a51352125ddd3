//! Announces a task, receives progress reports from workers and detects failed workers.

use super::{
    config,
    etcd::{Client, Compare, CompareOp, Error, KeyValue, PutOptions, Txn, TxnOp},
    follow::{News, follow},
    retry,
};

/// Report about a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// Progress in percent.
    At(u32),
    /// The worker's heartbeat stopped before the task was completed.
    Lost,
}

/// Announces a task to all waiting workers.
pub async fn announce(client: &Client, task: &str, what: &str) -> Result<(), Error> {
    while !config::publish(client, &format!("tasks/{task}/what"), what).await? {}
    Ok(())
}

/// Waits for a task and returns its description.
pub async fn await_task(client: &Client, task: &str) -> Result<String, Error> {
    let text = |pair: &KeyValue| String::from_utf8_lossy(pair.value()).into_owned();
    follow(client, &format!("tasks/{task}/what"), |news| match news {
        News::All(pairs) => pairs.first().map(text),
        News::Put(pair) => Some(text(pair)),
        News::Gone(_) => None,
    })
    .await
}

/// Sends the reports of one worker on one task.
pub struct Reporter {
    client: Client,
    key: String,
    lease: i64,
    /// Number of stored reports.
    sent: i64,
}

impl Reporter {
    pub fn new(client: &Client, task: &str, who: &str, lease: i64) -> Self {
        let client = client.clone();
        let key = format!("tasks/{task}/workers/{who}");
        Self {
            client,
            key,
            lease,
            sent: 0,
        }
    }

    /// Reports the progress. Returns false if the report was not stored: the worker is considered
    /// lost, or the key still has the report of an earlier worker with this name.
    pub async fn report(&mut self, percent: u32) -> Result<bool, Error> {
        // The report is also the heartbeat: its key is deleted with the lease. The last report must
        // persist.
        let lease = if percent == 100 { 0 } else { self.lease };
        let (options, value) = (PutOptions::new().with_lease(lease), percent.to_string());
        // Each write increments the version of a key. A delayed retry finds a different version
        // than expected, so the progress never goes back.
        let is_next = Compare::version(self.key.as_str(), CompareOp::Equal, self.sent);
        let put = TxnOp::put(self.key.as_str(), value.as_str(), Some(options));
        let txn = Txn::new()
            .when([is_next])
            .and_then([put])
            .or_else([TxnOp::get(self.key.as_str(), None)]);
        let answer = retry::txn(&self.client, txn).await?;
        self.sent += 1;
        // Also stored if a first attempt succeeded and its response was lost.
        let ours = (self.sent, value.as_bytes(), lease);
        let is_there = |pair: KeyValue| (pair.version(), pair.value(), pair.lease()) == ours;
        Ok(answer.succeeded() || retry::found(&answer).is_some_and(is_there))
    }
}

/// Passes each report of the workers to the callback until it returns `Some`.
pub async fn oversee<T>(
    client: &Client,
    task: &str,
    mut tell: impl FnMut(&str, Report) -> Option<T>,
) -> Result<T, Error> {
    let prefix = format!("tasks/{task}/workers/");
    // Workers with a report, to detect those that are missing after a complete read.
    let mut working: Vec<String> = Vec::new();
    follow(client, &prefix, |news| {
        let name =
            |pair: &KeyValue| String::from_utf8_lossy(&pair.key()[prefix.len()..]).into_owned();
        let percent = |pair: &KeyValue| pair.value_str().ok()?.parse().ok();
        let reports: Vec<(String, Report)> = match news {
            News::All(pairs) => {
                let there: Vec<String> = pairs.iter().map(name).collect();
                let lost = working.iter().filter(|who| !there.contains(who));
                let lost = lost.map(|who| (who.clone(), Report::Lost));
                let at = pairs
                    .iter()
                    .filter_map(|pair| Some((name(pair), Report::At(percent(pair)?))));
                lost.chain(at).collect()
            }
            News::Put(pair) => percent(pair)
                .map(|at| (name(pair), Report::At(at)))
                .into_iter()
                .collect(),
            News::Gone(pair) => vec![(name(pair), Report::Lost)],
        };
        reports.into_iter().find_map(|(who, report)| {
            working.retain(|other| *other != who);
            if report != Report::Lost {
                working.push(who.clone());
            }
            tell(&who, report)
        })
    })
    .await
}
