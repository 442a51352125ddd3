//! `fated chaos`.
