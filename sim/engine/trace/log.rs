//! Complete structured record of a run. A slot is the number of a simulated machine.

use fated_core::kernel::MemberId;

use super::{MemberView, TraceRecord};

/// Records, member states and faults of a run, each in the order of time.
#[derive(Clone, Debug, Default)]
pub struct TraceLog {
    /// Events, effects and notes.
    pub entries: Vec<TraceEntry>,
    /// Time, slot and new state for each change of a role, term or revision.
    pub states: Vec<(u64, usize, MemberView)>,
    /// Injected faults.
    pub faults: Vec<FaultSpan>,
}

/// Record with the columns of its trace line.
#[derive(Clone, Debug)]
pub struct TraceEntry {
    /// Number of events and effects so far.
    pub step: u64,
    /// Virtual time in nanoseconds.
    pub time: u64,
    /// Slot of the member. Absent for notes about the whole cluster.
    pub slot: Option<usize>,
    /// Id of the member, or zero.
    pub member: MemberId,
    /// State of the member before the turn.
    pub view: MemberView,
    /// Event, effect or note.
    pub record: TraceRecord,
}

/// Period of a fault, in nanoseconds of virtual time.
#[derive(Clone, Debug)]
pub struct FaultSpan {
    /// Slot of the affected member. Absent if the fault affects several.
    pub slot: Option<usize>,
    /// Time of the injection.
    pub start: u64,
    /// Time at which the fault is reverted. It may be after the end of the run.
    pub end: u64,
    /// Kind and parameters.
    pub text: String,
}
