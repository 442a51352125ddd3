//! Write-ahead log format: encoding of log writes, and validation and recovery of log segments.
//! This module opens no files. The journal turns each [`SegmentWrite`] into disk operations, and a
//! restart reads the segments through the trait [`LogFiles`].
//!
//! # Layout
//!
//! The log is a sequence of segments, stored in files named `{id:016x}.wal` with consecutive ids. A
//! segment is created full of zeros and made durable before its first write, so a write never
//! changes the size of a file, and a segment never contains old data. All numbers are
//! little-endian.
//!
//! ```text
//! segment:  | write | write | write | zeros ...                                  to its capacity
//! write:    | header 48 | record | record | ... | trailer 8 x a5 | zeros to the next 512 bytes |
//!
//! header:    0  magic "fWAL"                    24  offset of this write in the segment, u64
//!            4  crc32 of bytes 8..48            32  capacity of the segment, u64
//!            8  crc32 of bytes 48.. to the      40  bytes of records, u32
//!               end of the write, u32           44  blank sectors: how many of the write's
//!           12  crc of the write before, u32        sectors are all zero, u32
//!           16  segment id, u64
//!
//! record:   | length u32 | kind u8 | entry kind u8 | 0 u16 | body | zeros to the next 8 bytes |
//!   1 header      fated.record.SegmentHeader: format, cluster, member, and the entry before
//!   2 entry       term u64, index u64, data
//!   3 hard state  fated.record.HardState, with the amnesia of the member if that changes
//!   4 snapshot    fated.record.SnapshotRecord; the log holds the entry
//!   5 snapshot    the same; a snapshot takes the place of the log
//!   6 format      u32, the data format that a version must support
//! ```
//!
//! Format 2 adds users to format 1. A log is marked as format 2 by its first auth entry, or by a
//! format record if the users came with a snapshot. Each later segment repeats the format in its
//! header. Versions without auth support reject the entry, the record and the header, so they
//! cannot serve the data without access control. Format 3 adds the writer of a revision and is
//! marked by a format record.
//!
//! The first write of a segment begins with a header record and repeats the current hard state and
//! snapshot record, so that earlier segments can be removed. The field "crc of the write before"
//! holds the header checksum of the previous write, also across segments. A lost, swapped or
//! outdated write or file therefore breaks the chain. The segment id and offset in the header
//! detect misplaced writes and reads. Each write starts on a new sector, so no sector with
//! acknowledged bytes is ever written again.
//!
//! # Torn tail or corruption
//!
//! The journal issues one write at a time and acknowledges nothing before that write is durable.
//! After a crash, only the *last* write can be incomplete, and it was never acknowledged. Any
//! subset of its 512-byte sectors may have been written. The others still hold zeros. Therefore:
//!
//! - A write followed by other data was durable. If it is incomplete now, the log is corrupt.
//!   The same holds for a write that contains the header of the next one, which a disk misdirected.
//! - The header contains the number of blank sectors, and the trailer is never blank. If the last
//!   write fails its checksum although no sector and no trailer is missing, it was altered and not
//!   interrupted: the log is corrupt.
//! - If the last write lacks sectors or its trailer, or lacks its header sector and no later write
//!   follows, it is a torn tail. Recovery drops it and reports it. Before the next append, the
//!   encoder zeros it except for the magic number, which counts as a missing header sector, and
//!   writes the member's amnesia over that. A crash in between leaves a torn tail. If the file was
//!   truncated and has no space for that record, the zeros extend it.
//! - A file shorter than the capacity in its headers was truncated by something other than a crash.
//!
//! Some corruption cannot be distinguished from a torn tail, because the bytes are the same: an
//! acknowledged last write with sectors or its end blanked later, several last writes blanked up to
//! the end, and a last segment that was emptied. Recovery treats these as incomplete writes unless
//! the backend or the snapshot record proves that more entries existed. After a torn tail, the
//! member therefore votes only when the other members have reported their logs. In every other
//! doubtful case the log is rejected. This includes a torn write without a header that contains a
//! value resembling a later header.
//!
//! # Invariants
//!
//! - Every record is validated by [`Outline`]: by assertion in the encoder, by returning a fault in
//!   recovery. Entries are consecutive. Nothing at or below the commit index or the snapshot record
//!   is overwritten. Term and commit index never decrease. A vote never changes within its term.
//! - `commit <= last index` at every point of the log, so each prefix of it is a valid log.
//! - A segment may be removed only if a durable snapshot record covers its entries and a later
//!   segment is durable.

mod encode;
mod fault;
mod files;
mod frame;
#[doc(hidden)]
pub mod fuzz;
mod outline;
mod readable;
mod record;
mod recover;
mod segment;

#[cfg(test)]
mod tests;

pub use encode::{Encoder, Prepare, SegmentWrite};
pub use fault::{Finding, LogFault};
pub use files::{LogFiles, read_log, remove_unfinished, unfinished_name};
pub use frame::extends_log;
pub use outline::{Contradiction, Outline};
#[doc(hidden)]
pub use readable::{LogSalvage, last_readable_entry};
pub use record::{Format, Record};
pub use recover::{RecoveredLog, Recovery, Remains, TornTail};
pub use segment::{
    FIRST_SEGMENT, Position, SECTOR_BYTES, SEGMENT_BYTES_MIN, parse_segment_name, segment_name,
};
