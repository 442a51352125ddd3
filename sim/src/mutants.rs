//! Lists the mutants: deliberate bugs that can be enabled in the members, each with the checks that
//! must detect it.
//!
//! A mutant is a `mutant!("name")` in the code; see `kernel::mutant`. Its entry names the
//! guarantees that it violates, as reported by a run. A mutant counts as caught if the first
//! violation of a run is one of these. Other violations do not count, because they do not show that
//! the check itself works.
//!
//! Invariants:
//! - There are at most 80 mutants, each for a different check. `cargo mutate` covers
//!   further mistakes in the code.
//! - Every name in the code has exactly one entry, and every entry is used in the code.
//! - A biased plan is the plan of its seed with some fields drawn differently. Without the mutant
//!   it passes, which `cargo sim mutants --clean` verifies.

use crate::{check::Guarantee, observe::Violation, plan::Plan};

mod biases;
mod tables;

/// Mutant and the checks that must detect it.
#[derive(Clone, Copy, Debug)]
pub struct PlantedBug {
    /// Name in `mutant!`.
    pub name: &'static str,
    /// Description of the faulty behaviour.
    pub breaks: &'static str,
    /// Origin of the bug: a class of mistakes, an etcd incident or a seed.
    pub source: &'static str,
    /// Checks that detect it.
    pub checks: &'static [Check],
    /// Changes the plan so that the necessary conditions occur more often.
    pub bias: Option<fn(&mut Plan)>,
    /// Number of seeds after which an undetected mutant counts as missed.
    pub seeds_max: u64,
    /// Minimum number of faults in a plan for the mutant to have an effect.
    pub faults_min: usize,
}

/// Violation that detects a mutant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Check {
    /// Violation of this guarantee.
    Holds(&'static str),
    /// Failed assertion whose message contains this text.
    Asserts(&'static str),
}

/// Guarantee reported for a failed assertion.
pub const ASSERTION: &str = "no assertion fails";

/// All tables of mutants, by name.
pub const TABLES: &[(&str, &[PlantedBug])] = &[
    ("consensus", tables::CONSENSUS),
    ("state", tables::STATE),
    ("clients", tables::CLIENTS),
];

/// Iterates over all mutants.
pub fn all() -> impl Iterator<Item = &'static PlantedBug> {
    TABLES.iter().flat_map(|(_, table)| table.iter())
}

/// Returns the mutant with this name, or an error for the user.
pub fn find(name: &str) -> Result<&'static PlantedBug, String> {
    let found = all().find(|bug| bug.name == name);
    found.ok_or_else(|| format!("no planted bug is named {name}; see sim/MUTANTS.md"))
}

impl PlantedBug {
    /// Returns the plan of a seed with this mutant enabled, and with its bias if it has one.
    pub fn plan(&self, seed: u64) -> Plan {
        Plan {
            planted: Some(self.name.to_owned()),
            ..self.clean_plan(seed)
        }
    }

    /// Returns the same plan without the mutant.
    pub fn clean_plan(&self, seed: u64) -> Plan {
        let Some(bias) = self.bias else {
            return Plan::draw(seed);
        };
        let mut plan = Plan::draw_base(seed);
        plan.overload.movers = 0;
        bias(&mut plan);
        // The changed plan may cause elections even if the original one could not.
        plan.overload.calm = false;
        plan
    }

    /// Returns true if a check of the history detects this mutant.
    pub fn needs_history(&self) -> bool {
        let mut names = Guarantee::ALL.iter().map(|one| format!("{one:?}"));
        names.any(|name| self.is_caught_by(&Violation::new(name, String::new())))
    }

    /// Returns true if the violation detects this mutant.
    pub fn is_caught_by(&self, violation: &Violation) -> bool {
        self.checks.iter().any(|check| match check {
            Check::Holds(guarantee) => violation.guarantee == *guarantee,
            Check::Asserts(text) => {
                violation.guarantee == ASSERTION && violation.message.contains(text)
            }
        })
    }
}

/// Returns a mutant that regular seeds detect quickly.
const fn planted(
    name: &'static str,
    source: &'static str,
    breaks: &'static str,
    checks: &'static [Check],
) -> PlantedBug {
    PlantedBug {
        name,
        breaks,
        source,
        checks,
        bias: None,
        seeds_max: 60,
        faults_min: 0,
    }
}

/// Returns a mutant with a higher seed limit, because its conditions are rare.
const fn rare(bug: PlantedBug) -> PlantedBug {
    PlantedBug {
        seeds_max: 500,
        ..bug
    }
}

/// Returns a mutant with a bias that makes its conditions more frequent.
const fn biased(bug: PlantedBug, bias: fn(&mut Plan)) -> PlantedBug {
    PlantedBug {
        bias: Some(bias),
        ..bug
    }
}

/// Returns a mutant that needs two simultaneous faults.
const fn requiring_two_faults(bug: PlantedBug) -> PlantedBug {
    PlantedBug {
        faults_min: 2,
        ..bug
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::PlantedBug as Planted;

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::all;

    /// Goal: the tables and the code contain the same mutants. Method: searches the source for
    /// `mutant!`.
    #[test]
    fn table_and_code_contain_the_same_planted_bugs() {
        let package_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut planted = BTreeSet::new();
        for sources in ["../src", "src", "checker", "engine"] {
            collect(&package_dir.join(sources), &mut planted);
        }
        let table: BTreeSet<String> = all().map(|bug| bug.name.to_owned()).collect();
        assert_eq!(all().count(), table.len(), "a name stands twice");
        assert!(table.len() <= 80, "too many planted bugs; replace one");
        let unlisted: Vec<_> = planted.difference(&table).collect();
        assert!(unlisted.is_empty(), "not in the table: {unlisted:?}");
        let missing: Vec<_> = table.difference(&planted).collect();
        assert!(missing.is_empty(), "nowhere in the code: {missing:?}");
        assert!(!planted.is_empty(), "the text was not found");
        let page = fs::read_to_string(package_dir.join("MUTANTS.md")).unwrap();
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
        let rows = rows.filter_map(|row| Some(row.split_once('`')?.0.to_owned()));
        assert_eq!(rows.collect::<BTreeSet<_>>(), table, "update MUTANTS.md");
    }

    fn collect(directory: &Path, names: &mut BTreeSet<String>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect(&path, names);
                continue;
            }
            // Skip files that only describe `mutant!`.
            let explains = path.ends_with("kernel/mutant.rs") || path.ends_with("src/mutants.rs");
            if explains || path.extension().is_none_or(|kind| kind != "rs") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let uses = text.split("mutant!(\"").skip(1);
            names.extend(uses.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
        }
    }

    /// Goal: biased plans are serializable like all others, and depend only on their seed.
    #[test]
    fn biased_plans_are_serializable() {
        for bug in all() {
            assert!(!bug.checks.is_empty() && bug.seeds_max > 0, "{}", bug.name);
            for seed in 0..2 {
                let plan = bug.plan(seed);
                assert_eq!(plan, bug.plan(seed), "{}", bug.name);
                let text = serde_json::to_string(&plan).unwrap();
                let read: crate::plan::Plan = serde_json::from_str(&text).unwrap();
                assert_eq!(read, plan, "{}", bug.name);
                assert!(plan.core.len() > plan.cluster.members / 2, "{}", bug.name);
                assert!(plan.core.iter().all(|at| *at < plan.cluster.members));
                assert_eq!(plan.clocks.len(), plan.cluster.members, "{}", bug.name);
                assert!(plan.faults.is_sorted_by_key(|fault| fault.at_ms));
            }
        }
    }
}
