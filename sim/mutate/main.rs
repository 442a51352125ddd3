//! Mutates the core mechanically, and runs its tests and simulated seeds against each mutant. See
//! `docs/mutation.md`.
//!
//! The exit status is 1 if a target is missed, and 2 if the command could not run.

mod find;
mod instrument;
mod modules;
mod mutant;
mod reach;
mod report;
mod results;
mod search;
#[cfg(test)]
mod switch;
mod trial;
mod workspace;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::ExitCode,
    thread,
};

use clap::{Args, Parser, Subcommand, builder::PossibleValuesParser};

use self::{
    modules::{CORE, MODULES, Module, SIMULATED, path_of},
    mutant::{Mutant, MutantKey},
    results::Verdict,
    search::{Search, rank},
    workspace::Workspace,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Mutates the core mechanically, and runs its tests and simulated seeds against each mutant.
#[derive(Parser)]
#[command(bin_name = "cargo mutate")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Number of processes that run at the same time. Default: one for each core.
    #[arg(long, global = true)]
    jobs: Option<usize>,
}

#[derive(Subcommand)]
enum Command {
    /// Runs tests and then seeds against the mutants, stores the results and prints the survivors.
    Run(RunArgs),
    /// Verifies that tests still kill a sample of the mutants that they killed before.
    Sample {
        /// Number of mutants.
        count: usize,
        /// Seed that selects the mutants.
        #[arg(long, value_name = "SEED", default_value_t = 1)]
        from: u64,
    },
    /// Prints the share of a sample of all mutants that seeds kill without any test.
    Estimate {
        /// Number of mutants.
        count: usize,
        #[command(flatten)]
        seeds: SeedArgs,
    },
    /// Lists the conditions that seeds never flip, and adds faults after those that they rarely flip.
    Reach {
        /// Number of rare conditions at which a run branches with each kind of fault.
        #[arg(long, value_name = "N", default_value_t = 0)]
        branches: usize,
        #[command(flatten)]
        seeds: SeedArgs,
    },
    /// Writes the stored results to `sim/MUTANTS.md`.
    Report,
}

#[derive(Args)]
struct RunArgs {
    /// Modules to mutate. Default: all.
    #[arg(value_parser = PossibleValuesParser::new(MODULES.iter().map(|module| module.name)))]
    modules: Vec<String>,
    /// Try only the mutants that are neither killed nor explained.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    seeds: SeedArgs,
}

#[derive(Args)]
struct SeedArgs {
    /// Number of seeds. With 0, the simulator is not built.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
}

/// The mutants of the current code, with the results of earlier runs.
struct Campaign {
    workspace: Workspace,
    threads: usize,
    mutants: Vec<Mutant>,
    /// Name of the module of each file.
    modules: BTreeMap<String, &'static str>,
    stored: BTreeMap<MutantKey, Verdict>,
}

fn repository() -> &'static Path {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    folder.ancestors().nth(2).expect("the package is in `sim`")
}

fn main() -> ExitCode {
    let Cli { command, jobs } = Cli::parse();
    let further = match command {
        Command::Estimate { .. } | Command::Reach { .. } => SIMULATED,
        Command::Run(_) | Command::Sample { .. } | Command::Report => &[],
    };
    let outcome = Campaign::load(further, jobs).and_then(|campaign| match command {
        Command::Run(args) => campaign.run(&args),
        Command::Sample { count, from } => campaign.sample(count, from),
        Command::Estimate { count, seeds } => campaign.estimate(count, &seeds),
        Command::Reach { branches, seeds } => campaign.reach(branches, &seeds),
        Command::Report => report::publish(repository()),
    });
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

impl Campaign {
    /// Finds the mutants of the modules with stored results, and of `further` ones.
    fn load(further: &[Module], jobs: Option<usize>) -> Result<Self> {
        let cores = || thread::available_parallelism().map_or(1, usize::from);
        let mut campaign = Self {
            workspace: Workspace::new(repository()),
            threads: jobs.unwrap_or_else(cores).max(1),
            mutants: Vec::new(),
            modules: BTreeMap::new(),
            stored: BTreeMap::new(),
        };
        let core = repository().join(CORE);
        for module in MODULES.iter().chain(further) {
            campaign.stored.extend(results::read(repository(), module)?);
            let mut files = module.files(&core)?;
            files.retain(|file| !campaign.modules.contains_key(file));
            for file in files {
                let source = fs::read_to_string(core.join(&file))?;
                let found = find::mutants(&file, &source);
                let found = found.map_err(|error| format!("{}: {error}", path_of(&file)))?;
                campaign.mutants.extend(found);
                campaign.modules.insert(file, module.name);
            }
        }
        Ok(campaign)
    }

    fn stored(&self, id: usize) -> Option<&Verdict> {
        self.stored.get(&self.mutants[id].key)
    }

    fn stored_killer(&self, id: usize) -> Option<&str> {
        self.stored(id).and_then(Verdict::killer)
    }

    fn search(&self, alive: BTreeSet<usize>) -> Search<'_> {
        Search::new(&self.mutants, alive, self.workspace.folder(), self.threads)
    }

    fn run_tests<'a>(&'a self, search: &Search<'a>) -> Result<()> {
        let mut trials = Vec::new();
        for (target, program) in self.workspace.build_tests()? {
            trials.extend(trial::tests(&target, &program)?);
        }
        eprintln!("{} tests against {} mutants", trials.len(), search.alive());
        search.run(&trials, |id| self.stored_killer(id))
    }

    fn run_seeds<'a>(&'a self, search: &Search<'a>, args: &SeedArgs) -> Result<()> {
        if args.seeds == 0 {
            return Ok(());
        }
        let simulator = self.workspace.build_simulator()?;
        let seeds = (0..args.seeds).map(|number| args.from.wrapping_add(number));
        let trials: Vec<_> = seeds.map(|seed| trial::seed(&simulator, seed)).collect();
        eprintln!("{} seeds against {} mutants", trials.len(), search.alive());
        search.run(&trials, |id| self.stored_killer(id))
    }

    fn run(&self, args: &RunArgs) -> Result<bool> {
        let is_chosen = |name: &str| {
            args.modules.is_empty() || args.modules.iter().any(|chosen| chosen == name)
        };
        // All modules get their switches, so that a run of another module needs no new build.
        let valid = self.workspace.update(&self.mutants)?;
        let mut tried = valid.clone();
        tried.retain(|id| is_chosen(self.modules[&self.mutants[*id].key.file]));
        tried.retain(|id| match self.stored(*id) {
            None | Some(Verdict::Survived(None)) => true,
            Some(Verdict::Killed(trial)) if trial.starts_with("seed") && args.seeds.seeds == 0 => {
                false
            }
            Some(Verdict::Killed(_) | Verdict::Survived(Some(_))) => !args.open,
        });
        let search = self.search(tried.clone());
        self.run_tests(&search)?;
        self.run_seeds(&search, &args.seeds)?;
        for module in MODULES.iter().filter(|module| is_chosen(module.name)) {
            self.store(module, &valid, &tried, &search)?;
        }
        report::publish(repository())
    }

    /// Writes the results of a module, and prints its survivors without a reason.
    fn store(
        &self,
        module: &Module,
        valid: &BTreeSet<usize>,
        tried: &BTreeSet<usize>,
        search: &Search<'_>,
    ) -> Result<()> {
        let mut verdicts = Vec::new();
        for &id in valid {
            let mutant = &self.mutants[id];
            if self.modules[&mutant.key.file] != module.name {
                continue;
            }
            let verdict = match (search.killer(id), self.stored(id)) {
                (Some(trial), _) => Verdict::Killed(trial),
                (None, Some(old)) if !tried.contains(&id) || old.killer().is_none() => old.clone(),
                (None, _) => Verdict::Survived(None),
            };
            if verdict == Verdict::Survived(None) {
                self.print_survivor(id, search);
            }
            verdicts.push((mutant.key.clone(), verdict));
        }
        Ok(results::write(repository(), module, &verdicts)?)
    }

    fn print_survivor(&self, id: usize, search: &Search<'_>) {
        let Mutant { key, line, .. } = &self.mutants[id];
        let remark = if search.is_reached(id) {
            ""
        } else {
            " (not reached)"
        };
        println!("{}:{line}: {}{remark}", path_of(&key.file), key.change);
    }

    /// Keeps a random sample of the mutants.
    fn keep_sample(&mut self, count: usize, seed: u64) {
        let ranks: BTreeSet<_> = self.mutants.iter().map(|m| m.rank(seed)).collect();
        let end = ranks.into_iter().nth(count).unwrap_or(u64::MAX);
        // Keeps the order of the syntax tree, on which nested edits depend.
        self.mutants.retain(|mutant| mutant.rank(seed) < end);
    }

    /// Prints for each module how many of its mutants in `all` have a property.
    fn print_shares(&self, all: &[usize], what: &str, has: impl Fn(usize) -> bool) {
        let mut shares: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for id in all {
            for name in [self.modules[&self.mutants[*id].key.file], "~all"] {
                let (count, total) = shares.entry(name).or_default();
                (*count, *total) = (*count + usize::from(has(*id)), *total + 1);
            }
        }
        for (name, (count, total)) in shares {
            let (name, percent) = (name.trim_start_matches('~'), count * 100 / total);
            println!("{name}: seeds {what} {count} of {total} ({percent} %)");
        }
    }

    fn sample(mut self, count: usize, seed: u64) -> Result<bool> {
        let is_killed_by_test = |mutant: &Mutant| {
            let killer = self.stored.get(&mutant.key).and_then(Verdict::killer);
            killer.is_some_and(|trial| trial.starts_with("test"))
        };
        self.mutants.retain(is_killed_by_test);
        self.keep_sample(count, seed);
        let valid = self.workspace.update(&self.mutants)?;
        let search = self.search(valid.clone());
        self.run_tests(&search)?;
        for id in valid.iter().filter(|id| search.killer(**id).is_none()) {
            self.print_survivor(*id, &search);
        }
        println!("{} mutants, {} survived", valid.len(), search.alive());
        Ok(search.alive() == 0 && !valid.is_empty())
    }

    fn estimate(mut self, count: usize, args: &SeedArgs) -> Result<bool> {
        // Each switch slows down the seeds. Some mutants do not compile.
        self.keep_sample(count + count / 2, args.from);
        let mut chosen = Vec::from_iter(self.workspace.update(&self.mutants)?);
        chosen.sort_by_key(|id| self.mutants[*id].rank(args.from));
        chosen.truncate(count);
        chosen.sort_unstable();
        let search = self.search(chosen.iter().copied().collect());
        self.run_seeds(&search, args)?;
        for id in chosen.iter().filter(|id| search.killer(**id).is_none()) {
            self.print_survivor(*id, &search);
        }
        self.print_shares(&chosen, "killed", |id| search.killer(id).is_some());
        Ok(true)
    }
}

impl Mutant {
    /// Returns the position of the mutant in the random order that `seed` selects.
    fn rank(&self, seed: u64) -> u64 {
        rank(seed, self.key.to_string())
    }
}
