//! Lists the conditions that regular seeds never flip, and aims faults at those that they rarely do.
//!
//! A condition has two mutants, which fix it to true and to false. A run that hits the first one has
//! seen the condition false, and the other way round.

use std::{collections::BTreeMap, process::Command};

use crate::{
    Campaign, Result, SeedArgs,
    modules::path_of,
    mutant::{Mutant, Operator},
    repository,
    search::{for_each, rank},
    trial,
};

/// A condition is rare if at most one in this many seeds flips it.
const RARE_ONE_IN: u64 = 40;

impl Campaign {
    /// Runs the command `reach`. Returns false if a branch breaks a guarantee.
    pub(crate) fn reach(mut self, branches: usize, args: &SeedArgs) -> Result<bool> {
        // The mutant of a literal shows only whether its line runs.
        let is_condition = |mutant: &Mutant| {
            matches!(mutant.operator, Operator::True | Operator::False)
                && !matches!(mutant.key.change.split(' ').nth(1), Some("true" | "false"))
        };
        self.mutants.retain(is_condition);
        let valid = Vec::from_iter(self.workspace.update(&self.mutants)?);
        let simulator = self.workspace.build_simulator()?;
        let seeds = Vec::from_iter((0..args.seeds).map(|number| args.from.wrapping_add(number)));
        let run = |seed: &u64| trial::seed(&simulator, *seed).baseline(self.workspace.folder());
        let mut hits: BTreeMap<usize, Vec<(u64, u64)>> = BTreeMap::new();
        for (seed, baseline) in seeds.iter().zip(for_each(self.threads, &seeds, run)?) {
            for (id, step) in baseline.hits {
                hits.entry(id).or_default().push((*seed, step));
            }
        }
        for id in valid.iter().filter(|id| !hits.contains_key(id)) {
            println!("{} never", self.outcome(*id));
        }
        self.print_shares(&valid, "reached", |id| hits.contains_key(&id));

        // One turn often flips several rare conditions.
        hits.retain(|_, runs| runs.len() as u64 * RARE_ONE_IN <= args.seeds);
        let points = (hits.iter()).flat_map(|(id, runs)| runs.iter().map(|run| (*run, *id)));
        let mut points = Vec::from_iter(BTreeMap::from_iter(points));
        points.retain(|((_, step), _)| *step > 0);
        points.sort_by_key(|(point, _)| rank(args.from, point));
        points.truncate(branches);
        let passed = for_each(self.threads, &points, |((seed, step), id)| {
            let arguments = ["branch".to_owned(), seed.to_string(), step.to_string()];
            let mut command = Command::new(&simulator);
            let output = command.args(arguments).current_dir(repository()).output()?;
            let result = String::from_utf8_lossy(&output.stdout);
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            print!(
                "{} at seed {seed}, step {step}: {result}",
                self.outcome(*id)
            );
            Ok(output.status.success())
        })?;
        Ok(!passed.contains(&false))
    }

    /// Describes the value of a condition that hits a mutant.
    fn outcome(&self, id: usize) -> String {
        let Mutant {
            key,
            line,
            operator,
            ..
        } = &self.mutants[id];
        let code = key.change.split_once(' ').map_or("", |(_, code)| code);
        let value = *operator == Operator::False;
        format!("{}:{line}: `{code}` is {value}", path_of(&key.file))
    }
}
