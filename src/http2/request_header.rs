//! Builds the header of a request from decoded fields (RFC 9113 section 8.3).

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version, header, uri};
use tonic::body::Body;

use super::hpack::{Field, FieldName, is_connection_specific};

/// Header of a request.
#[derive(Clone, Debug)]
pub struct RequestHeader {
    /// HTTP method.
    pub method: Method,
    /// Path, and the authority if it is valid.
    pub uri: Uri,
    /// All other fields.
    pub headers: HeaderMap,
    /// Length of the body in bytes, if the client has declared it.
    pub(super) length: Option<u64>,
}

/// The fields are not a valid request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Malformed;

impl RequestHeader {
    /// Builds the header from decoded fields.
    pub(super) fn from_fields(fields: Vec<Field>) -> Result<Self, Malformed> {
        let (mut method, mut scheme, mut authority, mut path) = (None, None, None, None);
        let mut headers = HeaderMap::with_capacity(fields.len());
        for field in fields {
            let value = field.value.ok_or(Malformed)?;
            let slot = match field.name {
                FieldName::Method => &mut method,
                FieldName::Scheme => &mut scheme,
                FieldName::Authority => &mut authority,
                FieldName::Path => &mut path,
                FieldName::Header(name) => {
                    validate_field(&name, &value)?;
                    headers.append(name, value);
                    continue;
                }
                FieldName::Invalid => return Err(Malformed),
            };
            // Pseudo-headers must occur once and precede all other fields.
            if slot.replace(value).is_some() || !headers.is_empty() {
                return Err(Malformed);
            }
        }
        let method = Method::from_bytes(method.ok_or(Malformed)?.as_bytes());
        let (scheme, path) = (scheme.ok_or(Malformed)?, path.ok_or(Malformed)?);
        let length = headers.get(header::CONTENT_LENGTH).map(|length| {
            let text = length.to_str().map_err(|_| Malformed)?;
            text.parse().map_err(|_| Malformed)
        });
        Ok(Self {
            method: method.map_err(|_| Malformed)?,
            uri: build_uri(&scheme, authority.as_ref(), path)?,
            headers,
            length: length.transpose()?,
        })
    }

    /// Returns a request with this header and body.
    pub(super) fn request(&self, body: Body) -> Request<Body> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.headers.clone();
        request
    }
}

fn validate_field(name: &HeaderName, value: &HeaderValue) -> Result<(), Malformed> {
    let is_forbidden = is_connection_specific(name) || (name == header::TE && value != "trailers");
    if is_forbidden { Err(Malformed) } else { Ok(()) }
}

/// Builds the URI. An invalid authority is omitted, because only plain HTTP requests use it.
fn build_uri(
    scheme: &HeaderValue,
    authority: Option<&HeaderValue>,
    path: HeaderValue,
) -> Result<Uri, Malformed> {
    let mut parts = uri::Parts::default();
    let authority = authority.map(|authority| host_and_port(authority.as_bytes()));
    let authority = authority.and_then(|host| uri::Authority::try_from(host).ok());
    if let Some(authority) = authority {
        parts.authority = Some(authority);
        let scheme = uri::Scheme::try_from(scheme.as_bytes());
        parts.scheme = Some(scheme.map_err(|_| Malformed)?);
    }
    let path = uri::PathAndQuery::try_from(path.as_bytes()).map_err(|_| Malformed)?;
    parts.path_and_query = Some(path);
    Uri::from_parts(parts).map_err(|_| Malformed)
}

/// Returns host and port. Some Go clients send the whole endpoint URL as the authority, for example
/// etcdctl 3.4 with `http://127.0.0.1:2379` or with `--cluster`.
fn host_and_port(authority: &[u8]) -> &[u8] {
    let rest = [&b"http://"[..], b"https://"]
        .iter()
        .find_map(|scheme| authority.strip_prefix(*scheme));
    let Some(rest) = rest else { return authority };
    let end = rest.iter().position(|byte| b"/?#".contains(byte));
    &rest[..end.unwrap_or(rest.len())]
}

#[cfg(test)]
mod tests {
    use super::{super::hpack::HeaderDecoder, *};

    fn literal(name: &str, value: &str) -> Vec<u8> {
        let string = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
        [vec![0], string(name), string(value)].concat()
    }

    fn header(fields: &[(&str, &str)]) -> Result<RequestHeader, Malformed> {
        let block: Vec<u8> = fields.iter().flat_map(|(n, v)| literal(n, v)).collect();
        let fields = HeaderDecoder::new().read(&block, 1 << 16).unwrap();
        RequestHeader::from_fields(fields.list)
    }

    const BASE: [(&str, &str); 3] = [(":method", "POST"), (":scheme", "http"), (":path", "/a/b")];

    fn with(more: &[(&str, &str)]) -> Result<RequestHeader, Malformed> {
        header(&[&BASE[..], more].concat())
    }

    #[test]
    fn requests_are_assembled() {
        let header = with(&[
            (":authority", "h:1"),
            ("te", "trailers"),
            ("a", "1"),
            ("a", "2"),
        ]);
        let header = header.unwrap();
        assert_eq!(header.method, Method::POST);
        assert_eq!(header.uri, "http://h:1/a/b");
        assert_eq!(header.headers.get_all("a").iter().count(), 2);
        assert_eq!(with(&[]).unwrap().uri, "/a/b");
        assert_eq!(with(&[("content-length", "7")]).unwrap().length, Some(7));
    }

    #[test]
    fn an_authority_may_be_a_url_or_a_path() {
        for (authority, meant) in [
            ("http://h:1", Some("h:1")),
            ("https://h:1/x", Some("h:1")),
            ("/run/etcd.sock", None),
            ("", None),
            ("http://", None),
        ] {
            let header = with(&[(":authority", authority)]).unwrap();
            assert_eq!(header.uri.authority().map(uri::Authority::as_str), meant);
            assert_eq!(header.uri.path(), "/a/b");
        }
    }

    #[test]
    fn malformed_requests_are_rejected() {
        for left_out in 0..BASE.len() {
            let mut fields = BASE.to_vec();
            fields.remove(left_out);
            assert!(header(&fields).is_err());
        }
        let is_forbidden = [
            (":path", "/c"),
            (":status", "200"),
            (":other", "1"),
            ("Upper", "1"),
            ("a b", "1"),
            ("a", "x\ny"),
            ("connection", "close"),
            ("transfer-encoding", "chunked"),
            ("te", "gzip"),
            ("content-length", "x"),
        ];
        for field in is_forbidden {
            assert!(with(&[field]).is_err(), "{field:?}");
        }
        assert!(
            with(&[("a", "1"), (":authority", "h")]).is_err(),
            "too late"
        );
        let path = |path| header(&[BASE[0], BASE[1], (":path", path)]);
        assert!(path("").is_err() && path("no slash").is_err());
        assert!(header(&[(":method", "A B"), BASE[1], BASE[2]]).is_err());
    }
}
