//! Encodes and decodes header blocks (HPACK, RFC 7541). The encoder uses only two entries of the
//! dynamic table.
//!
//! Invariant: the decoder applies all table changes of a block, also if its fields are rejected,
//! because the client's table has changed too.

use std::{collections::VecDeque, sync::LazyLock};

use bytes::{BufMut, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::huffman;
use crate::limits;

/// Default size of the dynamic table in bytes. The decoder uses no other size.
pub(super) const TABLE_BYTES: usize = 4096;
/// Overhead of a table entry in bytes, in addition to its name and value (section 4.1).
const ENTRY_BYTES: usize = 32;
const HUFFMAN: u8 = 0x80;
/// Maximum capacity in bytes of the string buffer that is kept between blocks.
const TEXT_CAPACITY_MAX: usize = 4096;

/// Name of a field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FieldName {
    Method,
    Scheme,
    Authority,
    Path,
    Header(HeaderName),
    /// An invalid name, or one that no request may have.
    Invalid,
}

/// A decoded field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Field {
    pub name: FieldName,
    /// `None` if the value is invalid.
    pub value: Option<HeaderValue>,
    name_bytes: usize,
    /// Size of the table entry in bytes.
    bytes: usize,
}

/// Name of a field and its length in bytes.
#[derive(Clone)]
struct SizedName {
    name: FieldName,
    bytes: usize,
}

/// The block is invalid, so the state of the dynamic table is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DecodeError;

/// Decoded fields of a block.
#[derive(Debug, Default)]
pub(super) struct DecodedFields {
    pub list: Vec<Field>,
    /// Whether the fields exceed the limit. The excess fields are missing from `list`.
    pub truncated: bool,
    /// Whether the block has changed the table. If so, the same bytes may have another meaning next
    /// time.
    pub changed: bool,
    /// Size of the fields in `list` as table entries, in bytes.
    pub bytes: usize,
}

/// Decodes the header blocks of a client.
#[derive(Debug)]
pub(super) struct HeaderDecoder {
    /// Dynamic table, newest entry first.
    table: VecDeque<Field>,
    bytes: usize,
    bytes_max: usize,
    text: Vec<u8>,
}

static STATIC: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let field = |(name, value): &(&str, &str)| Field {
        name: SizedName::new(name.as_bytes()).name,
        value: HeaderValue::from_str(value).ok(),
        name_bytes: name.len(),
        bytes: name.len() + value.len() + ENTRY_BYTES,
    };
    STATIC_TABLE.iter().map(field).collect()
});

impl SizedName {
    fn new(name: &[u8]) -> Self {
        let bytes = name.len();
        let name = match name {
            b":method" => FieldName::Method,
            b":scheme" => FieldName::Scheme,
            b":authority" => FieldName::Authority,
            b":path" => FieldName::Path,
            // Rejects uppercase letters and unknown pseudo-headers.
            other => {
                HeaderName::from_lowercase(other).map_or(FieldName::Invalid, FieldName::Header)
            }
        };
        Self { name, bytes }
    }
}

impl HeaderDecoder {
    pub fn new() -> Self {
        Self {
            table: VecDeque::new(),
            bytes: 0,
            bytes_max: TABLE_BYTES,
            text: Vec::new(),
        }
    }

    /// Decodes a block. Fields that exceed `list_max` bytes in total are omitted.
    pub fn read(&mut self, block: &[u8], list_max: usize) -> Result<DecodedFields, DecodeError> {
        let mut cursor = Cursor { bytes: block };
        let mut fields = DecodedFields::default();
        let mut has_fields = false;
        while let Some(first) = cursor.bytes.first() {
            // The number of leading zero bits identifies the representation. The remaining bits
            // begin an integer.
            let field = match first.leading_zeros() {
                0 => self.entry(cursor.integer(7)?)?,
                1 => {
                    let field = self.literal(&mut cursor, 6)?;
                    self.insert(field.clone());
                    fields.changed = true;
                    field
                }
                2 if has_fields => return Err(DecodeError),
                2 => {
                    self.resize(cursor.integer(5)?)?;
                    fields.changed = true;
                    continue;
                }
                _ => self.literal(&mut cursor, 4)?,
            };
            has_fields = true;
            fields.truncated |= fields.bytes + field.bytes > list_max
                || fields.list.len() == limits::HEADER_FIELDS_MAX;
            if !fields.truncated {
                fields.bytes += field.bytes;
                fields.list.push(field);
            }
        }
        if self.text.capacity() > TEXT_CAPACITY_MAX {
            self.text = Vec::new();
        }
        Ok(fields)
    }

    fn entry(&self, index: usize) -> Result<Field, DecodeError> {
        let index = index.checked_sub(1).ok_or(DecodeError)?;
        let field = match index.checked_sub(STATIC_TABLE.len()) {
            None => STATIC.get(index),
            Some(index) => self.table.get(index),
        };
        field.cloned().ok_or(DecodeError)
    }

    fn literal(&mut self, cursor: &mut Cursor<'_>, bits: u32) -> Result<Field, DecodeError> {
        let label = match cursor.integer(bits)? {
            0 => {
                cursor.string(&mut self.text)?;
                SizedName::new(&self.text)
            }
            index => {
                let field = self.entry(index)?;
                SizedName {
                    name: field.name,
                    bytes: field.name_bytes,
                }
            }
        };
        cursor.string(&mut self.text)?;
        Ok(Field {
            name: label.name,
            value: HeaderValue::from_bytes(&self.text).ok(),
            name_bytes: label.bytes,
            bytes: label.bytes + self.text.len() + ENTRY_BYTES,
        })
    }

    fn insert(&mut self, field: Field) {
        self.bytes += field.bytes;
        self.table.push_front(field);
        self.evict();
    }

    fn resize(&mut self, bytes_max: usize) -> Result<(), DecodeError> {
        if bytes_max > TABLE_BYTES {
            return Err(DecodeError);
        }
        self.bytes_max = bytes_max;
        self.evict();
        Ok(())
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max {
            let oldest = self.table.pop_back();
            self.bytes -= oldest
                .expect("a table with nonzero size has an entry")
                .bytes;
        }
    }
}

/// Undecoded rest of a block.
struct Cursor<'a> {
    bytes: &'a [u8],
}

impl Cursor<'_> {
    fn byte(&mut self) -> Result<u8, DecodeError> {
        let (first, rest) = self.bytes.split_first().ok_or(DecodeError)?;
        self.bytes = rest;
        Ok(*first)
    }

    /// Decodes an integer with a prefix of `bits` bits (section 5.1).
    fn integer(&mut self, bits: u32) -> Result<usize, DecodeError> {
        let mask = (1_u8 << bits) - 1;
        let mut value = usize::from(self.byte()? & mask);
        if value < usize::from(mask) {
            return Ok(value);
        }
        // Three more bytes can express any length that fits into a block. Longer encodings are
        // rejected.
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(DecodeError)
    }

    /// Decodes a string (section 5.2) into `text`.
    fn string(&mut self, text: &mut Vec<u8>) -> Result<(), DecodeError> {
        let is_huffman = self.bytes.first().ok_or(DecodeError)? & HUFFMAN != 0;
        let length = self.integer(7)?;
        let (bytes, rest) = self.bytes.split_at_checked(length).ok_or(DecodeError)?;
        self.bytes = rest;
        text.clear();
        if !is_huffman {
            text.extend_from_slice(bytes);
            return Ok(());
        }
        // The shortest code has five bits, which limits the length of the text.
        match huffman::decode(bytes, text, length * 8 / 5) {
            true => Ok(()),
            false => Err(DecodeError),
        }
    }
}

/// Encodes header blocks. The two fields that every successful gRPC response has are added to the
/// client's dynamic table. All others are sent as literals.
#[derive(Debug, Default)]
pub(super) struct HeaderEncoder {
    /// Number of entries in the client's dynamic table: first `content-type`, then also
    /// `grpc-status: 0`.
    entries: u8,
    /// Whether the client has reduced its dynamic table, which is then not used.
    table_disabled: bool,
    /// Whether the next block must announce a table size of 0.
    must_announce_size: bool,
}

/// Index of the newest entry in the dynamic table.
const NEWEST: u8 = 62;
const STATUS_OK: u8 = 0x88;
const GRPC: &str = "application/grpc";

impl HeaderEncoder {
    /// Applies the client's setting for the size of its dynamic table.
    pub fn on_table_size(&mut self, bytes: u32) {
        if (bytes as usize) < TABLE_BYTES && !self.table_disabled {
            self.table_disabled = true;
            self.must_announce_size = true;
        }
    }

    /// Appends the headers of a response.
    pub fn put_header(&mut self, out: &mut BytesMut, status: StatusCode, headers: &HeaderMap) {
        self.begin(out);
        if status == StatusCode::OK {
            out.put_u8(STATUS_OK);
        } else {
            put_integer(out, 0, 4, 8); // Name of the static entry `:status: 200`.
            put_string(out, status.as_str().as_bytes());
        }
        self.put_fields(out, headers);
    }

    /// Appends the trailers of a response.
    pub fn put_trailers(&mut self, out: &mut BytesMut, trailers: &HeaderMap) {
        self.begin(out);
        self.put_fields(out, trailers);
    }

    /// Appends the headers of a successful gRPC response.
    pub fn put_ok_header(&mut self, out: &mut BytesMut) {
        self.begin(out);
        out.put_u8(STATUS_OK);
        self.put_content_type(out);
    }

    /// Appends the trailers of a successful gRPC response.
    pub fn put_ok_trailers(&mut self, out: &mut BytesMut) {
        self.begin(out);
        self.put_status_ok(out);
    }

    fn begin(&mut self, out: &mut BytesMut) {
        if std::mem::take(&mut self.must_announce_size) {
            out.put_u8(0x20); // Sets the table size to 0.
            self.entries = 0;
        }
    }

    fn put_content_type(&mut self, out: &mut BytesMut) {
        match (self.table_disabled, self.entries) {
            (true, _) => {
                put_integer(out, 0, 4, 31); // Name of the static entry `content-type`.
                put_string(out, GRPC.as_bytes());
            }
            (false, 0) => {
                put_integer(out, 0x40, 6, 31);
                put_string(out, GRPC.as_bytes());
                self.entries = 1;
            }
            (false, entries) => out.put_u8(0x80 | (NEWEST + entries - 1)),
        }
    }

    fn put_status_ok(&mut self, out: &mut BytesMut) {
        match (self.table_disabled, self.entries) {
            (false, 2) => out.put_u8(0x80 | NEWEST),
            (false, 1) => {
                out.put_u8(0x40);
                put_string(out, b"grpc-status");
                put_string(out, b"0");
                self.entries = 2;
            }
            (_, _) => {
                out.put_u8(0);
                put_string(out, b"grpc-status");
                put_string(out, b"0");
            }
        }
    }

    fn put_fields(&mut self, out: &mut BytesMut, fields: &HeaderMap) {
        for (name, value) in fields {
            if is_connection_specific(name) {
                continue;
            }
            if name == header::CONTENT_TYPE && value == GRPC {
                self.put_content_type(out);
                continue;
            }
            if name == "grpc-status" && value == "0" {
                self.put_status_ok(out);
                continue;
            }
            out.put_u8(if value.is_sensitive() { 0x10 } else { 0 });
            put_string(out, name.as_str().as_bytes());
            match name == "grpc-message" {
                true => put_string(out, &minimize_escapes(value.as_bytes())),
                false => put_string(out, value.as_bytes()),
            }
        }
    }
}

/// Returns a status message with only the escapes that gRPC requires. tonic escapes spaces too, but
/// scripts search raw trailers for error texts.
fn minimize_escapes(message: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(message.len());
    let mut rest = message;
    while let [first, tail @ ..] = rest {
        let digits = tail.get(..2).filter(|_| *first == b'%');
        let byte = digits
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 16).ok())
            .filter(|byte| (b' '..=b'~').contains(byte) && *byte != b'%');
        plain.push(byte.unwrap_or(*first));
        rest = &tail[if byte.is_some() { 2 } else { 0 }..];
    }
    plain
}

/// Returns true for connection-specific headers of HTTP/1, which HTTP/2 forbids.
pub(super) fn is_connection_specific(name: &HeaderName) -> bool {
    *name == header::CONNECTION
        || *name == header::TRANSFER_ENCODING
        || *name == header::UPGRADE
        || name == "keep-alive"
        || name == "proxy-connection"
}

fn put_integer(out: &mut BytesMut, flags: u8, bits: u32, value: usize) {
    let mask = (1_usize << bits) - 1;
    if value < mask {
        out.put_u8(flags | value as u8);
        return;
    }
    out.put_u8(flags | mask as u8);
    let mut rest = value - mask;
    while rest >= 0x80 {
        out.put_u8(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}

fn put_string(out: &mut BytesMut, text: &[u8]) {
    put_integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}

/// Static table of RFC 7541 appendix A, from index 1.
#[rustfmt::skip]
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"),
    (":path", "/index.html"), (":scheme", "http"), (":scheme", "https"), (":status", "200"),
    (":status", "204"), (":status", "206"), (":status", "304"), (":status", "400"),
    (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""),
    ("accept", ""), ("access-control-allow-origin", ""), ("age", ""), ("allow", ""),
    ("authorization", ""), ("cache-control", ""), ("content-disposition", ""),
    ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""),
    ("date", ""), ("etag", ""), ("expect", ""), ("expires", ""), ("from", ""), ("host", ""),
    ("if-match", ""), ("if-modified-since", ""), ("if-none-match", ""), ("if-range", ""),
    ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""), ("location", ""),
    ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""),
    ("vary", ""), ("via", ""), ("www-authenticate", ""),
];

#[cfg(test)]
mod tests;
