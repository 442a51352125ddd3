//! Parses YAML to a tree with line numbers, so that errors can name their line.
//!
//! Resolves aliases and merged mappings (`<<: *base`).
//!
//! Invariants: any bytes result in a tree or an error with a line. The tree and the time to build
//! it grow only in proportion to the text, because the size of all aliased nodes is limited.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    str::Chars,
};

use fated_core::kernel::text;
use yaml_rust2::{
    Event,
    parser::Parser,
    scanner::{ScanError, Scanner, TScalarStyle, Token, TokenType},
};

/// Maximum size of all nodes that aliases stand for: the bytes of their texts, and one for each
/// node. Shared sections of real files have a few hundred bytes.
const ALIASED_BYTES_MAX: usize = 1 << 18;
/// Maximum nesting depth. Deeper files contain no configuration and could overflow the stack.
const DEPTH_MAX: usize = 64;

/// Content of a file. Only its first document is read, as in etcd.
#[derive(Debug)]
pub(crate) struct YamlFile {
    /// First document. `None` if there is none.
    pub root: Option<YamlNode>,
    /// Line of the first content after that document.
    pub ignored_line: Option<usize>,
    /// Keys that a later `<<` of their section also supplies. etcd uses the value of that `<<`.
    pub ambiguous_keys: Vec<YamlKey>,
}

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

/// Parses the first document of a file.
pub(crate) fn read(bytes: &[u8]) -> Result<YamlFile, String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    let text = replace_tabs_after_keys(text);
    let read = TreeBuilder::default().read(&text);
    read.map_err(|(line, reason)| {
        let reason =
            likely_syntax_error(&text, line).unwrap_or_else(|| format!("line {line}: {reason}"));
        format!("error converting YAML to JSON: yaml: {reason}")
    })
}

/// Replaces a tab after the colon of a key by a space. YAML allows the tab, but the parser does
/// not. Tabs within values remain.
fn replace_tabs_after_keys(text: String) -> String {
    if !text.contains(":\t") {
        return text;
    }
    let spaced = text.replace(":\t", ": ");
    let mut scanner = Scanner::new(spaced.chars());
    let colons = scanner.by_ref().filter(|token| token.1 == TokenType::Value);
    let after_colons: BTreeSet<(usize, usize)> = colons
        .map(|Token(mark, _)| (mark.line(), mark.col() + 1))
        .collect();
    if scanner.get_error().is_some() {
        // The parser reports the same error.
        return spaced;
    }
    let mut replaced = String::with_capacity(text.len());
    for (line, content) in (1..).zip(text.split_inclusive('\n')) {
        for (column, character) in content.chars().enumerate() {
            let is_separator = character == '\t' && after_colons.contains(&(line, column));
            replaced.push(if is_separator { ' ' } else { character });
        }
    }
    replaced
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
    /// Value of `TreeBuilder::bytes` at the start of the collection.
    start_bytes: usize,
    parts: Children,
}

enum Children {
    List(Vec<YamlNode>),
    Section(Vec<(YamlKey, YamlNode)>, Option<YamlKey>),
}

#[derive(Default)]
struct TreeBuilder {
    open: Vec<OpenCollection>,
    /// Nodes with an anchor, each with its size.
    anchors: BTreeMap<usize, (YamlNode, usize)>,
    /// Size of all nodes so far, and the part of it that aliases stand for.
    bytes: usize,
    aliased_bytes: usize,
    root: Option<YamlNode>,
    ambiguous_keys: Vec<YamlKey>,
}

impl TreeBuilder {
    fn read(mut self, text: &str) -> Result<YamlFile, YamlError> {
        let mut parser = Parser::new_from_str(text);
        loop {
            let (event, mark) = parser
                .next_token()
                .map_err(|error: ScanError| (error.marker().line(), error.info().to_owned()))?;
            let line = mark.line();
            match event {
                Event::Nothing | Event::StreamStart | Event::DocumentStart => {}
                Event::DocumentEnd | Event::StreamEnd => {
                    let may_continue = matches!(event, Event::DocumentEnd);
                    let ignored_line = may_continue.then(|| find_later_content(&mut parser));
                    return Ok(YamlFile {
                        root: self.root,
                        ignored_line: ignored_line.flatten(),
                        ambiguous_keys: self.ambiguous_keys,
                    });
                }
                Event::Scalar(text, style, anchor, _) => {
                    let bytes = text.len() + 1;
                    self.bytes += bytes;
                    let value = match style {
                        TScalarStyle::Plain => YamlValue::Plain(text),
                        _ => YamlValue::Text(text),
                    };
                    self.add(anchor, YamlNode { line, value }, bytes)?;
                }
                Event::Alias(anchor) => {
                    let node = self.anchors.get(&anchor).cloned();
                    // A node cannot contain itself.
                    let (node, bytes) = node.ok_or((
                        line,
                        "an alias refers to the node that contains it".to_owned(),
                    ))?;
                    self.bytes += bytes;
                    self.aliased_bytes += bytes;
                    if self.aliased_bytes > ALIASED_BYTES_MAX {
                        let limit = ALIASED_BYTES_MAX;
                        return Err((line, format!("aliases stand for more than {limit} bytes")));
                    }
                    self.add(0, YamlNode { line, ..node }, bytes)?;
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
                            reject_duplicate_keys(&parts)?;
                            let entries = apply_merges(parts, &mut self.ambiguous_keys)?;
                            YamlValue::Section(Rc::new(entries))
                        }
                    };
                    self.bytes += 1;
                    let (line, bytes) = (open.line, self.bytes - open.start_bytes);
                    self.add(open.anchor, YamlNode { line, value }, bytes)?;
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
            start_bytes: self.bytes,
            parts,
        });
        Ok(())
    }

    fn add(&mut self, anchor: usize, node: YamlNode, bytes: usize) -> Result<(), YamlError> {
        if anchor > 0 {
            self.anchors.insert(anchor, (node.clone(), bytes));
        }
        match self.open.last_mut().map(|open| &mut open.parts) {
            None => self.root = Some(node),
            Some(Children::List(parts)) => parts.push(node),
            Some(Children::Section(parts, key)) => match key.take() {
                Some(key) => parts.push((key, node)),
                None => *key = Some(YamlKey::from_node(node)?),
            },
        }
        Ok(())
    }
}

/// Returns the line of the first content after the end of the first document.
///
/// A document also ends at its closing brace, and at a line that is indented less than its first
/// key. The parser then reports an error when it reads the next document.
fn find_later_content(parser: &mut Parser<Chars<'_>>) -> Option<usize> {
    loop {
        match parser.next_token() {
            Ok((Event::StreamEnd, _)) => return None,
            Ok((Event::Nothing | Event::DocumentStart | Event::DocumentEnd, _)) => {}
            Ok((Event::Scalar(text, ..), _)) if text.is_empty() => {}
            Ok((_, mark)) => return Some(mark.line()),
            Err(error) => return Some(error.marker().line()),
        }
    }
}

impl YamlKey {
    fn from_node(node: YamlNode) -> Result<Self, YamlError> {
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
        Ok(Self { line, name })
    }
}

const MERGE_KEY: &str = "<<";

/// Rejects a key that a section has twice, because one of the values would be lost without notice.
fn reject_duplicate_keys(entries: &[(YamlKey, YamlNode)]) -> Result<(), YamlError> {
    let mut lines = BTreeMap::new();
    for (YamlKey { line, name }, _) in entries.iter().filter(|(key, _)| key.name != MERGE_KEY) {
        if let Some(first) = lines.insert(name, line) {
            let reason = format!("key {name:?} is already defined in line {first}");
            return Err((*line, reason));
        }
    }
    Ok(())
}

/// Adds the entries of merged sections whose keys this section does not have. Adds each key that
/// precedes a `<<` with the same key to `ambiguous`, with the line of that `<<`.
fn apply_merges(
    parts: Vec<(YamlKey, YamlNode)>,
    ambiguous: &mut Vec<YamlKey>,
) -> Result<Vec<(YamlKey, YamlNode)>, YamlError> {
    let own = parts.iter().filter(|(key, _)| key.name != MERGE_KEY);
    let mut entries = Vec::from_iter(own.cloned());
    let mut names = BTreeSet::from_iter(entries.iter().map(|(key, _)| key.name.clone()));
    let mut earlier = BTreeSet::new();
    for (YamlKey { line, name }, value) in &parts {
        if name != MERGE_KEY {
            earlier.insert(name);
            continue;
        }
        let merged = merged_entries(value)?;
        for name in BTreeSet::from_iter(merged.iter().map(|(key, _)| &key.name)) {
            if !earlier.insert(name) {
                let (line, name) = (*line, name.clone());
                ambiguous.push(YamlKey { line, name });
            }
        }
        let is_new = |(key, _): &&(YamlKey, YamlNode)| names.insert(key.name.clone());
        entries.extend(merged.into_iter().filter(is_new).cloned());
    }
    Ok(entries)
}

/// Returns the entries of the section, or of the list of sections, that is the value of a `<<`.
fn merged_entries(value: &YamlNode) -> Result<Vec<&(YamlKey, YamlNode)>, YamlError> {
    let sources = match &value.value {
        YamlValue::List(sources) => sources.as_slice(),
        YamlValue::Text(_) | YamlValue::Plain(_) | YamlValue::Section(_) => {
            std::slice::from_ref(value)
        }
    };
    let mut entries = Vec::new();
    for source in sources {
        let YamlValue::Section(section) = &source.value else {
            return Err((source.line, "only a section can be merged".to_owned()));
        };
        entries.extend(section.iter());
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8]) -> Vec<(String, String)> {
        let node = read(bytes).unwrap().root.unwrap();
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
    fn content_after_the_first_document_is_reported() {
        for (text, expected) in [
            ("", None),
            ("a: 1\n", None),
            ("---\na: 1\n...\n", None),
            ("a: 1\n---\n# note\n---\n", None),
            (" a: 1\nb: 2\n", Some(2)),
            ("{\"a\": 1}\nb: 2\n", Some(2)),
            ("a: 1\n---\nb: 2\n", Some(3)),
            ("a: 1\n...\nb: 2\n", Some(3)),
            ("---\n# note\n---\nb: 2\n", Some(4)),
        ] {
            let line = read(text.as_bytes()).unwrap().ignored_line;
            assert_eq!(line, expected, "{text}");
        }
    }

    #[test]
    fn a_tab_may_follow_the_colon_of_a_key() {
        let expected = [("ü", "1"), ("b", "-2"), ("c", "x:\ty")];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        for text in [
            "ü:\t1\r\nb:\t\t-2\t# note:\tx\r\nc:\t'x:\ty'",
            "{\n\t\"ü\":\t1, \"b\":\t-2,\n\t\"c\":\t\"x:\ty\"\n}",
            "ü:\t1\nb:\t-2\nc:\t|-\n  x:\ty\n",
        ] {
            assert_eq!(keys(text.as_bytes()), expected, "{text}");
        }
    }

    /// Goal: aliases cannot multiply the size of a file, by repeated texts, merges or nesting.
    #[test]
    fn the_size_of_aliased_nodes_is_limited() {
        let long = "x".repeat(ALIASED_BYTES_MAX / 4);
        let nested = (1..30).map(|at| format!("k{at}: &a{at} [*a{0}, *a{0}]\n", at - 1));
        for text in [
            format!("a: &a {long}\nb: [*a, *a, *a, *a]"),
            format!("a: &a {{k: {long}}}\nb: {{<<: [*a, *a, *a, *a]}}"),
            format!("k0: &a0 []\n{}", nested.collect::<String>()),
        ] {
            let refused = read(text.as_bytes()).map(drop).unwrap_err();
            assert!(refused.contains("aliases stand for more"), "{refused}");
        }
        assert!(read(format!("a: &a {long}\nb: [*a, *a, *a]").as_bytes()).is_ok());
    }

    #[test]
    fn merged_sections_supply_missing_keys() {
        let text = "x: &a {name: one, b: 2}\ny: &b {c: 3, b: 4}\nz:\n  <<: [*a, *b]\n  name: own\n";
        let root = read(text.as_bytes()).unwrap().root;
        let Some(YamlValue::Section(parts)) = root.map(|node| node.value) else {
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
    fn a_key_before_a_merge_with_the_same_key_is_ambiguous() {
        for (section, expected) in [
            ("{<<: [*a, *b], k: 3}", false),
            ("{k: 3, <<: [*a, *b]}", true),
            ("{<<: *a, <<: *b}", true),
        ] {
            let text = format!("a: &a {{k: 1}}\nb: &b {{k: 2, l: 2}}\nc: {section}");
            let found = read(text.as_bytes()).unwrap().ambiguous_keys;
            let (line, name) = (3, "k".to_owned());
            let expected = Vec::from_iter(expected.then_some(YamlKey { line, name }));
            assert_eq!(found, expected, "{section}");
        }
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
