//! Looks up the host names of an address in `/etc/hosts` or in DNS.

use std::{fs, net::IpAddr};

use simple_dns::{TYPE, rdata::RData};

use super::dns::{Resolver, text_of};

const HOSTS: &str = "/etc/hosts";

/// Returns all names of an address. May block on name servers.
pub fn of(address: IpAddr) -> Result<Vec<String>, String> {
    let listed = listed(&fs::read_to_string(HOSTS).unwrap_or_default(), address);
    if !listed.is_empty() {
        return Ok(listed);
    }
    Resolver::new("")?.lookup_absolute_name(&reverse(address), TYPE::PTR, |data| match data {
        RData::PTR(name) => Some(text_of(&name.0)),
        _ => None,
    })
}

/// Returns the names of an address in the content of `/etc/hosts`.
fn listed(hosts: &str, address: IpAddr) -> Vec<String> {
    let mut found = Vec::new();
    for line in hosts.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(address) {
            found.extend(words.map(str::to_owned));
        }
    }
    found
}

/// Returns the DNS name whose records contain the names of an address.
fn reverse(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = address.octets().into_iter().rev();
            let digits = digits.flat_map(|byte| [byte & 15, byte >> 4]);
            let digits: Vec<String> = digits.map(|digit| format!("{digit:x}")).collect();
            format!("{}.ip6.arpa", digits.join("."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_where_the_system_has_them() {
        let hosts = "127.0.0.1 localhost # 10.0.0.1 no\n10.0.0.1\tm1.example m1\n::1 localhost\n\
                     10.0.0.1 again";
        let found = |address: &str| listed(hosts, address.parse().unwrap());
        assert_eq!(found("10.0.0.1"), ["m1.example", "m1", "again"]);
        assert_eq!(found("::1"), ["localhost"]);
        assert!(found("10.0.0.2").is_empty());
        let name = |address: &str| reverse(address.parse().unwrap());
        assert_eq!(name("10.1.2.3"), "3.2.1.10.in-addr.arpa");
        let six = "b.a.9.8.7.6.5.0.4.0.0.0.3.0.0.0.2.0.0.0.1.0.0.0.0.0.0.0.1.2.3.4.ip6.arpa";
        assert_eq!(name("4321:0:1:2:3:4:567:89ab"), six);
    }
}
