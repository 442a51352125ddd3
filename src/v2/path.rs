//! Paths of nodes: arbitrary bytes between slashes.

use std::fmt;

use bytes::Bytes;

/// Maximum number of parts in a path. Each directory on the path may need one operation of the
/// transaction that creates it.
pub const PATH_PARTS_MAX: usize = fated_core::kernel::limits::V2_PATH_PARTS_MAX;

/// Path in etcd's canonical form: empty for the root, otherwise with a slash before each part.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path(Bytes);

impl Path {
    /// Removes empty parts, `.` and `..`, as Go's `path.Clean` does for a path that starts at the
    /// root.
    pub fn clean(raw: &[u8]) -> Self {
        let mut parts: Vec<&[u8]> = Vec::new();
        for part in raw.split(|byte| *byte == b'/') {
            match part {
                b"" | b"." => {}
                b".." => drop(parts.pop()),
                part => parts.push(part),
            }
        }
        let mut path = Vec::with_capacity(raw.len() + 1);
        for part in parts {
            path.push(b'/');
            path.extend_from_slice(part);
        }
        Self(path.into())
    }

    /// Creates a path from bytes that are already in canonical form.
    pub(super) fn stored(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the path. Empty for the root.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns true for the root, which always exists and cannot be changed.
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of parts.
    pub fn parts(&self) -> usize {
        self.0.iter().filter(|byte| **byte == b'/').count()
    }

    /// Returns the parent directory and the last part. `None` for the root.
    pub fn split(&self) -> Option<(Self, &[u8])> {
        let slash = self.0.iter().rposition(|byte| *byte == b'/')?;
        Some((Self(self.0.slice(..slash)), &self.0[slash + 1..]))
    }

    /// Returns the path of the child `name`.
    #[must_use]
    pub fn child(&self, name: &[u8]) -> Self {
        Self([&self.0[..], b"/", name].concat().into())
    }

    /// Returns each directory on the path, starting below the root, and then the path itself.
    pub fn prefixes(&self) -> impl Iterator<Item = Self> + '_ {
        let ends = (1..=self.0.len()).filter(|end| self.0.get(*end).is_none_or(|at| *at == b'/'));
        ends.map(|end| Self(self.0.slice(..end)))
    }

    /// Returns true if the path is below `directory`, at any depth.
    pub fn is_below(&self, directory: &Self) -> bool {
        let rest = self.0.strip_prefix(&directory.0[..]);
        rest.is_some_and(|rest| rest.first() == Some(&b'/'))
    }

    /// Returns true if listings omit the node: its name starts with an underscore.
    pub fn is_hidden(&self) -> bool {
        self.split()
            .is_some_and(|(_, name)| name.first() == Some(&b'_'))
    }
}

impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}
