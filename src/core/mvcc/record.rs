//! Encoding of the records in bucket `Key`: protobuf `KeyValue` as in etcd, optionally preceded by
//! the writer of the revision. A tombstone contains only its key.

use bytes::{BufMut, Bytes};
use fated_proto::mvccpb::KeyValue;
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

use super::{
    key_index::KeyMeta,
    revision::{RecordKey, corrupt},
    writer,
};
use crate::kernel::{DiskError, chunks::SharedChunks};

/// Fields of a record that borrow from it, for the index and filters. The value is not copied.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct RecordHeader<'a> {
    /// Key of the record.
    pub key: &'a [u8],
    /// Create revision.
    pub created: i64,
    /// Main revision of this change.
    pub modified: i64,
    /// Number of puts since the key was created, including this one.
    pub version: i64,
    /// Id of the attached lease, or zero.
    pub lease: i64,
    /// Value of the record. Empty in a tombstone.
    pub value: &'a [u8],
}

impl RecordHeader<'_> {
    /// Returns the record with a copy of its key and with `value`, which must equal its own.
    pub fn with_value(&self, value: Bytes) -> KeyValue {
        self.with(Bytes::copy_from_slice(self.key), value)
    }

    /// Returns the record with this key and value.
    #[inline]
    pub fn with(&self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.created,
            mod_revision: self.modified,
            version: self.version,
            value,
            lease: self.lease,
        }
    }
}

/// Size of a chunk in bytes.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of key and value in bytes above which a record gets a separate allocation.
const SHARED_BYTES_MAX: usize = 1024;

/// Allocates encoded records. Those of a batch are written and freed together.
#[derive(Default, Debug)]
pub(super) struct RecordBuffer(SharedChunks<CHUNK_BYTES>);

impl RecordBuffer {
    /// Encodes a change. Returns the encoded record key, and the record preceded by `writer`.
    /// If `shares_record` holds for the change, its key and value become slices of the record.
    pub fn record(&mut self, at: RecordKey, writer: &[u8], kv: &mut KeyValue) -> (Bytes, Bytes) {
        let at = at.encode();
        let at = at.as_slice();
        if shares_record(kv) {
            let record = encode(writer, kv);
            let RecordHeader { key, value, .. } = header(&record).expect("it was just encoded");
            (kv.key, kv.value) = (record.slice_ref(key), record.slice_ref(value));
            return (self.0.encode(|out| out.extend_from_slice(at)), record);
        }
        let mut record = self.0.encode(|out| {
            out.extend_from_slice(at);
            out.extend_from_slice(writer);
            append(kv, out);
        });
        (record.split_to(at.len()), record)
    }
}

/// Returns true if the record of a change has a separate allocation, which the key and the value of
/// its event share. Such an event keeps no other data in memory, so watches need no copy of it.
pub(crate) fn shares_record(kv: &KeyValue) -> bool {
    kv.key.len() + kv.value.len() > SHARED_BYTES_MAX
}

/// Encodes a change, preceded by `writer`.
pub(super) fn encode(writer: &[u8], kv: &KeyValue) -> Bytes {
    let mut record = Vec::with_capacity(writer.len() + kv.encoded_len());
    record.extend_from_slice(writer);
    append(kv, &mut record);
    record.into()
}

/// Appends the same bytes as the generated encoder. That one clones key and value, and the atomic
/// operation of each drop waits until the copy has reached the cache.
fn append(kv: &KeyValue, out: &mut impl BufMut) {
    append_bytes(1, &kv.key, out);
    for (tag, number) in [
        (2, kv.create_revision),
        (3, kv.mod_revision),
        (4, kv.version),
    ] {
        append_number(tag, number, out);
    }
    append_bytes(5, &kv.value, out);
    append_number(6, kv.lease, out);
}

/// Appends a field of a record, unless it is empty.
pub(super) fn append_bytes(tag: u32, bytes: &[u8], out: &mut impl BufMut) {
    if !bytes.is_empty() {
        encoding::encode_key(tag, WireType::LengthDelimited, out);
        encoding::encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

/// Appends a field of a record, unless it is zero.
pub(super) fn append_number(tag: u32, number: i64, out: &mut impl BufMut) {
    if number != 0 {
        encoding::int64::encode(tag, &number, out);
    }
}

/// Returns the size of a record as a field of a response, with the longest id for its lease.
pub(super) fn response_bytes(key: &[u8], meta: KeyMeta, value_bytes: usize) -> usize {
    let field = |number: u64| usize::from(number != 0) * (1 + encoding::encoded_len_varint(number));
    let with_length = |bytes: usize| field(bytes as u64) + bytes;
    let numbers = [
        meta.create,
        meta.modified,
        meta.version,
        -i64::from(meta.has_lease),
    ];
    let numbers: usize = numbers.iter().map(|it| field(it.cast_unsigned())).sum();
    with_length(with_length(key.len()) + numbers + with_length(value_bytes))
}

/// Decodes a whole record. Key and value share the memory of `record`.
pub(super) fn decode(record: Bytes) -> Result<KeyValue, DiskError> {
    KeyValue::decode(record).map_err(decode_error)
}

/// Decodes a record without a copy.
#[inline(always)]
pub(super) fn header(record: &[u8]) -> Result<RecordHeader<'_>, DiskError> {
    let (mut rest, mut header) = (writer::strip_writer(record), RecordHeader::default());
    // Fast path for the order in which fields are written.
    header.key = take_bytes(0x0a, &mut rest).unwrap_or_default();
    header.created = take_number(0x10, &mut rest).unwrap_or(0);
    header.modified = take_number(0x18, &mut rest).unwrap_or(0);
    header.version = take_number(0x20, &mut rest).unwrap_or(0);
    header.value = take_bytes(0x2a, &mut rest).unwrap_or_default();
    match rest {
        [] => Ok(header),
        _ => parse(rest, header).map_err(decode_error),
    }
}

/// Removes a number from the beginning of `rest` if it has this tag and a short encoding.
#[inline(always)]
fn take_number(tag: u8, rest: &mut &[u8]) -> Option<i64> {
    let (number, behind) = match rest.strip_prefix(&[tag])? {
        [number @ 0..0x80, behind @ ..] => (i64::from(*number), behind),
        longer => short_varint(longer)?,
    };
    *rest = behind;
    Some(number)
}

/// Like `take_number`, for a field with a length.
#[inline(always)]
fn take_bytes<'a>(tag: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut behind = *rest;
    let len = usize::try_from(take_number(tag, &mut behind)?).ok()?;
    let (bytes, behind) = behind.split_at_checked(len)?;
    *rest = behind;
    Some(bytes)
}

/// Adds fields in any order and encoding to a header.
fn parse<'a>(
    mut rest: &'a [u8],
    mut header: RecordHeader<'a>,
) -> Result<RecordHeader<'a>, DecodeError> {
    while !rest.is_empty() {
        let (field, wire) = decode_key(&mut rest)?;
        match (field, wire) {
            (1 | 5, WireType::LengthDelimited) => {
                let len = decode_varint(&mut rest)?;
                let whole = rest;
                let at = usize::try_from(len)
                    .ok()
                    .filter(|len| *len <= whole.len())
                    .ok_or_else(invalid_record_error)?;
                match field {
                    1 => (header.key, rest) = whole.split_at(at),
                    _ => (header.value, rest) = whole.split_at(at),
                }
            }
            (2, WireType::Varint) => header.created = decode_varint(&mut rest)? as i64,
            (3, WireType::Varint) => header.modified = decode_varint(&mut rest)? as i64,
            (4, WireType::Varint) => header.version = decode_varint(&mut rest)? as i64,
            (6, WireType::Varint) => header.lease = decode_varint(&mut rest)? as i64,
            (1..=6, _) => return Err(invalid_record_error()),
            _ => skip_field(wire, field, &mut rest, DecodeContext::default())?,
        }
    }
    Ok(header)
}

/// Decodes a varint of at most eight bytes. Returns it with the remaining bytes, or `None` if it is
/// longer or fewer than eight bytes remain.
#[inline(always)]
fn short_varint(bytes: &[u8]) -> Option<(i64, &[u8])> {
    const LAST: u64 = 0x8080_8080_8080_8080;
    let word = u64::from_le_bytes(*bytes.first_chunk()?);
    let ends = !word & LAST;
    if ends == 0 {
        return None;
    }
    let len = ends.trailing_zeros() as usize / 8 + 1;
    // Joins the lower seven bits of each byte, pairwise in three steps.
    let bits = word & (ends ^ (ends - 1)) & !LAST;
    let bits = (bits & 0x007f_007f_007f_007f) | ((bits & 0x7f00_7f00_7f00_7f00) >> 1);
    let bits = (bits & 0x0000_3fff_0000_3fff) | ((bits & 0x3fff_0000_3fff_0000) >> 2);
    let bits = (bits & 0x0fff_ffff) | ((bits & 0x0fff_ffff_0000_0000) >> 4);
    Some((bits.cast_signed(), &bytes[len..]))
}

/// Returns the general decoder's error for an invalid record.
fn invalid_record_error() -> DecodeError {
    decode_varint(&mut &[0x80u8][..]).expect_err("unterminated varint")
}

fn decode_error(error: DecodeError) -> DiskError {
    corrupt(format!("key-value record does not decode: {error}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{super::revision::Revision, *};

    proptest! {
        // Goal: the fast header parser and the generated decoder agree on every valid and damaged
        // record.
        #[test]
        fn header_agrees_with_the_whole_record(
            key in prop::collection::vec(any::<u8>(), 0..200),
            value in prop::collection::vec(any::<u8>(), 0..200),
            numbers in any::<[(i64, u8); 4]>(),
            flip in prop::option::of((any::<prop::sample::Index>(), any::<u8>())),
        ) {
            // Numbers with encodings of every length.
            let numbers = numbers.map(|(number, shift)| number >> (shift % 64));
            let [create_revision, mod_revision, version, lease] = numbers;
            let kv = KeyValue {
                key: key.into(), create_revision, mod_revision, version, value: value.into(), lease,
            };
            let mut bytes = encode(&[], &kv).to_vec();
            prop_assert_eq!(&bytes, &kv.encode_to_vec());
            let (create, modified, has_lease) = (create_revision, mod_revision, lease != 0);
            let meta = KeyMeta { create, modified, sub: 0, version, has_lease };
            let actual = crate::kernel::EncodedRange::appended_bytes(&bytes);
            let estimates = actual..=actual + 10 * usize::from(lease > 0);
            let estimate = response_bytes(&kv.key, meta, kv.value.len());
            prop_assert!(bytes.is_empty() || estimates.contains(&estimate));
            if let Some((at, byte)) = flip && !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            let whole = decode(bytes.clone().into());
            let quick = header(&bytes);
            prop_assert_eq!(quick.is_ok(), whole.is_ok());
            if let (Ok(whole), Ok(quick)) = (whole, quick) {
                prop_assert_eq!(&whole.key[..], quick.key);
                prop_assert_eq!(whole.create_revision, quick.created);
                prop_assert_eq!(whole.mod_revision, quick.modified);
                prop_assert_eq!(whole.version, quick.version);
                prop_assert_eq!(whole.lease, quick.lease);
                prop_assert_eq!(&whole.value[..], quick.value);
            }
        }
    }

    // Goal: a record in a shared chunk equals a separately encoded one, for every length and
    // position.
    #[test]
    fn buffered_records_equal_single_ones() {
        let mut buffer = RecordBuffer::default();
        let mut written = Vec::new();
        for main in 1..400 {
            let mut kv = KeyValue {
                key: Bytes::from_static(b"key"),
                mod_revision: main,
                value: vec![main as u8; (main as usize * 37) % (SHARED_BYTES_MAX + 200)].into(),
                ..KeyValue::default()
            };
            let at = RecordKey::put(Revision::new(main, 0));
            let writer = &[0x7a, 1, 0][..(main as usize % 2) * 3];
            let (before, (key, record)) = (kv.clone(), buffer.record(at, writer, &mut kv));
            assert_eq!(kv, before);
            let is_within = |part: &Bytes| record.as_ptr_range().contains(&part.as_ptr());
            assert_eq!(
                is_within(&kv.key) && is_within(&kv.value),
                shares_record(&kv)
            );
            written.push(((key, record), at, writer, kv));
        }
        for ((key, record), at, writer, kv) in written {
            assert_eq!(key, at.encode().to_bytes());
            assert_eq!(record, encode(writer, &kv));
            assert_eq!(writer::strip_writer(&record), encode(&[], &kv));
        }
    }

    #[test]
    fn a_tombstone_holds_its_key_only() {
        let kv = KeyValue {
            key: "ab".into(),
            ..KeyValue::default()
        };
        let record = encode(&[], &kv);
        assert_eq!(&record[..], b"\x0a\x02ab");
    }
}
