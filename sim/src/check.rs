//! Checkers of a run: the history checker of [`fated_checker`], and the permission model in
//! [`users`], which needs the request types of the core.

pub mod users;

pub use fated_checker::*;
