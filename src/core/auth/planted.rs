//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use bytes::Bytes;

use super::{Permissions, User, permissions::successor};
use crate::mutant;

/// Extends each bounded range by one key.
#[inline]
pub(super) fn widen_ranges<'a>(ends: impl Iterator<Item = &'a mut Option<Bytes>>) {
    if mutant!("merged-permission-one-key-too-wide") {
        for end in ends.flatten() {
            *end = successor(end);
        }
    }
}

/// Returns `remaining`. The bug keeps the permissions of the revoked role.
#[inline]
pub(super) fn permissions_after_revoke(remaining: Permissions, user: &User) -> Permissions {
    match mutant!("revoked-role-still-permits") {
        true => user.permissions().clone(),
        false => remaining,
    }
}
