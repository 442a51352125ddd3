//! Framing of a write: header, checksums, and classification of the data at a position in a
//! segment. The parent module describes the layout and the rules.

use super::{Finding, SECTOR_BYTES, segment::sector_ceil};
use crate::kernel::SegmentId;

/// Size of a write header in bytes.
pub(super) const HEADER_BYTES: usize = 48;
const TRAILER: [u8; 8] = [0xa5; 8];
const MAGIC: [u8; 4] = *b"fWAL";
const SECTOR: usize = SECTOR_BYTES as usize;

const _: () = assert!(HEADER_BYTES < SECTOR, "a header lies in one sector");

/// Position of a write and checksum of the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FramePosition {
    pub segment: SegmentId,
    pub offset: u64,
    /// Segment size in bytes.
    pub capacity: u64,
    /// Header checksum of the previous write.
    pub chain: u32,
}

/// Data found at a position in a segment.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum FrameRead<'a> {
    /// Complete write, and the position of the next one.
    Write {
        records: &'a [u8],
        next: FramePosition,
    },
    /// Only zeros up to the end of the segment.
    End,
    /// Incomplete last write. Only zeros follow after `end`.
    Torn { end: u64 },
    /// Invalid data. The member must not start.
    Fault(Finding),
}

/// Write that has passed its checksums.
pub(super) struct IntactWrite<'a> {
    pub records: &'a [u8],
    /// Header checksum of the previous write.
    pub previous: u32,
    /// Header checksum of this write.
    pub own: u32,
}

/// Returns the size on disk of a write with `record_bytes` bytes of records.
pub(super) fn write_bytes(record_bytes: u64) -> u64 {
    sector_ceil(HEADER_BYTES as u64 + record_bytes + TRAILER.len() as u64)
}

/// Completes a write. The buffer holds space for the header, followed by the records. Returns the
/// position of the next write.
pub(super) fn seal(buffer: &mut Vec<u8>, cursor: FramePosition) -> FramePosition {
    assert!(buffer.len() > HEADER_BYTES, "a write without records");
    assert!(
        cursor.offset.is_multiple_of(SECTOR_BYTES),
        "a write inside a sector"
    );
    let length = buffer.len() - HEADER_BYTES;
    buffer.extend_from_slice(&TRAILER);
    buffer.resize(buffer.len().next_multiple_of(SECTOR), 0);
    let end = cursor.offset + buffer.len() as u64;
    assert!(end <= cursor.capacity, "a write beyond its segment");

    let header = FrameHeader {
        content: checksum(cursor.chain, &buffer[HEADER_BYTES..]),
        previous: cursor.chain,
        segment: cursor.segment,
        offset: cursor.offset,
        capacity: cursor.capacity,
        length: u32::try_from(length).expect("limits keep a write below 4 GiB"),
        // The first sector contains the magic number and cannot be blank.
        blanks: blank_sectors(&buffer[SECTOR..]),
    };
    let chain = header.encode(buffer);
    assert_eq!(FrameHeader::decode(buffer), Some((header, chain)));
    FramePosition {
        offset: end,
        chain,
        ..cursor
    }
}

/// Classifies the data at `offset` of a segment. `chain` is `None` for the first write that is
/// read.
pub(super) fn read(
    bytes: &[u8],
    segment: SegmentId,
    offset: u64,
    chain: Option<u32>,
) -> FrameRead<'_> {
    let Some(rest) = usize::try_from(offset).ok().and_then(|at| bytes.get(at..)) else {
        return FrameRead::End;
    };
    if is_blank(rest) {
        return FrameRead::End;
    }
    let torn = || FrameRead::Torn {
        end: offset + written_bytes(rest),
    };
    let Some((header, own)) = FrameHeader::decode(rest) else {
        return if rest.len() < SECTOR {
            FrameRead::Fault(Finding::HeaderDamaged)
        } else if is_blank(
            rest[..SECTOR]
                .strip_prefix(&MAGIC)
                .unwrap_or(&rest[..SECTOR]),
        ) {
            if later_header(rest, segment, offset) {
                FrameRead::Fault(Finding::WriteIncomplete)
            } else {
                torn()
            }
        } else if is_blank(&rest[HEADER_BYTES..]) {
            // The header is incomplete, and no record of this write reached the disk.
            torn()
        } else {
            FrameRead::Fault(Finding::HeaderDamaged)
        };
    };
    if let Some(finding) = header.position_error(bytes.len() as u64, segment, offset, chain) {
        return FrameRead::Fault(finding);
    }
    let (write, behind) = rest.split_at(header.write_bytes());
    if checksum(header.previous, &write[HEADER_BYTES..]) == header.content {
        let records = &write[HEADER_BYTES..HEADER_BYTES + header.length as usize];
        let next = FramePosition {
            segment,
            offset: offset + write.len() as u64,
            capacity: header.capacity,
            chain: own,
        };
        return FrameRead::Write { records, next };
    }
    let unfinished = header.is_unfinished(write) && !contains_next_header(write, own);
    match (unfinished, is_blank(behind)) {
        (true, true) => torn(),
        (true, false) => FrameRead::Fault(Finding::WriteIncomplete),
        (false, _) => FrameRead::Fault(Finding::ContentDamaged),
    }
}

/// Returns each write that passes its checksums at its own position, whatever precedes it. The data
/// after a valid header is never taken for a header, because a value may resemble one.
pub(super) fn intact_writes(
    bytes: &[u8],
    segment: SegmentId,
) -> impl Iterator<Item = IntactWrite<'_>> {
    let mut offset = 0_usize;
    std::iter::from_fn(move || {
        loop {
            let rest = bytes.get(offset..)?;
            let header = FrameHeader::decode(rest);
            let header =
                header.filter(|(it, _)| (it.segment, it.offset) == (segment, offset as u64));
            let length = header.map_or(SECTOR, |(header, _)| header.write_bytes());
            offset = offset.saturating_add(length);
            if let Some(((header, own), content)) = header.zip(rest.get(HEADER_BYTES..length))
                && checksum(header.previous, content) == header.content
            {
                return Some(IntactWrite {
                    records: &content[..header.length as usize],
                    previous: header.previous,
                    own,
                });
            }
        }
    })
}

/// Marks the zeros that overwrite a torn tail, so that they still count as one. The mark is the
/// magic number without a header.
pub(super) fn mark_torn(zeros: &mut [u8]) {
    zeros[..MAGIC.len()].copy_from_slice(&MAGIC);
}

/// Returns true if the bytes of a write extend the log. The other writes erase a torn tail.
pub fn extends_log(bytes: &[u8]) -> bool {
    FrameHeader::decode(bytes).is_some()
}

/// Returns true if all bytes are zero.
pub(super) fn is_blank(bytes: &[u8]) -> bool {
    // Compares whole sectors, because a slice comparison processes many bytes at a time.
    bytes
        .chunks(SECTOR)
        .all(|sector| *sector == [0; SECTOR][..sector.len()])
}

fn blank_sectors(bytes: &[u8]) -> u32 {
    let count = bytes
        .chunks(SECTOR)
        .filter(|sector| is_blank(sector))
        .count();
    u32::try_from(count).expect("a write below 4 GiB has fewer sectors")
}

/// Returns the number of bytes up to the end of the last sector that is not blank.
fn written_bytes(rest: &[u8]) -> u64 {
    let sectors = rest.chunks(SECTOR).rposition(|sector| !is_blank(sector));
    sectors.map_or(0, |last| (last as u64 + 1) * SECTOR_BYTES)
}

/// Returns true if a later write begins after the blank first sector. This proves that the write at
/// `offset` was durable.
fn later_header(rest: &[u8], segment: SegmentId, offset: u64) -> bool {
    (offset..)
        .step_by(SECTOR)
        .zip(rest.chunks(SECTOR))
        .filter_map(|(at, sector)| Some((at, FrameHeader::decode(sector)?.0)))
        .any(|(at, header)| header.segment == segment && header.offset == at)
}

/// Returns true if the next write was misdirected into this one, whose header has the checksum
/// `own`. This proves that this write was durable.
fn contains_next_header(write: &[u8], own: u32) -> bool {
    let mut headers = write.chunks(SECTOR).filter_map(FrameHeader::decode);
    headers.any(|(header, _)| header.previous == own)
}

fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FrameHeader {
    content: u32,
    previous: u32,
    segment: SegmentId,
    offset: u64,
    capacity: u64,
    length: u32,
    blanks: u32,
}

impl FrameHeader {
    /// Writes the header into the first bytes and returns its checksum.
    fn encode(&self, bytes: &mut [u8]) -> u32 {
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.content.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.previous.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.segment.get().to_le_bytes());
        bytes[24..32].copy_from_slice(&self.offset.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.capacity.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.length.to_le_bytes());
        bytes[44..48].copy_from_slice(&self.blanks.to_le_bytes());
        let own = checksum(0, &bytes[8..HEADER_BYTES]);
        bytes[4..8].copy_from_slice(&own.to_le_bytes());
        own
    }

    /// Returns the header at the beginning of `bytes` and its checksum, or `None` if there is no
    /// valid header.
    fn decode(bytes: &[u8]) -> Option<(Self, u32)> {
        let bytes = bytes.first_chunk::<HEADER_BYTES>()?;
        if bytes[0..4] != MAGIC {
            return None;
        }
        let short = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };
        let long = |at: usize| u64::from(short(at)) | (u64::from(short(at + 4)) << 32);
        let own = short(4);
        let header = Self {
            content: short(8),
            previous: short(12),
            segment: SegmentId::new(long(16)),
            offset: long(24),
            capacity: long(32),
            length: short(40),
            blanks: short(44),
        };
        (checksum(0, &bytes[8..]) == own).then_some((header, own))
    }

    /// Returns an error if this valid header does not belong to the position where it was found.
    fn position_error(
        &self,
        file_bytes: u64,
        segment: SegmentId,
        offset: u64,
        chain: Option<u32>,
    ) -> Option<Finding> {
        if self.segment != segment || self.offset != offset {
            let (segment, offset) = (self.segment, self.offset);
            return Some(Finding::Misplaced { segment, offset });
        }
        if let Some(expected) = chain.filter(|chain| *chain != self.previous) {
            let found = self.previous;
            return Some(Finding::ChainBroken { expected, found });
        }
        if file_bytes < self.capacity {
            let (found, expected) = (file_bytes, self.capacity);
            return Some(Finding::FileShort { found, expected });
        }
        let inside = offset
            .checked_add(self.write_bytes() as u64)
            .is_some_and(|end| end <= self.capacity);
        (!inside).then_some(Finding::HeaderDamaged)
    }

    fn write_bytes(&self) -> usize {
        usize::try_from(write_bytes(u64::from(self.length))).unwrap_or(usize::MAX)
    }

    /// Returns true if a write with a wrong checksum lacks a sector or the trailer, as after a
    /// crash.
    fn is_unfinished(&self, write: &[u8]) -> bool {
        let trailer = HEADER_BYTES + self.length as usize;
        let last = write[trailer + TRAILER.len() - 1];
        let lost = blank_sectors(&write[SECTOR..]) > self.blanks;
        last == 0 || lost
    }
}
