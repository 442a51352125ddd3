//! A mutant: one change of the source code, which a switch enables at run time.

use std::{fmt, ops::Range};

/// Stands for the number of the mutant in the texts of an [`Edit`].
pub const NUMBER: &str = "\u{1}";

/// Kind of change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operator {
    /// A condition or a `bool` is always true.
    True,
    /// A condition or a `bool` is always false.
    False,
    /// `<` and `<=`, or `>` and `>=`, are exchanged.
    Boundary,
    /// An operation returns its left operand: `a + 1` and `a.min(b)` become `a`.
    Left,
    /// A statement is not executed.
    Drop,
    /// A `return`, `break` or `continue` is not executed.
    NoExit,
    /// A statement is executed after the next one.
    Swap,
    /// A loop ends after its first iteration.
    Once,
    /// A function returns before its last statement.
    Return,
    /// A field of a struct has its default value.
    Default,
}

impl Operator {
    /// Returns the name in the files of results.
    pub fn name(self) -> &'static str {
        match self {
            Self::True => "true",
            Self::False => "false",
            Self::Boundary => "boundary",
            Self::Left => "left",
            Self::Drop => "drop",
            Self::NoExit => "no exit",
            Self::Swap => "swap",
            Self::Once => "once",
            Self::Return => "return",
            Self::Default => "default",
        }
    }

    /// Returns true if the mutant has the right types wherever the original has.
    pub fn always_compiles(self) -> bool {
        matches!(self, Self::True | Self::False)
    }
}

/// Text that surrounds a node of the syntax tree.
#[derive(Clone, Debug)]
pub struct Edit {
    /// Bytes of the node in the file.
    pub node: Range<usize>,
    /// Text before the node.
    pub prefix: String,
    /// Text after the node.
    pub suffix: String,
    /// Bytes of an operator in the node, and their replacement.
    pub infix: Option<(Range<usize>, String)>,
}

/// Identifies a mutant without line numbers, so that results stay valid when other code changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MutantKey {
    /// File, relative to the core.
    pub file: String,
    /// Function that contains the change.
    pub function: String,
    /// Operator and the start of the changed code, with a number if a function has it repeatedly.
    pub change: String,
}

impl fmt::Display for MutantKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\t{}\t{}", self.file, self.function, self.change)
    }
}

/// One change of the source code.
#[derive(Clone, Debug)]
pub struct Mutant {
    /// Identity in the files of results.
    pub key: MutantKey,
    /// Line of the change.
    pub line: usize,
    /// Kind of change.
    pub operator: Operator,
    /// Edits that add the switch.
    pub edits: Vec<Edit>,
}
