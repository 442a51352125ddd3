//! Writes the score of each module to `sim/MUTANTS.md`.

use std::{fmt::Write, fs, path::Path};

use crate::{
    Result,
    modules::{KILLED_PERCENT_MIN, MODULES},
    results::{self, Verdict},
};

const PAGE: &str = "sim/MUTANTS.md";
/// Heading of the last section of the page.
const HEADING: &str = "## Mechanical mutants";

/// Counts the verdicts of mutants.
#[derive(Clone, Copy, Default)]
struct Score {
    tests: usize,
    seeds: usize,
    explained: usize,
    unexplained: usize,
}

impl Score {
    fn add(&mut self, verdict: &Verdict) {
        *match verdict {
            Verdict::Killed(trial) if trial.starts_with("seed") => &mut self.seeds,
            Verdict::Killed(_) => &mut self.tests,
            Verdict::Survived(Some(_)) => &mut self.explained,
            Verdict::Survived(None) => &mut self.unexplained,
        } += 1;
    }

    fn mutants(self) -> usize {
        self.tests + self.seeds + self.explained + self.unexplained
    }

    fn killed_per_mille(self) -> usize {
        (self.tests + self.seeds) * 1000 / self.mutants().max(1)
    }

    fn row(self, name: &str) -> String {
        let killed = self.killed_per_mille();
        format!(
            "| {name} | {} | {} | {} | {}.{} % | {} | {} |\n",
            self.mutants(),
            self.tests,
            self.seeds,
            killed / 10,
            killed % 10,
            self.explained,
            self.unexplained,
        )
    }
}

/// Returns the table of the stored results, and whether each module meets the target.
fn table(root: &Path) -> Result<(String, bool)> {
    let mut text = String::from(
        "| module | mutants | killed by tests | then by seeds | killed | explained | open |\n\
         |---|---|---|---|---|---|---|\n",
    );
    let (mut total, mut meets_target) = (Score::default(), true);
    for module in MODULES {
        let mut score = Score::default();
        for (_, verdict) in results::read(root, module)? {
            score.add(&verdict);
            total.add(&verdict);
        }
        text += &score.row(&format!("[{0}](mutate/results/{0}.tsv)", module.name));
        meets_target &= score.killed_per_mille() >= KILLED_PERCENT_MIN * 10;
    }
    Ok((
        text + &total.row("all"),
        meets_target && total.unexplained == 0,
    ))
}

/// Prints the table and updates the page. Returns true if each module meets the target and each
/// survivor has a reason.
pub fn publish(root: &Path) -> Result<bool> {
    let (table, meets_target) = table(root)?;
    print!("{table}");
    let page = fs::read_to_string(root.join(PAGE))?;
    let before = page.split_once(HEADING).map_or(&*page, |(text, _)| text);
    let mut page = format!("{}\n\n{HEADING}\n\n", before.trim_end());
    writeln!(
        page,
        "Written by `cargo mutate report`; [the method](../docs/mutation.md).\n\
         The file of a module names the test or seed that kills each mutant, \
         or the reason why it survives.\n"
    )?;
    fs::write(root.join(PAGE), page + &table)?;
    Ok(meets_target)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{PAGE, table};

    #[test]
    fn the_page_has_the_stored_results_and_they_meet_the_target() {
        let root = crate::repository();
        let (table, meets_target) = table(root).unwrap();
        let page = fs::read_to_string(root.join(PAGE)).unwrap();
        assert!(page.contains(&table), "run `cargo mutate report`");
        assert!(meets_target, "{table}");
    }
}
