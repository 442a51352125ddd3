//! File access during log recovery.
//!
//! Entries that recovery returns are treated as durable, so they are made durable first. After a
//! process crash without a loss of power, the last write may exist only in the page cache, and the
//! directory entry of a file may not be durable. A sync alone is not enough: after a failed sync,
//! the operating system may mark the unwritten pages as clean. The last segments are therefore
//! written again and then synced.
//!
//! Invariant: a segment is written only after two reads have agreed on its content, and after that
//! has passed the checks. A wrong read would otherwise replace intact data, or cut off the last
//! write as torn.

use super::{LogFault, Recovery, parse_segment_name, segment_name};
use crate::kernel::{DiskError, DiskErrorKind, SegmentId};

/// File name suffix of an unfinished segment.
const UNFINISHED_SUFFIX: &str = ".tmp";

/// Access to the log directory during a restart. In production this is the file system, in
/// simulation a disk with injected faults.
pub trait LogFiles {
    /// Error that aborts the restart.
    type Stop: From<DiskError> + From<LogFault>;

    /// Returns the file names in the directory, in any order.
    fn names(&mut self) -> Result<Vec<String>, Self::Stop>;

    /// Removes a file.
    fn remove(&mut self, name: &str) -> Result<(), Self::Stop>;

    /// Syncs the directory.
    fn sync_names(&mut self) -> Result<(), Self::Stop>;

    /// Returns true if the first sector of a segment is not blank.
    fn is_begun(&mut self, segment: SegmentId) -> Result<bool, Self::Stop>;

    /// Reads a segment that is already durable, unless the earlier run had syncs disabled.
    fn read_durable(&mut self, segment: SegmentId) -> Result<Vec<u8>, Self::Stop>;

    /// Reads a segment that may not be durable.
    fn read(&mut self, segment: SegmentId) -> Result<Vec<u8>, Self::Stop>;

    /// Overwrites a segment with its whole content.
    fn write(&mut self, segment: SegmentId, content: &[u8]) -> Result<(), Self::Stop>;

    /// Syncs the last write to a segment.
    fn sync(&mut self, segment: SegmentId) -> Result<(), Self::Stop>;
}

/// Returns the file name of a segment until it is complete.
pub fn unfinished_name(name: &str) -> String {
    format!("{name}{UNFINISHED_SUFFIX}")
}

/// Removes unfinished segments and syncs the directory. The sync is needed because a process that
/// was killed between the rename of a segment and the directory sync leaves a file name that a loss
/// of power can remove.
pub fn remove_unfinished<F: LogFiles>(files: &mut F) -> Result<(), F::Stop> {
    for name in files.names()? {
        // The directory may hold the files of other programs.
        let finished = name.strip_suffix(UNFINISHED_SUFFIX);
        if finished.and_then(parse_segment_name).is_some() {
            files.remove(&name)?;
        }
    }
    files.sync_names()
}

/// Reads all segments, after making the last ones durable. Reads one segment at a time.
pub fn read_log<F: LogFiles>(files: &mut F) -> Result<Recovery, F::Stop> {
    let names = files.names()?;
    let mut ids: Vec<SegmentId> = names
        .iter()
        .filter_map(|name| parse_segment_name(name))
        .collect();
    ids.sort_unstable();
    let mut segments = Vec::new();
    for segment in ids {
        segments.push((segment, files.is_begun(segment)?));
    }
    let unsettled = first_non_durable_segment(&segments);
    let mut recovery = Recovery::new();
    for (segment, _) in segments {
        if Some(segment) < unsettled {
            recovery.feed(segment, &files.read_durable(segment)?)?;
        } else {
            let content = read_confirmed(files, segment)?;
            recovery.feed(segment, &content)?;
            files.write(segment, &content)?;
            files.sync(segment)?;
        }
    }
    Ok(recovery)
}

/// Returns the content of a segment on which two of three reads agree.
fn read_confirmed<F: LogFiles>(files: &mut F, segment: SegmentId) -> Result<Vec<u8>, F::Stop> {
    let (first, second) = (files.read(segment)?, files.read(segment)?);
    if first == second {
        return Ok(first);
    }
    let third = files.read(segment)?;
    if third == first || third == second {
        return Ok(third);
    }
    let detail = format!(
        "three reads of {} have different results",
        segment_name(segment)
    );
    Err(DiskError::new(DiskErrorKind::Io, detail).into())
}

/// Returns the first segment that may not be fully durable. `segments` holds all segments in order
/// of their ids, each with a flag that is set if its first sector is not blank. The journal starts
/// a segment only after all earlier writes are durable. Segments after the returned one may hold a
/// torn write without its header, or the rest of a write that was being zeroed.
pub(super) fn first_non_durable_segment(segments: &[(SegmentId, bool)]) -> Option<SegmentId> {
    let in_use = segments.iter().rfind(|(_, in_use)| *in_use);
    in_use.or(segments.first()).map(|(segment, _)| *segment)
}
