//! The content of the files of a backup, format 1. The object store may encrypt it.
//!
//! ```text
//! file   := gzip(header | changes)
//! header := "fatedbak" | format u8 | kind u8 | saved by a client u8
//!           | cluster | timeline | lineage | sequence | upload | parts | start | end
//! moment := log index | revision | Unix time in ms | state hash | CRC-32 of the last record
//! ```
//!
//! Numbers have 8 bytes, big-endian. `change` describes the changes. The checksum and the length of
//! gzip cover the whole file. The header repeats what the name states, so a file under a wrong name
//! is detected too.

use std::{
    fmt,
    io::{Read, Write},
};

use bytes::{Buf, BufMut, Bytes};
use fated_core::kernel::ClusterId;
use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use prost_types::Timestamp;

use crate::BackupError;

const MAGIC: &[u8] = b"fatedbak";
const FORMAT: u8 = 1;
/// Maximum size of a decompressed file. It is several times the largest that an uploader writes.
pub const FILE_BYTES_MAX: u64 = 1 << 30;
/// Highest index, revision and time in a header. It leaves room for additions, and for the writes
/// after a restore that has raised the revision to its limit, half of `i64::MAX`.
const MOMENT_MAX: u64 = 3 << 61;
/// Size of each of the samples that show whether a body can be compressed.
const SAMPLE_BYTES: usize = 32 << 10;
const SAMPLES: usize = 4;

/// A point in the history of a cluster.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Moment {
    /// Last log entry. A client cannot see the log, and uses the revision instead.
    pub index: u64,
    /// Revision of the store.
    pub revision: i64,
    /// Unix time in milliseconds on the clock of the uploader. Never decreases within a timeline.
    pub time_ms: u64,
    /// Hash of the state machine, which tells histories with equal indexes apart. 0 for a client.
    pub(crate) state_hash: u64,
    /// Checksum of the last record, which serves the same purpose where the hash is unknown.
    pub(crate) record: u32,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = time_text(self.time_ms);
        write!(f, "revision {} at {time}", self.revision)
    }
}

/// Formats a Unix time in milliseconds as in RFC 3339.
pub fn time_text(time_ms: u64) -> String {
    let time = Timestamp {
        seconds: (time_ms / 1000).cast_signed(),
        nanos: (time_ms % 1000) as i32 * 1_000_000,
    };
    time.to_string()
}

/// Parses a time of RFC 3339 into Unix milliseconds. The zone is required, because a wrong guess
/// would restore another state.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let clock = text.get(11..).unwrap_or_default();
    let time = text.parse::<Timestamp>().ok();
    let time = time.filter(|_| clock.contains(['Z', 'z', '+', '-']));
    let millis =
        time.map(|time| time.seconds.saturating_mul(1000) + i64::from(time.nanos / 1_000_000));
    millis
        .and_then(|millis| u64::try_from(millis).ok())
        .ok_or_else(|| "expected a time with its zone, such as 2026-01-31T08:00:00Z".to_owned())
}

/// Role of a file. The numbers are part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileKind {
    /// The changes between two moments: in its body, or in parts if they were read from the store.
    Segment = 1,
    /// Refers to the parts of a whole state.
    Snapshot = 2,
    /// A piece of a snapshot or of a segment.
    Part = 3,
}

/// Header of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileHeader {
    pub kind: FileKind,
    /// Whether a client has saved the timeline, which lacks the changes that no watch reports.
    pub is_external: bool,
    pub cluster: ClusterId,
    pub timeline: u64,
    /// First timeline of this history. Differs from `timeline` after a gap.
    pub lineage: u64,
    /// Number of a segment, from 1 on. A snapshot has that of a segment that ends at or before it.
    pub sequence: u64,
    /// Random number in the names of the parts.
    pub upload: u64,
    /// Number of parts. In a part, its own number.
    pub parts: u64,
    /// Moment before the changes of a segment.
    pub start: Moment,
    /// Moment of a snapshot, or after the changes of a segment.
    pub end: Moment,
}

impl FileHeader {
    /// Returns the file with this header.
    pub fn encode(&self, body: &[u8]) -> Bytes {
        let mut header = MAGIC.to_vec();
        header.extend([FORMAT, self.kind as u8, u8::from(self.is_external)]);
        let names = [self.cluster.get(), self.timeline, self.lineage];
        let numbers = [self.sequence, self.upload, self.parts];
        let moments = [self.start, self.end].map(|at| {
            let (revision, record) = (at.revision.cast_unsigned(), u64::from(at.record));
            [at.index, revision, at.time_ms, at.state_hash, record]
        });
        for number in [&names[..], &numbers, &moments[0], &moments[1]].concat() {
            header.put_u64(number);
        }
        match is_compressible(body) {
            true => gzip(&[&header, body], Compression::fast()).into(),
            false => gzip(&[&header, body], Compression::none()).into(),
        }
    }

    /// Returns the header and the body of a file.
    pub fn decode(name: &str, file: &[u8]) -> Result<(Self, Bytes), BackupError> {
        let (mut content, mut decoder) = (Vec::new(), GzDecoder::new(file));
        let read = (&mut decoder)
            .take(FILE_BYTES_MAX)
            .read_to_end(&mut content);
        read.map_err(|error| BackupError::damaged(name, error))?;
        if !decoder.into_inner().is_empty() {
            return Err(BackupError::damaged(name, "it is too long"));
        }
        let mut content = Bytes::from(content);
        let header = match content.strip_prefix(MAGIC) {
            Some([FORMAT, ..]) => {
                content.advance(MAGIC.len() + 1);
                Self::parse(&mut content)
            }
            Some([number, ..]) => {
                let (name, number) = (name.to_owned(), *number);
                return Err(BackupError::Format { name, number });
            }
            Some([]) | None => None,
        };
        let header = header.ok_or_else(|| BackupError::damaged(name, "its header is invalid"))?;
        Ok((header, content))
    }

    fn parse(content: &mut Bytes) -> Option<Self> {
        let kinds = [FileKind::Segment, FileKind::Snapshot, FileKind::Part];
        let kind = content.try_get_u8().ok()?;
        let moment = |content: &mut Bytes| {
            let mut small = || content.try_get_u64().ok().filter(|it| *it <= MOMENT_MAX);
            Some(Moment {
                index: small()?,
                revision: small()?.cast_signed(),
                time_ms: small()?,
                state_hash: content.try_get_u64().ok()?,
                record: content.try_get_u64().ok()?.try_into().ok()?,
            })
        };
        Some(Self {
            kind: kinds.into_iter().find(|known| *known as u8 == kind)?,
            is_external: content.try_get_u8().ok()? != 0,
            cluster: ClusterId::new(content.try_get_u64().ok()?),
            timeline: content.try_get_u64().ok()?,
            lineage: content.try_get_u64().ok()?,
            sequence: content.try_get_u64().ok()?,
            upload: content.try_get_u64().ok()?,
            parts: content.try_get_u64().ok()?,
            start: moment(content)?,
            end: moment(content)?,
        })
    }
}

/// Returns false if samples of a large body shrink by less than a fifth. Encrypted values are such
/// data, and deflate spends most time on them.
fn is_compressible(body: &[u8]) -> bool {
    if body.len() < 2 * SAMPLES * SAMPLE_BYTES {
        return true;
    }
    let sections = body.chunks_exact(body.len() / SAMPLES);
    let samples: Vec<&[u8]> = sections.map(|section| &section[..SAMPLE_BYTES]).collect();
    gzip(&samples, Compression::fast()).len() < SAMPLES * SAMPLE_BYTES * 4 / 5
}

fn gzip(pieces: &[&[u8]], level: Compression) -> Vec<u8> {
    let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
    // Pages that the output does not reach are never touched.
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes + bytes / 64), level);
    let written = pieces.iter().try_for_each(|piece| encoder.write_all(piece));
    let file = written.and_then(|()| encoder.finish());
    file.expect("a write to memory succeeds")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_holds_the_revisions_after_the_highest_bump() {
        for (revision, is_valid) in [(i64::MAX / 2 + 1_000_000, true), (i64::MAX, false)] {
            let end = Moment {
                index: revision.cast_unsigned(),
                revision,
                ..Moment::default()
            };
            let header = FileHeader {
                kind: FileKind::Segment,
                is_external: true,
                cluster: ClusterId::new(1),
                timeline: 1,
                lineage: 1,
                sequence: 1,
                upload: 1,
                parts: 0,
                start: Moment::default(),
                end,
            };
            let decoded = FileHeader::decode("name", &header.encode(&[])).ok();
            assert_eq!(decoded.map(|file| file.0), is_valid.then_some(header));
        }
    }
}
