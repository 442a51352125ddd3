//! Checks the source against the project's rules with a text scan. `docs/style.md` gives the
//! reasons. A failure contains the file, the line and the remedy.
//!
//! A rule that does not fit is changed here in a separate commit with its reason, not worked
//! around.

mod comments;
mod documents;
mod names;
mod source;
#[rustfmt::skip]
mod tables;

use source::{Source, block_end, body_start, compiled, find_word, sources, text_of, tracked};
use tables::*;

fn assert_none(rule: &str, remedy: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "\n{rule}\n{remedy}\n\n  {}\n",
        violations.join("\n  ")
    );
}

fn in_core(source: &Source) -> bool {
    has(CORE, source.package())
}

/// Returns true if a table cell, which is a list of words, contains a word.
fn has(cell: &str, word: &str) -> bool {
    cell.split_whitespace().any(|listed| listed == word)
}

fn begins_with_path(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[test]
fn the_core_is_deterministic() {
    let mut violations = Vec::new();
    for source in sources("src/").filter(|source| in_core(source)) {
        let excused = |word: &str| {
            CORE_EXCUSED
                .iter()
                .any(|(path, allowed, _)| *path == source.path && word.contains(allowed))
        };
        for word in CORE_BANNED.iter().filter(|word| !excused(word)) {
            violations.extend(
                source
                    .words(word)
                    .map(|at| format!("{}  {word}", source.location(at))),
            );
        }
        for root in ["std", "core", "alloc"] {
            for (at, path) in source.paths(root) {
                let inner = path.trim_start_matches(root).trim_start_matches("::");
                let allowed = CORE_STD
                    .split_whitespace()
                    .any(|prefix| begins_with_path(inner, prefix));
                if !allowed && !excused(inner) {
                    violations.push(format!("{}  {path}", source.location(at)));
                }
            }
        }
        violations
            .extend(float_literals(source).map(|at| format!("{}  a float", source.location(at))));
    }
    assert_none(
        "The core uses a source of nondeterminism, or hides a failure.",
        "Time, entropy, disk and network reach it only through Context and Event; maps are \
         ordered; numbers are integers; `expect` states why something cannot fail.",
        &violations,
    );
}

fn float_literals(source: &Source) -> impl Iterator<Item = usize> + '_ {
    let bytes = source.code.as_bytes();
    (1..bytes.len().saturating_sub(1)).filter(move |at| {
        let digits = bytes[..*at]
            .iter()
            .rev()
            .take_while(|b| b.is_ascii_digit())
            .count();
        let before = (at - digits)
            .checked_sub(1)
            .map_or(b' ', |before| bytes[before]);
        let inside_name = before.is_ascii_alphanumeric() || before == b'_' || before == b'.';
        bytes[*at] == b'.'
            && digits > 0
            && !inside_name
            && bytes[at + 1].is_ascii_digit()
            && !source.in_test[*at]
    })
}

#[test]
fn the_reactor_has_one_await() {
    let code = source::blank(&text_of("src/core/reactor.rs").expect("the reactor is text"));
    assert_eq!(
        code.matches(".await").count(),
        1,
        "src/core/reactor.rs waits in one place only: a second one would be a second schedule"
    );
}

#[test]
fn only_one_module_is_system_specific() {
    let mut violations = Vec::new();
    let words = [
        "target_os",
        "target_arch",
        "target_endian",
        "target_pointer_width",
        "to_ne_bytes",
        "from_ne_bytes",
        "fallocate",
        "mlockall",
        "OFlags",
        "tcp_user_timeout",
    ];
    for source in sources("src/") {
        // `supervisor.rs` uses abstract sockets for systemd, which exist only on Linux. LMDB writes
        // its files in native byte order.
        let excused = ["src/server/host/supervisor.rs", "src/lmdb/pages.rs"];
        let excused = excused.contains(&&*source.path);
        if source.package() != "platform" && !excused {
            let found = words.iter().flat_map(|word| source.words(word));
            violations.extend(found.map(|at| source.location(at)));
        }
    }
    assert_none(
        "Portable code uses a feature of one system.",
        "Put it into `src/platform/linux.rs`, and a substitute into `portable.rs`.",
        &violations,
    );
}

#[test]
fn unsafe_code_is_confined() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        let package = source.package();
        if !["lmdb", "platform", "bin"].contains(&package) {
            violations.extend(source.words("unsafe").map(|at| source.location(at)));
        }
    }
    assert_none(
        "`unsafe` is used outside of src/lmdb, src/platform and src/bin.",
        "Use a safe crate, or move the code.",
        &violations,
    );
}

#[test]
fn assertions_run_in_every_build() {
    let mut violations = Vec::new();
    for source in sources("src/").chain(sources("sim/")) {
        for name in ["debug_assert!", "debug_assert_eq!", "debug_assert_ne!"] {
            violations.extend(source.words(name).map(|at| source.location(at)));
        }
    }
    assert_none(
        "A debug assertion does not run in the simulator, nor in tests of the core and the server.",
        "Use `assert!`, or the method `check` for a costly invariant.",
        &violations,
    );
}

#[test]
fn an_error_does_not_count_as_a_missing_file() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        let is_call = |at: &usize| source.code[at - 1..].starts_with(".exists()");
        let calls = source.words("exists").filter(is_call);
        violations.extend(calls.map(|at| source.location(at)));
    }
    assert_none(
        "`Path::exists` returns false if the disk fails.",
        "Use `fated_lmdb::is_present` or `try_exists`, and handle the error.",
        &violations,
    );
}

#[test]
fn pem_files_have_one_reader() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        for word in PEM_READERS {
            violations.extend(source.words(word).map(|at| source.location(at)));
        }
    }
    assert_none(
        "A library reads a PEM file, and its errors may have parts of a private key.",
        "Use `fated_tls::pem::PemFile`, whose errors contain no data.",
        &violations,
    );
}

#[test]
fn the_source_does_not_name_the_simulator() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        violations.extend(find_word(&source.code, "madsim").map(|at| source.location(at)));
    }
    assert_none(
        "`madsim` is named in src.",
        "Add an event or an effect instead of a branch for the simulator.",
        &violations,
    );
}

#[test]
fn ports_have_no_default_methods() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        if !source.path.ends_with("/port.rs") {
            continue;
        }
        for at in source.words("trait") {
            let open = at + source.code[at..].find('{').expect("a trait has a body");
            let body = &source.code[open + 1..block_end(&source.code, open) - 1];
            for (inner, _) in body.match_indices('{') {
                let method = body[..inner].rsplit("fn ").next().unwrap_or_default();
                let is_excused = |(name, _): &(&str, &str)| method.starts_with(&format!("{name}("));
                if !tables::DEFAULTS_EXCUSED.iter().any(is_excused) {
                    violations.push(source.location(open + 1 + inner));
                }
            }
        }
    }
    assert_none(
        "A method of a port has a body.",
        "Remove the default, so that each host has to implement the method.",
        &violations,
    );
}

/// Returns the arms of the `match` whose body starts at `open`: the offset and the text of each
/// pattern.
fn arms(code: &str, open: usize) -> Vec<(usize, &str)> {
    let (end, mut arms, mut depth) = (block_end(code, open) - 1, Vec::new(), 0_usize);
    let (mut start, mut at) = (open + 1, open + 1);
    let mut in_pattern = true;
    while at < end {
        match code.as_bytes()[at] {
            b'=' if depth == 0 && in_pattern && code[at..].starts_with("=>") => {
                arms.push((start, code[start..at].trim()));
                in_pattern = false;
                let value = at + 2 + (code[at + 2..].len() - code[at + 2..].trim_start().len());
                if code[value..].starts_with('{') {
                    at = block_end(code, value);
                    let comma = code[at..].trim_start().starts_with(',');
                    at += if comma {
                        code[at..].find(',').expect("just seen") + 1
                    } else {
                        0
                    };
                    (start, in_pattern) = (at, true);
                    continue;
                }
                at = value;
                continue;
            }
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth -= 1,
            b',' if depth == 0 && !in_pattern => (start, in_pattern) = (at + 1, true),
            _ => {}
        }
        at += 1;
    }
    arms
}

/// Returns true for `_` and for a name that binds any value.
fn is_catch_all(pattern: &str) -> bool {
    pattern.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

#[test]
fn matches_on_events_and_effects_name_every_variant() {
    let mut violations = Vec::new();
    for source in sources("src/") {
        if !in_core(source) && !source.path.starts_with("src/server/host/") {
            continue;
        }
        if CATCH_ALL_EXCUSED
            .iter()
            .any(|(path, _)| *path == source.path)
        {
            continue;
        }
        for at in source.words("match") {
            let Some(open) = body_start(&source.code, at) else {
                continue;
            };
            let arms = arms(&source.code, open);
            let is_matched = |name: &&str| arms.iter().any(|(_, pattern)| pattern.contains(name));
            if PROTOCOL_ENUMS.iter().any(is_matched) && arms.iter().any(|arm| is_catch_all(arm.1)) {
                violations.push(source.location(at));
            }
        }
    }
    assert_none(
        "A match on events, effects or mail has a catch-all arm.",
        "Name the variants, with `|` between those that share an arm: then a new variant has to be \
         thought about here.",
        &violations,
    );
}

#[test]
fn files_lines_and_functions_are_short() {
    let mut violations = Vec::new();
    for source in sources("src/").chain(sources("tests/")) {
        let lines = source.lines_without_tests();
        if lines > FILE_LINES_MAX {
            violations.push(format!("{}  {lines} lines without tests", source.path));
        }
        for (number, line) in source.text.lines().enumerate() {
            let chars = line.chars().count();
            let long = LONG_LINES.iter().any(|(path, _)| *path == source.path);
            if chars > LINE_CHARS_MAX && !long && !line.contains("https://") {
                violations.push(format!(
                    "{}:{}  {chars} characters",
                    source.path,
                    number + 1
                ));
            }
        }
        for at in source.words("fn") {
            let Some(body) = body_start(&source.code, at) else {
                continue;
            };
            let whole = &source.code[at..block_end(&source.code, body)];
            let lines = whole.lines().count();
            if lines > FUNCTION_LINES_MAX {
                violations.push(format!(
                    "{}  a function of {lines} lines",
                    source.location(at)
                ));
            }
        }
    }
    assert_none(
        "A file, function or line is too long.",
        "Extract a function or a module, or move tests to x/tests.rs.",
        &violations,
    );
}

/// Goal: code after a test module or a field for tests counts towards the length of a file.
#[test]
fn lines_between_tests_are_counted() {
    let text = "#[cfg(test)]\nmod tests;\nstruct S {\n    #[cfg(test)]\n    a: u8,\n}\n\
                fn f() {\n}\n#[cfg(test)]\nmod more {\n    fn g() {}\n}\n";
    let source = Source {
        path: "src/x.rs".to_owned(),
        text: text.to_owned(),
        code: text.to_owned(),
        in_test: source::mark_tests(text),
    };
    assert_eq!(source.lines_without_tests(), 4);
}

#[test]
fn each_file_states_its_purpose() {
    let mut violations = Vec::new();
    for source in sources("src/").chain(sources("tests/")) {
        if !source.text.starts_with("//! ") {
            violations.push(source.path.clone());
        }
    }
    assert_none(
        "A file does not open with `//!`.",
        "State its purpose and its invariants.",
        &violations,
    );
}

#[test]
fn no_markers_of_unfinished_work_remain() {
    let mut violations = Vec::new();
    for path in tracked() {
        let Some(text) = text_of(&path) else { continue };
        for (number, line) in text.lines().enumerate() {
            let found = UNFINISHED_MARKERS
                .iter()
                .filter(|word| find_word(line, word).next().is_some());
            violations.extend(found.map(|word| format!("{path}:{}  {word}", number + 1)));
        }
    }
    assert_none(
        "Work was left for later.",
        "Do it, or write an issue and delete the note.",
        &violations,
    );
}

#[test]
fn replaced_names_are_not_used() {
    let mut violations = Vec::new();
    for source in ["src/", "sim/", "tests/"].into_iter().flat_map(sources) {
        for (word, instead) in PRIVATE {
            let found = find_word(&source.code, word);
            violations
                .extend(found.map(|at| format!("{}  {word}: {instead}", source.location(at))));
        }
    }
    assert_none(
        "A replaced name is used again.",
        "Use the term of etcd or of the Raft thesis.",
        &violations,
    );
}

#[test]
fn every_file_is_part_of_the_program() {
    let (live, _) = compiled();
    let files = tracked();
    let dead = |path: &String| {
        let ours = path.starts_with("src/") || path.starts_with("tests/");
        ours && path.ends_with(".rs") && !live.contains(path)
    };
    let dead: Vec<_> = files.iter().filter(|path| dead(path)).cloned().collect();
    assert_none(
        "A file is not compiled.",
        "Declare it with `mod`, or delete it.",
        &dead,
    );
}

#[test]
fn no_file_contains_local_paths() {
    let mut violations = Vec::new();
    for path in tracked() {
        let Some(text) = text_of(&path) else { continue };
        let text = text.to_ascii_lowercase();
        let mut words = MACHINES.to_vec();
        words.retain(|word| text.contains(&word.to_ascii_lowercase()));
        for (number, line) in text.lines().enumerate() {
            let found = words
                .iter()
                .filter(|word| line.contains(&word.to_ascii_lowercase()));
            violations.extend(found.map(|word| format!("{path}:{}  {word}", number + 1)));
            let foreign = path == "Cargo.lock"
                && line.starts_with("source = ")
                && !line.starts_with("source = \"registry+");
            if foreign {
                violations.push(format!("{path}:{}  {line}", number + 1));
            }
        }
    }
    assert_none(
        "A file contains a local path or the host of a registry.",
        "Use a relative path, a temporary directory from the system, or the tool's own default.",
        &violations,
    );
}

#[test]
fn the_scan_finds_the_expected_code() {
    let text = "use std::{a::{B, self}, c};\nlet s = \"std::fs\"; // std::net\nlet t = 'x';\n\
                fn f<'a>(_: &'a str) { g(r#\"\"std::env\"#) }\n#[cfg(test)]\nmod t { std::x; }\n\
                match m { Mail::A => 1, Mail::B { b } => { 2 } _ => 3, }\nlet n = p.0.1 + 2.5;\n";
    let code = source::blank(text);
    let mut in_test = vec![false; code.len()];
    in_test[text.find("#[cfg").expect("is there")..text.find("match").expect("is there")]
        .fill(true);
    let source = Source {
        path: "src/core/node/x.rs".to_owned(),
        text: text.to_owned(),
        code,
        in_test,
    };
    let paths: Vec<String> = source
        .paths("std")
        .into_iter()
        .map(|(_, path)| path)
        .collect();
    assert_eq!(
        paths,
        ["std::a::B", "std::a", "std::c"],
        "trees unfold; text and tests do not count"
    );
    let open = text.find("{ Mail::A").expect("is there");
    let patterns: Vec<&str> = arms(&source.code, open)
        .into_iter()
        .map(|(_, arm)| arm)
        .collect();
    assert_eq!(patterns, ["Mail::A", "Mail::B { b }", "_"]);
    let floats: Vec<String> = float_literals(&source)
        .map(|at| source.location(at))
        .collect();
    assert_eq!(
        floats,
        ["src/core/node/x.rs:8"],
        "a field of a tuple is no float"
    );
    assert_eq!(source.package(), "core");
    assert!(source.words("unsafe").next().is_none());
}
