//! The `mutants --blind` option measures how soon unmodified plans find each planted bug.
//!
//! Invariant: a seed that also breaks without the bug does not count.

use std::{collections::BTreeMap, time::Instant};

use fated_sim::{mutants::PlantedBug, observe::trace::TraceMode, plan::Plan, run};
use serde_json::json;

use super::{CommandResult, PoolArgs};

/// Result for one bug.
struct BlindResult {
    name: &'static str,
    /// Seed that found the bug, number of seeds needed, and broken guarantee.
    caught: Option<(u64, u64, String)>,
    /// Number of seeds in which the members executed the planted bug.
    reached: u64,
}

pub fn blind(
    bugs: &[&'static PlantedBug],
    seeds: u64,
    pool: &PoolArgs,
    json: bool,
) -> CommandResult {
    let started = Instant::now();
    let found = pool.map(bugs, |bug| {
        let found = find(bug, seeds, pool.from);
        eprintln!("{}", found.line(seeds));
        found
    });
    let caught = found.iter().filter(|found| found.caught.is_some()).count();
    let seconds = started.elapsed().as_secs_f64();
    if json {
        let bugs: Vec<_> = found.iter().map(BlindResult::json).collect();
        let (planted, failed) = (bugs.len(), bugs.len() - caught);
        let line = json!({
            "planted": planted, "failed": failed, "caught": caught, "seeds_max": seeds,
            "from": pool.from, "seconds": seconds, "bugs": bugs,
        });
        println!("{line}");
    } else {
        found
            .iter()
            .for_each(|found| println!("{}", found.line(seeds)));
        let planted = found.len();
        println!(
            "{caught} of {planted} planted bugs caught within {seeds} plain seeds, {seconds:.0} s"
        );
    }
    Ok(caught == found.len())
}

fn find(bug: &'static PlantedBug, seeds: u64, from: u64) -> BlindResult {
    let mut found = BlindResult {
        name: bug.name,
        caught: None,
        reached: 0,
    };
    for number in 0..seeds {
        let seed = from.wrapping_add(number);
        let plan = Plan {
            planted: Some(bug.name.to_owned()),
            ..Plan::draw(seed)
        };
        let report = run::run(plan, TraceMode::Hash);
        found.reached += u64::from(report.planted_reached > 0);
        let Some(violation) = report.violation else {
            continue;
        };
        if run::run(Plan::draw(seed), TraceMode::Hash)
            .violation
            .is_none()
        {
            found.caught = Some((seed, number + 1, violation.guarantee));
            break;
        }
    }
    found
}

impl BlindResult {
    fn line(&self, seeds: u64) -> String {
        let (name, reached) = (self.name, self.reached);
        match &self.caught {
            Some((seed, count, guarantee)) => {
                format!("caught {name:<44} by seed {seed}, after {count}: {guarantee}")
            }
            None => format!("MISSED {name:<44} in {seeds} seeds, reached in {reached}"),
        }
    }

    fn json(&self) -> serde_json::Value {
        let mut value = BTreeMap::from([
            ("name", json!(self.name)),
            ("missed", json!(self.caught.is_none())),
            ("reached", json!(self.reached)),
        ]);
        if let Some((seed, count, guarantee)) = &self.caught {
            value.insert("seed", json!(seed));
            value.insert("seeds_to_catch", json!(count));
            value.insert("caught_by", json!(guarantee));
        }
        json!(value)
    }
}
