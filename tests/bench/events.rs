//! Extracts the fields that the load generator needs from watch responses, without decoding whole
//! messages.
//!
//! The first eight bytes of each value contain the number of the put.

/// Numbers of the fields of `WatchResponse`, `Event` and `KeyValue` that are read.
const CREATED: u64 = 3;
const CANCELED: u64 = 4;
const EVENTS: u64 = 11;
const EVENT_KV: u64 = 2;
const KV_VALUE: u64 = 5;

/// Extracted fields of a watch response.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct WatchSummary {
    pub created: bool,
    pub canceled: bool,
    /// Number of the put of each event.
    pub numbers: Vec<u64>,
}

/// Parses a watch response. Returns `None` if it is malformed.
pub fn read(message: &[u8]) -> Option<WatchSummary> {
    let mut response = WatchSummary::default();
    for field in Fields(message) {
        match field? {
            (CREATED, Value::Number(set)) => response.created = set != 0,
            (CANCELED, Value::Number(set)) => response.canceled = set != 0,
            (EVENTS, Value::Bytes(event)) => response.numbers.push(number(event)?),
            _ => {}
        }
    }
    Some(response)
}

/// Returns the number of the put of an event, or 0 if its value has none.
fn number(event: &[u8]) -> Option<u64> {
    let Some(kv) = inner(event, EVENT_KV)? else {
        return Some(0);
    };
    let value = inner(kv, KV_VALUE)?.unwrap_or_default();
    Some(
        value
            .first_chunk::<8>()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes)),
    )
}

/// Returns the bytes of a field, if present.
fn inner(message: &[u8], expected: u64) -> Option<Option<&[u8]>> {
    for field in Fields(message) {
        if let (number, Value::Bytes(bytes)) = field?
            && number == expected
        {
            return Some(Some(bytes));
        }
    }
    Some(None)
}

/// Value of a field.
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Iterator over the fields of a message. Yields `None` for a truncated field.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Option<(u64, Value<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.0 = &[];
        }
        Some(field)
    }
}

impl<'a> Fields<'a> {
    fn field(&mut self) -> Option<(u64, Value<'a>)> {
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Number(self.varint()?),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                Value::Bytes(self.0.split_off(..length)?)
            }
            1 => Value::Bytes(self.0.split_off(..8)?),
            5 => Value::Bytes(self.0.split_off(..4)?),
            _ => return None,
        };
        Some((tag >> 3, value))
    }

    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use fated::pb::{etcdserverpb::WatchResponse, mvccpb};
    use prost::Message;

    use super::*;

    /// Parses messages that the real encoder wrote.
    #[test]
    fn a_watch_response_is_parsed() {
        let event = |number: u64| mvccpb::Event {
            kv: Some(mvccpb::KeyValue {
                key: "k".into(),
                mod_revision: 7,
                value: [&number.to_be_bytes()[..], b"rest"].concat().into(),
                ..mvccpb::KeyValue::default()
            }),
            ..mvccpb::Event::default()
        };
        let response = WatchResponse {
            watch_id: 3,
            created: true,
            events: vec![event(5), event(1 << 40)],
            ..WatchResponse::default()
        };
        let bytes = response.encode_to_vec();
        let read_back = read(&bytes).expect("the message is complete");
        assert_eq!(read_back.numbers, [5, 1 << 40]);
        assert!(read_back.created && !read_back.canceled);
        assert_eq!(
            read(&bytes[..bytes.len() - 1]),
            None,
            "the message is truncated"
        );
    }
}
