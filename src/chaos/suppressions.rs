//! The file of warnings that a program causes on purpose.
//!
//! Each line has the form `KIND: KEY # REASON`, in which `*` in the key matches any text. Empty
//! lines and lines that begin with `#` are ignored.

use std::{fs, path::Path};

use fated_checker::mistakes::WarningKind;

/// One line of the file.
#[derive(Clone, Debug)]
pub(crate) struct Suppression {
    pub kind: WarningKind,
    pub key: String,
    pub reason: String,
}

/// Reads a file of suppressions.
pub(crate) fn read(path: &Path) -> Result<Vec<Suppression>, String> {
    let name = path.display();
    let text = fs::read_to_string(path).map_err(|error| format!("cannot read {name}: {error}"))?;
    let lines = (1..).zip(text.lines().map(str::trim));
    lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(number, line)| parse(line).map_err(|why| format!("{name}, line {number}: {why}")))
        .collect()
}

fn parse(line: &str) -> Result<Suppression, String> {
    const FORM: &str = "write `KIND: KEY # REASON`";
    let (rule, reason) = line.split_once(" #").unwrap_or((line, ""));
    let (name, key) = rule.split_once(':').unwrap_or((rule, ""));
    let name = name.trim().replace(['-', '_'], " ");
    let Some(&kind) = WarningKind::ALL.iter().find(|kind| kind.name() == name) else {
        let names = Vec::from_iter(WarningKind::ALL.iter().map(|kind| kind.name()));
        return Err(format!(
            "unknown warning {name:?}; use one of: {}",
            names.join(", ")
        ));
    };
    match [key, reason].map(|part| part.trim().to_owned()) {
        [key, _] if key.is_empty() => Err(format!("the key is missing; {FORM}")),
        [_, reason] if reason.is_empty() => Err(format!("the reason is missing; {FORM}")),
        [key, reason] => Ok(Suppression { kind, key, reason }),
    }
}

#[cfg(test)]
mod tests {
    use fated_checker::mistakes::{Confidence, MistakeFinder, RunFacts};

    use super::*;

    /// Method: the holder of an expired lock writes two keys that have the same pattern.
    #[test]
    fn a_suppression_leaves_the_warning_about_a_similar_key() {
        let rule = parse("expired lock: result/1 # on purpose").unwrap();
        let mut facts = RunFacts::default();
        facts.suppressions.push((rule.kind, rule.key));
        let mut finder = MistakeFinder::with_facts(facts);
        let history = include_str!(
            "../../tests/tools/histories/examples/ok.write-under-an-expired-lock.jsonl"
        );
        let (start, write) = history.trim_end().rsplit_once('\n').unwrap();
        let writes = ["result/1", "result/2"].map(|key| write.replace("result", key));
        for line in start.lines().chain(writes.iter().map(String::as_str)) {
            finder.push(&serde_json::from_str(line).unwrap());
        }
        let warnings = finder.warnings(Confidence::Low);
        let shown = warnings.iter().filter(|it| it.suppression.is_none());
        assert_eq!(Vec::from_iter(shown.map(|it| &it.key)), ["result/2"]);
    }
}
