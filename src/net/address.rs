//! Parses addresses of the form `host:port`.

use std::io;

/// Splits `host:port`. The returned host has no brackets and may be empty.
pub(crate) fn split(address: &str) -> io::Result<(&str, u16)> {
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let (host, port) = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.contains(':') || host.ends_with(']'))
        .ok_or_else(|| match address.matches(':').count() {
            0 => invalid("missing port in address"),
            _ if address.ends_with(']') => invalid("missing port in address"),
            _ => invalid("too many colons in address"),
        })?;
    let port = port
        .parse()
        .map_err(|_| invalid("invalid port in address"))?;
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    Ok((bare.unwrap_or(host), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_at_their_port() {
        for (address, host, port) in [
            ("localhost:2379", "localhost", 2379),
            ("[::1]:1", "::1", 1),
            (":2379", "", 2379),
        ] {
            assert_eq!(split(address).unwrap(), (host, port));
        }
        for (address, reason) in [
            ("localhost", "missing port in address"),
            ("[::1]", "missing port in address"),
            ("::1:2379", "too many colons in address"),
            ("localhost:http", "invalid port in address"),
        ] {
            assert_eq!(split(address).unwrap_err().to_string(), reason);
        }
    }
}
