//! Errors in the log that prevent a start, with file, offset and cause.

use std::fmt;

use super::{Contradiction, segment_name};
use crate::kernel::{ClusterId, EntryId, Fault, LogIndex, MemberId, SegmentId};

/// Invalid log. The member must not start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogFault {
    /// Segment with the error.
    pub segment: SegmentId,
    /// Offset in the segment, in bytes.
    pub offset: u64,
    /// Cause of the error.
    pub finding: Finding,
}

/// Cause of a log error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The data is not a valid write header.
    HeaderDamaged,
    /// The content of a complete write does not match its checksum.
    ContentDamaged,
    /// A write is incomplete although other data follows it.
    WriteIncomplete,
    /// The write header contains another segment or offset.
    Misplaced { segment: SegmentId, offset: u64 },
    /// The write does not refer to the checksum of the previous one.
    ChainBroken { expected: u32, found: u32 },
    /// The file is shorter than its original size.
    FileShort { found: u64, expected: u64 },
    /// A segment file is missing.
    FileMissing,
    /// This version cannot decode the record.
    RecordUnreadable(&'static str),
    /// The segment was written by a newer version.
    FormatUnknown(u32),
    /// The segment belongs to another member or cluster.
    Foreign {
        expected: (ClusterId, MemberId),
        found: (ClusterId, MemberId),
    },
    /// Valid records contradict each other.
    Contradiction(Contradiction),
    /// The backend contains entries that the log does not.
    BackendAhead { backend: EntryId, last: LogIndex },
    /// The log begins after the last entry applied to the backend.
    BackendBehind { backend: EntryId, first: LogIndex },
    /// The backend's last entry has another term than the log's entry of that index.
    BackendDiffers { backend: EntryId, log: EntryId },
}

impl fmt::Display for LogFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the write-ahead log cannot be trusted: file {}, offset {}: {}",
            segment_name(self.segment),
            self.offset,
            self.finding
        )
    }
}

impl std::error::Error for LogFault {}

impl From<LogFault> for Fault {
    fn from(fault: LogFault) -> Self {
        match fault.finding {
            // The files are intact, so a repair must not replace them.
            Finding::RecordUnreadable(_) | Finding::FormatUnknown(_) => {
                Self::State(format!("{fault}; start the version that wrote the log"))
            }
            _ => Self::Log(fault.to_string()),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HeaderDamaged => f.write_str("written bytes that are not the header of a write"),
            Self::ContentDamaged => {
                f.write_str("a complete write whose content does not match its checksum")
            }
            Self::WriteIncomplete => f.write_str("an incomplete write followed by more data"),
            Self::Misplaced { segment, offset } => write!(
                f,
                "a write that belongs to file {}, offset {offset}",
                segment_name(*segment)
            ),
            Self::ChainBroken { expected, found } => write!(
                f,
                "a write that follows checksum {found:08x} where the one before it has \
                 {expected:08x}, so part of the log is missing, older or foreign"
            ),
            Self::FileShort { found, expected } => {
                write!(
                    f,
                    "the file has {found} bytes but was created with {expected}"
                )
            }
            Self::FileMissing => f.write_str("the file is missing"),
            Self::RecordUnreadable(what) => write!(f, "an intact write with {what}"),
            Self::FormatUnknown(format) => {
                write!(
                    f,
                    "format {format}, which a newer version must have written"
                )
            }
            Self::Foreign { expected, found } => write!(
                f,
                "the file of member {:x} in cluster {:x}, not of member {:x} in cluster {:x}",
                found.1.get(),
                found.0.get(),
                expected.1.get(),
                expected.0.get()
            ),
            Self::Contradiction(contradiction) => contradiction.fmt(f),
            Self::BackendAhead { backend, last } => write!(
                f,
                "the log ends with index {last} although the backend holds index {} of term {}",
                backend.index, backend.term
            ),
            Self::BackendBehind { backend, first } => write!(
                f,
                "the log begins after index {first} although the backend ends with index {}",
                backend.index
            ),
            Self::BackendDiffers { backend, log } => write!(
                f,
                "index {} has term {} in the log and term {} in the backend",
                log.index, log.term, backend.term
            ),
        }
    }
}
