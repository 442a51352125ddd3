//! Writes nodes, events and errors as JSON in the same form as Go: empty fields are omitted, and
//! characters with a meaning in HTML are escaped.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use fated_proto::fated::v2::{Event, Shown, event::Action};
use fated_v2::{Error, NodeListing};

/// Writer for a JSON object.
#[derive(Debug)]
pub struct Object(Vec<u8>);

impl Object {
    /// Starts an empty object.
    pub fn new() -> Self {
        Self(vec![b'{'])
    }

    fn name(&mut self, name: &str) {
        if self.0.last() != Some(&b'{') {
            self.0.push(b',');
        }
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }

    /// Appends a field whose value is already JSON.
    pub fn raw(&mut self, name: &str, value: &[u8]) {
        self.name(name);
        self.0.extend_from_slice(value);
    }

    /// Appends a string field.
    pub fn text(&mut self, name: &str, value: &[u8]) {
        self.name(name);
        text(value, &mut self.0);
    }

    /// Appends a number field.
    pub fn number(&mut self, name: &str, value: impl ToString) {
        self.raw(name, value.to_string().as_bytes());
    }

    /// Returns the complete object.
    pub fn end(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }

    /// Returns the complete object with a line feed.
    pub fn line(self) -> Bytes {
        let mut line = self.end();
        line.push(b'\n');
        line.into()
    }
}

/// Joins JSON values to an array.
pub fn list(items: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let items: Vec<Vec<u8>> = items.into_iter().collect();
    [&b"["[..], &items.join(&b","[..]), b"]"].concat()
}

/// Appends a string with Go's escapes. Invalid UTF-8 is replaced by U+FFFD.
pub fn text(value: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for chunk in value.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => out.extend_from_slice(b"\\\""),
                '\\' => out.extend_from_slice(b"\\\\"),
                '\n' => out.extend_from_slice(b"\\n"),
                '\r' => out.extend_from_slice(b"\\r"),
                '\t' => out.extend_from_slice(b"\\t"),
                '\0'..=' ' if character != ' ' => escape(character, out),
                '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => escape(character, out),
                character => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        for _ in chunk.invalid() {
            out.extend_from_slice(b"\\ufffd");
        }
    }
    out.push(b'"');
}

fn escape(character: char, out: &mut Vec<u8>) {
    let digit = |shift: u32| b"0123456789abcdef"[((u32::from(character) >> shift) & 15) as usize];
    out.extend_from_slice(&[b'\\', b'u', digit(12), digit(8), digit(4), digit(0)]);
}

/// Returns the body of an error response.
pub fn error(error: &Error) -> Bytes {
    let mut object = Object::new();
    object.number("errorCode", error.code as u32);
    object.text("message", error.code.text().as_bytes());
    if !error.cause.is_empty() {
        object.text("cause", &error.cause);
    }
    object.number("index", error.index);
    object.line()
}

/// Returns the body of the response to a read.
pub fn found(listed: &NodeListing) -> Bytes {
    let mut object = Object::new();
    object.text("action", b"get");
    object.name("node");
    write_node(&listed.shown, &listed.nodes, &mut object.0);
    object.line()
}

/// Returns an event. Its nodes are omitted if `with_nodes` is false.
pub fn event(event: &Event, with_nodes: bool) -> Bytes {
    let mut object = Object::new();
    object.text("action", action(event.action()).as_bytes());
    let nodes = [("node", &event.node), ("prevNode", &event.prev_node)];
    for (name, shown) in nodes.into_iter().filter(|_| with_nodes) {
        if let Some(shown) = shown {
            object.name(name);
            write_node(shown, &[], &mut object.0);
        }
    }
    object.line()
}

fn action(action: Action) -> &'static str {
    match action {
        Action::Unknown => "",
        Action::Get => "get",
        Action::Create => "create",
        Action::Set => "set",
        Action::Update => "update",
        Action::Delete => "delete",
        Action::CompareAndSwap => "compareAndSwap",
        Action::CompareAndDelete => "compareAndDelete",
        Action::Expire => "expire",
    }
}

/// Appends a node. All levels write to one buffer, so the cost does not depend on the depth.
fn write_node(shown: &Shown, nodes: &[NodeListing], out: &mut Vec<u8>) {
    out.push(b'{');
    let mut object = Object(std::mem::take(out));
    let node = shown.node.clone().unwrap_or_default();
    if !shown.path.is_empty() {
        object.text("key", &shown.path);
    }
    if let Some(value) = &node.value {
        object.text("value", value);
    }
    if node.dir {
        object.raw("dir", b"true");
    }
    if let Some(expiration) = node.expiration {
        object.text("expiration", time(expiration).as_bytes());
    }
    if shown.ttl != 0 {
        object.number("ttl", shown.ttl);
    }
    if !nodes.is_empty() {
        object.name("nodes");
        for (position, listed) in nodes.iter().enumerate() {
            object.0.push(if position == 0 { b'[' } else { b',' });
            write_node(&listed.shown, &listed.nodes, &mut object.0);
        }
        object.0.push(b']');
    }
    for (name, index) in [
        ("modifiedIndex", node.modified_index),
        ("createdIndex", node.created_index),
    ] {
        if index != 0 {
            object.number(name, index);
        }
    }
    *out = object.end();
}

/// Formats a time in nanoseconds since 1970, without trailing zeros.
pub fn time(nanos: i64) -> String {
    let time: DateTime<Utc> = DateTime::from_timestamp_nanos(nanos);
    let text = time.format("%Y-%m-%dT%H:%M:%S%.9f").to_string();
    format!("{}Z", text.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use fated_proto::fated::v2::Node;
    use fated_v2::Code;

    use super::*;

    #[test]
    fn html_characters_in_values_are_escaped() {
        let mut written = Vec::new();
        text(
            b"<script>&\"\\\n\x01\x7f \xff\xe2\x80\xa8\xc3\xa9",
            &mut written,
        );
        let expected = "\"\\u003cscript\\u003e\\u0026\\\"\\\\\\n\\u0001\x7f \\ufffd\\u2028\u{e9}\"";
        assert_eq!(String::from_utf8(written).unwrap(), expected);
    }

    #[test]
    fn empty_event_fields_are_omitted() {
        let shown = Shown {
            path: Bytes::from_static(b"/a"),
            node: Some(Node {
                value: Some(Bytes::new()),
                modified_index: 7,
                expiration: Some(1_500_000_000_120_000_000),
                ..Node::default()
            }),
            ttl: 0,
        };
        let happened = Event {
            action: Action::CompareAndSwap as i32,
            node: Some(shown),
            ..Event::default()
        };
        let expected = "{\"action\":\"compareAndSwap\",\"node\":{\"key\":\"/a\",\"value\":\"\",\
                      \"expiration\":\"2017-07-14T02:40:00.12Z\",\"modifiedIndex\":7}}\n";
        assert_eq!(event(&happened, true), expected);
        assert_eq!(event(&happened, false), "{\"action\":\"compareAndSwap\"}\n");
        let error_page = Error::of_request(Code::InvalidForm, "");
        let expected = "{\"errorCode\":210,\"message\":\"Invalid POST form\",\"index\":0}\n";
        assert_eq!(error(&error_page), expected);
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
    }
}
