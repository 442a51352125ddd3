//! Compares peer URLs by the addresses of their hosts, because one side may have names and the
//! other addresses.
//!
//! As in etcd, failed lookups are repeated each second for up to 30 seconds. URLs with different
//! schemes or ports are not looked up, because they cannot be equal.
//!
//! Nothing else runs in this process yet, so these functions may block.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, ToSocketAddrs},
    sync::mpsc::{RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

use crate::host::log::Log;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Function that returns the addresses of a host.
type Lookup = fn(&str) -> io::Result<Vec<IpAddr>>;

/// Looks up names and caches the results.
pub(crate) struct PeerUrlResolver<'a> {
    log: &'a Log,
    lookup: Lookup,
    /// Deadline of all lookups. Set by the first one.
    deadline: Option<Instant>,
    timeout: Duration,
    cache: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// A peer URL in parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PeerUrl<'u> {
    scheme: &'u str,
    /// Port of a TCP URL. `None` for a unix socket, whose host is its path.
    port: Option<&'u str>,
    host: &'u str,
}

impl<'a> PeerUrlResolver<'a> {
    pub fn new(log: &'a Log) -> Self {
        Self::with_lookup(log, system_lookup, RESOLVE_TIMEOUT)
    }

    fn with_lookup(log: &'a Log, lookup: Lookup, timeout: Duration) -> Self {
        Self {
            log,
            lookup,
            deadline: None,
            timeout,
            cache: BTreeMap::new(),
        }
    }

    /// Returns an error with etcd's text if the lists lead to different addresses.
    pub fn compare(&mut self, a: &[String], b: &[String]) -> Result<(), String> {
        if a.len() != b.len() {
            return Err(format!("len({a:?}) != len({b:?})"));
        }
        let mut remaining: Vec<&String> = b.iter().collect();
        for url in a {
            let found = self.position(url, &remaining)?;
            let Some(at) = found else {
                let other = remaining.first().map_or("", |url| url.as_str());
                return Err(format!("resolved urls: {url:?} != {other:?}"));
            };
            remaining.remove(at);
        }
        Ok(())
    }

    fn position(&mut self, url: &str, candidates: &[&String]) -> Result<Option<usize>, String> {
        if let Some(at) = candidates.iter().position(|other| *other == url) {
            return Ok(Some(at));
        }
        let parsed = PeerUrl::parse(url);
        for (at, other_url) in candidates.iter().enumerate() {
            let other = PeerUrl::parse(other_url);
            let is_comparable = parsed.scheme == other.scheme && parsed.port == other.port;
            if !is_comparable || parsed.port.is_none() {
                continue;
            }
            let resolved = self.addresses(url, parsed.host)?;
            if !resolved.is_disjoint(&self.addresses(other_url, other.host)?) {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    fn addresses(&mut self, url: &str, host: &str) -> Result<BTreeSet<IpAddr>, String> {
        // The results of lookups have no IPv6 zones either.
        let bare = host.split_once('%').map_or(host, |(ip, _)| ip);
        if let Ok(address) = bare.parse::<IpAddr>() {
            return Ok(BTreeSet::from([address.to_canonical()]));
        }
        if let Some(cache) = self.cache.get(host) {
            return Ok(cache.clone());
        }
        let timeout = self.timeout;
        let deadline = *self
            .deadline
            .get_or_insert_with(|| Instant::now() + timeout);
        loop {
            let error = match self.lookup_until(host, deadline) {
                Ok(found) => {
                    let addresses: Vec<String> = found.iter().map(ToString::to_string).collect();
                    let fields = [
                        ("url", json!(url)),
                        ("host", json!(host)),
                        ("resolved-addr", json!(addresses.join(","))),
                    ];
                    self.log.info("resolved URL Host", &fields);
                    self.cache.insert(host.to_owned(), found.clone());
                    return Ok(found);
                }
                Err(error) => error,
            };
            let fields = [
                ("url", json!(url)),
                ("host", json!(host)),
                ("retry-interval", json!("1s")),
                ("error", json!(error)),
            ];
            self.log.warn("failed to resolve URL Host", &fields);
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return Err(format!(
                    "failed to resolve {url:?} (lookup {host}: {error})"
                ));
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Looks up a host with a timeout, because that of the system's resolver may be longer.
    fn lookup_until(&self, host: &str, deadline: Instant) -> Result<BTreeSet<IpAddr>, String> {
        let (sender, receiver) = channel();
        let (lookup, name) = (self.lookup, host.to_owned());
        // After a timeout, the result is discarded and the thread ends.
        let spawned = thread::Builder::new().spawn(move || drop(sender.send(lookup(&name))));
        spawned.map_err(|error| error.to_string())?;
        // The last lookup has at least this time.
        let remaining = deadline
            .saturating_duration_since(Instant::now())
            .max(RETRY_INTERVAL);
        match receiver.recv_timeout(remaining) {
            Ok(Ok(found)) if found.is_empty() => Err("no such host".to_owned()),
            Ok(Ok(found)) => Ok(found.iter().map(IpAddr::to_canonical).collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                Err("no answer in time".to_owned())
            }
        }
    }
}

impl<'u> PeerUrl<'u> {
    fn parse(url: &'u str) -> Self {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        match rest.rsplit_once(':') {
            Some((host, port)) if scheme.starts_with("http") => Self {
                scheme,
                port: Some(port),
                host: host.trim_start_matches('[').trim_end_matches(']'),
            },
            Some(_) | None => Self {
                scheme,
                port: None,
                host: rest,
            },
        }
    }
}

fn system_lookup(host: &str) -> io::Result<Vec<IpAddr>> {
    let found = (host, 0).to_socket_addrs()?;
    Ok(found.map(|address| address.ip()).collect())
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::effect::LogLevel;

    use super::*;
    use crate::host::log::{LogFormat, LogOutput};

    fn table(host: &str) -> io::Result<Vec<IpAddr>> {
        let addresses: &[&str] = match host {
            "node-1" => &["10.0.0.1", "fe80::1"],
            "node-2" => &["10.0.0.2"],
            "one" => &["10.0.0.1"],
            "nothing" => &[],
            _ => return Err(io::Error::other("no such host")),
        };
        Ok(addresses.iter().map(|text| text.parse().unwrap()).collect())
    }

    fn compare(a: &[&str], b: &[&str]) -> Result<(), String> {
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
        let owned = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        PeerUrlResolver::with_lookup(&log, table, Duration::ZERO).compare(&owned(a), &owned(b))
    }

    #[test]
    fn urls_with_equal_addresses_are_equal() {
        for (a, b) in [
            (&["http://unknown:1"][..], &["http://unknown:1"][..]),
            (&["http://node-1:1"], &["http://10.0.0.1:1"]),
            (&["http://node-1:1"], &["http://[fe80::1]:1"]),
            (&["http://node-1:1"], &["http://[fe80::1%25eth0]:1"]),
            (&["http://node-1:1"], &["http://one:1"]),
            (&["http://[0:0::1]:1"], &["http://[::1]:1"]),
            (
                &["http://node-1:1", "http://node-2:1"],
                &["http://10.0.0.2:1", "http://10.0.0.1:1"],
            ),
            (&["unix:///a"], &["unix:///a"]),
        ] {
            assert_eq!(compare(a, b), Ok(()), "{a:?} {b:?}");
            assert_eq!(compare(b, a), Ok(()), "{b:?} {a:?}");
        }
    }

    #[test]
    fn url_mismatches_return_the_text_of_etcd() {
        for (a, b, reason) in [
            (
                &["http://node-1:1"][..],
                &["http://10.0.0.2:1"][..],
                "resolved urls: \"http://node-1:1\" != \"http://10.0.0.2:1\"",
            ),
            // These URLs cannot be equal, so nothing is looked up.
            (&["http://x:1"], &["http://y:2"], "resolved urls: "),
            (&["http://x:1"], &["https://y:1"], "resolved urls: "),
            (&["unix:///a"], &["unix:///b"], "resolved urls: "),
            (
                &["http://x:1"],
                &["http://10.0.0.2:1"],
                "failed to resolve \"http://x:1\" (lookup x: no such host)",
            ),
            (
                &["http://nothing:1"],
                &["http://10.0.0.2:1"],
                "failed to resolve \"http://nothing:1\"",
            ),
            (
                &["http://node-1:1"],
                &[],
                "len([\"http://node-1:1\"]) != len([])",
            ),
        ] {
            let refused = compare(a, b).unwrap_err();
            assert!(refused.starts_with(reason), "{refused}");
        }
    }
}
