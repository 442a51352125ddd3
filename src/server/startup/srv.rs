//! Finds members in DNS, by the SRV records of a domain. Initial members have the services
//! `_etcd-server-ssl._tcp` and `_etcd-server._tcp`.
//!
//! These functions block, so they must not run on the event loop.

use std::net::SocketAddr;

use fated_net::is_missing_address;
use serde_json::json;

use crate::{
    config::urls::Url,
    host::{dns::DnsClient, log::Log},
};

/// Settings for finding the initial members.
pub(crate) struct SrvQuery<'a> {
    /// Value of `--discovery-srv`.
    pub domain: &'a str,
    /// Value of `--discovery-srv-name`.
    pub suffix: &'a str,
    /// Value of `--discovery-srv-resolver`. If empty, the servers of the system are used.
    pub resolver: &'a str,
    /// Value of `--name`.
    pub name: &'a str,
    /// Value of `--initial-advertise-peer-urls`.
    pub advertised: &'a [Url],
    /// Resolves `host:port`.
    pub resolve_address: fn(&str) -> Result<Vec<SocketAddr>, String>,
}

/// Returns the members as `name=url,name=url`. This one has its name, and the others have numbers.
pub(crate) fn initial_cluster(query: &SrvQuery<'_>, log: &Log) -> Result<String, String> {
    let resolver = DnsClient::new(query.resolver)?;
    let mut members = Vec::new();
    let mut reasons = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = match query.suffix {
            "" => service.to_owned(),
            suffix => format!("{service}-{suffix}"),
        };
        let found = lookup_members(query, scheme, &service, &resolver, log);
        let error = found.as_ref().err().cloned();
        log.info(
            &format!("get cluster for {service} SRV"),
            &[
                ("service-scheme", json!(scheme)),
                ("service-name", json!(service)),
                ("server-name", json!(query.name)),
                ("discovery-srv", json!(query.domain)),
                ("found-cluster", json!(found.as_deref().unwrap_or_default())),
                ("error", json!(error)),
            ],
        );
        append_service(&mut members, &found.unwrap_or_default(), query.name);
        reasons.extend(error);
    }
    if members.is_empty() {
        return Err(reasons.join("\n"));
    }
    if !members
        .iter()
        .any(|member| member.starts_with(&format!("{}=", query.name)))
    {
        return Err(format!(
            "cannot find local etcd member {:?} in SRV records",
            query.name
        ));
    }
    Ok(members.join(","))
}

/// Appends the members of a service to those of the previous one, each as `name=url`.
///
/// Each service numbers its records from zero, which merges the URLs of a member that has a record
/// in both. Two records with one number count as different members if their hosts differ, unless
/// the local member has a record in both services too.
fn append_service(members: &mut Vec<String>, service: &[String], local: &str) {
    let has_local = |list: &[String]| list.iter().any(|it| name_and_host(it).0 == local);
    let has_both = has_local(members.as_slice()) && has_local(service);
    let numbers = (members.len() + service.len() + 1..).map(|number| number.to_string());
    let mut numbers = numbers.filter(|number| number != local);
    for member in service {
        let (name, host) = name_and_host(member);
        let mut earlier = members.iter().map(|it| name_and_host(it));
        let is_taken = earlier.any(|it| it.0 == name && it.1 != host);
        if is_taken && !has_both && name != local {
            let number = numbers.next().expect("there are more numbers than records");
            members.push(format!("{number}{}", &member[name.len()..]));
        } else {
            members.push(member.clone());
        }
    }
}

/// Returns the name and the host in `name=scheme://host:port`.
fn name_and_host(member: &str) -> (&str, &str) {
    let (name, url) = member.rsplit_once('=').unwrap_or_default();
    let (_, address) = url.split_once("://").unwrap_or_default();
    (name, address.rsplit_once(':').unwrap_or_default().0)
}

/// Client URL of a member, with the priority and weight of its record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientTarget {
    pub url: String,
    pub priority: u16,
    pub weight: u16,
}

/// Returns the client URLs of the members in a domain.
pub fn client_endpoints(domain: &str, suffix: &str) -> Result<Vec<String>, String> {
    let targets = client_targets(domain, suffix)?;
    Ok(targets.into_iter().map(|target| target.url).collect())
}

/// Returns the client URLs of the members in a domain, with priorities and weights.
pub fn client_targets(domain: &str, suffix: &str) -> Result<Vec<ClientTarget>, String> {
    let resolver = DnsClient::new("")?;
    let mut endpoints = Vec::new();
    let mut reasons = Vec::new();
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        let service = match suffix {
            "" => service.to_owned(),
            suffix => format!("{service}-{suffix}"),
        };
        match resolver.lookup(&format!("_{service}._tcp.{domain}")) {
            Ok(records) => endpoints.extend(records.iter().map(|record| ClientTarget {
                url: format!("{scheme}://{}:{}", record.host, record.port),
                priority: record.priority,
                weight: u16::MAX - record.inverse_weight,
            })),
            Err(reason) => reasons.push(reason),
        }
    }
    match endpoints.is_empty() {
        true => Err(format!("dns lookup errors: {}", reasons.join(" and "))),
        false => Ok(endpoints),
    }
}

fn lookup_members(
    query: &SrvQuery<'_>,
    scheme: &str,
    service: &str,
    resolver: &DnsClient,
    log: &Log,
) -> Result<Vec<String>, String> {
    let query_error =
        |reason: String| format!("error querying DNS SRV records for _{service} {reason}");
    let mut local_addresses = Vec::new();
    for url in query.advertised {
        for address in (query.resolve_address)(&url.address).map_err(query_error)? {
            local_addresses.push((address, url));
        }
    }
    let question = format!("_{service}._tcp.{}", query.domain);
    let mut members = Vec::new();
    let mut last_error = None;
    // The number of another member must differ from the name of this one, or the two would merge.
    let numbers = (0_u32..).map(|number| number.to_string());
    let mut numbers = numbers.filter(|number| number != query.name);
    for record in resolver.lookup(&question).map_err(query_error)? {
        let target = format!("{}:{}", record.host, record.port);
        let found = match (query.resolve_address)(&target) {
            Ok(found) => found,
            Err(reason) => {
                let message = "cannot resolve the target of an SRV record";
                log.warn(message, &[("error", json!(reason))]);
                if is_missing_address(&reason) {
                    last_error = Some(reason);
                    continue;
                }
                // Without the target, this member would found another cluster than the others.
                Vec::new()
            }
        };
        let local = local_addresses
            .iter()
            .find(|(address, _)| found.contains(address));
        let name = match local {
            Some(_) => query.name.to_owned(),
            None => numbers.next().expect("there are more numbers than records"),
        };
        match local {
            Some((_, url)) if !url.to_string().starts_with(&format!("{scheme}:")) => {
                last_error = Some(format!(
                    "bootstrap at {scheme}://{target} from DNS for {service} has scheme mismatch \
                     with expected peer {url}"
                ));
            }
            Some(_) | None => members.push(format!("{name}={scheme}://{target}")),
        }
    }
    match (members.is_empty(), last_error) {
        (true, Some(reason)) => Err(query_error(reason)),
        (true, None) => Err(query_error("no such host".to_owned())),
        (false, _) => Ok(members),
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::effect::LogLevel;

    use super::*;
    use crate::host::{
        dns::{resolve_address, tests::name_server},
        log::{LogFormat, LogOutput},
    };

    fn found(resolver: &str, suffix: &str, advertised: &str) -> Result<String, String> {
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
        let query = SrvQuery {
            domain: "example.com",
            suffix,
            resolver,
            name: "me",
            advertised: &[Url::parse(advertised).unwrap()],
            resolve_address: |at| match at {
                "failing:1" => Err("Temporary failure in name resolution".to_owned()),
                "missing:1" => Err("Name or service not known".to_owned()),
                _ => resolve_address(at),
            },
        };
        initial_cluster(&query, &log)
    }

    #[test]
    fn numbers_skip_the_name_of_this_member() {
        let records = vec![("127.0.0.1", 1), ("127.0.0.1", 2), ("127.0.0.1", 3)];
        let resolver = name_server(vec![
            ("_etcd-server._tcp.example.com", records),
            ("_etcd-server-ssl._tcp.example.com", vec![]),
        ]);
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
        let query = SrvQuery {
            domain: "example.com",
            suffix: "",
            resolver: &resolver,
            name: "1",
            advertised: &[Url::parse("http://127.0.0.1:1").unwrap()],
            resolve_address,
        };
        assert_eq!(
            initial_cluster(&query, &log).unwrap(),
            "1=http://127.0.0.1:1,0=http://127.0.0.1:2,2=http://127.0.0.1:3"
        );
    }

    #[test]
    fn members_with_different_schemes_have_different_numbers() {
        let plain = vec![("127.0.0.2", 2), ("127.0.0.3", 2)];
        let resolver = name_server(vec![
            ("_etcd-server-ssl._tcp.example.com", vec![("127.0.0.1", 1)]),
            ("_etcd-server._tcp.example.com", plain),
        ]);
        assert_eq!(
            found(&resolver, "", "http://127.0.0.2:2").unwrap(),
            "0=https://127.0.0.1:1,me=http://127.0.0.2:2,4=http://127.0.0.3:2"
        );
    }

    #[test]
    fn a_member_with_both_schemes_keeps_its_number() {
        for (secure, plain) in [
            ("0=https://a:1", "0=http://a:2,me=http://b:2"),
            ("0=https://a:1,me=https://b:1", "0=http://c:2,me=http://d:2"),
        ] {
            let list = |text: &str| Vec::from_iter(text.split(',').map(str::to_owned));
            let mut members = list(secure);
            append_service(&mut members, &list(plain), "me");
            assert_eq!(members.join(","), format!("{secure},{plain}"));
        }
    }

    #[test]
    fn members_are_found_by_their_records() {
        let records = vec![
            ("localhost", 1001),
            ("127.0.0.1", 1002),
            ("localhost", 1003),
            ("failing", 1),
            ("missing", 1),
        ];
        let resolver = name_server(vec![
            ("_etcd-server._tcp.example.com", records),
            ("_etcd-server-blue._tcp.example.com", vec![("localhost", 7)]),
            ("_etcd-server-ssl._tcp.example.com", vec![]),
        ]);
        assert_eq!(
            found(&resolver, "", "http://127.0.0.1:1002").unwrap(),
            "me=http://127.0.0.1:1002,0=http://failing:1,1=http://localhost:1001,\
             2=http://localhost:1003"
        );
        // This member is identified by its address, not by its name.
        assert_eq!(
            found(&resolver, "blue", "http://127.0.0.1:7").unwrap(),
            "me=http://localhost:7"
        );
        assert_eq!(
            found(&resolver, "", "http://127.0.0.1:9").unwrap_err(),
            "cannot find local etcd member \"me\" in SRV records"
        );
        let mismatch = found(&resolver, "blue", "https://127.0.0.1:7").unwrap_err();
        assert!(
            mismatch.contains("has scheme mismatch with expected peer"),
            "{mismatch}"
        );
        let nothing = found(&resolver, "red", "http://127.0.0.1:7").unwrap_err();
        assert!(nothing.contains("error querying DNS SRV records for _etcd-server-red"));
        assert!(nothing.contains("error querying DNS SRV records for _etcd-server-ssl-red"));
    }
}
