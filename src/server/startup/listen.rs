//! Sockets for the URLs on which a member listens, and its source address.

use std::{io, net::IpAddr, path::PathBuf};

use fated_net::{ListenOptions, TcpListener, listen_unix};
use fated_tls::BoundSocket;
use serde_json::json;

use crate::{
    config::urls::{Scheme, Url},
    host::log::Log,
};

/// An address of `--listen-client-urls`, with all schemes that the flag specifies for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ListenEndpoint<'a> {
    /// First URL with this address.
    pub url: &'a Url,
    /// Whether the endpoint accepts connections with TLS.
    pub is_secure: bool,
    /// Whether the endpoint accepts connections without TLS.
    pub is_plain: bool,
}

/// Combines URLs that differ only in TLS, because one socket accepts both.
pub(crate) fn endpoints(urls: &[Url]) -> Vec<ListenEndpoint<'_>> {
    let mut endpoints: Vec<ListenEndpoint<'_>> = Vec::new();
    for url in urls {
        let same = |existing: &&mut ListenEndpoint<'_>| {
            existing.url.address == url.address && existing.url.is_tcp() == url.is_tcp()
        };
        match endpoints.iter_mut().find(same) {
            Some(existing) => {
                existing.is_secure |= url.is_secure();
                existing.is_plain |= !url.is_secure();
            }
            None => endpoints.push(ListenEndpoint {
                url,
                is_secure: url.is_secure(),
                is_plain: !url.is_secure(),
            }),
        }
    }
    // `0.0.0.0` includes IPv6, except for IPv6 addresses that are bound first.
    endpoints.sort_by_key(|endpoint| endpoint.url.host() == "0.0.0.0");
    endpoints
}

/// Opens the socket of a URL.
pub(crate) async fn bind(url: &Url, options: ListenOptions) -> io::Result<BoundSocket> {
    match url.scheme {
        Scheme::Http | Scheme::Https => TcpListener::bind(&url.address, options)
            .await
            .map(BoundSocket::Tcp),
        Scheme::Unix | Scheme::Unixs => {
            let path = PathBuf::from(&url.address);
            listen_unix(&path).map(|listener| BoundSocket::Unix(listener, path))
        }
    }
}

/// Returns the source address for connections to other members if the feature gate
/// `SetMemberLocalAddr` is enabled: the first address in the advertised peer URLs that other
/// machines can reach. `None` if all of them have names or loopback addresses. The system chooses
/// an address then.
pub(crate) fn member_address(advertised: &[Url], log: &Log) -> Option<IpAddr> {
    let mut urls: Vec<String> = advertised.iter().map(ToString::to_string).collect();
    // etcd checks them in this order.
    urls.sort_unstable();
    let fields = [("advertise-peer-urls", json!(urls))];
    let message = "searching for a suitable member local address in AdvertisePeerURLs";
    log.info(message, &fields);
    let address = urls.iter().find_map(|url| {
        let address: IpAddr = Url::parse(url).ok()?.host().parse().ok()?;
        (!address.is_loopback() && !address.is_unspecified()).then_some(address)
    });
    match address {
        Some(address) => {
            let fields = [("LocalAddr", json!(address.to_string()))];
            log.info("setting member local address", &fields);
        }
        None => {
            let message = "unable to set a member local address due to lack of suitable local \
                           addresses";
            log.warn(message, &fields);
        }
    }
    address
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::effect::LogLevel;

    use super::*;
    use crate::host::log::{LogFormat, LogOutput};

    fn urls(texts: &[&str]) -> Vec<Url> {
        texts.iter().map(|text| Url::parse(text).unwrap()).collect()
    }

    #[test]
    fn one_address_has_one_socket() {
        let urls = urls(&[
            "http://0.0.0.0:1",
            "http://127.0.0.1:2",
            "https://127.0.0.1:2",
            "https://127.0.0.1:3",
            "http://127.0.0.1:2",
            "unix:///127.0.0.1:2",
        ]);
        let found = endpoints(&urls);
        let found: Vec<_> = found
            .iter()
            .map(|it| (it.url.to_string(), it.is_secure, it.is_plain))
            .collect();
        let expected = [
            ("http://127.0.0.1:2", true, true),
            ("https://127.0.0.1:3", true, false),
            ("unix:///127.0.0.1:2", false, true),
            ("http://0.0.0.0:1", false, true),
        ];
        let expected = expected.map(|(url, secure, plain)| (url.to_owned(), secure, plain));
        assert_eq!(found, expected);
    }

    /// Goal: URLs with `0.0.0.0` and with an IPv6 address can have the same port.
    #[tokio::test]
    async fn all_addresses_leave_those_that_have_a_url() {
        if std::net::TcpListener::bind("[::1]:0").is_err() {
            return; // this machine has no IPv6
        }
        // A socket that does not listen keeps other tests from the port, but not these listeners.
        let reserved = tokio::net::TcpSocket::new_v6().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("[::]:0".parse().unwrap()).unwrap();
        let port = reserved.local_addr().unwrap().port();
        let urls = urls(&[
            &format!("http://0.0.0.0:{port}"),
            &format!("http://[::1]:{port}"),
        ]);
        let mut bound = Vec::new();
        for endpoint in endpoints(&urls) {
            bound.push(bind(endpoint.url, ListenOptions::default()).await.unwrap());
        }
        assert_eq!(bound.len(), 2);
    }

    #[test]
    fn members_dial_from_the_address_that_they_advertise() {
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
        let named = "https://m1.example:2380";
        for (advertised, expected) in [
            (&["https://10.0.0.1:2380"][..], Some("10.0.0.1")),
            (&[named, "https://10.0.0.1:2380"], Some("10.0.0.1")),
            (
                &["https://[2001:db8::1]:1", "https://10.0.0.1:1"],
                Some("10.0.0.1"),
            ),
            (&["https://[2001:db8::1]:1"], Some("2001:db8::1")),
            (
                &["http://127.0.0.1:1", "http://0.0.0.0:1", "http://[::1]:1"],
                None,
            ),
            (&[named], None),
        ] {
            let expected = expected.map(|address| address.parse().unwrap());
            assert_eq!(
                member_address(&urls(advertised), &log),
                expected,
                "{advertised:?}"
            );
        }
    }
}
