//! Reads and writes the link protocol of `host::wire` on sockets. Memory for a payload is allocated
//! in steps as its bytes arrive, so that a wrong length does not cause a large allocation.
//!
//! The checksum of a frame does not cover its length. After a damaged length, the receiver would
//! take hours of heartbeats for the parts of one frame on a slow link. A *length notice*, which is
//! a short frame with the length of the next one, therefore precedes each long frame. Earlier
//! versions send none, so notices are required only after the first, with which a sender begins.

use bytes::{Bytes, BytesMut};
pub(super) use fated_core::host::wire::{DecodedHandshake, Handshake, HandshakeVerdict, header};
use fated_core::host::wire::{FrameHeader, HANDSHAKE_BYTES, HEADER_BYTES};
use rustls::AlertDescription::{BadRecordMac, DecodeError, RecordOverflow};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Bytes allocated at a time for a payload.
const READ_STEP_BYTES: usize = 1024 * 1024;
/// Verdict of a process that is still booting. [`Handshake::decode`] rejects it, so the dial of an
/// older version fails as well.
const VERDICT_STARTING: u32 = 4;
/// Longest payload without a length notice. Heartbeats supply as many bytes within seconds.
const UNANNOUNCED_BYTES_MAX: usize = 1024;
/// Start of a length notice, before the length in four bytes. Earlier versions decode it as a
/// `PeerMessage` with the unknown field 2047, and ignore it.
const NOTICE_PREFIX: [u8; 3] = [2, 0xfd, 0x7f];
/// Start of the error for bytes that differ from those that the other side has sent.
pub(super) const DAMAGED: &str = "damaged data received: ";

/// Waits for the first byte. Returns `None` if the other side closes the connection without sending
/// data, like a port check.
pub(super) async fn read_first<R: AsyncRead + Unpin>(reader: &mut R) -> Option<u8> {
    let mut first = [0];
    let read = reader.read(&mut first).await;
    // A reset connection is treated like a closed one.
    read.is_ok_and(|count| count > 0).then_some(first[0])
}

/// Reads the rest of the other side's handshake after its first byte.
pub(super) async fn read_handshake<R: AsyncRead + Unpin>(
    first: u8,
    reader: &mut R,
) -> Result<DecodedHandshake, String> {
    Handshake::decode(&read_handshake_bytes(first, reader).await?)
}

/// Reads the rest of the reply to a handshake. Returns `None` if the other side is still booting.
pub(super) async fn read_reply<R: AsyncRead + Unpin>(
    first: u8,
    reader: &mut R,
) -> Result<Option<DecodedHandshake>, String> {
    let bytes = read_handshake_bytes(first, reader).await?;
    (bytes != starting_reply())
        .then(|| Handshake::decode(&bytes))
        .transpose()
}

async fn read_handshake_bytes<R: AsyncRead + Unpin>(
    first: u8,
    reader: &mut R,
) -> Result<[u8; HANDSHAKE_BYTES], String> {
    let mut bytes = [0; HANDSHAKE_BYTES];
    bytes[0] = first;
    reader.read_exact(&mut bytes[1..]).await.map_err(text)?;
    Ok(bytes)
}

/// Encodes the reply of a booting process. Its ids are zero, because it has not read them yet.
pub(crate) fn starting_reply() -> [u8; HANDSHAKE_BYTES] {
    let mut bytes = Handshake::INQUIRY.encode();
    bytes[12..16].copy_from_slice(&VERDICT_STARTING.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..40]);
    bytes[40..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Sends the reply of a booting process, followed by its token if it has one. Dials and earlier
/// versions do not read the token.
pub(super) async fn write_starting<W: AsyncWrite + Unpin>(
    writer: &mut W,
    token: Option<u64>,
) -> Result<(), String> {
    let mut bytes = starting_reply().to_vec();
    if let Some(token) = token {
        bytes.extend_from_slice(&token.to_le_bytes());
    }
    writer.write_all(&bytes).await.map_err(text)?;
    writer.flush().await.map_err(text)
}

/// Sends a handshake.
pub(super) async fn write_handshake<W: AsyncWrite + Unpin>(
    writer: &mut W,
    handshake: &Handshake,
) -> Result<(), String> {
    writer.write_all(&handshake.encode()).await.map_err(text)?;
    writer.flush().await.map_err(text)
}

/// Sends one frame.
pub(super) async fn write_frame<W: AsyncWrite + Unpin>(
    writer: &mut W,
    payload: &[u8],
) -> Result<(), String> {
    writer.write_all(&header(payload)).await.map_err(text)?;
    writer.write_all(payload).await.map_err(text)?;
    writer.flush().await.map_err(text)
}

/// Appends a length notice.
pub(super) fn put_notice(buffer: &mut BytesMut, length: usize) {
    let length = u32::try_from(length).expect("bounded by FRAME_BYTES_MAX");
    let notice = [&NOTICE_PREFIX[..], &length.to_le_bytes()[..]].concat();
    buffer.extend_from_slice(&header(&notice));
    buffer.extend_from_slice(&notice);
}

/// Appends the header of a frame, after a length notice if the payload needs one.
pub(super) fn put_header(buffer: &mut BytesMut, payload: &[u8]) {
    if payload.len() > UNANNOUNCED_BYTES_MAX {
        put_notice(buffer, payload.len());
    }
    buffer.extend_from_slice(&header(payload));
}

/// Reads the next frame that is no length notice. Returns `None` if the other side closed the link
/// between two frames. `announced` is the length in the link's last notice. Calls `on_part` after
/// each read that leaves the payload incomplete.
pub(super) async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
    announced: &mut Option<usize>,
    mut on_part: impl FnMut(),
) -> Result<Option<Bytes>, String> {
    while let Some(payload) = read_payload(reader, *announced, &mut on_part).await? {
        let length = payload.strip_prefix(&NOTICE_PREFIX[..]);
        let Some(length) = length.and_then(|bytes| <[u8; 4]>::try_from(bytes).ok()) else {
            return Ok(Some(payload));
        };
        *announced = Some(u32::from_le_bytes(length) as usize);
    }
    Ok(None)
}

async fn read_payload<R: AsyncRead + Unpin>(
    reader: &mut R,
    announced: Option<usize>,
    mut on_part: impl FnMut(),
) -> Result<Option<Bytes>, String> {
    let mut header = [0; HEADER_BYTES];
    if reader.read(&mut header[..1]).await.map_err(read_error)? == 0 {
        return Ok(None);
    }
    reader
        .read_exact(&mut header[1..])
        .await
        .map_err(read_error)?;
    let header = FrameHeader::decode(&header).map_err(damaged)?;
    let length = header.length();
    if length > UNANNOUNCED_BYTES_MAX && announced.is_some_and(|it| it != length) {
        let cause = format!("a frame of {length} bytes was not announced");
        return Err(damaged(cause));
    }
    let mut payload = BytesMut::new();
    while payload.len() < length {
        let left = length - payload.len();
        payload.reserve(left.min(READ_STEP_BYTES));
        let step = payload.capacity() - payload.len();
        let mut part = (&mut *reader).take(left.min(step) as u64);
        if part.read_buf(&mut payload).await.map_err(read_error)? == 0 {
            return Err("the link ended within a frame".to_owned());
        }
        if payload.len() < length {
            on_part();
        }
    }
    header.check(&payload).map_err(damaged)?;
    Ok(Some(payload.freeze()))
}

fn text(error: std::io::Error) -> String {
    error.to_string()
}

/// Converts the error of a read on an open link. TLS reports a damaged record as invalid data, and
/// also an alert of the other side.
fn read_error(error: std::io::Error) -> String {
    let cause: Option<&rustls::Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
    match cause {
        Some(rustls::Error::AlertReceived(BadRecordMac | DecodeError | RecordOverflow)) => {
            format!("the peer has received damaged data: {error}")
        }
        Some(rustls::Error::AlertReceived(_)) => error.to_string(),
        Some(_) | None if error.kind() == std::io::ErrorKind::InvalidData => damaged(&error),
        Some(_) | None => error.to_string(),
    }
}

fn damaged(cause: impl std::fmt::Display) -> String {
    format!("{DAMAGED}{cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(mut bytes: &[u8]) -> Result<Vec<Bytes>, String> {
        let (mut frames, mut announced) = (Vec::new(), None);
        while let Some(frame) = read_frame(&mut bytes, &mut announced, || {}).await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn damaged_frames_are_rejected() {
        let payloads: [&[u8]; 3] = [b"a", b"second frame", &[7; 5000]];
        let mut stream = Vec::new();
        for payload in payloads {
            stream.extend_from_slice(&header(payload));
            stream.extend_from_slice(payload);
        }
        let frames = read_all(&stream).await.unwrap();
        assert_eq!(frames, payloads.map(Bytes::copy_from_slice).to_vec());
        for at in (0..stream.len()).step_by(7).chain(0..30) {
            let mut damaged = stream.clone();
            damaged[at] ^= 1;
            assert!(read_all(&damaged).await.is_err(), "byte {at}");
        }
        for cut in [3, 8, 9 + 4, 9 + 10, stream.len() - 1] {
            let error = read_all(&stream[..cut]).await.unwrap_err();
            assert!(!error.starts_with(DAMAGED), "cut at {cut}");
        }
    }

    #[test]
    fn an_alert_of_the_peer_is_no_damage_of_received_data() {
        let reason = |cause: rustls::Error| {
            read_error(std::io::Error::new(std::io::ErrorKind::InvalidData, cause))
        };
        assert!(reason(rustls::Error::DecryptError).starts_with(DAMAGED));
        let sent = reason(rustls::Error::AlertReceived(BadRecordMac));
        assert!(sent.starts_with("the peer has received damaged"), "{sent}");
        let other = rustls::Error::AlertReceived(rustls::AlertDescription::InternalError);
        assert!(!reason(other).contains("damaged"));
    }

    #[tokio::test]
    async fn each_part_of_a_frame_but_the_last_is_reported() {
        let start = [&header(b"abc")[..], &b"a"[..]].concat();
        let mut stream = start.as_slice().chain(&b"b"[..]).chain(&b"c"[..]);
        let mut parts = 0;
        let frame = read_frame(&mut stream, &mut None, || parts += 1).await;
        assert_eq!((frame, parts), (Ok(Some(Bytes::from_static(b"abc"))), 2));
    }

    #[tokio::test]
    async fn a_damaged_length_is_rejected_without_its_payload() {
        let payloads = [vec![7; UNANNOUNCED_BYTES_MAX + 1], vec![8]];
        let mut stream = BytesMut::new();
        for payload in &payloads {
            put_header(&mut stream, payload);
            stream.extend_from_slice(payload);
        }
        let frames = read_all(&stream).await.unwrap();
        assert_eq!(frames, payloads.map(Bytes::from).to_vec());
        let last_header = stream.len() - 1 - HEADER_BYTES;
        stream[last_header + 2] ^= 16;
        let error = read_all(&stream).await.unwrap_err();
        assert!(error.contains("was not announced"), "{error}");
        // An earlier version sends no notices, and its long frames may arrive slowly.
        let (mut rest, mut parts) = (&stream[last_header..], 0);
        let frame = read_frame(&mut rest, &mut None, || parts += 1).await;
        assert_eq!((frame.is_err(), parts), (true, 1));
    }

    #[tokio::test]
    async fn oversized_frames_allocate_no_memory() {
        let mut stream = u32::MAX.to_le_bytes().to_vec();
        stream.extend_from_slice(&[0; 4]);
        assert!(read_all(&stream).await.unwrap_err().contains("not allowed"));
        assert!(read_all(&[0; 8]).await.is_err(), "an empty frame");
    }
}
