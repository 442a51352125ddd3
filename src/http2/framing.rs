//! gRPC framing: the 5-byte prefix of each message with its compression flag and length, the
//! `grpc-timeout` header and the trailers.

use std::time::Duration;

use bytes::BufMut;
use http::{HeaderMap, HeaderValue};
use tonic::Status;

/// Length of a message prefix in bytes.
pub const PREFIX_BYTES: usize = 5;
/// Flag of an uncompressed message.
pub const UNCOMPRESSED: u8 = 0;
/// Flag of a compressed message.
pub const COMPRESSED: u8 = 1;

/// Rejects a message whose length does not fit into the 32 bits of the prefix.
pub fn check_length(length: usize) -> Result<(), Status> {
    match u32::try_from(length) {
        Ok(_) => Ok(()),
        Err(_) => Err(Status::resource_exhausted(format!(
            "response of {length} bytes exceeds the maximum gRPC message size"
        ))),
    }
}

/// Appends the prefix of an uncompressed message.
pub fn put_prefix(out: &mut impl BufMut, length: usize) {
    out.put_slice(&encode_prefix(UNCOMPRESSED, length));
}

/// Returns the prefix of a message.
pub fn encode_prefix(flag: u8, length: usize) -> [u8; PREFIX_BYTES] {
    let length = u32::try_from(length).expect("messages are bounded");
    let [a, b, c, d] = length.to_be_bytes();
    [flag, a, b, c, d]
}

/// Returns the flag and the length from a message prefix.
pub fn read_prefix(prefix: &[u8; PREFIX_BYTES]) -> (u8, usize) {
    let [flag, length @ ..] = *prefix;
    (flag, u32::from_be_bytes(length) as usize)
}

/// Returns true if the bytes are exactly one uncompressed message.
pub(crate) fn is_one_message(bytes: &[u8]) -> bool {
    bytes
        .split_first_chunk()
        .is_some_and(|(prefix, message)| read_prefix(prefix) == (UNCOMPRESSED, message.len()))
}

/// Returns the timeout that the client has set: up to eight digits and a unit. Returns `None` if
/// the header is missing or malformed.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Returns the trailers of a response that ends with this status.
pub fn status_trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    match status.add_header(&mut trailers) {
        Ok(()) => trailers,
        // The text of the status cannot be encoded as a header. Send only the code.
        Err(fallback) => {
            let mut trailers = HeaderMap::new();
            let code = HeaderValue::from(fallback.code() as i32);
            trailers.insert("grpc-status", code);
            trailers
        }
    }
}

/// Returns the trailers of a successful response.
pub fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    trailers
}

/// Returns true for the headers of a gRPC request or response.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(http::header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_read_as_grpc_writes_them() {
        let read = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_static(text));
            grpc_timeout(&headers)
        };
        assert_eq!(read("5S"), Some(Duration::from_secs(5)));
        assert_eq!(read("200m"), Some(Duration::from_millis(200)));
        assert_eq!(read("99999999n"), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(read("1H"), Some(Duration::from_hours(1)));
        for wrong in ["", "S", "5", "5s", "123456789S", "-1S", "1.5S"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
        assert_eq!(grpc_timeout(&HeaderMap::new()), None);
    }
}
