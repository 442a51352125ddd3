//! Permissions of a user to read and write keys: the union of the grants of its roles.
//!
//! The grants of each role are merged once and shared by its users, so that the memory and the time
//! for a change do not grow with grants times users. Only a user with many roles has a merged copy
//! of the small ones, because a check visits each role. A request with many keys merges all roles
//! for its own use, so that its cost does not grow with keys times roles.
//!
//! Invariant: the merged ranges of a role are sorted and neither touch nor overlap. A lookup is
//! therefore a binary search in each role.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use fated_proto::authpb::{Permission, Role, permission::Type};
use prost::Message;

/// Range end that selects all keys from the start key on.
const OPEN_END: &[u8] = b"\0";
/// Number of roles of a user above which its small roles are merged. Their visit takes about 3 µs.
const SEPARATE_ROLES_MAX: usize = 64;
/// Number of ranges for each kind of access up to which a role is small. Limits the size of a copy.
const SMALL_ROLE_RANGES_MAX: usize = 8;
/// Total length of their bounds up to which a role is small. Limits the time to sort a copy.
const SMALL_ROLE_BYTES_MAX: usize = 16 * 1024;
/// Length of a key whose comparisons count as one visit to a role.
const BYTES_PER_VISIT: usize = 1024;

/// Merged permissions of a user.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Permissions {
    roles: Vec<Arc<RoleRanges>>,
    /// Number of the roles and of their ranges.
    size: usize,
}

/// Merged grants of one role.
#[derive(PartialEq, Eq, Debug)]
struct RoleRanges {
    read: PermittedRanges,
    write: PermittedRanges,
}

impl RoleRanges {
    fn merged(roles: &[Arc<Self>]) -> Arc<Self> {
        let merge = |select: fn(&Self) -> &PermittedRanges| {
            let ranges = roles.iter().flat_map(|role| &select(role).0);
            PermittedRanges::merged(ranges.cloned().collect())
        };
        let (read, write) = (merge(|role| &role.read), merge(|role| &role.write));
        Arc::new(Self { read, write })
    }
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
        let ranges = RoleRanges {
            read: PermittedRanges::merged(read),
            write: PermittedRanges::merged(write),
        };
        Self::from_roles(vec![Arc::new(ranges)])
    }

    fn from_roles(roles: Vec<Arc<RoleRanges>>) -> Self {
        let size = |role: &Arc<RoleRanges>| 1 + role.read.0.len() + role.write.0.len();
        let size = roles.iter().map(size).sum();
        Self { roles, size }
    }

    /// Returns the union of these permissions, which shares their ranges unless it merges them.
    pub(super) fn union<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut roles: Vec<_> = parts.flat_map(|part| &part.roles).cloned().collect();
        if roles.len() > SEPARATE_ROLES_MAX {
            let is_small =
                |role: &mut Arc<RoleRanges>| role.read.is_small() && role.write.is_small();
            let small: Vec<_> = roles.extract_if(.., is_small).collect();
            roles.insert(0, RoleRanges::merged(&small));
        }
        Self::from_roles(roles)
    }

    /// Returns true if both consist of the same allocations.
    #[cfg(test)]
    pub(super) fn shares_ranges(&self, other: &Self) -> bool {
        let others = other.roles.iter().map(Arc::as_ptr);
        self.roles.iter().map(Arc::as_ptr).eq(others)
    }

    /// Returns true if all keys of a request may be read.
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        PermissionCheck::new(self).may_read(key, range_end)
    }

    /// Returns true if all keys of a request may be written.
    pub fn may_write(&self, key: &[u8], range_end: &[u8]) -> bool {
        PermissionCheck::new(self).may_write(key, range_end)
    }
}

/// Checks the keys of one request. Merges the roles once their visits have cost about as much as
/// that, so each later key needs one lookup.
pub(crate) struct PermissionCheck<'a> {
    permissions: Cow<'a, Permissions>,
    visits: usize,
}

impl<'a> PermissionCheck<'a> {
    pub fn new(permissions: &'a Permissions) -> Self {
        Self {
            permissions: Cow::Borrowed(permissions),
            visits: 0,
        }
    }

    /// Returns the work so far, as a number of visits to a role.
    pub fn visits(&self) -> usize {
        self.visits
    }

    /// Returns true if all keys of a range may be read.
    pub fn may_read(&mut self, key: &[u8], range_end: &[u8]) -> bool {
        let (roles, visits) = self.roles();
        covers(roles.iter().map(|role| &role.read), key, range_end, visits)
    }

    /// Returns true if all keys of a range may be written.
    pub fn may_write(&mut self, key: &[u8], range_end: &[u8]) -> bool {
        let (roles, visits) = self.roles();
        covers(roles.iter().map(|role| &role.write), key, range_end, visits)
    }

    /// Returns true if all keys of a set may be read. `seek` returns its first key from a bound on.
    pub fn may_read_all<'k>(&mut self, seek: impl FnMut(Bytes) -> Option<&'k Bytes>) -> bool {
        let (roles, visits) = self.roles();
        covers_all(roles.iter().map(|role| &role.read), seek, visits)
    }

    /// Returns true if all keys of a set may be written. `seek` is as for `may_read_all`.
    pub fn may_write_all<'k>(&mut self, seek: impl FnMut(Bytes) -> Option<&'k Bytes>) -> bool {
        let (roles, visits) = self.roles();
        covers_all(roles.iter().map(|role| &role.write), seek, visits)
    }

    /// Returns the roles for the next key, and the counter of their visits.
    fn roles(&mut self) -> (&[Arc<RoleRanges>], &mut usize) {
        let Permissions { roles, size } = &*self.permissions;
        if roles.len() > 1 && self.visits > *size {
            self.visits += size;
            let merged = vec![RoleRanges::merged(roles)];
            self.permissions = Cow::Owned(Permissions::from_roles(merged));
        }
        (&self.permissions.roles, &mut self.visits)
    }
}

/// Returns true if the range of a permission is valid.
pub fn is_grantable(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end[..] == *OPEN_END || key < range_end)
}

/// Returns the record of a role with the access that etcd gives it, and one permission for each
/// range. Returns `None` if the record needs no change or cannot be decoded.
///
/// Early releases of etcd store permissions with an empty key, which grant nothing there. etcd also
/// stores a range several times, and a later grant here would replace only the first of them.
pub(crate) fn normalized_role(record: &[u8]) -> Option<Bytes> {
    let mut role = Role::decode(record).ok()?;
    let stored = std::mem::take(&mut role.key_permission);
    let mut positions = BTreeMap::new();
    for permission in stored.iter().filter(|it| !it.key.is_empty()) {
        let kept = &mut role.key_permission;
        let range = (&permission.key, &permission.range_end);
        let position = *positions.entry(range).or_insert(kept.len());
        let Some(own) = kept.get_mut(position) else {
            kept.push(permission.clone());
            continue;
        };
        let types = [own.perm_type, permission.perm_type].map(Type::try_from);
        match types {
            [Ok(first), Ok(second)] if first != second => own.perm_type = Type::Readwrite as i32,
            [Err(_), _] => own.perm_type = permission.perm_type,
            [Ok(_), _] => {}
        }
    }
    (role.key_permission.len() < stored.len()).then(|| role.encode_to_vec().into())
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
        // The smallest key greater than `key`.
        return Some([&key[..], &[0]].concat().into());
    }
    (range_end[..] != *OPEN_END).then(|| range_end.clone())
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

    /// Returns true if the ranges are few and short enough to be merged for each user.
    fn is_small(&self) -> bool {
        let bytes = |it: &PermittedRange| it.from.len() + it.end.as_ref().map_or(0, Bytes::len);
        self.0.len() <= SMALL_ROLE_RANGES_MAX
            && self.0.iter().map(bytes).sum::<usize>() <= SMALL_ROLE_BYTES_MAX
    }

    /// Returns the range that contains a key.
    fn find(&self, key: &[u8]) -> Option<&PermittedRange> {
        let after = self.0.partition_point(|range| range.from[..] <= *key);
        let range = &self.0[after.checked_sub(1)?];
        let contains = range.end.as_ref().is_none_or(|end| *key < end[..]);
        contains.then_some(range)
    }
}

/// Returns true if the ranges of all roles together cover every key of a request. As in etcd, a
/// single key and a range whose end is not greater than its start both need only the permission for
/// their first key.
fn covers<'a>(
    roles: impl Iterator<Item = &'a PermittedRanges>,
    key: &'a [u8],
    range_end: &[u8],
    visits: &mut usize,
) -> bool {
    covers_from(roles, key, visits, |from| {
        (range_end == OPEN_END || from[..] < *range_end).then_some(&from[..])
    })
}

/// Returns true if the roles cover every key of a set.
fn covers_all<'a, 'k>(
    roles: impl Iterator<Item = &'a PermittedRanges>,
    mut seek: impl FnMut(Bytes) -> Option<&'k Bytes>,
    visits: &mut usize,
) -> bool {
    let Some(first) = seek(Bytes::new()) else {
        return true;
    };
    covers_from(roles, first, visits, |from| {
        seek(from.clone()).map(|key| &key[..])
    })
}

/// Returns true if the roles cover `key` and all later keys of a set. `seek` returns its first key
/// from a bound on. Visits each role once, and again only when `key` reaches its next range.
fn covers_from<'a, 'k>(
    roles: impl Iterator<Item = &'a PermittedRanges>,
    mut key: &'k [u8],
    visits: &mut usize,
    mut seek: impl FnMut(&'a Bytes) -> Option<&'k [u8]>,
) -> bool {
    let mut unvisited = roles.enumerate().fuse();
    // Roles by the start of their next range. The position distinguishes equal starts.
    let mut visited: BTreeMap<(&[u8], usize), &'a PermittedRanges> = BTreeMap::new();
    loop {
        let role = unvisited.next().or_else(|| {
            let ((from, position), ranges) = visited.pop_first()?;
            (from <= key).then_some((position, ranges))
        });
        let Some((position, ranges)) = role else {
            return false;
        };
        *visits += 1 + key.len() / BYTES_PER_VISIT;
        while let Some(range) = ranges.find(key) {
            match range.end.as_ref().and_then(&mut seek) {
                Some(next) => key = next,
                None => return true,
            }
        }
        let after = ranges.0.partition_point(|range| range.from[..] <= *key);
        if let Some(range) = ranges.0.get(after) {
            *visits += range.from.len() / BYTES_PER_VISIT;
            visited.insert((&range.from[..], position), ranges);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a user with many roles has its small ones in one, with the same permissions.
    #[test]
    fn many_small_roles_are_merged() {
        let grant = |byte: u8| Permission {
            perm_type: i32::from(byte % 3),
            key: vec![byte].into(),
            range_end: Bytes::new(),
        };
        let grants: Vec<Permission> = (1..=200).map(grant).collect();
        let roles = grants[..100].chunks(1).chain([&grants[100..]]);
        let roles: Vec<_> = roles.map(|it| Permissions::merged(it.iter())).collect();
        let union = Permissions::union(roles.iter());
        assert_eq!(union.roles.len(), 2);
        let whole = Permissions::merged(grants.iter());
        for key in (0..=u8::MAX).map(|byte| [byte]) {
            assert_eq!(union.may_read(&key, b""), whole.may_read(&key, b""));
            assert_eq!(union.may_write(&key, b""), whole.may_write(&key, b""));
        }
    }

    #[test]
    fn roles_with_long_keys_are_not_merged() {
        let grant = Permission {
            key: vec![1; SMALL_ROLE_BYTES_MAX].into(),
            ..Permission::default()
        };
        let roles = vec![Permissions::merged([&grant].into_iter()); SEPARATE_ROLES_MAX + 1];
        assert_eq!(
            Permissions::union(roles.iter()).roles.len(),
            roles.len() + 1
        );
    }

    /// Goal: a check does not iterate over the roles once for each range. Method: each role has one
    /// of 100 adjacent ranges, in descending order.
    #[test]
    fn a_check_is_not_quadratic_in_the_roles() {
        let keys: Vec<Bytes> = (1..=101_u8).map(|byte| Bytes::from(vec![byte])).collect();
        let role = |bounds: &[Bytes]| {
            let (from, end) = (bounds[0].clone(), Some(bounds[1].clone()));
            PermittedRanges(vec![PermittedRange { from, end }])
        };
        let roles: Vec<PermittedRanges> = keys.windows(2).rev().map(role).collect();
        let mut visits = 0;
        assert!(covers(roles.iter(), &keys[0], &keys[100], &mut visits));
        let seek = |from: Bytes| keys[..100].iter().find(|key| **key >= from);
        assert!(covers_all(roles.iter(), seek, &mut visits));
        assert!(visits <= 4 * roles.len());
    }

    /// Goal: short grants do not delay the merge while each check compares long keys.
    #[test]
    fn long_keys_are_merged_early() {
        let grant = |key: Vec<u8>| Permission {
            key: key.into(),
            ..Permission::default()
        };
        let mut grants = vec![grant(vec![2; 1 << 20])];
        grants.extend((3..100).map(|byte| grant(vec![byte])));
        let role = Permissions::merged(grants.iter());
        let permissions = Permissions::union([&role, &role].into_iter());
        let mut check = PermissionCheck::new(&permissions);
        assert!(!check.may_read(&[1], &[]) && !check.may_read(&[1], &[]));
        assert_eq!(check.permissions.roles.len(), 1);
    }

    /// Goal: the cost of a request does not grow with its keys times the ranges of its user.
    /// Method: two roles alternate over 200 adjacent ranges, and each key range spans all of them.
    #[test]
    fn a_request_with_many_keys_merges_the_roles() {
        let grant = |byte: u8| Permission {
            perm_type: Type::Read as i32,
            key: vec![byte].into(),
            range_end: vec![byte + 1].into(),
        };
        let role = |first: u8| Vec::from_iter((first..=200).step_by(2).map(grant));
        let roles = [1, 2].map(|first| Permissions::merged(role(first).iter()));
        let permissions = Permissions::union(roles.iter());
        let mut check = PermissionCheck::new(&permissions);
        for _ in 0..1000 {
            assert!(check.may_read(&[1], &[201]));
            assert!(!check.may_read(&[1], &[202]) && !check.may_write(&[1], &[]));
        }
        assert!((3000..4000).contains(&check.visits()), "{}", check.visits());
    }
}
