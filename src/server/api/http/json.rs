//! Converts messages from and to JSON by their descriptors, with the rules of etcd's gateway.
//!
//! `charset` converts the input to UTF-8, `parser` parses JSON, and `message` converts it to a
//! message. `response` converts the other way. Invariants: the number of unparsed bytes is bounded.
//! Every input results in a message or in an error status.

mod charset;
mod message;
mod parser;
mod response;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use prost_reflect::MessageDescriptor;
use tonic::{
    Status,
    body::Body,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use self::{charset::Transcoder, parser::JsonError};
use crate::api::{memory::MemoryCharge, pacer::Pacer};

/// Error text for an incomplete message.
const UNEXPECTED_EOF: &str = "unexpected EOF";
/// Bytes of a request that count as one piece of the pacer. With many short fields, they take 3 ms
/// to parse.
const PIECE_BYTES: usize = 16 * 1024;

/// Waits for the pacer if a text is long, so that the core runs between two such texts.
async fn pace(pacer: &Pacer, bytes: usize) {
    if bytes >= PIECE_BYTES {
        // Fails only when the runtime shuts down.
        let _ = pacer.enqueue_for(bytes / PIECE_BYTES).await;
    }
}

/// Converts a JSON message that begins at this position of the body to protobuf.
fn decode(
    text: &[u8],
    descriptor: &MessageDescriptor,
    position: TextPosition,
) -> Result<Bytes, Status> {
    let read = match std::str::from_utf8(text) {
        Ok(text) => message::read(text, descriptor),
        Err(error) => Err(JsonError {
            offset: error.valid_up_to(),
            cause: "invalid UTF-8".to_owned(),
            is_syntax: true,
        }),
    };
    read.map_err(|error| to_status(&error, position.advance(&text[..error.offset])))
}

/// Returns the status for a parse error, with its line and column.
fn to_status(error: &JsonError, TextPosition { line, column }: TextPosition) -> Status {
    let cause = &error.cause;
    Status::invalid_argument(match error.is_syntax {
        _ if cause == UNEXPECTED_EOF => UNEXPECTED_EOF.to_owned(),
        true => format!("proto: syntax error (line {line}:{column}): {cause}"),
        false => format!("proto: (line {line}:{column}): {cause}"),
    })
}

/// Position in a text. Lines and columns start at 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TextPosition {
    line: usize,
    column: usize,
}

impl TextPosition {
    const START: Self = Self { line: 1, column: 1 };

    /// Returns the position after `text`, which begins at this position.
    fn advance(self, text: &[u8]) -> Self {
        match text.iter().rposition(|byte| *byte == b'\n') {
            None => Self {
                column: self.column + text.len(),
                ..self
            },
            Some(last) => Self {
                line: self.line + text.iter().filter(|byte| **byte == b'\n').count(),
                column: text.len() - last,
            },
        }
    }
}

/// Reads consecutive JSON messages from a request body.
pub struct MessageReader {
    body: Body,
    charset: Transcoder,
    splitter: ObjectSplitter,
    descriptor: MessageDescriptor,
    bytes_max: usize,
    ended: bool,
    pacer: Pacer,
    /// Largest size of the buffer of `splitter`.
    charge: MemoryCharge,
}

impl MessageReader {
    /// Creates a reader for messages of this type with at most `bytes_max` bytes each.
    pub fn new(body: Body, descriptor: MessageDescriptor, bytes_max: usize, pacer: Pacer) -> Self {
        Self {
            body,
            charset: Transcoder::default(),
            splitter: ObjectSplitter::default(),
            descriptor,
            bytes_max,
            ended: false,
            pacer,
            charge: MemoryCharge::current(),
        }
    }

    /// Returns the next message as protobuf, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some((text, position)) = self.splitter.object()? {
                pace(&self.pacer, text.len()).await;
                return decode(&text, &self.descriptor, position).map(Some);
            }
            let buffered = self.splitter.buffer.len();
            if buffered > self.bytes_max {
                let limit = self.bytes_max;
                let text =
                    format!("grpc: received message larger than max ({buffered} vs. {limit})");
                return Err(Status::resource_exhausted(text));
            }
            if self.ended {
                pace(&self.pacer, buffered).await;
                return match buffered {
                    0 => Ok(None),
                    // `decode` finds the specific error, for example an unterminated string.
                    _ => Err(decode(
                        &self.splitter.buffer,
                        &self.descriptor,
                        self.splitter.position,
                    )
                    .err()
                    .unwrap_or_else(|| Status::invalid_argument(UNEXPECTED_EOF))),
                };
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.charset.push(&data, &mut self.splitter.buffer);
                        self.charge.raise_to(self.splitter.buffer.capacity());
                    }
                }
                Some(Err(error)) => return Err(Status::invalid_argument(error.to_string())),
                None => {
                    self.ended = true;
                    self.charset.end(&mut self.splitter.buffer);
                }
            }
        }
    }
}

/// Splits a text that arrives in pieces into JSON objects. Scans each byte once.
#[derive(Debug)]
struct ObjectSplitter {
    buffer: BytesMut,
    /// Position of the first byte in `buffer`.
    position: TextPosition,
    /// Number of bytes in `buffer` that are already scanned.
    scanned: usize,
    /// Number of open braces and brackets.
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Default for ObjectSplitter {
    fn default() -> Self {
        Self {
            buffer: BytesMut::new(),
            position: TextPosition::START,
            scanned: 0,
            depth: 0,
            in_string: false,
            escaped: false,
        }
    }
}

impl ObjectSplitter {
    /// Returns the next complete object and its position.
    fn object(&mut self) -> Result<Option<(Bytes, TextPosition)>, Status> {
        if self.depth == 0 {
            let blank = |byte: &&u8| b" \t\r\n".contains(byte);
            let blanks = self.buffer.iter().take_while(blank).count();
            self.take(blanks);
            if !matches!(self.buffer.first(), None | Some(b'{')) {
                return Err(self.invalid_object_start());
            }
        }
        while let Some(byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            self.scan_byte(*byte);
            if self.depth == 0 {
                let position = self.position;
                let text = self.take(self.scanned);
                self.scanned = 0;
                return Ok(Some((text, position)));
            }
        }
        Ok(None)
    }

    fn take(&mut self, bytes: usize) -> Bytes {
        let text = self.buffer.split_to(bytes).freeze();
        self.position = self.position.advance(&text);
        text
    }

    /// Returns the error for bytes that do not begin an object.
    fn invalid_object_start(&self) -> Status {
        let head = &self.buffer[..self.buffer.len().min(4)];
        let found = String::from_utf8_lossy(head).chars().next();
        let found = found.expect("the buffer is not empty");
        let text = format!("invalid character {found:?} looking for beginning of value");
        Status::invalid_argument(match self.position {
            TextPosition::START => text,
            TextPosition { line, column } => format!("{text} (line {line}:{column})"),
        })
    }

    fn scan_byte(&mut self, byte: u8) {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return;
        }
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            // The first byte is an opening brace, so `depth` is at least 1 here.
            b'}' | b']' => self.depth -= 1,
            _ => {}
        }
    }
}

/// gRPC codec that passes encoded messages on. Also converts responses of this type to JSON.
#[derive(Clone, Debug)]
pub struct DynamicCodec(pub MessageDescriptor);

impl DynamicCodec {
    /// Converts an encoded response to JSON.
    pub fn to_json(&self, message: Bytes) -> Result<Vec<u8>, Status> {
        let mut json = Vec::new();
        match response::write(&self.0, message, &mut json) {
            Ok(()) => Ok(json),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

impl Codec for DynamicCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&item);
        Ok(())
    }
}

impl Decoder for DynamicCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http_body_util::Full;
    use proptest::{collection::vec, prelude::*, sample::select};
    use prost_reflect::Kind;
    use serde_json::{Value, json};
    use tonic::Code;

    use super::*;
    use crate::api::descriptors;

    fn input(name: &str) -> MessageDescriptor {
        descriptors::method(name).unwrap().input()
    }

    fn round_trip(name: &str, text: &str) -> Result<String, Status> {
        let message = decode(text.as_bytes(), &input(name), TextPosition::START)?;
        Ok(encode(&input(name), message))
    }

    fn encode(descriptor: &MessageDescriptor, message: Bytes) -> String {
        let mut out = Vec::new();
        response::write(descriptor, message, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn both_json_notations_are_accepted() {
        let range = |text| round_trip("Range", text).unwrap();
        let expected = r#"{"key":"YQ==","range_end":"Yg==","limit":"5","sort_order":"DESCEND"}"#;
        for text in [
            r#"{"key":"YQ==","range_end":"Yg==","limit":"5","sort_order":"DESCEND"}"#,
            r#"{"key":"YQ","rangeEnd":"Yg==","limit":5,"sortOrder":2,"count_only":false}"#,
            r#"{"key":"YQ==","range_end":"Yg","limit":5.0,"sort_order":2,"what":[{"is":{}}],
                "sort_target":"key","revision":null,"min_mod_revision":"0"}"#,
        ] {
            assert_eq!(range(text), expected, "{text}");
        }
        assert_eq!(
            range(r#"{"key":"-_8=","limit":"-1"}"#),
            r#"{"key":"+/8=","limit":"-1"}"#
        );
        assert_eq!(range(r#"{"sort_order":77}"#), r#"{"sort_order":77}"#);
        assert_eq!(range("{}"), "{}");
    }

    /// Goal: error texts never contain any part of a request that holds a password.
    #[test]
    fn faults_do_not_show_passwords() {
        for body in [
            r#"{"password":hunter2}"#,
            r#"{"password":["hunter2"]}"#,
            r#"{"password":7777777}"#,
            r#"{"password":"\uhunter2"}"#,
            r#"{"password":"\hunter2"}"#,
            r#"{"password":"a" "hunter2"}"#,
            r#"{"name":"a","password":{"hunter2":1}}"#,
        ] {
            for name in ["Authenticate", "UserAdd", "UserChangePassword"] {
                let rejection = round_trip(name, body).unwrap_err();
                let text = rejection.message();
                let shows = ["hunter", "unter", "'h'", "777"]
                    .iter()
                    .any(|part| text.contains(part));
                assert!(!shows, "{body}: {text}");
            }
        }
        let rejection = round_trip("UserAdd", r#"{"options":"hunter2"}"#).unwrap_err();
        assert!(rejection.message().ends_with("unexpected token ***"));
    }

    #[test]
    fn uppercase_and_oneof_names_are_preserved() {
        let grant = r#"{"TTL":"10","ID":"9223372036854775807"}"#;
        let written = round_trip("LeaseGrant", grant);
        assert_eq!(written.unwrap(), grant);
        let add = r#"{"peerURLs":["http://a:1"],"isLearner":true}"#;
        let written = round_trip("MemberAdd", add);
        assert_eq!(written.unwrap(), add);
        let compare = r#"{"result":"NOT_EQUAL","target":"MOD","key":"YQ==","mod_revision":"0"}"#;
        let txn = format!(r#"{{"compare":[{compare}],"success":[{{"request_put":{{}}}}]}}"#);
        let written = round_trip("Txn", &txn);
        assert_eq!(written.unwrap(), txn);
        let watch = r#"{"create_request":{"key":"YQ==","filters":["NODELETE"]}}"#;
        let written = round_trip("Watch", watch);
        assert_eq!(written.unwrap(), watch);
    }

    #[test]
    fn malformed_json_is_an_invalid_argument() {
        for text in [
            r#"{"key":"!"}"#,
            r#"{"key":1}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":"99999999999999999999"}"#,
            r#"{"key":"YQ==""#,
            r#"{"key" "YQ=="}"#,
            r#"{"serializable":1}"#,
            "[]",
            "{}{}",
        ] {
            let rejection = round_trip("Range", text).unwrap_err();
            assert_eq!(rejection.code(), Code::InvalidArgument, "{text}");
        }
        let two = r#"{"create_request":{},"cancel_request":{}}"#;
        assert!(round_trip("Watch", two).is_err());
        let deep = r#"{"success":[{"request_txn":"#.repeat(200);
        assert!(round_trip("Txn", &deep).is_err());
    }

    /// Goal: requests of which a part would be ignored are rejected, with the position of that
    /// part.
    #[test]
    fn duplicate_or_invalid_fields_are_rejected() {
        let union = "oneof etcdserverpb.WatchRequest.request_union is already set";
        let targets = "VERSION, CREATE, MOD, VALUE, LEASE";
        for (name, text, expected) in [
            (
                "Range",
                "{\"key\":\"YQ==\",\n \"key\":\"Yg==\"}",
                "proto: (line 2:2): duplicate field \"key\"".to_owned(),
            ),
            (
                "Range",
                r#"{"rangeEnd":null,"range_end":"Yg=="}"#,
                "proto: (line 1:18): duplicate field \"range_end\"".to_owned(),
            ),
            (
                "Watch",
                r#"{"create_request":{},"cancel_request":{}}"#,
                format!("proto: (line 1:22): error parsing \"cancel_request\", {union}"),
            ),
            (
                "Txn",
                r#"{"compare":[{"target":"VALEU"}]}"#,
                format!(
                    "proto: (line 1:23): invalid value for enum field target: \"VALEU\", \
                     which is none of {targets}"
                ),
            ),
            (
                "Range",
                r#"{"limit":"x"}"#,
                "proto: (line 1:10): invalid value for int64 field limit: \"x\"".to_owned(),
            ),
            (
                "Txn",
                r#"{"compare":{}}"#,
                "proto: syntax error (line 1:12): unexpected token {".to_owned(),
            ),
            (
                "Range",
                "{\r\n  \"key\": \"YQ==\",\r\n}",
                "proto: syntax error (line 3:1): invalid character '}' looking for beginning of \
                 object key string"
                    .to_owned(),
            ),
        ] {
            let rejection = round_trip(name, text).unwrap_err();
            assert_eq!(
                (rejection.code(), rejection.message()),
                (Code::InvalidArgument, &*expected)
            );
        }
        // Unknown fields may be repeated, and members of a oneof may be null.
        let twice = r#"{"key":"YQ==","what":1,"what":2}"#;
        assert_eq!(round_trip("Range", twice).unwrap(), r#"{"key":"YQ=="}"#);
        let one = r#"{"cancel_request":null,"create_request":{}}"#;
        let written = round_trip("Watch", one).unwrap();
        assert_eq!(written, r#"{"create_request":{}}"#);
        let small = r#"{"compare":[{"target":"value","result":" Less"}]}"#;
        let written = round_trip("Txn", small).unwrap();
        assert_eq!(
            written,
            r#"{"compare":[{"result":"LESS","target":"VALUE"}]}"#
        );
    }

    async fn all(text: &'static [u8], bytes_max: usize) -> (Vec<String>, Result<(), Status>) {
        let body = Body::new(Full::new(Bytes::from_static(text)));
        let descriptor = input("LeaseKeepAlive");
        let pacer = Pacer::default();
        let mut messages = MessageReader::new(body, descriptor.clone(), bytes_max, pacer);
        let mut read = Vec::new();
        loop {
            match messages.next().await {
                Ok(Some(message)) => read.push(encode(&descriptor, message)),
                Ok(None) => return (read, Ok(())),
                Err(status) => return (read, Err(status)),
            }
        }
    }

    #[tokio::test]
    async fn a_long_message_waits_for_the_pacer() {
        let body = Body::new(format!("{{{}}}", " ".repeat(PIECE_BYTES)));
        let mut messages = MessageReader::new(body, input("Range"), usize::MAX, Pacer::default());
        let mut next = Box::pin(messages.next());
        assert!(next.as_mut().now_or_never().is_none());
        assert!(next.await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_body_is_cut_where_its_objects_end() {
        let text = br#" {"ID":"1"}{"ID":2,"a}\"":["{",{}]}
            {} "#;
        let (read, end) = all(text, 100).await;
        assert_eq!(read, [r#"{"ID":"1"}"#, r#"{"ID":"2"}"#, "{}"]);
        end.unwrap();
        let (read, end) = all(br#"{"ID":"1"} x"#, 100).await;
        assert_eq!(read.len(), 1);
        let text = "invalid character 'x' looking for beginning of value";
        assert_eq!(end.unwrap_err().message(), format!("{text} (line 1:12)"));
        let (_, end) = all(b"x", 100).await;
        assert_eq!(end.unwrap_err().message(), text);
        let (_, end) = all(b"{\"ID\":\"1,\n}", 100).await;
        let text = "proto: syntax error (line 1:10): invalid character '\\n' in string literal";
        assert_eq!(end.unwrap_err().message(), text);
        let (_, end) = all(br#"{"ID":"1""#, 100).await;
        assert_eq!(end.unwrap_err().message(), "unexpected EOF");
        let (_, end) = all(br#"{"ID":"12345678901"#, 10).await;
        assert_eq!(end.unwrap_err().code(), Code::ResourceExhausted);
        assert_eq!(all(b"", 10).await.0.len(), 0);
    }

    /// Returns the field names of all messages.
    fn names() -> Vec<String> {
        let fields = descriptors::POOL.all_messages().flat_map(|message| {
            let fields: Vec<_> = message.fields().collect();
            fields
        });
        let mut names: Vec<String> = fields.map(|field| field.name().to_owned()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            (-2_i64..9).prop_map(Value::from),
            (-2_i64..9).prop_map(|number| Value::from(number.to_string())),
            "[A-Za-z0-9+/=_-]{0,8}".prop_map(Value::from),
            select(&["PUT", "NONE", "EQUAL", "NOPUT", "VALUE", "GET"][..]).prop_map(Value::from),
        ];
        leaf.prop_recursive(5, 40, 6, |inner| {
            let fields = vec((select(names()), inner.clone()), 0..6);
            prop_oneof![
                1 => vec(inner, 0..4).prop_map(Value::from),
                3 => fields.prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    /// Converts a value to match the fields of the message where possible.
    fn shaped(message: &MessageDescriptor, mut value: Value) -> Value {
        let Value::Object(fields) = &mut value else {
            return value;
        };
        let own: Vec<_> = message.fields().collect();
        if own.is_empty() {
            return value;
        }
        let provided = std::mem::take(fields).into_iter().enumerate();
        for (at, (_, inner)) in provided {
            let field = &own[at % own.len()];
            let inner = match field.kind() {
                Kind::Message(message) => shaped(&message, inner),
                // Sometimes keep a value of the wrong type.
                _ if at % 4 == 3 => inner,
                Kind::Bytes => json!("YWI="),
                Kind::Bool => json!(true),
                Kind::String => json!(inner.to_string()),
                Kind::Enum(_) => json!(at % 3),
                _ => json!((at * 1_000_003).to_string()),
            };
            let inner = if field.is_list() {
                json!([inner])
            } else {
                inner
            };
            fields.insert(field.name().to_owned(), inner);
        }
        value
    }

    proptest! {
        /// Goal: any JSON is decoded or rejected without a panic, and an encoded message decodes to
        /// the same message. Method: JSON with the names of all fields, with random values and with
        /// values of the right type, for the input of every method.
        #[test]
        fn any_json_is_read_or_refused(value in any_json()) {
            for method in descriptors::methods() {
                let input = method.input();
                for value in [value.clone(), shaped(&input, value.clone())] {
                    let text = value.to_string();
                    let Ok(message) = decode(text.as_bytes(), &input, TextPosition::START) else {
                        continue;
                    };
                    let text = encode(&input, message.clone());
                    let again = decode(text.as_bytes(), &input, TextPosition::START).unwrap();
                    prop_assert_eq!(again, message);
                }
            }
        }
    }

    #[test]
    fn pieces_of_any_size_give_the_same_objects() {
        let text = br#"{"a":"\\","b":[1,{"c":"}"}]} {"d":"\"{"}"#;
        for size in 1..text.len() {
            let mut splitter = ObjectSplitter::default();
            let mut found = Vec::new();
            for piece in text.chunks(size) {
                splitter.buffer.extend_from_slice(piece);
                while let Some(object) = splitter.object().unwrap() {
                    found.push(object);
                }
            }
            assert_eq!(found.len(), 2, "pieces of {size}");
            assert_eq!(found[1].0, &br#"{"d":"\"{"}"#[..]);
            let position = TextPosition {
                line: 1,
                column: 30,
            };
            assert_eq!(found[1].1, position, "pieces of {size}");
        }
    }
}
