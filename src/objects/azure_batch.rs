//! Validates the responses to Azure's batches of deletions.
//!
//! The library uses the `Content-ID` of each part as an index, and panics if it is out of range.
//! It has no other way to delete a file.

use std::io;

use futures_util::future::BoxFuture;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};

/// Creates clients that reject the response to a batch if it has an unknown part.
#[derive(Debug)]
pub(crate) struct BatchConnector;

impl HttpConnector for BatchConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(BatchValidator(client)))
    }
}

#[derive(Debug)]
struct BatchValidator(HttpClient);

impl BatchValidator {
    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap_or_default();
        if !query.split('&').any(|pair| pair == "comp=batch") {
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
}

impl HttpService for BatchValidator {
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
