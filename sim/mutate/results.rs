//! Reads and writes the verdict of each mutant in `sim/mutate/results`.
//!
//! A line has four columns, separated by tabs: file, function, change and verdict. The verdict is
//! `test NAME`, `seed NUMBER`, `survived`, or `survived: REASON`. Reasons are written by hand, and
//! are kept as long as the mutant survives.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{Result, modules::Module, mutant::MutantKey};

/// Outcome for one mutant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The named trial fails with the mutant.
    Killed(String),
    /// No trial fails. Contains the reason why this is acceptable, if one was written.
    Survived(Option<String>),
}

impl Verdict {
    /// Returns the trial that killed the mutant.
    pub fn killer(&self) -> Option<&str> {
        match self {
            Self::Killed(trial) => Some(trial),
            Self::Survived(_) => None,
        }
    }
}

fn path(root: &Path, module: &Module) -> PathBuf {
    root.join(format!("sim/mutate/results/{}.tsv", module.name))
}

/// Returns the stored verdicts of a module, or none if it has no file yet.
pub fn read(root: &Path, module: &Module) -> Result<Vec<(MutantKey, Verdict)>> {
    let path = path(root, module);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    let parse_line = |(at, line)| {
        let place = format!("{}:{}", path.display(), at + 1);
        parse(line).ok_or(format!("{place}: expected file, function, change and verdict").into())
    };
    text.lines().enumerate().map(parse_line).collect()
}

fn parse(line: &str) -> Option<(MutantKey, Verdict)> {
    let [file, function, change, verdict] = line.split('\t').collect::<Vec<_>>()[..] else {
        return None;
    };
    let verdict = match verdict.split_once(' ') {
        None if verdict == "survived" => Verdict::Survived(None),
        Some(("survived:", reason)) => Verdict::Survived(Some(reason.to_owned())),
        Some(("test" | "seed", _)) => Verdict::Killed(verdict.to_owned()),
        _ => return None,
    };
    let key = MutantKey {
        file: file.to_owned(),
        function: function.to_owned(),
        change: change.to_owned(),
    };
    Some((key, verdict))
}

/// Replaces the stored verdicts of a module.
pub fn write(root: &Path, module: &Module, verdicts: &[(MutantKey, Verdict)]) -> io::Result<()> {
    let line = |(key, verdict): &(MutantKey, Verdict)| match verdict {
        Verdict::Killed(trial) => format!("{key}\t{trial}\n"),
        Verdict::Survived(None) => format!("{key}\tsurvived\n"),
        Verdict::Survived(Some(reason)) => format!("{key}\tsurvived: {reason}\n"),
    };
    let path = path(root, module);
    fs::create_dir_all(path.parent().expect("the file is in a folder"))?;
    fs::write(path, verdicts.iter().map(line).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::{Verdict, parse};

    #[test]
    fn a_line_needs_four_columns_and_a_known_verdict() {
        let verdict = |line| parse(line).map(|(_, verdict)| verdict);
        let reason = Verdict::Survived(Some("no effect".to_owned()));
        assert_eq!(
            verdict("a.rs\tf\tdrop: g();\tsurvived: no effect"),
            Some(reason)
        );
        assert_eq!(verdict("a.rs\tf\tdrop: g();\tkilled"), None);
        assert_eq!(verdict("a.rs f drop: g(); survived"), None);
    }
}
