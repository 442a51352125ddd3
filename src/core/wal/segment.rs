//! Segment names, segment sizes and log positions.

use crate::kernel::{SegmentId, limits};

/// Unit that a disk writes atomically, in bytes. Every write starts and ends on a multiple of it.
pub const SECTOR_BYTES: u64 = 512;
/// Smallest allowed segment size in bytes.
pub const SEGMENT_BYTES_MIN: u64 = 4096;
/// Id of the first segment of a new log.
pub const FIRST_SEGMENT: SegmentId = SegmentId::new(1);

const SUFFIX: &str = ".wal";
const DIGITS: usize = 16;

const _: () = assert!(SEGMENT_BYTES_MIN.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(limits::SEGMENT_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(limits::SEGMENT_BYTES >= SEGMENT_BYTES_MIN);

/// Position in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// Segment id.
    pub segment: SegmentId,
    /// Offset in the segment, in bytes.
    pub offset: u64,
}

/// Returns the file name of a segment. Names sort in the order of ids.
pub fn segment_name(segment: SegmentId) -> String {
    format!("{:016x}{SUFFIX}", segment.get())
}

/// Returns the segment id of a file name, or `None` if the file is not a segment.
pub fn parse_segment_name(name: &str) -> Option<SegmentId> {
    let digits = name.strip_suffix(SUFFIX)?;
    let plain = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if digits.len() != DIGITS || !digits.bytes().all(plain) {
        return None;
    }
    let id = SegmentId::new(u64::from_str_radix(digits, 16).ok()?);
    // Zero and `u64::MAX` are never used, so every valid id has a predecessor and a successor.
    (!id.is_zero() && id.get() < u64::MAX).then_some(id)
}

/// Rounds `bytes` up to a multiple of the sector size.
pub(super) const fn sector_ceil(bytes: u64) -> u64 {
    bytes.next_multiple_of(SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use super::{parse_segment_name, segment_name};
    use crate::kernel::SegmentId;

    #[test]
    fn segment_names_round_trip() {
        for raw in [1, 9, 10, 0xabc, u64::MAX - 1] {
            let id = SegmentId::new(raw);
            assert_eq!(parse_segment_name(&segment_name(id)), Some(id));
        }
        let sixteen_zeros = "0000000000000000.wal";
        for name in ["", ".wal", "1.wal", "+000000000000001.wal", sixteen_zeros] {
            assert_eq!(parse_segment_name(name), None, "{name}");
        }
        assert_eq!(parse_segment_name("000000000000000A.wal"), None);
        assert_eq!(parse_segment_name("0000000000000001.tmp"), None);
        assert_eq!(parse_segment_name("ffffffffffffffff.wal"), None);
    }
}
