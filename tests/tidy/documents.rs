//! Checks of the documents: their length, and the existence of everything that they refer to.

use std::{collections::BTreeSet, path::Path};

use super::{
    assert_none,
    source::{root, text_of, tracked},
};

/// Maximum number of lines of a page. A longer one covers more than one topic.
const LINES_MAX: usize = 400;

fn documents() -> impl Iterator<Item = (String, String)> {
    let pages = tracked().into_iter().filter(|path| path.ends_with(".md"));
    pages.map(|path| {
        let text = text_of(&path).expect("documents are text");
        (path, text)
    })
}

/// Returns the targets of all links in a line.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let parts = line.split("](").skip(1);
    parts.filter_map(|part| Some(part.split_once(')')?.0))
}

/// Returns the texts between backticks in a line.
fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// Returns the results of `parts` for each line, with the line number.
fn each<'a, I: Iterator<Item = &'a str>>(
    text: &'a str,
    parts: impl Fn(&'a str) -> I,
) -> impl Iterator<Item = (usize, &'a str)> {
    let lines = text.lines().enumerate();
    lines.flat_map(move |(number, line)| parts(line).map(move |part| (number + 1, part)))
}

/// Returns the anchor name of a heading.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading
        .chars()
        .filter(|char| char.is_alphanumeric() || " -_".contains(*char));
    kept.map(|char| if char == ' ' { '-' } else { char })
        .collect()
}

fn has_heading(text: &str, name: &str) -> bool {
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|heading| anchor(heading) == name)
}

#[test]
fn links_of_documents_lead_somewhere() {
    let mut violations = Vec::new();
    for (path, text) in documents() {
        let folder = Path::new(&path).parent().expect("a file is in a folder");
        for (line, link) in each(&text, links) {
            if link.contains("://") {
                continue;
            }
            let (file, name) = link.split_once('#').unwrap_or((link, ""));
            let target = match file.is_empty() {
                true => root().join(&path),
                false => root().join(folder).join(file),
            };
            let is_there = target.exists();
            let leads = name.is_empty()
                || std::fs::read_to_string(&target).is_ok_and(|text| has_heading(&text, name));
            if !is_there || !leads {
                violations.push(format!("{path}:{line}  {link}"));
            }
        }
    }
    assert_none(
        "A link leads nowhere.",
        "Name the file and the heading as they are now.",
        &violations,
    );
}

#[test]
fn documents_name_files_that_exist() {
    let mut violations = Vec::new();
    for (path, text) in documents() {
        for (line, name) in each(&text, quoted) {
            let is_ours = ["src/", "sim/", "tests/", "proto/", "docs/"];
            let is_ours = is_ours.iter().any(|folder| name.starts_with(folder));
            let is_path = !name.contains([' ', '*', '{']) && !name.contains("NAME");
            if is_ours && is_path && !root().join(name).exists() {
                violations.push(format!("{path}:{line}  {name}"));
            }
        }
    }
    assert_none(
        "A document names a file that is not there.",
        "Name the file that has its work now.",
        &violations,
    );
}

/// Returns the names in a text.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.split(|char: char| !char.is_alphanumeric() && char != '_');
    parts.filter(|name| !name.is_empty())
}

/// Expands `a::{b, c}` into its paths, each as a list of names.
fn paths(quoted: &str) -> Vec<Vec<&str>> {
    let (start, ends) = quoted.split_once('{').unwrap_or((quoted, ""));
    let whole = |end| names(start).chain(names(end)).collect();
    ends.trim_end_matches('}').split(',').map(whole).collect()
}

/// A path exists if a single file contains all its names in its text or its own path.
#[test]
fn documents_name_code_that_exists() {
    let sources = tracked().into_iter().filter(|path| path.ends_with(".rs"));
    let sources: Vec<_> = sources
        .filter_map(|path| Some((text_of(&path)?, path)))
        .collect();
    let known: Vec<BTreeSet<&str>> = sources
        .iter()
        .map(|(text, path)| names(text).chain(names(path)).collect())
        .collect();
    let is_there = |path: &Vec<&str>| {
        let mut files = known.iter();
        files.any(|file| path.iter().all(|name| file.contains(name)))
    };
    let mut violations = Vec::new();
    for (path, text) in documents() {
        for (line, quoted) in each(&text, quoted) {
            let is_code = quoted.contains("::") && !quoted.contains(['(', '<', '/', '[']);
            if is_code && !paths(quoted).iter().all(is_there) {
                violations.push(format!("{path}:{line}  {quoted}"));
            }
        }
    }
    assert_none(
        "A document names code that is not there.",
        "Name it as the source does now.",
        &violations,
    );
}

#[test]
fn documents_have_one_topic() {
    let long = documents().filter(|(_, text)| text.lines().count() > LINES_MAX);
    let long: Vec<_> = long.map(|(path, _)| path).collect();
    assert_none(
        "A document is too long to look something up in it.",
        "Give one of its topics a page of its own, and the README a line for it.",
        &long,
    );
}
