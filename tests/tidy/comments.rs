//! Checks that comments are plain technical English. `docs/style.md` has the rules.

use super::{assert_none, source::sources};

/// First words of doc comments that describe an item as a riddle.
const OPENERS: &str = "What Whatever Who Whoever Whose Whom Where How That Which";
/// Words that treat programs as people, or that name no actor.
const PEOPLE: &str = "whoever nobody somebody everybody anybody told tell tells say says said \
    speak speaks live lives know knows ask asks asked want wants hear hears heard dies anew";
/// Permitted words of `PEOPLE` per 1,000 lines of comments. Some have proper uses,
/// such as live data.
const PEOPLE_PER_MILLE: usize = 10;

/// Returns the text of a comment line, and whether it belongs to a doc comment.
fn comment(line: &str) -> Option<(&str, bool)> {
    let text = line.trim_start().strip_prefix("//")?;
    let doc = text.strip_prefix('/').or_else(|| text.strip_prefix('!'));
    Some((doc.unwrap_or(text).trim_start(), doc.is_some()))
}

#[test]
fn comments_are_plain() {
    let (mut openers, mut people, mut lines) = (Vec::new(), Vec::new(), 0);
    let mut personal = Vec::from_iter(PEOPLE.split_whitespace());
    personal.sort_unstable();
    for source in ["src/", "sim/", "tests/", "examples/"]
        .into_iter()
        .flat_map(sources)
    {
        let mut continues = false;
        for (index, line) in source.text.lines().enumerate() {
            let Some((text, is_doc)) = comment(line) else {
                continues = false;
                continue;
            };
            let location = || format!("{}:{}  {text}", source.path, index + 1);
            let mut words = text.split(|letter: char| !letter.is_alphanumeric());
            let first = words.clone().next().unwrap_or_default();
            if is_doc && !continues && OPENERS.split(' ').any(|opener| opener == first) {
                openers.push(location());
            }
            if words.any(|word| personal.binary_search(&word).is_ok()) {
                people.push(location());
            }
            (continues, lines) = (is_doc, lines + 1);
        }
    }
    assert_none(
        "A doc comment does not begin with a statement.",
        "Begin with a noun phrase, or with a verb in the third person (`Returns ...`).",
        &openers,
    );
    if people.len() * 1000 > lines * PEOPLE_PER_MILLE {
        assert_none(
            "Too many comments treat programs as people.",
            "Name the actor and the mechanism: a member sends, receives, stores, replies, stops.",
            &people,
        );
    }
}
