//! URLs of members and clients, validated by etcd's rules.

use std::{fmt, net::IpAddr};

use fated_core::kernel::redact::redact_url;

/// Transport of a URL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A unix socket.
    Unix,
    /// TLS over a unix socket.
    Unixs,
}

/// A URL without user name and password. Members and clients do not use them, and an advertised URL
/// is stored, logged and sent to all clients.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Url {
    text: String,
    /// Transport of the connection.
    pub scheme: Scheme,
    /// `host:port`, or the path of a unix socket.
    pub address: String,
}

impl Url {
    /// Parses a URL. The scheme may contain capitals. A query or fragment is removed.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let redacted = || redact_url(text);
        let scheme_error = || {
            format!(
                "URL scheme must be http, https, unix, or unixs: {}",
                redacted()
            )
        };
        let (scheme, rest) = text.split_once(':').ok_or_else(scheme_error)?;
        let name = scheme.to_ascii_lowercase();
        let scheme = match &*name {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(scheme_error()),
        };
        let (slashes, rest) = match rest.strip_prefix("//") {
            Some(rest) => ("//", rest),
            None => ("", rest),
        };
        let rest = rest.split(['?', '#']).next().unwrap_or_default();
        let host_end = rest.find('/').unwrap_or(rest.len());
        let host_start = rest[..host_end].rfind('@').map_or(0, |at| at + 1);
        let rest = &rest[host_start..];
        let url = Self {
            text: format!("{name}:{slashes}{rest}"),
            scheme,
            address: rest.to_owned(),
        };
        if url.is_tcp() {
            if rest.contains('/') {
                return Err(format!("URL must not contain a path: {}", redacted()));
            }
            let format_error = || {
                let text = redacted();
                format!("URL address does not have the form \"host:port\": {text}")
            };
            let (host, port) = rest.rsplit_once(':').ok_or_else(format_error)?;
            let bare_ipv6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
            let is_port = port.parse::<u16>().is_ok() && !port.starts_with('+');
            if bare_ipv6 || !is_port {
                return Err(format_error());
            }
        } else if rest.is_empty() {
            return Err(format!("URL does not name a socket: {}", redacted()));
        }
        Ok(url)
    }

    /// Parses a list of URLs. An empty list is an error.
    pub fn parse_all(texts: &[&str]) -> Result<Vec<Self>, String> {
        if texts.is_empty() {
            return Err("no valid URLs given".to_owned());
        }
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    /// Returns true for `host:port`, and false for a unix socket.
    pub fn is_tcp(&self) -> bool {
        matches!(self.scheme, Scheme::Http | Scheme::Https)
    }

    /// Returns true if connections use TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// Returns the host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Rejects names except `localhost`, because a socket is bound to an address.
    pub(crate) fn check_bind(&self) -> Result<(), String> {
        let host = self.host();
        if !self.is_tcp() || host == "localhost" || host.parse::<IpAddr>().is_ok() {
            return Ok(());
        }
        Err(format!("expected IP in URL for binding ({self})"))
    }

    /// Rejects an empty host, which other machines cannot reach.
    pub(crate) fn check_advertised(&self) -> Result<(), String> {
        if self.is_tcp() && self.host().is_empty() {
            return Err(format!("unexpected empty host ({self})"));
        }
        Ok(())
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::Url;

    #[test]
    fn urls_are_parsed() {
        for (text, host, address) in [
            ("http://localhost:2379", "localhost", "localhost:2379"),
            (" https://10.0.0.1:1 ", "10.0.0.1", "10.0.0.1:1"),
            ("http://[::1]:2379", "::1", "[::1]:2379"),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!((url.host(), &*url.address), (host, address));
            assert_eq!(url.check_bind(), Ok(()));
        }
        for (text, expected) in [
            ("HTTP://A:1", "http://A:1"),
            ("Https://u:p@a:1?x=1#y", "https://a:1"),
            ("unixs:/run/x@y.sock", "unixs:/run/x@y.sock"),
        ] {
            assert_eq!(Url::parse(text).unwrap().to_string(), expected);
        }
        assert_eq!(
            Url::parse("unix:///run/x.sock").unwrap().address,
            "/run/x.sock"
        );
        assert_eq!(
            Url::parse("unix://localhost:1").unwrap().address,
            "localhost:1"
        );
    }

    #[test]
    fn wrong_urls_are_refused_with_a_reason() {
        for (text, reason) in [
            ("localhost:2379", "URL scheme"),
            ("ftp://a:1", "URL scheme"),
            ("http://a", "host:port"),
            ("http://a:b", "host:port"),
            ("http://a:+1", "host:port"),
            ("http://::1:2379", "host:port"),
            ("http://a:1/path", "path"),
            ("unix://", "socket"),
        ] {
            let refused = Url::parse(text).unwrap_err();
            assert!(refused.contains(reason), "{text}: {refused}");
        }
        for text in [
            "x:hidden@a:1",
            "http://x:hid/den@a:1",
            "http://x:hidden@a",
            "http:x:hidden@",
        ] {
            let refused = Url::parse(text).unwrap_err();
            assert!(!refused.contains("den"), "{refused}");
        }
        let named = Url::parse("http://example.com:1").unwrap();
        assert!(named.check_bind().is_err());
        assert_eq!(named.check_advertised(), Ok(()));
        assert!(Url::parse("http://:1").unwrap().check_advertised().is_err());
        assert!(Url::parse_all(&[]).is_err());
    }
}
