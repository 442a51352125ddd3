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
pub(crate) struct YamlNode {
    /// Line number, starting at 1.
    pub line: usize,
    pub value: YamlValue,
}

/// Content of a node.
#[derive(Clone, Debug)]
pub(crate) enum YamlValue {
    /// A string in quotes or in a block.
    Text(String),
    /// Any other scalar: a string, a number, a boolean, or null.
    Plain(String),
    List(Rc<Vec<YamlNode>>),
    Section(Rc<Vec<(YamlKey, YamlNode)>>),
}

/// A key with its line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct YamlKey {
    pub line: usize,
    pub name: String,
}

impl YamlNode {
    /// Returns true if the value is null or missing.
    pub fn is_null(&self) -> bool {
        const NULLS: [&str; 5] = ["", "~", "null", "Null", "NULL"];
        matches!(&self.value, YamlValue::Plain(text) if NULLS.contains(&text.as_str()))
    }
}

/// Parses the first document of a file. Returns `None` if there is none.
pub(crate) fn read(bytes: &[u8]) -> Result<Option<YamlNode>, String> {
    let text = decode(bytes)?;
    let read = TreeBuilder::default().read(&text);
    read.map_err(|(line, reason)| {
        let reason =
            likely_syntax_error(&text, line).unwrap_or_else(|| format!("line {line}: {reason}"));
        format!("error converting YAML to JSON: yaml: {reason}")
    })
}

/// Decodes a file in UTF-8 or UTF-16.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let decode_wide = |order: fn([u8; 2]) -> u16, bytes: &[u8]| {
        let units = bytes.chunks_exact(2).map(|pair| order([pair[0], pair[1]]));
        let text: Result<String, _> = char::decode_utf16(units).collect();
        text.map_err(|_| "the file is damaged UTF-16; save it as UTF-8".to_owned())
    };
    match bytes {
        [0xFF, 0xFE, rest @ ..] => return decode_wide(u16::from_le_bytes, rest),
        [0xFE, 0xFF, rest @ ..] => return decode_wide(u16::from_be_bytes, rest),
        // The byte-order mark may be missing. No configuration begins with a NUL character.
        [_, 0, ..] => return decode_wide(u16::from_le_bytes, bytes),
        [0, _, ..] => return decode_wide(u16::from_be_bytes, bytes),
        _ => {}
    }
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    std::str::from_utf8(bytes)
        .map(str::to_owned)
        .map_err(|error| {
            let siblings = &bytes[..error.valid_up_to()];
            let line = siblings.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!("line {line}: a character that is not UTF-8; save the file as UTF-8")
        })
}

/// Returns a quote or space that only looks like the ASCII character. Word processors and web pages
/// insert them.
pub(crate) fn find_confusable(text: &str) -> Option<char> {
    const CONFUSABLES: [char; 6] = [
        '\u{201C}', '\u{201D}', '\u{2018}', '\u{2019}', '\u{A0}', '\u{200B}',
    ];
    text.chars()
        .find(|character| CONFUSABLES.contains(character))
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
            "is indented with a tab; indent with spaces"
        } else if content.contains('\u{A0}') {
            "has a no-break space; replace it with an ASCII space"
        } else if content.starts_with("```") {
            "is the fence of a code block; remove it"
        } else {
            continue;
        };
        return Some(format!("line {} {cause}", at + 1));
    }
    None
}

/// Line and reason of an error.
type YamlError = (usize, String);

/// An incomplete list or section.
struct OpenCollection {
    anchor: usize,
    line: usize,
    parts: Children,
}

enum Children {
    List(Vec<YamlNode>),
    Section(Vec<(YamlKey, YamlNode)>, Option<YamlKey>),
}

#[derive(Default)]
struct TreeBuilder {
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, YamlNode>,
    root: Option<YamlNode>,
}

impl TreeBuilder {
    fn read(mut self, text: &str) -> Result<Option<YamlNode>, YamlError> {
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
                        TScalarStyle::Plain => YamlValue::Plain(text),
                        _ => YamlValue::Text(text),
                    };
                    self.add(anchor, YamlNode { line, value })?;
                }
                Event::Alias(anchor) => {
                    let node = self.anchors.get(&anchor).cloned();
                    // A node cannot contain itself.
                    let node = node.ok_or((
                        line,
                        "an alias refers to the node that contains it".to_owned(),
                    ))?;
                    self.add(0, YamlNode { line, ..node })?;
                }
                Event::SequenceStart(anchor, _) => {
                    self.open_collection(anchor, line, Children::List(Vec::new()))?;
                }
                Event::MappingStart(anchor, _) => {
                    self.open_collection(anchor, line, Children::Section(Vec::new(), None))?;
                }
                Event::SequenceEnd | Event::MappingEnd => {
                    let open = self
                        .open
                        .pop()
                        .expect("each end event follows a start event");
                    let value = match open.parts {
                        Children::List(parts) => YamlValue::List(Rc::new(parts)),
                        Children::Section(parts, _) => {
                            YamlValue::Section(Rc::new(apply_merges(parts)?))
                        }
                    };
                    let line = open.line;
                    self.add(open.anchor, YamlNode { line, value })?;
                }
            }
        }
    }

    fn open_collection(
        &mut self,
        anchor: usize,
        line: usize,
        parts: Children,
    ) -> Result<(), YamlError> {
        if self.open.len() >= DEPTH_MAX {
            return Err((line, "sections are nested too deeply".to_owned()));
        }
        self.open.push(OpenCollection {
            anchor,
            line,
            parts,
        });
        Ok(())
    }

    fn add(&mut self, anchor: usize, node: YamlNode) -> Result<(), YamlError> {
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut().map(|open| &mut open.parts) {
            None => self.root = Some(node),
            Some(Children::List(parts)) => parts.push(node),
            Some(Children::Section(parts, key)) => match key.take() {
                Some(key) => parts.push((key, node)),
                None => *key = Some(YamlKey::from_node(node, parts)?),
            },
        }
        Ok(())
    }
}

impl YamlKey {
    fn from_node(node: YamlNode, siblings: &[(Self, YamlNode)]) -> Result<Self, YamlError> {
        let line = node.line;
        let name = match node.value {
            YamlValue::Text(text) | YamlValue::Plain(text) => text,
            YamlValue::List(_) | YamlValue::Section(_) => {
                return Err((line, "a key must be a string".to_owned()));
            }
        };
        if let Some(character) = find_confusable(&name) {
            let reason = format!(
                "key {name:?} contains {character:?}, probably from a word processor or a web \
                 page; remove it"
            );
            return Err((line, reason));
        }
        // With duplicate keys, one of the values would be lost without notice.
        match siblings.iter().find(|(key, _)| key.name == name) {
            Some((first, _)) if name != MERGE_KEY => Err((
                line,
                format!("key {name:?} is already defined in line {}", first.line),
            )),
            Some(_) | None => Ok(Self { line, name }),
        }
    }
}

const MERGE_KEY: &str = "<<";

/// Adds the entries of merged sections whose keys this section does not have.
fn apply_merges(parts: Vec<(YamlKey, YamlNode)>) -> Result<Vec<(YamlKey, YamlNode)>, YamlError> {
    let (merges, mut entries): (Vec<_>, Vec<_>) = parts
        .into_iter()
        .partition(|(key, _)| key.name == MERGE_KEY);
    let add = |entries: &mut Vec<(YamlKey, YamlNode)>, from: &YamlNode| match &from.value {
        YamlValue::Section(others) => {
            for (key, node) in others.iter() {
                if !entries.iter().any(|(known, _)| known.name == key.name) {
                    entries.push((key.clone(), node.clone()));
                }
            }
            Ok(())
        }
        YamlValue::Text(_) | YamlValue::Plain(_) | YamlValue::List(_) => {
            Err((from.line, "only a section can be merged".to_owned()))
        }
    };
    for (_, from) in &merges {
        match &from.value {
            YamlValue::List(sources) => sources
                .iter()
                .try_for_each(|source| add(&mut entries, source))?,
            YamlValue::Text(_) | YamlValue::Plain(_) | YamlValue::Section(_) => {
                add(&mut entries, from)?
            }
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8]) -> Vec<(String, String)> {
        let node = read(bytes).unwrap().unwrap();
        let YamlValue::Section(parts) = node.value else {
            panic!("no section");
        };
        let text = |node: &YamlNode| match &node.value {
            YamlValue::Text(text) | YamlValue::Plain(text) => text.clone(),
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
        let decode_wide = |order: fn(u16) -> [u8; 2], mark: bool| {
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
            decode_wide(u16::to_le_bytes, true),
            decode_wide(u16::to_be_bytes, true),
            decode_wide(u16::to_le_bytes, false),
            decode_wide(u16::to_be_bytes, false),
            format!("---\n{text}---\nname: other\n").into_bytes(),
        ] {
            assert_eq!(keys(&saved), expected, "{saved:?}");
        }
    }

    #[test]
    fn merged_sections_supply_missing_keys() {
        let text = "x: &a {name: one, b: 2}\ny: &b {c: 3, b: 4}\nz:\n  <<: [*a, *b]\n  name: own\n";
        let Some(YamlValue::Section(parts)) = read(text.as_bytes()).unwrap().map(|node| node.value)
        else {
            panic!("no section");
        };
        let YamlValue::Section(parts) = &parts[2].1.value else {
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
                "\"a\" is already defined in line 1",
            ),
            (b"a: 1\nname: m\xFC\n", "line 2", "UTF-8"),
            (b"a: &x [*x]\n", "line 1", "alias"),
            (b"a: 1\n<<: 2\n", "line 2", "merged"),
            (b"a: 1\n? [b]\n: 2\n", "line 2", "key must be a string"),
            (&[b'['; 100], "line 1", "nested too deeply"),
        ] {
            let refused = read(text).unwrap_err();
            let message = refused.contains(line) && refused.contains(cause);
            assert!(message, "{}: {refused}", String::from_utf8_lossy(text));
        }
    }
}
