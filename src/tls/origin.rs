//! Checks that the remote address of a member matches its certificate, by etcd's rules: the address
//! is in the certificate, or belongs to one of the DNS names in it.
//!
//! Both the names of the address (reverse lookup) and the addresses of the names are looked up.
//! Names with a wildcard can only match by a reverse lookup. A certificate without addresses and
//! names matches every address. The lookups overlap, because one without a reply takes as long as
//! the time limit of the handshake.
//!
//! A successful check is cached for a minute. Members redial immediately and give up after an
//! election timeout, but a name server can take longer than that.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use fated_net::lookup;
use tokio::{task::JoinSet, time::timeout};

use super::certificate::ClientCertificate;

/// Returns the names of an address by a reverse lookup. It may block.
pub type ReverseLookup = fn(IpAddr) -> Result<Vec<String>, String>;

const ORIGIN_CACHE_TIME: Duration = Duration::from_secs(60);
/// Maximum number of cached checks. Beyond it, the cache is cleared.
const CACHE_ENTRIES_MAX: usize = 1000;
/// Time after which the next lookup starts beside an unanswered one. Ten fit in half a dial.
const LOOKUP_DELAY: Duration = Duration::from_millis(50);
/// Interval at which the unanswered lookup of a name is repeated.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);

/// Cache of successful checks with their times.
#[derive(Default, Debug)]
pub struct OriginCache(Mutex<BTreeMap<OriginKey, Instant>>);

/// The input of a check: remote address, and the names and addresses in the certificate.
type OriginKey = (IpAddr, Vec<String>, Vec<IpAddr>);

impl OriginCache {
    /// Checks that `address` matches the certificate, unless the result is cached. Returns the
    /// reason if it does not.
    pub async fn check(
        &self,
        certificate: &ClientCertificate,
        address: IpAddr,
        reverse_lookup: ReverseLookup,
    ) -> Result<(), String> {
        let names = certificate.dns_names.clone();
        let key = (address, names, certificate.ip_addresses.clone());
        let cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cache()
            .get(&key)
            .is_some_and(|at| at.elapsed() < ORIGIN_CACHE_TIME)
        {
            return Ok(());
        }
        check(certificate, address, reverse_lookup).await?;
        let mut cache = cache();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }
        cache.insert(key, Instant::now());
        Ok(())
    }
}

/// Checks that `address` matches the certificate. Returns the reason if it does not.
async fn check(
    certificate: &ClientCertificate,
    address: IpAddr,
    reverse_lookup: ReverseLookup,
) -> Result<(), String> {
    let address = address.to_canonical();
    let ClientCertificate {
        dns_names,
        ip_addresses,
        ..
    } = certificate;
    let has_no_names = dns_names.is_empty() && ip_addresses.is_empty();
    if has_no_names
        || ip_addresses
            .iter()
            .any(|pattern| pattern.to_canonical() == address)
    {
        return Ok(());
    }
    if dns_names.is_empty() {
        return Err(format!(
            "x509: certificate is valid for {}, not {address}",
            list(ip_addresses)
        ));
    }
    let patterns = dns_names.clone();
    let is_listed = move |name: &String| patterns.iter().any(|it| matches_name(it, name));
    let mut lookups = JoinSet::<Result<bool, String>>::new();
    lookups.spawn_blocking(move || Ok(reverse_lookup(address)?.iter().any(is_listed)));
    let mut names = dns_names.clone();
    names.retain(|name| !name.starts_with("*."));
    let (mut names, mut last_error) = (names.into_iter(), None);
    while !lookups.is_empty() {
        if let Ok(Some(result)) = timeout(LOOKUP_DELAY, lookups.join_next()).await {
            match result.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => last_error = Some(error),
            }
        }
        if let Some(name) = names.next() {
            lookups.spawn(async move {
                let found = lookup(&name, 0, RESEND_INTERVAL).await;
                let found = found.map_err(|error| format!("lookup {name}: {error}"))?;
                Ok(found.iter().any(|it| it.ip().to_canonical() == address))
            });
        }
    }
    let last_error = last_error.map_or_else(String::new, |reason| format!(" ({reason})"));
    let address = address.to_string();
    Err(format!(
        "tls: {address:?} does not match any of DNSNames {dns_names:?}{last_error}"
    ))
}

/// Returns true if a name in a certificate matches the name of a machine. A wildcard matches any
/// number of labels, as in etcd.
fn matches_name(pattern: &str, name: &str) -> bool {
    let name = name.trim_end_matches('.');
    match pattern.strip_prefix('*') {
        Some(end) if end.starts_with('.') => name.ends_with(end),
        Some(_) | None => pattern == name,
    }
}

fn list(addresses: &[IpAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    addresses.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reverse_lookup(address: IpAddr) -> Result<Vec<String>, String> {
        match address.to_string().as_str() {
            "10.0.0.1" => Ok(vec!["etcd-0.etcd.blue.svc.".to_owned()]),
            other => Err(format!("lookup {other}: no such host")),
        }
    }

    #[tokio::test]
    async fn an_unanswered_lookup_does_not_block_the_others() {
        static GATE: std::sync::OnceLock<()> = std::sync::OnceLock::new();
        fn blocked(_: IpAddr) -> Result<Vec<String>, String> {
            GATE.wait();
            Ok(Vec::new())
        }
        let certificate = ClientCertificate {
            dns_names: vec!["localhost".to_owned()],
            ..ClientCertificate::default()
        };
        let checked = check(&certificate, IpAddr::from([127, 0, 0, 1]), blocked);
        let checked = timeout(Duration::from_secs(60), checked).await;
        GATE.set(()).unwrap();
        assert_eq!(checked, Ok(Ok(())));
    }

    /// Goal: the rules are those of etcd. The test only looks up addresses and `localhost`.
    #[tokio::test]
    async fn a_peer_address_must_match_its_certificate() {
        let certificate = |names: &[&str], addresses: &[&str]| ClientCertificate {
            dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
            ip_addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            ..ClientCertificate::default()
        };
        for (names, addresses, from, fits) in [
            (&[][..], &[][..], "10.9.9.9", true),
            (&[], &["10.0.0.7"], "10.0.0.7", true),
            (&[], &["10.0.0.7"], "::ffff:10.0.0.7", true),
            (&[], &["10.0.0.7"], "10.0.0.8", false),
            (&["*.etcd.blue.svc"], &[], "10.0.0.1", true),
            (&["*.blue.svc"], &["10.0.0.7"], "10.0.0.1", true),
            (&["etcd-0.etcd.blue.svc"], &[], "10.0.0.1", true),
            (&["*.etcd.blue.svc"], &[], "10.0.0.2", false),
            (&["localhost"], &[], "127.0.0.1", true),
            (&["localhost"], &["10.0.0.7"], "10.0.0.2", false),
        ] {
            let certificate = certificate(names, addresses);
            let checked = check(&certificate, from.parse().unwrap(), reverse_lookup);
            let checked = checked.await;
            assert_eq!(
                checked.is_ok(),
                fits,
                "{names:?} {addresses:?} {from}: {checked:?}"
            );
        }
    }
}
