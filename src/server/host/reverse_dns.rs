//! Looks up the host names of an address in `/etc/hosts` or in DNS.

use std::net::IpAddr;

use simple_dns::{TYPE, rdata::RData};

use super::dns::{DnsClient, name_to_string, read_system_file};

const HOSTS_PATH: &str = "/etc/hosts";

/// Returns all names of an address. May block on name servers.
pub fn lookup(address: IpAddr) -> Result<Vec<String>, String> {
    let hosts_file_names = hosts_file_names(&read_system_file(HOSTS_PATH), address);
    if !hosts_file_names.is_empty() {
        return Ok(hosts_file_names);
    }
    DnsClient::new("")?.lookup_absolute_name(&ptr_name(address), TYPE::PTR, |data| match data {
        RData::PTR(name) => Some(name_to_string(&name.0)),
        _ => None,
    })
}

/// Returns the names of an address in the content of `/etc/hosts`.
fn hosts_file_names(hosts: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// Returns the DNS name whose records contain the names of an address.
fn ptr_name(address: IpAddr) -> String {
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
        let names = |address: &str| hosts_file_names(hosts, address.parse().unwrap());
        assert_eq!(names("10.0.0.1"), ["m1.example", "m1", "again"]);
        assert_eq!(names("::1"), ["localhost"]);
        assert!(names("10.0.0.2").is_empty());
        let name = |address: &str| ptr_name(address.parse().unwrap());
        assert_eq!(name("10.1.2.3"), "3.2.1.10.in-addr.arpa");
        let six = "b.a.9.8.7.6.5.0.4.0.0.0.3.0.0.0.2.0.0.0.1.0.0.0.0.0.0.0.1.2.3.4.ip6.arpa";
        assert_eq!(name("4321:0:1:2:3:4:567:89ab"), six);
    }
}
