//! gzip compression of gRPC messages for all services. The services only see uncompressed messages,
//! so that limits and metrics are the same.
//!
//! The behavior matches grpc-go: the response to a compressed request is compressed too, the
//! message size limit applies to the compressed and to the decompressed message, and other
//! encodings are rejected by name. Invariants: memory is allocated only for received bytes, never
//! for a claimed length. Other tasks run between two slices of a long message.

mod gzip;
mod inbound;
mod outbound;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tonic::{Code, Status, body::Body};

use self::{inbound::DecompressingBody, outbound::CompressingBody};
use super::pacer::Pacer;

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GZIP: &str = "gzip";
const IDENTITY: &str = "identity";

/// Start of tonic's error text for a compressed message without a `grpc-encoding` header.
const MISSING_ENCODING_TEXT: &str =
    "protocol error: received message with compressed-flag but no grpc-encoding";

/// Decompresses the messages of a request, serves it with `respond`, and compresses the response.
pub(super) async fn respond<F>(
    mut request: Request<Body>,
    message_bytes_max: usize,
    pacer: Pacer,
    respond: impl FnOnce(Request<Body>) -> F,
) -> Response<Body>
where
    F: Future<Output = Response<Body>>,
{
    let Some(encoding) = request.headers_mut().remove(ENCODING) else {
        return reword_missing_encoding(respond(request).await);
    };
    if encoding.is_empty() || encoding == IDENTITY {
        return reword_missing_encoding(respond(request).await);
    }
    if encoding != GZIP {
        return unsupported_encoding(&encoding);
    }
    let request =
        request.map(|body| Body::new(DecompressingBody::new(body, message_bytes_max, pacer)));
    let mut response = respond(request).await;
    if response.headers().contains_key("grpc-status") {
        return response; // The response has only headers and no message.
    }
    let encoding = HeaderValue::from_static(GZIP);
    response.headers_mut().insert(ENCODING, encoding);
    response.map(|body| Body::new(CompressingBody::new(body)))
}

/// Returns the error for an unsupported encoding, with a list of the supported ones.
fn unsupported_encoding(encoding: &HeaderValue) -> Response<Body> {
    let name = String::from_utf8_lossy(encoding.as_bytes());
    let text = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
    let mut response = Status::unimplemented(text).into_http();
    let known = HeaderValue::from_static("identity,gzip");
    response.headers_mut().insert(ACCEPT_ENCODING, known);
    response
}

/// Replaces tonic's error text for a missing `grpc-encoding` header with that of grpc-go.
fn reword_missing_encoding(mut response: Response<Body>) -> Response<Body> {
    if lacks_encoding_header(response.headers()) {
        let text = "grpc: compressed flag set with identity or empty encoding";
        // The text is plain ASCII, so this cannot fail.
        let _ = Status::internal(text).add_header(response.headers_mut());
    }
    response
}

fn lacks_encoding_header(headers: &HeaderMap) -> bool {
    headers.contains_key("grpc-status")
        && Status::from_header_map(headers).is_some_and(|status| {
            status.code() == Code::Internal && status.message().starts_with(MISSING_ENCODING_TEXT)
        })
}

#[cfg(test)]
mod tests;
