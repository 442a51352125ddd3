//! Required counters of continuous backups.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "backup: restored exactly",
        "a restore had the records, leases and users of the model",
        500,
    ),
    (
        "backup: restored between exact moments",
        "a restore ended within changes that were read from the store",
        20,
    ),
    (
        "backup: restore rejected for damage",
        "a restore named a damaged file",
        5,
    ),
    (
        "backup: continued",
        "an uploader continued an existing timeline",
        200,
    ),
    (
        "backup: caught up from the store",
        "a journal lacked the changes after the backup",
        50,
    ),
    ("backup: gap", "a timeline could not be continued", 10),
    ("backup: files deleted", "the retention deleted files", 20),
    (
        "backup: damage found",
        "an uploader read a damaged file back",
        10,
    ),
    (
        "backup: name in use",
        "a conditional write found another file",
        20,
    ),
    (
        "backup: write took effect after its error",
        "a request outlasted its timeout",
        50,
    ),
];
