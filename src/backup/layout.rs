//! The names of the files below the URL of a backup. Numbers have a fixed width, so names sort by
//! age.
//!
//! ```text
//! timelines/TIMELINE                                         first snapshot; claims the number
//! TIMELINE/segments/SEQUENCE
//! TIMELINE/snapshots/SEQUENCE-INDEX-REVISION-TIME-UPLOAD     later snapshots
//! TIMELINE/parts/SEQUENCE-UPLOAD-PART
//! restores/CLUSTER-GENERATION[-MEMBER]                       see `agreement`
//! probe                                                      shows that conditional writes work
//! ```
//!
//! Files with other names are ignored.

use crate::{
    Moment,
    file::{FileHeader, FileKind},
};

/// Folder with the first snapshot of each timeline.
pub const TIMELINES: &str = "timelines";
pub(crate) const SEGMENTS: &str = "segments";
pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const PARTS: &str = "parts";
pub(crate) const RESTORES: &str = "restores";
pub(crate) const PROBE: &str = "probe";

/// A snapshot as its name describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotName {
    pub name: String,
    pub sequence: u64,
    pub moment: Moment,
}

impl SnapshotName {
    /// Parses a name in the folder of a timeline's snapshots.
    pub fn parse(timeline: u64, file: &str) -> Option<Self> {
        let [sequence, index, revision, time_ms, _] = numbers(file)?;
        // With another width, the order of the listing is not that of the sequences.
        if file.get(..13)? != format!("{sequence:012}-") {
            return None;
        }
        let moment = Moment {
            index,
            revision: revision.try_into().ok()?,
            time_ms,
            ..Moment::default()
        };
        Some(Self {
            name: format!("{}/{file}", folder(timeline, SNAPSHOTS)),
            sequence,
            moment,
        })
    }
}

/// Returns a folder of a timeline.
pub(crate) fn folder(timeline: u64, folder: &str) -> String {
    format!("{timeline:08}/{folder}")
}

/// Returns the name of the first snapshot of a timeline.
pub(crate) fn first_snapshot(timeline: u64) -> String {
    format!("{TIMELINES}/{timeline:08}")
}

/// Returns the name of a segment.
pub(crate) fn segment(timeline: u64, sequence: u64) -> String {
    format!("{}/{sequence:012}", folder(timeline, SEGMENTS))
}

/// Returns the name of a part of a snapshot or segment.
pub(crate) fn part(owner: &FileHeader, number: u64) -> String {
    let (folder, sequence) = (folder(owner.timeline, PARTS), owner.sequence);
    format!("{folder}/{sequence:012}-{}-{number:06}", owner.upload)
}

/// Returns the name of a file. A first snapshot has a name of its own.
pub(crate) fn name_of(header: &FileHeader) -> String {
    let FileHeader { sequence, end, .. } = header;
    match header.kind {
        FileKind::Segment => segment(header.timeline, *sequence),
        FileKind::Part => part(header, header.parts),
        FileKind::Snapshot => format!(
            "{}/{sequence:012}-{:012}-{}-{}-{}",
            folder(header.timeline, SNAPSHOTS),
            end.index,
            end.revision,
            end.time_ms,
            header.upload
        ),
    }
}

/// Returns true if the snapshot with this sequence number replaces a file in the folder `kind`.
pub(crate) fn is_replaced(kind: &str, file: &str, sequence: u64) -> bool {
    match kind {
        SNAPSHOTS => numbers::<5>(file).is_some_and(|at| at[0] < sequence),
        SEGMENTS => numbers::<1>(file).is_some_and(|at| at[0] <= sequence),
        _ => numbers::<3>(file).is_some_and(|at| at[0] < sequence),
    }
}

/// Parses a name that consists of `N` numbers between hyphens.
pub(crate) fn numbers<const N: usize>(file: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> = file.split('-').map(|part| part.parse().ok()).collect();
    numbers?.try_into().ok()
}
