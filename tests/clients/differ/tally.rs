//! Results of a run and their report.

use std::collections::BTreeMap;

use crate::{compare::Rules, episode::Finding, older::Reference};

/// Maximum number of findings printed in full.
const PRINTED_MAX: usize = 15;

/// Results of one or more episodes.
pub struct Tally {
    /// Rules with their use counts.
    pub rules: Rules,
    /// Number of requests of each call.
    pub calls: BTreeMap<&'static str, usize>,
    /// Differences that no rule covers.
    pub findings: Vec<Finding>,
    /// Number of requests.
    pub requests_sent: usize,
    /// Number of hashes that etcd returned correctly only after it had deleted compacted records.
    pub early_hashes: usize,
    /// Whether every rule must be used. Short runs, users and the gateway do not cover all of them.
    pub expects_all_rules: bool,
}

impl Tally {
    /// Creates an empty result.
    pub fn new(reference: Reference) -> Self {
        Self {
            rules: Rules::new(reference),
            calls: BTreeMap::new(),
            findings: Vec::new(),
            requests_sent: 0,
            early_hashes: 0,
            expects_all_rules: true,
        }
    }

    /// Adds the results of other episodes.
    pub fn add(&mut self, other: Self) {
        self.rules.add(&other.rules);
        for (call, times) in other.calls {
            *self.calls.entry(call).or_default() += times;
        }
        self.findings.extend(other.findings);
        self.requests_sent += other.requests_sent;
        self.early_hashes += other.early_hashes;
    }

    /// Prints the results. Returns true if there are no findings and every rule was used.
    pub fn report(&mut self) -> bool {
        println!(
            "etcd hashed what it was about to remove {} times",
            self.early_hashes
        );
        self.findings.sort_by_key(|found| found.episode);
        for found in self.findings.iter().take(PRINTED_MAX) {
            println!("\nDIFF episode {} request {}", found.episode, found.request);
            println!("  asked   {}", found.api_request);
            println!("  etcd    {}", found.reference);
            println!("  fated   {}", found.subject);
        }
        for found in self.findings.iter().skip(PRINTED_MAX) {
            println!(
                "DIFF episode {} request {}: {}",
                found.episode, found.request, found.call
            );
        }
        let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
        for found in &self.findings {
            *kinds.entry(found.call).or_default() += 1;
        }
        println!("\ncalls: {:?}", self.calls);
        let unmet = self.rules.report();
        println!(
            "{} requests, {} unexplained differences {kinds:?}",
            self.requests_sent,
            self.findings.len()
        );
        if unmet > 0 && self.expects_all_rules {
            println!("ERROR {unmet} rules were never met: remove them, or make a longer run");
        }
        self.findings.is_empty() && (unmet == 0 || !self.expects_all_rules)
    }
}
