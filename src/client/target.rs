//! Parses endpoints in the notations of `etcdctl`: `host:port`, `http://host:port/path`,
//! `unix://path` and others.

/// A parsed endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Target {
    /// The endpoint as it was given, without a user name and password.
    pub text: String,
    /// Destination of connections.
    pub address: TargetAddress,
    /// Whether the connection uses TLS.
    pub is_secure: bool,
}

/// Destination of connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum TargetAddress {
    /// A TCP port. An IPv6 host has no brackets, and an empty host is this machine.
    Tcp { host: String, port: u16 },
    /// Path of a unix socket.
    Unix(String),
}

impl TargetAddress {
    /// Returns the name that the certificate of the server must have. The file name of a unix
    /// socket can contain it: `name:anything`.
    pub fn server_name(&self) -> &str {
        match self {
            Self::Tcp { host, .. } if host.is_empty() => "localhost",
            Self::Tcp { host, .. } => host,
            Self::Unix(path) => {
                let file = path.rsplit('/').next().unwrap_or_default();
                let name = file.rsplit_once(':').map(|(name, _)| name);
                name.filter(|name| !name.is_empty()).unwrap_or("localhost")
            }
        }
    }

    /// Returns `host:port`, with brackets around an IPv6 address.
    pub fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port } if host.is_empty() => format!("localhost:{port}"),
            Self::Tcp { host, port } => format!("{host}:{port}"),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }
}

impl Target {
    /// Parses an endpoint. Without a scheme, `secure_by_default` determines whether it uses TLS.
    pub fn parse(text: &str, secure_by_default: bool) -> Result<Self, String> {
        let text = text.trim();
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) => (scheme.to_lowercase(), rest),
            None => match text.split_once(':') {
                Some((scheme @ ("unix" | "unixs"), rest)) => (scheme.to_owned(), rest),
                _ => (String::new(), text),
            },
        };
        let is_secure = match &*scheme {
            "https" | "unixs" => true,
            "http" => false,
            "" | "unix" | "dns" | "passthrough" => secure_by_default,
            _ => {
                return Err(format!(
                    "{text}: an endpoint is host:port, http://, https:// or unix://"
                ));
            }
        };
        if scheme.starts_with("unix") {
            return Ok(Self {
                text: text.to_owned(),
                address: TargetAddress::Unix(rest.to_owned()),
                is_secure,
            });
        }
        // gRPC targets have the address of a resolver before the path.
        let rest = match &*scheme {
            "dns" | "passthrough" => rest.split_once('/').map_or(rest, |(_, name)| name),
            _ => rest,
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (user, authority) = match authority.rsplit_once('@') {
            Some((user, authority)) => (Some(user), authority),
            None => (None, authority),
        };
        let text = match user {
            Some(user) => text.replacen(&format!("{user}@"), "", 1),
            None => text.to_owned(),
        };
        let address = parse_address(authority).map_err(|reason| format!("{text}: {reason}"))?;
        Ok(Self {
            text,
            address,
            is_secure,
        })
    }
}

fn parse_address(authority: &str) -> Result<TargetAddress, String> {
    let missing = "missing port in address";
    let (host, port) = authority.rsplit_once(':').ok_or(missing)?;
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if bare.is_none() && host.contains(':') {
        return Err(match authority.ends_with(']') {
            true => missing.to_owned(),
            false => "too many colons in address; write [IPv6]:port".to_owned(),
        });
    }
    let port = match port {
        "" => return Err(missing.to_owned()),
        port => port
            .parse()
            .map_err(|_| format!("{port:?} is not a valid port"))?,
    };
    let host = bare.unwrap_or(host).to_owned();
    Ok(TargetAddress::Tcp { host, port })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16) -> TargetAddress {
        let host = host.to_owned();
        TargetAddress::Tcp { host, port }
    }

    #[test]
    fn endpoints_are_read_as_etcds_client_reads_them() {
        let unix = |path: &str| TargetAddress::Unix(path.to_owned());
        for (text, address, is_secure) in [
            ("localhost:2379", tcp("localhost", 2379), false),
            (" localhost:2379 ", tcp("localhost", 2379), false),
            ("https://a.example:1/x", tcp("a.example", 1), true),
            ("HTTPS://a.example:1?x", tcp("a.example", 1), true),
            ("http://[::1]:2379", tcp("::1", 2379), false),
            (":2379", tcp("", 2379), false),
            ("dns:///a.example:1", tcp("a.example", 1), false),
            ("dns://1.1.1.1/a.example:1", tcp("a.example", 1), false),
            ("unix:///run/s", unix("/run/s"), false),
            ("unix:s", unix("s"), false),
            ("unixs:s", unix("s"), true),
        ] {
            let target = Target::parse(text, false).unwrap();
            assert_eq!(
                (target.address, target.is_secure),
                (address, is_secure),
                "{text}"
            );
        }
        assert!(Target::parse("a:1", true).unwrap().is_secure);
        assert!(!Target::parse("http://a:1", true).unwrap().is_secure);
    }

    #[test]
    fn wrong_endpoints_are_refused_with_a_reason() {
        for (text, reason) in [
            ("localhost", "missing port"),
            ("http://localhost", "missing port"),
            ("localhost:", "missing port"),
            ("[::1]", "missing port"),
            ("", "missing port"),
            ("::1:2379", "too many colons"),
            ("ftp://a:1", "host:port"),
            ("a:port", "\"port\" is not a valid port"),
        ] {
            let error = Target::parse(text, false).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn passwords_are_left_out() {
        let target = Target::parse("http://me:secret@a:1/x", false).unwrap();
        assert_eq!(
            (target.text.as_str(), target.address),
            ("http://a:1/x", tcp("a", 1))
        );
        let error = Target::parse("http://me:secret@a", false).unwrap_err();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn a_socket_can_name_its_certificate() {
        for (path, name) in [
            ("/run/s", "localhost"),
            ("/run/m0.example:m0", "m0.example"),
        ] {
            assert_eq!(TargetAddress::Unix(path.to_owned()).server_name(), name);
        }
        assert_eq!(tcp("", 1).server_name(), "localhost");
        assert_eq!(tcp("::1", 1).authority(), "[::1]:1");
    }
}
