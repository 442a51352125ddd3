//! Permissions of a user to read and write keys: the union of the grants of its roles.
//!
//! Invariant: merged ranges are sorted and neither touch nor overlap. A request is therefore
//! covered by a single range or not at all, and a lookup is a binary search.

use bytes::Bytes;
use fated_proto::authpb::{Permission, permission::Type};

/// Range end that selects all keys from the start key on.
const OPEN_END: &[u8] = b"\0";

/// Merged permissions of a user.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Permissions {
    read: PermittedRanges,
    write: PermittedRanges,
}

impl Permissions {
    /// Returns the union of these grants.
    pub fn merged<'a>(granted: impl Iterator<Item = &'a Permission>) -> Self {
        let (mut read, mut write) = (Vec::new(), Vec::new());
        for permission in granted {
            let range = PermittedRange::granted(permission);
            match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => read.push(range),
                Ok(Type::Write) => write.push(range),
                Ok(Type::Readwrite) => {
                    read.push(range.clone());
                    write.push(range);
                }
                // An unknown permission type grants nothing.
                Err(_) => {}
            }
        }
        Self {
            read: PermittedRanges::merged(read),
            write: PermittedRanges::merged(write),
        }
    }

    /// Returns true if all keys of a request may be read.
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.read.covers(key, range_end)
    }

    /// Returns true if all keys of a request may be written.
    pub fn may_write(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.write.covers(key, range_end)
    }
}

/// Returns true if the range of a permission is valid.
pub fn is_grantable(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end[..] == *OPEN_END || key < range_end)
}

/// Range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PermittedRange {
    from: Bytes,
    /// Exclusive end. `None` if the range is unbounded.
    end: Option<Bytes>,
}

impl PermittedRange {
    fn granted(permission: &Permission) -> Self {
        Self {
            from: permission.key.clone(),
            end: exclusive_end(&permission.key, &permission.range_end),
        }
    }
}

/// Returns the exclusive end of a request or a grant. `None` if it is unbounded.
fn exclusive_end(key: &Bytes, range_end: &Bytes) -> Option<Bytes> {
    if range_end.is_empty() {
        return Some(successor(key));
    }
    (range_end[..] != *OPEN_END).then(|| range_end.clone())
}

/// Returns the smallest key greater than `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct PermittedRanges(Vec<PermittedRange>);

impl PermittedRanges {
    fn merged(mut granted: Vec<PermittedRange>) -> Self {
        granted.sort_by(|a, b| a.from.cmp(&b.from));
        let mut merged: Vec<PermittedRange> = Vec::new();
        for range in granted {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| range.from <= *end) => {
                    if range.end.is_none() || (last.end.is_some() && range.end > last.end) {
                        last.end = range.end;
                    }
                }
                Some(_) | None => merged.push(range),
            }
        }
        Self(merged)
    }

    /// Returns true if one range covers every key of a request. As in etcd, a single key and a
    /// range whose end is not greater than its start both need only the permission for their first
    /// key.
    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let after = self.0.partition_point(|range| range.from[..] <= *key);
        let Some(range) = after.checked_sub(1).map(|at| &self.0[at]) else {
            return false;
        };
        let Some(end) = &range.end else { return true };
        match range_end {
            OPEN_END => false,
            range_end if range_end <= key => key < &end[..],
            range_end => range_end <= &end[..],
        }
    }
}
