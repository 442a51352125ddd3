//! Keys of the records in the key space. The module `v2` describes the layout.

use bytes::Bytes;

use super::Path;

/// Prefix of all keys of the tree.
pub const PREFIX: &str = "/_v2/";
/// Key of the head.
pub const HEAD: &str = "/_v2/head";
/// Prefix of the keys of events.
pub const EVENTS: &str = "/_v2/events/";
/// Prefix of the keys of expiration records.
pub const EXPIRATIONS: &str = "/_v2/expirations/";
/// Prefix of the keys of nodes.
pub const NODES: &str = "/_v2/nodes";
const DIGITS: usize = 20;

/// Returns the key of a node. The root has none.
pub fn node(path: &Path) -> Bytes {
    let (directory, name) = path.split().unwrap_or_default();
    join(&[NODES.as_bytes(), directory.bytes(), b"//", name])
}

/// Returns the key range of the direct children of a directory.
pub fn children(directory: &Path) -> (Bytes, Bytes) {
    prefixed(&[NODES.as_bytes(), directory.bytes(), b"//"])
}

/// Returns the key range of everything below a directory.
pub fn below(directory: &Path) -> (Bytes, Bytes) {
    prefixed(&[NODES.as_bytes(), directory.bytes(), b"/"])
}

/// Returns the path of a node's key, or `None` for other keys.
pub fn path_of(key: &[u8]) -> Option<Path> {
    let rest = key.strip_prefix(NODES.as_bytes())?;
    let mark = rest.windows(2).position(|pair| pair == b"//")?;
    Some(Path::stored(join(&[&rest[..mark], &rest[mark + 1..]])))
}

/// Returns the key of an event.
pub fn event(index: u64) -> Bytes {
    format!("{EVENTS}{index:0DIGITS$}").into()
}

/// Returns the key range of the events from `index` on.
pub fn events_from(index: u64) -> (Bytes, Bytes) {
    (event(index), prefixed(&[EVENTS.as_bytes()]).1)
}

/// Returns the key of an expiration record. Times before 1970 become zero.
pub fn expiration(time: i64, path: &Path) -> Bytes {
    let time = time.max(0);
    join(&[
        format!("{EXPIRATIONS}{time:0DIGITS$}").as_bytes(),
        path.bytes(),
    ])
}

/// Returns the key range of the expiration records up to and including `time`.
pub fn expirations_until(time: i64) -> (Bytes, Bytes) {
    let behind = time.max(0).unsigned_abs() + 1;
    let end = format!("{EXPIRATIONS}{behind:0DIGITS$}").into();
    (Bytes::from_static(EXPIRATIONS.as_bytes()), end)
}

/// Returns the time and the path of an expiration record's key, or `None` for other keys.
pub fn expiration_of(key: &[u8]) -> Option<(i64, Path)> {
    let rest = key.strip_prefix(EXPIRATIONS.as_bytes())?;
    let (time, path) = rest.split_at_checked(DIGITS)?;
    let time = std::str::from_utf8(time).ok()?.parse().ok()?;
    Some((time, Path::stored(Bytes::copy_from_slice(path))))
}

/// Returns the name that a directory generates for a child created at `index`.
pub fn in_order(index: u64) -> String {
    format!("{index:0DIGITS$}")
}

/// Returns the range of all keys with a prefix. The prefix must end with a slash.
fn prefixed(parts: &[&[u8]]) -> (Bytes, Bytes) {
    let begin = join(parts);
    let mut end = begin.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (begin, end.into())
}

fn join(parts: &[&[u8]]) -> Bytes {
    parts.concat().into()
}
