//! Faults that are tied to the content of calls, and the file that lists them.
//!
//! A [`FaultTarget`] counts only the calls of one kind on similar keys. Other calls and other
//! clients do not shift it, so a fault hits the same step of a concurrent program in each run.
//!
//! A schedule file is JSON. `ms` and `member` are optional, and `*` in a key matches any text:
//!
//! ```json
//! {"version": 1, "faults": [
//!   {"fault": "lost-response", "at": "successful-txn", "key": "orders/count", "nth": 2, "ms": 300}
//! ]}
//! ```

use std::{fmt, fs, path::Path, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    layout::MEMBER_NAMES,
    schedule::{FaultKind, ScheduledFault},
};

/// Version of the file format.
const FORMAT_VERSION: u32 = 1;
/// Longest duration of a fault in a file. A repair waits for at most a minute.
const MILLIS_MAX: u64 = 50_000;

/// A step of a client at which a fault can start. One call may have several.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Moment {
    Get,
    Put,
    Delete,
    Txn,
    Compact,
    LeaseGrant,
    LeaseRevoke,
    LeaseTtl,
    /// A renewal. Its key is the first one of the lease.
    Renewal,
    /// The request of a write from a process that holds a lock.
    WriteUnderLock,
    /// The response to a writing transaction whose conditions have held.
    SuccessfulTxn,
    /// The response to a deletion that has removed a key.
    SuccessfulDelete,
    /// The response to a call that has attached a key to a lease.
    LeasedPut,
    /// The request for a watch without a start revision.
    Watch,
    /// An event before it is sent. Its key is that of the watch.
    WatchEvent,
}

impl Moment {
    pub fn noun(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Txn => "txn",
            Self::Compact => "compaction",
            Self::LeaseGrant => "lease grant",
            Self::LeaseRevoke => "lease revocation",
            Self::LeaseTtl => "request for the TTL of a lease",
            Self::Renewal => "renewal of a lease",
            Self::WriteUnderLock => "write of a lock holder",
            Self::SuccessfulTxn => "successful txn",
            Self::SuccessfulDelete => "successful delete",
            Self::LeasedPut => "put with a lease",
            Self::Watch => "request for a watch",
            Self::WatchEvent => "event of a watch",
        }
    }

    /// Returns the moment that follows if the call has an effect.
    pub fn on_success(self) -> Option<Self> {
        match self {
            Self::Txn => Some(Self::SuccessfulTxn),
            Self::Delete => Some(Self::SuccessfulDelete),
            _ => None,
        }
    }

    fn admits(self, kind: FaultKind) -> bool {
        use FaultKind::*;
        let is_of_watch = matches!(kind, WatchCancel | WatchCompact);
        let is_pause = matches!(kind, ClientPause | ClientSuspend);
        match self {
            Self::WatchEvent => is_of_watch,
            Self::Watch => kind == RequestDelay,
            Self::WriteUnderLock | Self::LeasedPut => is_pause,
            Self::SuccessfulTxn | Self::SuccessfulDelete => {
                matches!(kind, LostResponse | ConnectionReset)
                    || ["leader", "disk", "member"].contains(&kind.group())
            }
            _ => !is_of_watch && !is_pause && (kind != LeaseExpire || self == Self::Renewal),
        }
    }
}

/// The nth moment of one kind whose key matches a pattern.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FaultTarget {
    pub at: Moment,
    pub key: String,
    /// Count from 1.
    pub nth: u64,
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.nth, self.nth % 10, self.nth % 100) {
            (1, ..) => write!(f, "the first"),
            (2, ..) => write!(f, "the second"),
            (3, ..) => write!(f, "the third"),
            (nth, digit @ 1..=3, 0..=10 | 14..) => {
                write!(f, "the {nth}{}", ["st", "nd", "rd"][digit as usize - 1])
            }
            (nth, ..) => write!(f, "the {nth}th"),
        }?;
        match self.key.as_str() {
            "*" => write!(f, " {}", self.at.noun()),
            key => write!(f, " {} on `{key}`", self.at.noun()),
        }
    }
}

/// A fault with the moment of its start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TargetedFault {
    pub kind: FaultKind,
    pub target: FaultTarget,
    pub duration: Duration,
    /// Index of the member, for a fault that depends on neither a role nor a call.
    pub member: usize,
    /// Entry of a random schedule from which the fault comes.
    pub drawn: Option<ScheduledFault>,
}

impl TargetedFault {
    /// Creates a fault with the usual duration of its kind.
    pub fn new(kind: FaultKind, at: Moment, key: &str, nth: u64) -> Self {
        let ((low, high), key) = (kind.millis(), key.to_owned());
        let millis = if kind == FaultKind::WatchCompact {
            low
        } else {
            high
        };
        Self {
            kind,
            target: FaultTarget { at, key, nth },
            duration: Duration::from_millis(millis),
            member: 0,
            drawn: None,
        }
    }

    /// Returns a clause that can follow "fails when".
    pub fn clause(&self) -> String {
        let at = &self.target;
        match self.kind {
            FaultKind::LeaderKill => format!("the leader is killed at {at}"),
            FaultKind::LeaderPause => format!("the leader freezes at {at}"),
            FaultKind::LeaderIsolate => format!("the leader is isolated at {at}"),
            FaultKind::DiskSlow => format!("the disks become slow at {at}"),
            FaultKind::DiskStall => format!("the disk of the leader stalls at {at}"),
            FaultKind::LostResponse => format!("the response to {at} is lost"),
            FaultKind::LostRequest => format!("{at} times out without being applied"),
            FaultKind::RequestDelay => format!("{at} arrives late"),
            FaultKind::ConnectionReset => format!("the connection is reset after {at}"),
            FaultKind::LeaseExpire => format!("{at} is delayed until the lease has expired"),
            FaultKind::ClientPause => {
                format!("a client pauses at {at} until its lease has expired")
            }
            FaultKind::ClientSuspend => {
                format!("a client is suspended at {at} until its lease has expired")
            }
            FaultKind::WatchCancel => format!("a stream ends with an error before {at}"),
            FaultKind::WatchCompact => format!("{at} is compacted before it is sent"),
            FaultKind::TooManyRequests => format!("{at} is rejected with `too many requests`"),
            FaultKind::NoLeader => format!("{at} finds no leader"),
            FaultKind::Unavailable => format!("{at} fails with a temporary error"),
            FaultKind::MemberReplace => format!("a member is replaced at {at}"),
        }
    }

    /// Returns the fault as it is stored in a file.
    pub fn to_entry(&self) -> FaultEntry {
        let is_of_member = self.kind == FaultKind::MemberReplace;
        FaultEntry {
            fault: self.kind.name().to_owned(),
            at: self.target.at,
            key: self.target.key.clone(),
            nth: self.target.nth,
            ms: Some(self.duration.as_millis() as u64).filter(|millis| *millis > 0),
            member: is_of_member.then(|| MEMBER_NAMES[self.member].to_owned()),
        }
    }

    fn from_entry(entry: &FaultEntry) -> Result<Self, String> {
        let name = &entry.fault;
        let kind = FaultKind::ALL.iter().find(|kind| kind.name() == name);
        let kind = *kind.ok_or_else(|| format!("unknown fault {name:?}; see --help"))?;
        if !entry.at.admits(kind) {
            return Err(format!(
                "{name} cannot start at a {}; change `at`",
                entry.at.noun()
            ));
        }
        if entry.nth == 0 || entry.ms > Some(MILLIS_MAX) {
            return Err(format!(
                "`nth` of {name} must be positive, and `ms` at most {MILLIS_MAX}"
            ));
        }
        let mut fault = Self::new(kind, entry.at, &entry.key, entry.nth);
        fault.duration = entry.ms.map_or(fault.duration, Duration::from_millis);
        if let Some(member) = &entry.member {
            let index = MEMBER_NAMES.iter().position(|known| known == member);
            fault.member =
                index.ok_or_else(|| format!("unknown member {member:?}; use m1, m2 or m3"))?;
        }
        Ok(fault)
    }
}

impl fmt::Display for TargetedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.drawn {
            Some(drawn) => drawn.fmt(f),
            None => write!(f, "{}: {}", self.kind.name(), self.clause()),
        }
    }
}

/// One fault of a file.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FaultEntry {
    fault: String,
    at: Moment,
    key: String,
    nth: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScheduleFile {
    version: u32,
    faults: Vec<FaultEntry>,
}

/// Returns the sentence that describes a failing schedule.
pub(crate) fn sentence(faults: &[TargetedFault]) -> String {
    let clauses = Vec::from_iter(faults.iter().map(TargetedFault::clause));
    format!("fails when {}", clauses.join(", and "))
}

/// Returns the text of a schedule file, with one line for each fault.
pub(crate) fn encode(faults: &[TargetedFault]) -> String {
    let lines = faults.iter().map(|fault| {
        let line = serde_json::to_string(&fault.to_entry());
        format!("\n  {}", line.expect("an entry has only texts and numbers"))
    });
    let lines = Vec::from_iter(lines).join(",");
    format!("{{\"version\": {FORMAT_VERSION}, \"faults\": [{lines}\n]}}\n")
}

/// Reads a schedule file.
pub(crate) fn read(path: &Path) -> Result<Vec<TargetedFault>, String> {
    let text = fs::read_to_string(path).map_err(|error| error.to_string());
    let faults = text.and_then(|text| decode(&text));
    faults.map_err(|reason| format!("cannot read {}: {reason}", path.display()))
}

fn decode(text: &str) -> Result<Vec<TargetedFault>, String> {
    let file: ScheduleFile = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if file.version != FORMAT_VERSION {
        return Err(format!(
            "format version {} is unknown; use a newer fated",
            file.version
        ));
    }
    file.faults.iter().map(TargetedFault::from_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = include_str!("../../tests/tools/chaos/schedule-1.json");

    #[test]
    fn the_stored_example_is_read_and_written() {
        let faults = decode(STORED).unwrap();
        assert_eq!(encode(&faults), STORED);
        assert_eq!(
            sentence(&faults),
            "fails when the response to the second successful txn on `orders/count` is lost, and \
             a member is replaced at the 22nd lease grant"
        );
    }

    #[test]
    fn invalid_files_are_rejected() {
        for (old, new, reason) in [
            ("\"version\": 1", "\"version\": 2", "version 2"),
            ("lost-response", "fire", "unknown fault"),
            ("lost-response", "watch-cancel", "cannot start at"),
            ("22", "0", "positive"),
            ("300", "300000", "at most"),
            ("m3", "m4", "unknown member"),
            ("nth", "n", "unknown field"),
        ] {
            let error = decode(&STORED.replace(old, new)).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
