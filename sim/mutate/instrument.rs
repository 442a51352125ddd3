//! Inserts the switches of mutants into a source file, and finds the mutant that caused an error of
//! the compiler.

use std::{cmp::Reverse, ops::Range};

use crate::mutant::{Edit, Mutant, NUMBER, Operator};

/// Source file with the switches of its mutants.
#[derive(Debug, Default)]
pub struct InstrumentedFile {
    /// Source code.
    pub text: String,
    /// Bytes of each inserted text, with the number of its mutant.
    insertions: Vec<(Range<usize>, usize)>,
    /// Bytes of each edited node with its insertions, for mutants that may fail to compile.
    nodes: Vec<(Range<usize>, usize)>,
    /// The same for each dropped `return`, `break` or `continue`.
    exits: Vec<(Range<usize>, usize)>,
}

/// Position of an inserted text among those at the same byte.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InsertionOrder {
    /// The suffixes of inner nodes come first.
    Suffix(Reverse<usize>),
    Infix,
    /// The prefixes of outer nodes come first.
    Prefix(usize),
}

/// Inserts the switches. Each mutant comes with its number.
pub fn instrument(source: &str, mutants: &[(usize, &Mutant)]) -> InstrumentedFile {
    let mut edits: Vec<(usize, &Mutant, &Edit)> = Vec::new();
    for (id, mutant) in mutants {
        edits.extend(mutant.edits.iter().map(|edit| (*id, *mutant, edit)));
    }
    // The sort is stable: of two edits of one node, the one found first is the outer one.
    edits.sort_by_key(|(_, _, edit)| (edit.node.start, Reverse(edit.node.end)));
    let mut texts = Vec::new();
    for (rank, (_, _, edit)) in edits.iter().enumerate() {
        let Range { start, end } = edit.node;
        let last = InsertionOrder::Suffix(Reverse(rank));
        texts.push((
            start..start,
            InsertionOrder::Prefix(rank),
            rank,
            &edit.prefix,
        ));
        texts.push((end..end, last, rank, &edit.suffix));
        if let Some((operator, text)) = &edit.infix {
            texts.push((operator.clone(), InsertionOrder::Infix, rank, text));
        }
    }
    texts.sort_by_key(|(replaced, order, ..)| (replaced.start, *order));
    let mut file = InstrumentedFile::default();
    let mut starts = vec![0; edits.len()];
    let mut copied = 0;
    for (replaced, order, rank, text) in texts {
        let (id, mutant, _) = edits[rank];
        file.text += &source[copied..replaced.start];
        copied = replaced.end;
        let start = file.text.len();
        file.text += &text.replace(NUMBER, &id.to_string());
        file.insertions.push((start..file.text.len(), id));
        match order {
            InsertionOrder::Prefix(_) => starts[rank] = start,
            InsertionOrder::Suffix(_) if mutant.operator == Operator::NoExit => {
                file.exits.push((starts[rank]..file.text.len(), id));
            }
            InsertionOrder::Suffix(_) if !mutant.operator.always_compiles() => {
                file.nodes.push((starts[rank]..file.text.len(), id));
            }
            InsertionOrder::Suffix(_) | InsertionOrder::Infix => {}
        }
    }
    file.text += &source[copied..];
    file
}

impl InstrumentedFile {
    /// Returns the mutant that most likely caused an error. The primary span comes first.
    pub fn culprit(&self, spans: &[Range<usize>]) -> Option<usize> {
        let primary = spans.first()?;
        let contains = |outer: &Range<usize>, inner: &Range<usize>| {
            outer.start <= inner.start && inner.end <= outer.end
        };
        let in_inserted_text = spans.iter().find_map(|span| {
            let mut insertions = self.insertions.iter();
            insertions.find(|(text, _)| contains(text, span))
        });
        // Without an exit, a borrow lasts longer or a block no longer diverges.
        let start = spans.iter().map(|span| span.start).min()?;
        let all = start..spans.iter().map(|span| span.end).max()?;
        let exit_between = || self.exits.iter().find(|(node, _)| contains(&all, node));
        let innermost_around = || {
            spans.iter().find_map(|span| {
                let around = self.nodes.iter().filter(|(node, _)| contains(node, span));
                around.min_by_key(|(node, _)| node.len())
            })
        };
        // Without an exit, a loop continues after a change of what it borrows.
        let exit_of_block = || {
            let rest = primary.end..self.block_end(primary.end);
            self.exits.iter().find(|(node, _)| contains(&rest, node))
        };
        // A dropped assignment causes an error after it.
        let last_before_the_end = || {
            let before = self
                .nodes
                .iter()
                .filter(|(node, _)| node.end <= primary.end);
            before.max_by_key(|(node, _)| (node.end, node.len()))
        };
        let found = in_inserted_text
            .or_else(exit_between)
            .or_else(innermost_around)
            .or_else(exit_of_block);
        found.or_else(last_before_the_end).map(|(_, id)| *id)
    }

    /// Returns the position of the brace that closes the block around `position`.
    fn block_end(&self, position: usize) -> usize {
        let mut depth = 1;
        let closes = |byte: u8| {
            depth += i32::from(byte == b'{') - i32::from(byte == b'}');
            depth == 0
        };
        position + self.text[position..].bytes().position(closes).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::{InstrumentedFile, instrument};
    use crate::find;

    fn with_all_mutants(source: &str) -> InstrumentedFile {
        let mutants = find::mutants("a.rs", source).unwrap();
        instrument(source, &mutants.iter().enumerate().collect::<Vec<_>>())
    }

    #[test]
    fn edits_of_nested_nodes_nest() {
        let file = with_all_mutants("fn f() -> bool { a + 1 < b }");
        assert_eq!(
            file.text.replace("crate::switch::", ""),
            "fn f() -> bool { force(0, false, force(1, true, \
             lt(2, &((if on(3) { a } else { a + 1 }) ), &( b)))) }"
        );
    }

    #[test]
    fn an_error_belongs_to_the_mutant_that_inserted_its_text() {
        let file = with_all_mutants("fn f() { g(S { a: b }); }");
        let start = file.text.find("Default::default()").unwrap();
        let span = start..start + 7;
        assert_eq!(file.culprit(&[span]), Some(1));
    }

    #[test]
    fn a_change_within_a_loop_belongs_to_the_exit_that_follows_it() {
        let source = "fn f() { for x in &a { if b { a.clear(); return; } } }";
        let mut mutants = find::mutants("a.rs", source).unwrap();
        mutants.retain(|mutant| mutant.key.change.starts_with("no exit"));
        let file = instrument(source, &[(7, &mutants[0])]);
        let span = |text: &str| file.text.find(text).map(|at| at..at + text.len()).unwrap();
        assert_eq!(file.culprit(&[span("a.clear()"), span("&a")]), Some(7));
    }
}
