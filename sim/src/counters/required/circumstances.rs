//! Required counters of the circumstances in `plan::circumstances`.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "apply: turn ends within a deletion",
        "other events could reach a member between two slices of an entry",
        20_000,
    ),
    (
        "boot: trial start from a copy",
        "a member could have recovered from a loss of power after a write",
        30_000,
    ),
    (
        "users: lease call of a user answered",
        "a user with limited rights used a lease",
        500,
    ),
    (
        "users: other call of a user answered",
        "a user with limited rights used keys or the cluster",
        2000,
    ),
    (
        "users: watch of a user with rights created",
        "a user with limited rights watched keys",
        100,
    ),
    (
        "users: call through the proxy",
        "the proxy answered a call with a token",
        500,
    ),
    (
        "rolling: member upgraded",
        "a member of an old version restarted with the current one",
        100,
    ),
    (
        "rolling: member restarted with other settings",
        "a member changed only its settings",
        30,
    ),
    (
        "rolling: entry of a new format after an upgrade",
        "a feature came into use after the last upgrade",
        500,
    ),
    (
        "untidy: txn with both kinds of reads",
        "a transaction had serializable and linearizable reads",
        5000,
    ),
    (
        "untidy: generated watch id skipped a chosen one",
        "a generated watch id would have been in use",
        200,
    ),
    (
        "untidy: lease id generated among those that a client took",
        "a generated lease id would have been in use",
        50,
    ),
    (
        "untidy: call given up at a member that catches up",
        "a call was cancelled before its member served",
        1000,
    ),
    (
        "untidy: stream closed at a member that catches up",
        "a stream was closed before its member served",
        500,
    ),
    (
        "trigger: fault at an effect",
        "a member crashed or paused right after an effect",
        500,
    ),
    (
        "trigger: fault before a log write of the same turn",
        "a fault came between an effect and a log write",
        10,
    ),
    (
        "trigger: fault before another operation of the same turn",
        "a fault came between two other effects",
        200,
    ),
    (
        "trigger: receiver of the frame crashed next",
        "the receiver of a member's last frame crashed too",
        50,
    ),
    (
        "crash: between the removals of two segments",
        "a removal of segments was interrupted",
        30,
    ),
    (
        "members: two requests about one member at once",
        "a second operator acted on the same member",
        300,
    ),
    (
        "quiet: healed cluster ran without clients",
        "the cluster was idle for at least ten seconds",
        30,
    ),
    (
        "quiet: client waited for the end of a silence",
        "no client sent a request for at least five seconds",
        50,
    ),
    (
        "sizes: new leader had more leases than expire in a second",
        "a new leader had to spread the expiry of leases",
        30,
    ),
    (
        "sizes: snapshot transfer outlasted its timeout",
        "a transfer was completed after more than its timeout",
        3,
    ),
    (
        "sizes: entry about as large as a segment",
        "an entry nearly filled a segment, or exceeded it",
        200,
    ),
    (
        "sizes: log kept for a receiver",
        "a leader postponed a compaction for the receiver of a snapshot",
        100,
    ),
    (
        "sizes: call rejected with few uncommitted bytes allowed",
        "a leader was overloaded, with a low limit on its log",
        3,
    ),
    (
        "start: entered a running cluster",
        "an added member took its id from the list of a running one",
        150,
    ),
    (
        "start: returned to its place",
        "a member without data found that it has run before",
        15,
    ),
    (
        "start: decided by lists that differ",
        "a member without data received current and outdated member lists",
        8,
    ),
];
