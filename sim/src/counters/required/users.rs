//! Required counters of users, roles and tokens.

use super::CounterSpec;

/// Counters with their meaning and minimum.
pub const LINES: &[CounterSpec] = &[
    (
        "users: lookup confirmed",
        "users, roles or permissions were returned as the log has them",
        3_000,
    ),
    (
        "users: have to say who they are",
        "authentication was enabled",
        40,
    ),
    (
        "users: logged in",
        "a user got a token for its password",
        30,
    ),
    (
        "users: answered",
        "an authorized request succeeded with authentication enabled",
        5000,
    ),
    (
        "users: refused for who asks",
        "an unauthorized request was rejected",
        200,
    ),
    (
        "check: who wrote a revision",
        "a member returned the writer of a revision",
        40,
    ),
];
