//! Encoding of a snapshot as a stream. The format is the same for every backend. Members send it to
//! each other, and the Snapshot call saves it. Members with different backends can therefore
//! exchange snapshots, and no file format of a database is part of the protocol.
//!
//! ```text
//! stream  := header block(records)* block(trailer) block(padding)*
//! header  := "fatedimg" | version u32 | crc32 of the 12 bytes before, u32
//! block   := kind u8 | length u32 | crc32 of kind, length and payload, u32 | payload
//! records := (bucket u8 | key length varint | value length varint | key | value)*
//! trailer := term u64 | index u64 | state hash u64 | records in the stream u64
//! padding := zero bytes
//! ```
//!
//! Numbers are big-endian. A varint has seven bits per byte, lowest first.
//!
//! Invariants: records are strictly sorted by bucket and key over the whole stream, so a lost,
//! repeated or moved block is detected by the order or the record count. A chunk contains only
//! whole blocks. The first chunk begins with the header, and the last one ends with the trailer.

use std::{
    fmt,
    ops::{ControlFlow, Range},
};

use bytes::{BufMut, Bytes, BytesMut};

use super::{Bucket, ReadSnapshot, WriteBatch};
use crate::{
    kernel::{DiskError, DiskErrorKind, EntryId, LogIndex, StoreCursor, Term, limits},
    mutant,
};

/// First bytes of every stream.
pub const MAGIC: [u8; 8] = *b"fatedimg";
/// First format version.
pub const VERSION: u32 = 1;
/// Format version of snapshots with users. Versions without auth support reject it. Otherwise they
/// would serve restricted data to every client.
pub const VERSION_WITH_USERS: u32 = 2;
/// Format version of snapshots with writers of revisions. Other versions would store different
/// records.
pub const VERSION_WITH_WRITERS: u32 = 3;
/// Earlier versions padded saved streams to a multiple of this size in bytes.
pub const ALIGNMENT_BYTES: u64 = 512;

/// Target size of a block in bytes. A larger record gets a separate block.
const BLOCK_BYTES: usize = 32 * 1024;
/// Maximum size of a block in bytes. A greater length is rejected as damage before memory is
/// allocated for it.
const BLOCK_BYTES_MAX: usize = 256 * 1024 * 1024;
const HEADER_BYTES: usize = MAGIC.len() + 8;
const BLOCK_HEADER_BYTES: usize = 9;
const TRAILER_BYTES: usize = 32;
/// Typical size of a record header in bytes: bucket and two lengths.
const RECORD_HEADER_BYTES: u64 = 4;

/// Maximum initial capacity of a chunk in bytes.
const CHUNK_CAPACITY_BYTES: usize = 1024 * 1024;

const KIND_RECORDS: u8 = 1;
const KIND_TRAILER: u8 = 2;
const KIND_PADDING: u8 = 3;

const _: () = assert!(BLOCK_BYTES < BLOCK_BYTES_MAX);
// The largest records: a key with the name of its writer, and a user with a password and roles.
const _: () = assert!(2 * limits::FRAME_BYTES_MAX + limits::GRANTS_BYTES_MAX < BLOCK_BYTES_MAX);
const _: () = assert!(BLOCK_HEADER_BYTES < ALIGNMENT_BYTES as usize);

/// Trailer of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trailer {
    /// Last entry applied to the snapshot.
    pub consistent: EntryId,
    /// Running hash of the state machine after that entry.
    pub state_hash: u64,
    /// Number of records in the stream.
    pub records: u64,
}

/// Returns the chunk after the cursor: whole blocks of about `bytes_max` bytes, or a single larger
/// record. Also returns the next cursor, or `None` if the chunk contains the trailer. Keeps no
/// state between calls.
pub fn read_chunk<S: ReadSnapshot>(
    snapshot: &S,
    cursor: Option<&StoreCursor>,
    bytes_max: usize,
) -> Result<(Bytes, Option<StoreCursor>), DiskError> {
    let mut encoder = ChunkEncoder::new(bytes_max);
    let (first, from) = match cursor {
        None => {
            encoder.header(format_version(snapshot)?);
            (0, Bytes::new())
        }
        // Continues at the smallest key greater than that of the cursor.
        Some(cursor) => (cursor.bucket, Bytes::from([&cursor.key[..], &[0]].concat())),
    };
    let mut skips_record = cursor.is_some() && mutant!("record-between-chunks-lost");
    for bucket in Bucket::ALL {
        if bucket.number() < first {
            continue;
        }
        let from: &[u8] = if bucket.number() == first { &from } else { &[] };
        let mut full = false;
        snapshot.range(bucket, from, None, &mut |key, value| {
            full = !std::mem::take(&mut skips_record) && !encoder.maybe_record(bucket, key, value);
            if full {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if full {
            let next = encoder.cursor();
            assert!(next.is_some(), "a full chunk has no records");
            return Ok((encoder.finish(), next));
        }
    }
    encoder.trailer(Trailer {
        consistent: snapshot.consistent()?,
        state_hash: snapshot.state_hash()?,
        records: snapshot.extent()?.records,
    });
    Ok((encoder.finish(), None))
}

/// Returns the format version of a snapshot's stream.
fn format_version<S: ReadSnapshot>(snapshot: &S) -> Result<u32, DiskError> {
    if snapshot.get(Bucket::Meta, Bucket::WRITERS_KEY)?.is_some() {
        return Ok(VERSION_WITH_WRITERS);
    }
    let mut version = VERSION;
    for bucket in [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles] {
        snapshot.range(bucket, &[], None, &mut |_, _| {
            version = VERSION_WITH_USERS;
            ControlFlow::Break(())
        })?;
    }
    Ok(version)
}

/// Returns the approximate length of a snapshot's stream in bytes.
pub fn bytes_estimate<S: ReadSnapshot>(snapshot: &S) -> Result<u64, DiskError> {
    let extent = snapshot.extent()?;
    let frame = HEADER_BYTES + 2 * BLOCK_HEADER_BYTES + TRAILER_BYTES;
    Ok(extent.bytes + extent.records * RECORD_HEADER_BYTES + frame as u64)
}

/// Decodes a single chunk. Checks the order and checksums within the chunk. Only `Decoder` detects
/// missing chunks.
pub fn decode_chunk(chunk: &[u8]) -> Result<(WriteBatch, Option<Trailer>), StreamError> {
    let mut decoder = Decoder::new();
    if !chunk.starts_with(&MAGIC[..1]) {
        decoder.stage = DecoderStage::Records;
        decoder.partial = true;
    }
    decoder.push(chunk)?;
    if decoder.buffer.is_empty() && !chunk.is_empty() {
        let batch = decoder.take();
        Ok((batch, decoder.trailer))
    } else {
        Err(decoder.error(StreamErrorKind::Truncated))
    }
}

/// Keeps the last bytes of a stream, to read its trailer without decoding its records.
#[derive(Default, Debug)]
pub(crate) struct StreamTail(Vec<u8>);

impl StreamTail {
    const BYTES: usize = BLOCK_HEADER_BYTES + TRAILER_BYTES;

    /// Adds the next bytes of the stream.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let start = bytes.len().saturating_sub(Self::BYTES);
        self.0.extend_from_slice(&bytes[start..]);
        let excess = self.0.len().saturating_sub(Self::BYTES);
        self.0.drain(..excess);
    }

    /// Returns the trailer if the stream ends with an intact one. Members send no padding.
    pub(crate) fn trailer(&self) -> Option<Trailer> {
        decode_chunk(&self.0).ok()?.1
    }
}

/// Decodes a stream that arrives in pieces of any size.
///
/// Invariant: after an error, every call returns this first error.
#[derive(Debug)]
pub struct Decoder {
    buffer: BytesMut,
    /// Offset of the buffer in the stream.
    offset: u64,
    stage: DecoderStage,
    /// Whether only one chunk from the middle is decoded. Its trailer also counts the records of
    /// other chunks.
    partial: bool,
    last: Option<(Bucket, Bytes)>,
    records: u64,
    batch: WriteBatch,
    trailer: Option<Trailer>,
    failed: Option<StreamError>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DecoderStage {
    Header,
    Records,
    Padding,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// Creates a decoder for the beginning of a stream.
    pub fn new() -> Self {
        Self {
            buffer: BytesMut::new(),
            offset: 0,
            stage: DecoderStage::Header,
            partial: false,
            last: None,
            records: 0,
            batch: WriteBatch::default(),
            trailer: None,
            failed: None,
        }
    }

    /// Decodes the next bytes of the stream. `take` returns the completed records.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        self.buffer.extend_from_slice(bytes);
        let result = self.advance();
        self.failed = result.err();
        result
    }

    /// Returns the records decoded since the last call. The batch with the trailer contains the
    /// consistent index and state hash.
    pub fn take(&mut self) -> WriteBatch {
        std::mem::take(&mut self.batch)
    }

    /// Returns the trailer if it was already read.
    pub fn trailer(&self) -> Option<Trailer> {
        self.trailer
    }

    /// Returns the trailer, or an error if the stream is incomplete or damaged.
    pub fn finish(&self) -> Result<Trailer, StreamError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        match self.trailer {
            Some(trailer) if self.buffer.is_empty() => Ok(trailer),
            Some(_) | None => Err(self.error(StreamErrorKind::Truncated)),
        }
    }

    fn advance(&mut self) -> Result<(), StreamError> {
        if self.stage == DecoderStage::Header {
            if self.buffer.len() < HEADER_BYTES {
                return Ok(());
            }
            self.check_header()?;
            self.consume(HEADER_BYTES);
            self.stage = DecoderStage::Records;
        }
        while let Some((kind, payload)) = self.block()? {
            let whole = BLOCK_HEADER_BYTES + payload.len();
            match (kind, self.stage) {
                (KIND_RECORDS, DecoderStage::Records) => self.on_records(&payload)?,
                (KIND_TRAILER, DecoderStage::Records) => self.on_trailer(&payload)?,
                (KIND_PADDING, DecoderStage::Padding) if payload.iter().all(|byte| *byte == 0) => {}
                _ => return Err(self.error(StreamErrorKind::Block)),
            }
            self.offset += whole as u64;
        }
        Ok(())
    }

    fn check_header(&self) -> Result<(), StreamError> {
        let header = &self.buffer[..HEADER_BYTES];
        if header[..MAGIC.len()] != MAGIC {
            return Err(self.error(StreamErrorKind::Magic));
        }
        if crc32fast::hash(&header[..12]) != read_u32(&header[12..16]) {
            return Err(self.error(StreamErrorKind::Checksum));
        }
        match read_u32(&header[8..12]) {
            VERSION..=VERSION_WITH_WRITERS => Ok(()),
            other => Err(self.error(StreamErrorKind::Version(other))),
        }
    }

    /// Removes the next whole block from the buffer. `offset` stays at the beginning of the block
    /// for error messages.
    fn block(&mut self) -> Result<Option<(u8, Bytes)>, StreamError> {
        if self.buffer.len() < BLOCK_HEADER_BYTES {
            return Ok(None);
        }
        let kind = self.buffer[0];
        let length = read_u32(&self.buffer[1..5]) as usize;
        if length > BLOCK_BYTES_MAX {
            return Err(self.error(StreamErrorKind::Block));
        }
        if self.buffer.len() < BLOCK_HEADER_BYTES + length {
            return Ok(None);
        }
        let mut block = self.buffer.split_to(BLOCK_HEADER_BYTES + length).freeze();
        let payload = block.split_off(BLOCK_HEADER_BYTES);
        if block_checksum(kind, &payload) != read_u32(&block[5..9]) {
            return Err(self.error(StreamErrorKind::Checksum));
        }
        Ok(Some((kind, payload)))
    }

    fn on_records(&mut self, payload: &Bytes) -> Result<(), StreamError> {
        let mut at = 0;
        while at < payload.len() {
            let Some((bucket, key, value)) = split_record(payload, &mut at) else {
                return Err(self.error(StreamErrorKind::Block));
            };
            let ascends = self
                .last
                .as_ref()
                .is_none_or(|(last, before)| (*last, before) < (bucket, &key));
            if !ascends {
                return Err(self.error(StreamErrorKind::Order));
            }
            self.last = Some((bucket, key.clone()));
            self.records += 1;
            self.batch.put(bucket, key, value);
        }
        Ok(())
    }

    fn on_trailer(&mut self, payload: &[u8]) -> Result<(), StreamError> {
        if payload.len() != TRAILER_BYTES {
            return Err(self.error(StreamErrorKind::Block));
        }
        let (term, index) = (read_u64(&payload[..8]), read_u64(&payload[8..16]));
        let trailer = Trailer {
            consistent: EntryId::new(Term::new(term), LogIndex::new(index)),
            state_hash: read_u64(&payload[16..24]),
            records: read_u64(&payload[24..32]),
        };
        if trailer.records != self.records && !self.partial {
            return Err(self.error(StreamErrorKind::Count));
        }
        self.batch.consistent = trailer.consistent;
        self.batch.state_hash = trailer.state_hash;
        self.trailer = Some(trailer);
        self.stage = DecoderStage::Padding;
        Ok(())
    }

    fn consume(&mut self, bytes: usize) {
        let _ = self.buffer.split_to(bytes);
        self.offset += bytes as u64;
    }

    fn error(&self, flaw: StreamErrorKind) -> StreamError {
        StreamError {
            offset: self.offset,
            flaw,
        }
    }
}

/// Error in a stream and its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamError {
    /// Offset of the invalid block in the stream, in bytes.
    pub offset: u64,
    /// Kind of error.
    pub flaw: StreamErrorKind,
}

/// Kind of error in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamErrorKind {
    /// The stream does not begin with the magic number.
    Magic,
    /// The format version is not supported.
    Version(u32),
    /// The header or a block does not match its checksum.
    Checksum,
    /// A block has an unknown kind, is misplaced or malformed.
    Block,
    /// A record is not greater than the previous one.
    Order,
    /// The record count in the trailer is wrong.
    Count,
    /// The stream ended early.
    Truncated,
}

impl fmt::Display for StreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot stream, block at byte {}: ", self.offset)?;
        match self.flaw {
            StreamErrorKind::Magic => f.write_str("not a snapshot"),
            StreamErrorKind::Version(version) => {
                write!(
                    f,
                    "format version {version}, only those up to {VERSION_WITH_WRITERS} are known"
                )
            }
            StreamErrorKind::Checksum => f.write_str("checksum mismatch"),
            StreamErrorKind::Block => f.write_str("malformed or misplaced block"),
            StreamErrorKind::Order => f.write_str("records out of order"),
            StreamErrorKind::Count => f.write_str("records are missing"),
            StreamErrorKind::Truncated => f.write_str("ended early"),
        }
    }
}

impl std::error::Error for StreamError {}

impl From<StreamError> for DiskError {
    fn from(error: StreamError) -> Self {
        Self::new(DiskErrorKind::Corrupt, error.to_string())
    }
}

/// Encodes one chunk. Records are written directly to their final position. The header of a block
/// is filled in when the block is closed.
struct ChunkEncoder {
    out: Vec<u8>,
    /// Start of the open block.
    open: Option<usize>,
    bytes_max: usize,
    last_bucket: Option<Bucket>,
    /// Position of the last key.
    last_key: Range<usize>,
}

impl ChunkEncoder {
    fn new(bytes_max: usize) -> Self {
        Self {
            out: Vec::with_capacity(bytes_max.min(CHUNK_CAPACITY_BYTES)),
            open: None,
            bytes_max,
            last_bucket: None,
            last_key: 0..0,
        }
    }

    fn cursor(&self) -> Option<StoreCursor> {
        self.last_bucket.map(|bucket| StoreCursor {
            bucket: bucket.number(),
            key: Bytes::copy_from_slice(&self.out[self.last_key.clone()]),
        })
    }

    fn header(&mut self, version: u32) {
        self.out.put_slice(&MAGIC);
        self.out.put_u32(version);
        self.out.put_u32(crc32fast::hash(&self.out));
    }

    /// Adds a record and returns true, unless the chunk is full. The first record always fits.
    fn maybe_record(&mut self, bucket: Bucket, key: &[u8], value: &[u8]) -> bool {
        let bytes =
            1 + varint_bytes(key.len()) + varint_bytes(value.len()) + key.len() + value.len();
        assert!(bytes <= BLOCK_BYTES_MAX, "a record of {bytes} bytes");
        if let Some(begin) = self.open
            && self.out.len() - begin - BLOCK_HEADER_BYTES + bytes
                > crate::bound!("stream block_bytes", BLOCK_BYTES)
        {
            self.close();
        }
        let header = if self.open.is_some() {
            0
        } else {
            BLOCK_HEADER_BYTES
        };
        let total = self.out.len() + header + bytes;
        if self.last_bucket.is_some() && total > self.bytes_max {
            return false;
        }
        if self.open.is_none() {
            self.open = Some(self.out.len());
            self.out.put_slice(&[0; BLOCK_HEADER_BYTES]);
        }
        self.out.reserve(bytes);
        self.out.put_u8(bucket.number());
        put_varint(&mut self.out, key.len());
        put_varint(&mut self.out, value.len());
        self.last_bucket = Some(bucket);
        self.last_key = self.out.len()..self.out.len() + key.len();
        self.out.put_slice(key);
        self.out.put_slice(value);
        true
    }

    fn trailer(&mut self, trailer: Trailer) {
        self.close();
        let mut payload = Vec::with_capacity(TRAILER_BYTES);
        payload.put_u64(trailer.consistent.term.get());
        payload.put_u64(trailer.consistent.index.get());
        payload.put_u64(trailer.state_hash);
        payload.put_u64(trailer.records);
        put_block(&mut self.out, KIND_TRAILER, &payload);
    }

    fn close(&mut self) {
        if let Some(begin) = self.open.take() {
            let (header, payload) = self.out[begin..].split_at_mut(BLOCK_HEADER_BYTES);
            put_block_header(&mut &mut *header, KIND_RECORDS, payload);
        }
    }

    fn finish(mut self) -> Bytes {
        self.close();
        self.out.into()
    }
}

fn put_block(out: &mut impl BufMut, kind: u8, payload: &[u8]) {
    put_block_header(out, kind, payload);
    out.put_slice(payload);
}

fn put_block_header(out: &mut impl BufMut, kind: u8, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("blocks are bounded");
    out.put_u8(kind);
    out.put_u32(length);
    out.put_u32(block_checksum(kind, payload));
}

fn block_checksum(kind: u8, payload: &[u8]) -> u32 {
    let length = u32::try_from(payload.len()).expect("blocks are bounded");
    let mut crc = crc32fast::Hasher::new();
    crc.update(&[kind]);
    crc.update(&length.to_be_bytes());
    crc.update(payload);
    crc.finalize()
}

/// Decodes the record at `at` and advances `at`. The result shares the payload's memory. Returns
/// `None` if the record is malformed.
fn split_record(payload: &Bytes, at: &mut usize) -> Option<(Bucket, Bytes, Bytes)> {
    let bucket = Bucket::from_number(*payload.get(*at)?)?;
    *at += 1;
    let key_bytes = split_varint(payload, at)?;
    let value_bytes = split_varint(payload, at)?;
    let key_end = at.checked_add(key_bytes)?;
    let value_end = key_end.checked_add(value_bytes)?;
    if key_bytes == 0 || value_end > payload.len() {
        return None;
    }
    let key = payload.slice(*at..key_end);
    let value = payload.slice(key_end..value_end);
    *at = value_end;
    Some((bucket, key, value))
}

fn split_varint(payload: &[u8], at: &mut usize) -> Option<usize> {
    let mut value = 0;
    for shift in (0..35).step_by(7) {
        let byte = *payload.get(*at)?;
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return usize::try_from(value).ok();
        }
    }
    None
}

fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.put_u8((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn varint_bytes(value: usize) -> usize {
    let bits = usize::BITS - value.leading_zeros();
    (bits.max(1)).div_ceil(7) as usize
}

fn read_u32(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes.try_into().expect("the slice has four bytes"))
}

fn read_u64(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().expect("the slice has eight bytes"))
}

#[cfg(test)]
mod tests;
