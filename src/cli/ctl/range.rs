//! Ranges of keys that the flags `--prefix` and `--from-key` select, and requests that read them.

use bytes::Bytes;
use fated_proto::etcdserverpb::{RangeRequest, RangeResponse};

/// End of a range without an upper bound.
const OPEN_END: &[u8] = b"\0";

/// Returns the first key after all keys with a prefix, or the mark of an open end if there is none.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let last_index = prefix.iter().rposition(|byte| *byte < u8::MAX);
    let Some(last_index) = last_index else {
        return OPEN_END.to_vec();
    };
    let mut end = prefix[..=last_index].to_vec();
    end[last_index] += 1;
    end
}

/// Returns start and end of the range of a prefix. An empty prefix selects all keys.
pub fn with_prefix(prefix: Bytes) -> (Bytes, Bytes) {
    match prefix.is_empty() {
        true => from_key(prefix),
        false => {
            let end = prefix_end(&prefix).into();
            (prefix, end)
        }
    }
}

/// Returns start and end of the range from a key on.
pub fn from_key(key: Bytes) -> (Bytes, Bytes) {
    let key = if key.is_empty() {
        Bytes::from_static(OPEN_END)
    } else {
        key
    };
    (key, Bytes::from_static(OPEN_END))
}

/// Returns a linearizable read of a key whose response has only the header and the count.
pub fn count_request(key: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        count_only: true,
        ..Default::default()
    }
}

/// Returns the request for the keys after a page, or `None` after the last page. All pages are read
/// at the revision of the first.
pub fn next_page(request: RangeRequest, page: &RangeResponse) -> Option<RangeRequest> {
    let last = page.kvs.last().filter(|_| page.more)?;
    let revision = match request.revision {
        0 => page.header.map_or(0, |header| header.revision),
        pinned => pinned,
    };
    Some(RangeRequest {
        key: [&last.key[..], b"\0"].concat().into(),
        revision,
        ..request
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_is_the_next_one() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(b"a\xff"), b"b");
        assert_eq!(prefix_end(b"\xff\xff"), b"\0");
        assert_eq!(with_prefix(Bytes::new()), from_key(Bytes::new()));
    }
}
