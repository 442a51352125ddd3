//! The envelope of a command that may occur in the log more than once: log format 4.
//!
//! ```text
//! 0       zero
//! 1       format number, 4
//! 2..10   session of the proposer, little-endian
//! 10..    the command
//! ```
//!
//! A command that is proposed only once has no envelope. No protobuf message begins with a zero,
//! so a version that cannot skip duplicates stops at such an entry instead of applying it twice.

use bytes::{BufMut, Bytes};
use fated_proto::{
    etcdserverpb::{CompactionRequest, TxnRequest},
    fated::command::{Command, command::Body},
};
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext},
};

use crate::{
    check::next_message,
    kernel::{LogIndex, chunks::SharedChunks},
};

const PREFIX: [u8; 2] = [0, 4];
/// Field numbers of `Command.put`, `Command.txn` and `Command.compact`.
const PUT_TAG: u32 = 10;
const TXN_TAG: u32 = 12;
const COMPACT_TAG: u32 = 13;
/// Size of the envelope in bytes.
pub(crate) const ENVELOPE_BYTES: usize = PREFIX.len() + size_of::<u64>();
/// Size of a command in bytes above which its entry gets a separate allocation.
const SHARED_BYTES_MAX: usize = 1024;

/// Memory of the small entries of one proposer. Chunks are small, as any entry retains its chunk.
pub(crate) type EntryChunks = SharedChunks<{ 16 * SHARED_BYTES_MAX }>;

/// Encodes a command, in an envelope if it belongs to a session.
pub(crate) fn encode(command: &Command, session: Option<LogIndex>) -> Bytes {
    encode_separately(command, command.encoded_len(), session)
}

/// Encodes a command as [`encode`] does. A small entry shares its memory with its neighbours.
pub(crate) fn encode_in(
    chunks: &mut EntryChunks,
    command: &Command,
    session: Option<LogIndex>,
) -> Bytes {
    match command.encoded_len() {
        0..=SHARED_BYTES_MAX => chunks.encode(|data| append(command, session, data)),
        command_bytes => encode_separately(command, command_bytes, session),
    }
}

fn encode_separately(command: &Command, command_bytes: usize, session: Option<LogIndex>) -> Bytes {
    let mut data = Vec::with_capacity(session.map_or(0, |_| ENVELOPE_BYTES) + command_bytes);
    append(command, session, &mut data);
    data.into()
}

fn append(command: &Command, session: Option<LogIndex>, data: &mut Vec<u8>) {
    if let Some(session) = session {
        data.put_slice(&PREFIX);
        data.put_u64_le(session.get());
    }
    command.encode_raw(data);
}

/// Decodes the data of a normal or auth entry. Returns the command, and the session of its proposer
/// if the command may occur more than once.
pub fn decode_command(data: &Bytes) -> Result<(Command, Option<LogIndex>), DecodeError> {
    match data.strip_prefix(&PREFIX).and_then(<[u8]>::first_chunk) {
        Some(session) => {
            let session = LogIndex::new(u64::from_le_bytes(*session));
            Ok((decode(data.slice(ENVELOPE_BYTES..))?, Some(session)))
        }
        None => Ok((decode(data.clone())?, None)),
    }
}

/// Returns the key of a put or of the first compare of a transaction, without decoding the entry.
/// The result may be wrong for an encoding that no member produces.
pub(crate) fn first_key(data: &[u8]) -> Option<&[u8]> {
    /// Returns the first field with a length if it has this number.
    fn first(mut message: &[u8], number: u32) -> Option<&[u8]> {
        let (tag, field) = next_message(&mut message)?;
        (tag == number).then_some(field)
    }
    let mut rest = data.get(usize::from(data.starts_with(&PREFIX)) * ENVELOPE_BYTES..)?;
    loop {
        match next_message(&mut rest)? {
            (PUT_TAG, put) => return first(put, 1),
            (TXN_TAG, txn) => return first(first(txn, 1)?, 3),
            _ => {}
        }
    }
}

/// Returns the revision of a compaction, without decoding other commands.
pub(crate) fn compact_revision(data: &[u8]) -> Option<i64> {
    let mut rest = data.get(usize::from(data.starts_with(&PREFIX)) * ENVELOPE_BYTES..)?;
    loop {
        if let (COMPACT_TAG, request) = next_message(&mut rest)? {
            return Some(CompactionRequest::decode(request).ok()?.revision);
        }
    }
}

/// Decodes a command. A transaction is decoded as a message of its own, so that it may be as deep
/// as in a request. Earlier versions proposed transactions that were one level too deep otherwise.
fn decode(mut data: Bytes) -> Result<Command, DecodeError> {
    let mut command = Command::default();
    while !data.is_empty() {
        let (tag, wire_type) = encoding::decode_key(&mut data)?;
        if tag == TXN_TAG {
            let mut txn = Bytes::new();
            encoding::bytes::merge(wire_type, &mut txn, &mut data, DecodeContext::default())?;
            command.body = Some(Body::Txn(TxnRequest::decode(txn)?));
        } else {
            command.merge_field(tag, wire_type, &mut data, DecodeContext::default())?;
        }
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command() -> Command {
        Command {
            request_id: 7,
            ..Command::default()
        }
    }

    #[test]
    fn commands_are_decoded_with_their_session() {
        for session in [None, Some(LogIndex::new(300))] {
            let data = encode(&command(), session);
            assert_eq!(decode_command(&data), Ok((command(), session)));
        }
    }

    #[test]
    fn the_first_key_is_found_without_decoding() {
        use fated_proto::etcdserverpb::{Compare, PutRequest};
        let (mut put, mut compare) = (PutRequest::default(), Compare::default());
        (put.key, put.value) = ("key".into(), "value".into());
        (compare.key, compare.target) = ("key".into(), 2);
        let mut txn = TxnRequest::default();
        txn.compare.push(compare);
        for body in [Some(Body::Put(put)), Some(Body::Txn(txn)), None] {
            let expected = body.as_ref().map(|_| &b"key"[..]);
            let mut command = command();
            (command.user, command.body) = ("user".into(), body);
            for session in [None, Some(LogIndex::new(300))] {
                let data = encode(&command, session);
                assert_eq!(first_key(&data), expected);
                assert!((0..data.len()).all(|end| first_key(&data[..end]).is_none()));
            }
        }
    }

    #[test]
    fn earlier_versions_cannot_decode_an_envelope() {
        assert!(Command::decode(encode(&command(), Some(LogIndex::new(1)))).is_err());
    }

    #[test]
    fn short_envelopes_and_later_formats_are_rejected() {
        assert!(decode_command(&Bytes::from_static(&[0, 4, 1])).is_err());
        assert!(decode_command(&Bytes::from_static(&[0, 5, 1, 0, 0, 0, 0, 0, 0, 0])).is_err());
    }
}
