//! Compresses pages with gzip for clients that accept it, such as Prometheus and browsers.

use std::io::Write;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, header};
use http_body_util::Full;

use super::Page;

const GZIP: HeaderValue = HeaderValue::from_static("gzip");
/// Number of accepted encodings that are examined. A short request can expand to a million.
const ENCODINGS_MAX: usize = 64;

/// Returns true if the client accepts gzip.
pub fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let values = request_headers.get_all(header::ACCEPT_ENCODING).iter();
    let mut encodings = values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .take(ENCODINGS_MAX);
    encodings.any(|encoding| {
        let (name, weight) = encoding.split_once(';').unwrap_or((encoding, ""));
        let weight = weight.trim().trim_start_matches("q=");
        let is_refused = !weight.is_empty() && weight.trim_matches(['0', '.']).is_empty();
        name.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

/// Sets the compressed text as the body of a page. Compression runs on a blocking thread.
pub async fn with_compressed_body(mut page: Page, text: String) -> Page {
    let task = crate::host::threads::spawn_blocking(move || {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(text.as_bytes())
            .expect("writing to a Vec cannot fail");
        gzip.finish().expect("writing to a Vec cannot fail")
    });
    let gzip = task.await.expect("compression does not panic");
    page.headers_mut().insert(header::CONTENT_ENCODING, GZIP);
    *page.body_mut() = Full::new(Bytes::from(gzip));
    page
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use http::StatusCode;
    use http_body_util::BodyExt;

    use super::*;
    use crate::api::http::{TEXT, page};

    #[test]
    fn accept_encoding_determines_gzip() {
        for (provided, takes) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5, br", true),
            ("gzip;q=1.0", true),
            ("gzip;q=0", false),
            (&*format!("{}gzip", ",".repeat(ENCODINGS_MAX)), false),
            ("gzip; q=0.0", false),
            ("identity, x-gzip", false),
            ("", false),
        ] {
            let value = HeaderValue::from_str(provided).unwrap();
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, value)]);
            assert_eq!(accepts_gzip(&headers), takes, "{provided}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }

    #[tokio::test]
    async fn compressed_pages_contain_the_same_text() {
        let text = "etcd_server_has_leader 1\n".repeat(1000);
        let page = page(StatusCode::OK, TEXT, String::new());
        let page = with_compressed_body(page, text.clone()).await;
        assert_eq!(page.headers()["content-encoding"], "gzip");
        let gzip = page.into_body().collect().await.unwrap().to_bytes();
        assert!(gzip.len() < text.len() / 20);
        let mut found = String::new();
        GzDecoder::new(&gzip[..])
            .read_to_string(&mut found)
            .unwrap();
        assert_eq!(found, text);
    }
}
