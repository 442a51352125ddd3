//! Patterns that identify a key in several runs, although it contains ids or times.

/// Number of bytes of a key that a pattern contains.
const PATTERN_BYTES_MAX: usize = 200;
/// Length from which a word of hexadecimal letters counts as an id.
const HEX_ID_LEN_MIN: usize = 8;

/// Returns a key as ASCII text in which `*` replaces the parts that may differ between runs. In
/// each part between slashes, the `*` begins at the first word with a digit, or at binary data.
pub fn key_pattern(key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(PATTERN_BYTES_MAX));
    let parts = start.split(|byte| *byte == b'/').map(|part| {
        let stable = stable_len(part);
        let wildcard = if stable < part.len() { "*" } else { "" };
        format!("{}{wildcard}", part[..stable].escape_ascii())
    });
    let pattern = Vec::from_iter(parts).join("/");
    match rest.is_empty() || pattern.ends_with('*') {
        true => pattern,
        false => pattern + "*",
    }
}

fn stable_len(part: &[u8]) -> usize {
    let mut len = 0;
    for word in part.chunk_by(|a, b| a.is_ascii_alphanumeric() && b.is_ascii_alphanumeric()) {
        let is_binary = |byte: &u8| !byte.is_ascii_graphic() && *byte != b' ';
        let is_id = word.len() >= HEX_ID_LEN_MIN && word.iter().all(u8::is_ascii_hexdigit);
        if is_id || word.iter().any(|it| it.is_ascii_digit() || is_binary(it)) {
            break;
        }
        len += word.len();
    }
    len
}

/// Returns true if a text matches a pattern in which `*` stands for any characters.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((first, others)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    let rest = text.strip_prefix(first);
    let rest = rest.and_then(|rest| rest.strip_suffix(last));
    let mut parts = middle.split('*');
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// Returns true if the last part of a key is the id of its lease, as in etcd's locks and elections.
pub fn is_queue_key(key: &[u8], lease: i64) -> bool {
    let last = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let last = String::from_utf8_lossy(last);
    last.len() < key.len()
        && (i64::from_str_radix(&last, 16) == Ok(lease) || last.parse() == Ok(lease))
}
