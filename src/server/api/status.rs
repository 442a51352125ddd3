//! Converts errors to gRPC statuses with the codes and texts that etcd's clients match.

use fated_core::kernel::{ApiError, error};
use http::HeaderMap;
use tonic::{Code, Status};

/// Start of tonic's error text for a message that exceeds the size limit.
const TOO_LARGE: &str = "Error, decoded message length too large: found ";

/// Returns the status for an error.
pub fn from_error(error: ApiError) -> Status {
    Status::new(code(error.code()), error.text())
}

/// Returns the status for a response of the core that does not match the type of its request. This
/// is a bug in fated, but no reason to stop the process.
pub(crate) fn unexpected_response() -> Status {
    Status::internal("etcdserver: response type does not match the request")
}

/// Returns the status for an unknown action in a request.
pub(crate) fn unknown_method() -> Status {
    Status::unknown("etcdserver: unknown method")
}

/// Returns the status for an error on a client's request stream.
pub(crate) fn from_request_error(status: &Status) -> Status {
    with_etcd_text(status.code(), status.message()).unwrap_or_else(|| status.clone())
}

/// Replaces tonic's text for an oversized message with that of grpc-go.
pub(crate) fn reword_headers(headers: &mut HeaderMap) {
    let Some(status) = Status::from_header_map(headers) else {
        return;
    };
    if let Some(status) = with_etcd_text(status.code(), status.message()) {
        // Only the two headers of a status are written, and both are plain text, so this cannot
        // fail.
        let _ = status.add_header(headers);
    }
}

/// Adds grpc-go's text to an `UNIMPLEMENTED` response, which tonic sends without one.
pub(crate) fn add_unimplemented_text(headers: &mut HeaderMap, path: &str, served: &[&str]) {
    let status = headers.get("grpc-status");
    if status.is_none_or(|code| code != "12") || headers.contains_key("grpc-message") {
        return;
    }
    let bare = path.strip_prefix('/').unwrap_or(path);
    let text = match bare.rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if served.contains(&service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    // A path contains only characters that are allowed in a status.
    let _ = Status::unimplemented(text).add_header(headers);
}

fn with_etcd_text(code: Code, message: &str) -> Option<Status> {
    if code != Code::OutOfRange {
        return None;
    }
    let rest = message.strip_prefix(TOO_LARGE)?;
    let mut numbers = rest
        .split(|c: char| !c.is_ascii_digit())
        .filter(|part| !part.is_empty());
    let (found, limit) = (numbers.next()?, numbers.next()?);
    let text = format!("grpc: received message larger than max ({found} vs. {limit})");
    Some(Status::resource_exhausted(text))
}

fn code(code: error::Code) -> Code {
    match code {
        error::Code::Canceled => Code::Cancelled,
        error::Code::Unknown => Code::Unknown,
        error::Code::InvalidArgument => Code::InvalidArgument,
        error::Code::DeadlineExceeded => Code::DeadlineExceeded,
        error::Code::NotFound => Code::NotFound,
        error::Code::PermissionDenied => Code::PermissionDenied,
        error::Code::ResourceExhausted => Code::ResourceExhausted,
        error::Code::FailedPrecondition => Code::FailedPrecondition,
        error::Code::OutOfRange => Code::OutOfRange,
        error::Code::Unimplemented => Code::Unimplemented,
        error::Code::Internal => Code::Internal,
        error::Code::Unavailable => Code::Unavailable,
        error::Code::DataLoss => Code::DataLoss,
        error::Code::Unauthenticated => Code::Unauthenticated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_keep_their_numbers_and_texts_are_exact() {
        for error in ApiError::ALL {
            let status = from_error(*error);
            assert_eq!(status.code() as i32, error.code() as i32);
            assert_eq!(status.message(), error.text());
        }
        let busy = from_error(ApiError::TooManyRequests);
        assert_eq!(busy.code(), Code::Unknown);
        assert_eq!(busy.message(), "etcdserver: too many requests");
    }

    #[test]
    fn a_message_beyond_the_limit_is_refused_in_gos_words() {
        let text = "Error, decoded message length too large: found 12 bytes, the limit is: 4 bytes";
        let mut headers = HeaderMap::new();
        Status::out_of_range(text).add_header(&mut headers).unwrap();
        reword_headers(&mut headers);
        let status = Status::from_header_map(&headers).unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(
            status.message(),
            "grpc: received message larger than max (12 vs. 4)"
        );
        let mut other = HeaderMap::new();
        from_error(ApiError::Compacted)
            .add_header(&mut other)
            .unwrap();
        let before = other.clone();
        reword_headers(&mut other);
        assert_eq!(other, before);
    }
}
