//! Parses YAML to a tree with line numbers, so that errors can name their line.
//!
//! Accepts what editors save: files with a byte-order mark, and UTF-16. Resolves aliases and merged
//! mappings (`<<: *base`).
//!
//! Invariants: any bytes result in a tree or an error with a line. Aliases share their node instead
//! of copying it, so a short text cannot become a large tree.

use std::{collections::BTreeMap, rc::Rc};

use yaml_rust2::{
    Event,
    parser::Parser,
    scanner::{ScanError, TScalarStyle},
};

/// Maximum nesting depth. Deeper files contain no configuration and could overflow the stack.
const DEPTH_MAX: usize = 64;

/// A value with its line.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// Line number, starting at 1.
    pub line: usize,
    pub value: Value,
}

/// Content of a node.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    /// A string in quotes or in a block.
    Text(String),
    /// Any other scalar: a string, a number, a boolean, or null.
    Plain(String),
    List(Rc<Vec<Node>>),
    Section(Rc<Vec<(Key, Node)>>),
}

/// A key with its line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Key {
    pub line: usize,
    pub name: String,
}

impl Node {
    /// Returns true if the value is null or missing.
    pub fn is_null(&self) -> bool {
        const NULLS: [&str; 5] = ["", "~", "null", "Null", "NULL"];
        matches!(&self.value, Value::Plain(text) if NULLS.contains(&text.as_str()))
    }
}

/// Parses the first document of a file. Returns `None` if there is none.
pub(crate) fn read(bytes: &[u8]) -> Result<Option<Node>, String> {
    let text = decode(bytes)?;
    let read = Tree::default().read(&text);
    read.map_err(|(line, reason)| {
        let reason =
            likely_syntax_error(&text, line).unwrap_or_else(|| format!("line {line}: {reason}"));
        format!("error converting YAML to JSON: yaml: {reason}")
    })
}

/// Decodes a file in UTF-8 or UTF-16.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let wide = |order: fn([u8; 2]) -> u16, bytes: &[u8]| {
        let units = bytes.chunks_exact(2).map(|pair| order([pair[0], pair[1]]));
        let text: Result<String, _> = char::decode_utf16(units).collect();
        text.map_err(|_| "the file is damaged UTF-16; save it as UTF-8".to_owned())
    };
    match bytes {
        [0xFF, 0xFE, rest @ ..] => return wide(u16::from_le_bytes, rest),
        [0xFE, 0xFF, rest @ ..] => return wide(u16::from_be_bytes, rest),
        // The byte-order mark may be missing. No configuration begins with a NUL character.
        [_, 0, ..] => return wide(u16::from_le_bytes, bytes),
        [0, _, ..] => return wide(u16::from_be_bytes, bytes),
        _ => {}
    }
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    std::str::from_utf8(bytes)
        .map(str::to_owned)
        .map_err(|error| {
            let before = &bytes[..error.valid_up_to()];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!("line {line}: a character that is not UTF-8; save the file as UTF-8")
        })
}

/// Returns a quote or space that only looks like the ASCII character. Word processors and web pages
/// insert them.
pub(crate) fn lookalike(text: &str) -> Option<char> {
    const KNOWN: [char; 6] = [
        '\u{201C}', '\u{201D}', '\u{2018}', '\u{2019}', '\u{A0}', '\u{200B}',
    ];
    text.chars().find(|letter| KNOWN.contains(letter))
}

/// Returns the likely cause of an error if a line that could not be parsed, or one next to it,
/// contains something that users rarely notice.
fn likely_syntax_error(text: &str, line: usize) -> Option<String> {
    let near = text
        .lines()
        .enumerate()
        .skip(line.saturating_sub(2))
        .take(3);
    for (at, content) in near {
        let indent = &content[..content.len() - content.trim_start().len()];
        let cause = if indent.contains('\t') {
            "is indented with a tab; YAML wants spaces"
        } else if content.contains('\u{A0}') {
            "has a no-break space, as web pages have them; YAML wants usual ones"
        } else if content.starts_with("```") {
            "is the fence of a code block, and no part of the configuration; remove it"
        } else {
            continue;
        };
        return Some(format!("line {} {cause}", at + 1));
    }
    None
}

/// Line and reason of an error.
type Refused = (usize, String);

/// An incomplete list or section.
struct Open {
    anchor: usize,
    line: usize,
    parts: Parts,
}

enum Parts {
    List(Vec<Node>),
    Section(Vec<(Key, Node)>, Option<Key>),
}

#[derive(Default)]
struct Tree {
    open: Vec<Open>,
    anchors: BTreeMap<usize, Node>,
    root: Option<Node>,
}

impl Tree {
    fn read(mut self, text: &str) -> Result<Option<Node>, Refused> {
        let mut parser = Parser::new_from_str(text);
        loop {
            let (event, mark) = parser
                .next_token()
                .map_err(|error: ScanError| (error.marker().line(), error.info().to_owned()))?;
            let line = mark.line();
            match event {
                Event::Nothing | Event::StreamStart | Event::DocumentStart => {}
                Event::DocumentEnd | Event::StreamEnd => return Ok(self.root),
                Event::Scalar(text, style, anchor, _) => {
                    let value = match style {
                        TScalarStyle::Plain => Value::Plain(text),
                        _ => Value::Text(text),
                    };
                    self.add(anchor, Node { line, value })?;
                }
                Event::Alias(anchor) => {
                    let node = self.anchors.get(&anchor).cloned();
                    // A node cannot contain itself.
                    let node = node.ok_or((line, "an alias within what it names".to_owned()))?;
                    self.add(0, Node { line, ..node })?;
                }
                Event::SequenceStart(anchor, _) => {
                    self.begin(anchor, line, Parts::List(Vec::new()))?;
                }
                Event::MappingStart(anchor, _) => {
                    self.begin(anchor, line, Parts::Section(Vec::new(), None))?;
                }
                Event::SequenceEnd | Event::MappingEnd => {
                    let open = self.open.pop().expect("the parser ends what it has begun");
                    let value = match open.parts {
                        Parts::List(parts) => Value::List(Rc::new(parts)),
                        Parts::Section(parts, _) => Value::Section(Rc::new(merged(parts)?)),
                    };
                    let line = open.line;
                    self.add(open.anchor, Node { line, value })?;
                }
            }
        }
    }

    fn begin(&mut self, anchor: usize, line: usize, parts: Parts) -> Result<(), Refused> {
        if self.open.len() >= DEPTH_MAX {
            return Err((line, "too many sections within each other".to_owned()));
        }
        self.open.push(Open {
            anchor,
            line,
            parts,
        });
        Ok(())
    }

    fn add(&mut self, anchor: usize, node: Node) -> Result<(), Refused> {
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut().map(|open| &mut open.parts) {
            None => self.root = Some(node),
            Some(Parts::List(parts)) => parts.push(node),
            Some(Parts::Section(parts, key)) => match key.take() {
                Some(key) => parts.push((key, node)),
                None => *key = Some(Key::of(node, parts)?),
            },
        }
        Ok(())
    }
}

impl Key {
    fn of(node: Node, before: &[(Self, Node)]) -> Result<Self, Refused> {
        let line = node.line;
        let name = match node.value {
            Value::Text(text) | Value::Plain(text) => text,
            Value::List(_) | Value::Section(_) => {
                return Err((line, "a key must be a text".to_owned()));
            }
        };
        if let Some(letter) = lookalike(&name) {
            let reason = format!(
                "key {name:?} has a {letter:?} that a word processor or a web page has put there"
            );
            return Err((line, reason));
        }
        // With duplicate keys, one of the values would be lost without notice.
        match before.iter().find(|(key, _)| key.name == name) {
            Some((first, _)) if name != MERGE => Err((
                line,
                format!("key {name:?} stands here and in line {}", first.line),
            )),
            Some(_) | None => Ok(Self { line, name }),
        }
    }
}

const MERGE: &str = "<<";

/// Adds the entries of merged sections whose keys this section does not have.
fn merged(parts: Vec<(Key, Node)>) -> Result<Vec<(Key, Node)>, Refused> {
    let (merges, mut own): (Vec<_>, Vec<_>) =
        parts.into_iter().partition(|(key, _)| key.name == MERGE);
    let add = |own: &mut Vec<(Key, Node)>, from: &Node| match &from.value {
        Value::Section(others) => {
            for (key, node) in others.iter() {
                if !own.iter().any(|(known, _)| known.name == key.name) {
                    own.push((key.clone(), node.clone()));
                }
            }
            Ok(())
        }
        Value::Text(_) | Value::Plain(_) | Value::List(_) => {
            Err((from.line, "only a section can be merged".to_owned()))
        }
    };
    for (_, from) in &merges {
        match &from.value {
            Value::List(several) => several.iter().try_for_each(|one| add(&mut own, one))?,
            Value::Text(_) | Value::Plain(_) | Value::Section(_) => add(&mut own, from)?,
        }
    }
    Ok(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8]) -> Vec<(String, String)> {
        let node = read(bytes).unwrap().unwrap();
        let Value::Section(parts) = node.value else {
            panic!("no section");
        };
        let text = |node: &Node| match &node.value {
            Value::Text(text) | Value::Plain(text) => text.clone(),
            other => format!("{other:?}"),
        };
        parts
            .iter()
            .map(|(key, node)| (key.name.clone(), text(node)))
            .collect()
    }

    /// Goal: the same text has the same result in each encoding.
    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "name: m1\ndata-dir: '/ü'\n";
        let expected = keys(text.as_bytes());
        assert_eq!(expected[1], ("data-dir".to_owned(), "/ü".to_owned()));
        let wide = |order: fn(u16) -> [u8; 2], mark: bool| {
            let text = if mark {
                format!("\u{FEFF}{text}")
            } else {
                text.to_owned()
            };
            text.encode_utf16().flat_map(order).collect::<Vec<u8>>()
        };
        for saved in [
            format!("\u{FEFF}{text}").into_bytes(),
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            wide(u16::to_le_bytes, true),
            wide(u16::to_be_bytes, true),
            wide(u16::to_le_bytes, false),
            wide(u16::to_be_bytes, false),
            format!("---\n{text}---\nname: other\n").into_bytes(),
        ] {
            assert_eq!(keys(&saved), expected, "{saved:?}");
        }
    }

    #[test]
    fn merged_sections_give_what_is_missing() {
        let text = "x: &a {name: one, b: 2}\ny: &b {c: 3, b: 4}\nz:\n  <<: [*a, *b]\n  name: own\n";
        let Some(Value::Section(parts)) = read(text.as_bytes()).unwrap().map(|node| node.value)
        else {
            panic!("no section");
        };
        let Value::Section(parts) = &parts[2].1.value else {
            panic!("no section");
        };
        let names: Vec<String> = parts
            .iter()
            .map(|(key, node)| format!("{}={:?}", key.name, node.value))
            .collect();
        let expected = ["name=Plain(\"own\")", "b=Plain(\"2\")", "c=Plain(\"3\")"];
        assert_eq!(names, expected);
    }

    #[test]
    fn yaml_errors_contain_line_and_cause() {
        for (text, line, cause) in [
            (&b"name: m1\nx:\n\ty: 1\n"[..], "line 3", "tab"),
            (b"name: m1\n```\n", "line 2", "fence"),
            (b"a: 1\nb\xC2\xA0: 1\n", "line 2", "no-break space"),
            (
                b"a: 1\nb: 2\na: 3\n",
                "line 3",
                "\"a\" stands here and in line 1",
            ),
            (b"a: 1\nname: m\xFC\n", "line 2", "UTF-8"),
            (b"a: &x [*x]\n", "line 1", "alias"),
            (b"a: 1\n<<: 2\n", "line 2", "merged"),
            (b"a: 1\n? [b]\n: 2\n", "line 2", "key must be a text"),
            (&[b'['; 100], "line 1", "within each other"),
        ] {
            let refused = read(text).unwrap_err();
            let told = refused.contains(line) && refused.contains(cause);
            assert!(told, "{}: {refused}", String::from_utf8_lossy(text));
        }
    }
}
