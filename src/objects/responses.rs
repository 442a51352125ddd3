//! Rejects the responses of a provider that the library would misread.
//!
//! The library accepts any XML document as an empty page of a listing. The retention would then
//! take a timeline for older than it is, and delete it.
//!
//! In the response to a batch of Azure, the library uses the `Content-ID` of each part as an index,
//! and panics if it is out of range. It has no other way to delete a file.

use std::io;

use futures_util::future::BoxFuture;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};

use crate::throttling::RetryingClient;

/// Texts of which a listing contains one in its root element. Some servers for S3's API name that
/// element after the operation.
const LISTING_ROOTS: [&str; 3] = ["ListBucketResult", "<ListObjects", "EnumerationResults"];

/// Creates clients that repeat throttled reads, and validate the responses to listings and batches.
#[derive(Debug)]
pub(crate) struct ValidatingConnector;

impl HttpConnector for ValidatingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(ResponseValidator(RetryingClient::new(
            client,
        ))))
    }
}

#[derive(Debug)]
struct ResponseValidator(RetryingClient);

impl ResponseValidator {
    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap_or_default();
        let has = |parameter: &str| query.split('&').any(|pair| pair == parameter);
        let (is_listing, is_batch) = (has("list-type=2") || has("comp=list"), has("comp=batch"));
        if is_listing {
            return self.list(request).await;
        } else if !is_batch {
            return self.0.execute(request).await;
        }
        let sent = request.body().as_bytes();
        let count = sent.map_or(0, |body| content_ids(body).len());
        let (head, body) = self.0.execute(request).await?.into_parts();
        let body = body.bytes().await?;
        if content_ids(&body).iter().any(|id| *id >= count) {
            let error = io::Error::other("the response to a deletion has an unknown Content-ID");
            return Err(HttpError::new(HttpErrorKind::Decode, error));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    async fn list(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        if !has_listing_root(&body) {
            let text = "the response is not a listing; check the endpoint and its proxies";
            return Err(HttpError::new(
                HttpErrorKind::Decode,
                io::Error::other(text),
            ));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl HttpService for ResponseValidator {
    // The lifetimes are those that `async_trait` generates.
    fn call<'own, 'future>(
        &'own self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'own: 'future,
        Self: 'future,
    {
        Box::pin(self.execute(request))
    }
}

fn has_listing_root(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body);
    LISTING_ROOTS.iter().any(|root| text.contains(*root))
}

/// Returns the numbers in the `Content-ID` headers of a multipart body.
fn content_ids(body: &[u8]) -> Vec<usize> {
    let text = String::from_utf8_lossy(body).to_ascii_lowercase();
    let parse = |line: &str| line.strip_prefix("content-id:")?.trim().parse().ok();
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_ids_are_found_in_any_letter_case() {
        let body = b"--b\r\nContent-ID: 0\r\n\r\n\xff\r\n--b\r\ncontent-id:999 \r\n\r\n--b--";
        assert_eq!(content_ids(body), [0, 999]);
    }
}
