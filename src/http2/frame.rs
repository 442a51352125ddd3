//! Encodes and decodes HTTP/2 frames (RFC 9113 sections 4 and 6).

use bytes::{BufMut, BytesMut};

/// Connection preface sent by the client.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length of a frame header in bytes.
pub(super) const HEADER_BYTES: usize = 9;
/// Maximum payload of a received frame in bytes. The smallest limit that the RFC allows.
pub(super) const FRAME_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of a flow-control window in bytes.
pub(super) const WINDOW_MAX: i64 = (1 << 31) - 1;
/// Initial size of the flow-control windows in bytes.
pub(super) const WINDOW_DEFAULT: i64 = 65_535;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const END_STREAM: u8 = 0x01;
pub(super) const ACK: u8 = 0x01;
pub(super) const END_HEADERS: u8 = 0x04;
pub(super) const PADDED: u8 = 0x08;
pub(super) const PRIORITIZED: u8 = 0x20;

/// Identifiers of the settings that are read or sent.
pub(super) mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// Error codes of section 7.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    Refused = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
}

/// Fields of a frame header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FrameHeader {
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl FrameHeader {
    /// Decodes the frame header at the start of `bytes`. Returns `None` if it is incomplete.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEADER_BYTES>()?;
        Some(Self {
            length: usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c),
            kind,
            flags,
            stream: u32::from_be_bytes(stream) & (u32::MAX >> 1),
        })
    }

    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Appends a frame header.
pub(super) fn put_header(out: &mut BytesMut, length: usize, kind: u8, flags: u8, stream: u32) {
    let [a, b, c, d] = u32::try_from(length)
        .expect("frame length fits in 24 bits")
        .to_be_bytes();
    assert!(a == 0, "frame length fits in 24 bits");
    let [e, f, g, h] = stream.to_be_bytes();
    out.extend_from_slice(&[b, c, d, kind, flags, e, f, g, h]);
}

/// Writes the length of a short payload into an existing frame header.
pub(super) fn put_length(header: &mut [u8], length: usize) {
    let length = u16::try_from(length).expect("payload length fits in 16 bits");
    header[1..3].copy_from_slice(&length.to_be_bytes());
}

/// Appends a SETTINGS frame.
pub(super) fn put_settings(out: &mut BytesMut, settings: &[(u16, u32)]) {
    put_header(out, settings.len() * 6, SETTINGS, 0, 0);
    for (name, value) in settings {
        out.put_u16(*name);
        out.put_u32(*value);
    }
}

/// Appends the acknowledgement of a SETTINGS frame.
pub(super) fn put_settings_ack(out: &mut BytesMut) {
    put_header(out, 0, SETTINGS, ACK, 0);
}

/// Appends a PING frame. With the flag `ACK`, it is the reply to one.
pub(super) fn put_ping(out: &mut BytesMut, flags: u8, payload: [u8; 8]) {
    put_header(out, payload.len(), PING, flags, 0);
    out.extend_from_slice(&payload);
}

/// Appends an RST_STREAM frame.
pub(super) fn put_reset(out: &mut BytesMut, stream: u32, reason: ErrorCode) {
    put_header(out, 4, RST_STREAM, 0, stream);
    out.put_u32(reason as u32);
}

/// Appends a WINDOW_UPDATE frame. Stream 0 stands for the whole connection.
pub(super) fn put_window_update(out: &mut BytesMut, stream: u32, bytes: u32) {
    put_header(out, 4, WINDOW_UPDATE, 0, stream);
    out.put_u32(bytes);
}

/// Appends a GOAWAY frame. `last` is the highest stream that is still processed.
pub(super) fn put_goaway(out: &mut BytesMut, last: u32, reason: ErrorCode, message: &[u8]) {
    put_header(out, 8 + message.len(), GOAWAY, 0, 0);
    out.put_u32(last);
    out.put_u32(reason as u32);
    out.extend_from_slice(message);
}

/// Returns the stream on which a priority depends.
pub(super) fn stream_dependency(priority: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *priority else {
        return 0;
    };
    u32::from_be_bytes([a, b, c, d]) & (u32::MAX >> 1)
}

/// Returns the payload without its padding, or `None` if the padding is longer than the payload.
pub(super) fn unpadded(header: FrameHeader, payload: &[u8]) -> Option<&[u8]> {
    if !header.has(PADDED) {
        return Some(payload);
    }
    let (padding, rest) = payload.split_first()?;
    let length = rest.len().checked_sub(usize::from(*padding))?;
    Some(&rest[..length])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_headers_round_trip() {
        let mut out = BytesMut::new();
        put_header(&mut out, 0x01_0203, HEADERS, END_HEADERS, 0x7fff_fffe);
        assert_eq!(FrameHeader::read(&out[..8]), None);
        let header = FrameHeader::read(&out).unwrap();
        assert_eq!((header.length, header.kind), (0x01_0203, HEADERS));
        assert_eq!(header.stream, 0x7fff_fffe);
        assert!(header.has(END_HEADERS) && !header.has(END_STREAM));
    }

    #[test]
    fn padding_is_removed() {
        let header = |flags| FrameHeader {
            length: 0,
            kind: DATA,
            flags,
            stream: 1,
        };
        assert_eq!(unpadded(header(0), b"\x02abc"), Some(&b"\x02abc"[..]));
        assert_eq!(unpadded(header(PADDED), b"\x02abc"), Some(&b"a"[..]));
        assert_eq!(unpadded(header(PADDED), b"\x03abc"), Some(&b""[..]));
        assert_eq!(unpadded(header(PADDED), b"\x04abc"), None);
        assert_eq!(unpadded(header(PADDED), b""), None);
    }
}
