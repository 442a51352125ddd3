//! Checks that types and functions are not named after human actions.

use super::{assert_none, has, source::sources};

/// Words that treat programs as people.
const HUMAN_WORDS: &str = "ask asks asked tell tells told say says said speak speaks hear hears \
    heard unheard want wants wanted hope hopes knows dies anew nobody somebody whoever instead";

/// Splits a name in snake case or camel case into lowercase words.
fn words_of(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() {
            spaced.push('_');
        }
        spaced.extend(letter.to_lowercase());
    }
    spaced.split('_').map(str::to_owned).collect()
}

fn has_human_word(name: &str) -> bool {
    words_of(name).iter().any(|word| has(HUMAN_WORDS, word))
}

#[test]
fn names_are_plain() {
    assert!(has_human_word("SentAnew") && has_human_word("ask_again") && !has_human_word("Task"));
    let mut violations = Vec::new();
    for source in sources("src/") {
        if source.path.ends_with("/deprecated.rs") {
            continue;
        }
        for keyword in ["fn ", "struct ", "enum ", "trait ", "type ", "mod "] {
            for at in source.words(keyword) {
                let rest = &source.code[at + keyword.len()..];
                let mut parts = rest.split(|c: char| !c.is_alphanumeric() && c != '_');
                if let Some(name) = parts.next().filter(|name| has_human_word(name)) {
                    violations.push(format!("{}  {name}", source.location(at)));
                }
            }
        }
    }
    assert_none(
        "A name treats a program as a person.",
        "Use a verb such as send, receive, request or report.",
        &violations,
    );
}
