//! Determines advertised URLs if the configuration does not set them.
//!
//! If a member listens on `0.0.0.0` and advertises the default, `localhost`, other machines cannot
//! reach it. As in etcd, it then advertises the address of its machine.

use std::net::{IpAddr, UdpSocket};

use serde_json::json;

use super::{args::Args, urls::Url, values};
use crate::host::log::Log;

/// Flags of one kind of URL.
struct UrlFlags {
    listen: &'static str,
    advertised: &'static str,
    default: &'static str,
    /// Whether the flag must be set explicitly unless a configuration file is used.
    is_required: bool,
}

const URL_FLAGS: [UrlFlags; 2] = [
    UrlFlags {
        listen: "listen-peer-urls",
        advertised: "initial-advertise-peer-urls",
        default: "http://localhost:2380",
        is_required: false,
    },
    UrlFlags {
        listen: "listen-client-urls",
        advertised: "advertise-client-urls",
        default: "http://localhost:2379",
        is_required: true,
    },
];

/// Replaces default URLs that other machines cannot reach by the address of this machine.
pub(crate) fn with_default_host(args: &Args, log: &Log) -> Args {
    let mut args = args.clone();
    for flags in &URL_FLAGS {
        let Some(url) = unreachable_default(&args, flags) else {
            continue;
        };
        match default_host() {
            Some(host) => {
                let fields = [("host", json!(host.to_string()))];
                log.info("detected default host for advertise", &fields);
                args.replace(flags.advertised, url.with_host(host));
            }
            None => log.info("failed to detect default host", &[]),
        }
    }
    args
}

/// Scheme and port of a URL whose host is still unknown.
#[derive(PartialEq, Eq, Debug)]
struct UrlWithoutHost {
    scheme: &'static str,
    port: String,
}

impl UrlWithoutHost {
    fn with_host(&self, host: IpAddr) -> String {
        let Self { scheme, port } = self;
        match host {
            IpAddr::V4(host) => format!("{scheme}://{host}:{port}"),
            IpAddr::V6(host) => format!("{scheme}://[{host}]:{port}"),
        }
    }
}

/// Returns scheme and port of the first listen URL if it covers all IPv4 addresses and the default
/// URL is advertised.
fn unreachable_default(args: &Args, flags: &UrlFlags) -> Option<UrlWithoutHost> {
    let is_missing = flags.is_required && args.file.is_none() && !args.is_set(flags.advertised);
    if is_missing || args.text(flags.advertised) != flags.default {
        return None;
    }
    let listen = values::urls(args.text(flags.listen)).ok()?;
    let first = listen.first().filter(|url| url.is_tcp())?;
    let port = first.address.strip_prefix("0.0.0.0:")?;
    Some(UrlWithoutHost {
        scheme: if Url::is_secure(first) {
            "https"
        } else {
            "http"
        },
        port: port.to_owned(),
    })
}

/// Returns the address from which this machine reaches other machines. Sends nothing.
fn default_host() -> Option<IpAddr> {
    // These addresses only select the route.
    let routes = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
    routes.iter().find_map(|(local, remote)| {
        let socket = UdpSocket::bind(local).ok()?;
        socket.connect(remote).ok()?;
        let address = socket.local_addr().ok()?.ip();
        (!address.is_unspecified() && !address.is_loopback()).then_some(address)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(args: &Args) -> [Option<String>; 2] {
        let host = "10.9.8.7".parse().unwrap();
        URL_FLAGS
            .each_ref()
            .map(|flags| unreachable_default(args, flags).map(|url| url.with_host(host)))
    }

    #[test]
    fn wildcard_listeners_replace_default_urls() {
        let found = |arguments: &[&str]| {
            let arguments = arguments.iter().map(|text| (*text).to_owned());
            found(&Args::parse(arguments, []).unwrap())
        };
        let url = |text: &str| Some(text.to_owned());
        for (arguments, expected) in [
            (&[][..], [None, None]),
            (
                &["--listen-peer-urls=http://0.0.0.0:77"],
                [url("http://10.9.8.7:77"), None],
            ),
            (
                &["--listen-peer-urls=https://0.0.0.0:78"],
                [url("https://10.9.8.7:78"), None],
            ),
            (&["--listen-peer-urls=http://10.0.0.1:77"], [None, None]),
            (
                &[
                    "--listen-peer-urls=http://0.0.0.0:77",
                    "--initial-advertise-peer-urls=http://a:77",
                ],
                [None, None],
            ),
            // A later check reports an error.
            (&["--listen-client-urls=http://0.0.0.0:79"], [None, None]),
            (
                &[
                    "--listen-client-urls=HTTP://0.0.0.0:79",
                    "--advertise-client-urls=http://localhost:2379",
                ],
                [None, url("http://10.9.8.7:79")],
            ),
        ] {
            assert_eq!(found(arguments), expected, "{arguments:?}");
        }
    }

    #[test]
    fn a_file_needs_no_url_for_clients() {
        let file = |text: &str| Args::from_content("c.yml".to_owned(), text.as_bytes()).unwrap();
        let listens = "listen-client-urls: http://0.0.0.0:79";
        let [_, clients] = found(&file(listens));
        assert_eq!(clients.as_deref(), Some("http://10.9.8.7:79"));
        let named = format!("{listens}\nadvertise-client-urls: http://a:79");
        assert_eq!(found(&file(&named)), [None, None]);
    }
}
