//! Blocking DNS client for SRV and PTR records, which the standard library cannot look up.
//!
//! Invariants: a response is accepted only if it has the id of the request and comes from the
//! server that received it. Any content results in records or an error.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket},
    time::Duration,
};

use fated_core::kernel::Entropy;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer, rdata::RData,
};

use super::seed::random_seed;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// Timeout of a request, and number of attempts with each server. Both equal those of the system's
/// resolver.
const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: usize = 2;
const HEADER_BYTES: usize = 12;
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Maximum of the option `ndots`, as in the system's resolver.
const NDOTS_MAX: usize = 15;

/// Content of an SRV record. The order of fields determines the preference.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SrvRecord {
    pub priority: u16,
    /// Inverted weight, so that heavier records come first.
    pub inverse_weight: u16,
    pub host: String,
    pub port: u16,
}

/// DNS client with the configuration of the system.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct DnsClient {
    servers: Vec<SocketAddr>,
    /// Domains that are appended to incomplete names.
    search: Vec<String>,
    /// Names with fewer dots are first looked up in the search domains.
    ndots: usize,
}

impl DnsClient {
    /// Reads the system's configuration. `server` replaces its name servers unless it is empty.
    pub(crate) fn new(server: &str) -> Result<Self, String> {
        let mut found = Self::read(&read_system_file(RESOLV_CONF));
        if !server.is_empty() {
            let resolved = resolve_address(server);
            found.servers =
                resolved.map_err(|reason| format!("--discovery-srv-resolver: {reason}"))?;
        } else if found.servers.is_empty() {
            // This is the default without a name server, according to resolv.conf(5).
            found.servers = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT))];
        }
        Ok(found)
    }

    fn read(resolv_conf: &str) -> Self {
        let mut found = Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
        };
        for line in resolv_conf.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse().ok());
                    let server = address.map(|address| SocketAddr::new(address, DNS_PORT));
                    found.servers.extend(server);
                }
                // The last line of either kind applies.
                Some("domain" | "search") => {
                    let domains = words.map(|word| word.trim_matches('.').to_owned());
                    found.search = domains.filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => {
                    let dots = words.find_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    found.ndots = dots.unwrap_or(found.ndots).min(NDOTS_MAX);
                }
                Some(_) | None => {}
            }
        }
        found
    }

    /// Returns the complete names to look up for a name, in this order. A name that ends with a dot
    /// is complete.
    fn names(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let mut names: Vec<String> = self
            .search
            .iter()
            .map(|domain| format!("{name}.{domain}"))
            .collect();
        let at = match name.matches('.').count() >= self.ndots {
            true => 0,
            false => names.len(),
        };
        names.insert(at, name.to_owned());
        names
    }

    /// Returns the SRV records of a name in the order of preference.
    pub(crate) fn lookup(&self, question: &str) -> Result<Vec<SrvRecord>, String> {
        let mut reasons = Vec::new();
        for name in self.names(question) {
            match self.lookup_absolute_name(&name, TYPE::SRV, srv_record) {
                Ok(mut records) => {
                    records.sort();
                    return Ok(records);
                }
                Err(reason) => reasons.push(reason),
            }
        }
        Err(reasons.join("; "))
    }

    /// Returns the records of a complete name. `read` selects and converts them.
    pub(crate) fn lookup_absolute_name<T>(
        &self,
        name: &str,
        kind: TYPE,
        read: fn(&RData<'_>) -> Option<T>,
    ) -> Result<Vec<T>, String> {
        let mut last_error = String::new();
        for _ in 0..ATTEMPTS {
            for server in &self.servers {
                match query(name, kind, read, *server) {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => return Err(format!("lookup {name} on {server}: no such host")),
                    Err(reason) => last_error = format!("lookup {name} on {server}: {reason}"),
                }
            }
        }
        Err(last_error)
    }
}

/// Returns the text of a configuration file of the system, which is empty if it cannot be read.
/// Its comments may have any encoding.
pub(super) fn read_system_file(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Sends a request to one server. Returns `None` if the name has no such records.
fn query<T>(
    question: &str,
    kind: TYPE,
    read: fn(&RData<'_>) -> Option<T>,
    resolver: SocketAddr,
) -> Result<Option<Vec<T>>, String> {
    let id = u16::try_from(Entropy::from_seed(random_seed()).next_u64() >> 48)
        .expect("the shift leaves 16 bits");
    let bytes = encode(id, question, kind)?;
    let text = |error: std::io::Error| error.to_string();
    let local = match resolver {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = UdpSocket::bind(local).map_err(text)?;
    socket.connect(resolver).map_err(text)?;
    socket.set_read_timeout(Some(TIMEOUT)).map_err(text)?;
    socket.send(&bytes).map_err(text)?;
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    let length = socket.recv(&mut buffer).map_err(text)?;
    match decode(id, &buffer[..length], read)? {
        DnsResponse::Records(found) => Ok(found),
        DnsResponse::Truncated => {
            match decode(id, &query_tcp(&bytes, resolver).map_err(text)?, read)? {
                DnsResponse::Records(found) => Ok(found),
                DnsResponse::Truncated => Err("truncated DNS response".to_owned()),
            }
        }
    }
}

/// Sends a request over TCP, which has no limit for the response. A length precedes each message.
fn query_tcp(question: &[u8], resolver: SocketAddr) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&resolver, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let length = u16::try_from(question.len()).expect("a DNS query is shorter than 64 KiB");
    stream.write_all(&[&length.to_be_bytes(), question].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut answer)?;
    Ok(answer)
}

fn encode(id: u16, question: &str, kind: TYPE) -> Result<Vec<u8>, String> {
    let text = |error: simple_dns::SimpleDnsError| format!("{question}: {error}");
    let name = Name::new(question).map_err(text)?;
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let entry = Question::new(name, kind.into(), CLASS::IN.into(), false);
    packet.questions.push(entry);
    packet.build_bytes_vec().map_err(text)
}

enum DnsResponse<T> {
    /// Records of the name. `None` if it does not exist or has no such records.
    Records(Option<Vec<T>>),
    Truncated,
}

fn decode<T>(
    id: u16,
    bytes: &[u8],
    read: fn(&RData<'_>) -> Option<T>,
) -> Result<DnsResponse<T>, String> {
    let has_flag = |flag: PacketFlag| header_buffer::has_flags(bytes, flag) == Ok(true);
    if bytes.len() < HEADER_BYTES
        || header_buffer::id(bytes) != Ok(id)
        || !has_flag(PacketFlag::RESPONSE)
    {
        return Err("the DNS response does not match the query".to_owned());
    }
    // Such a response may end within a record, or lack records that its header counts.
    if has_flag(PacketFlag::TRUNCATION) {
        return Ok(DnsResponse::Truncated);
    }
    let packet =
        Packet::parse(bytes).map_err(|error| format!("malformed DNS response: {error}"))?;
    match packet.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Ok(DnsResponse::Records(None)),
        other => return Err(format!("the DNS server returned {other:?}")),
    }
    let found = packet.answers.iter().map(|record| &record.rdata);
    let found: Vec<T> = found.filter_map(read).collect();
    Ok(DnsResponse::Records((!found.is_empty()).then_some(found)))
}

fn srv_record(data: &RData<'_>) -> Option<SrvRecord> {
    match data {
        RData::SRV(srv) => Some(SrvRecord {
            priority: srv.priority,
            inverse_weight: u16::MAX - srv.weight,
            host: name_to_string(&srv.target),
            port: srv.port,
        }),
        _ => None,
    }
}

/// Returns a name without a dot at its end, as URLs contain it.
pub(crate) fn name_to_string(name: &Name<'_>) -> String {
    name.to_string().trim_end_matches('.').to_owned()
}

/// Resolves `host:port` with the resolver of the system.
pub(crate) fn resolve_address(at: &str) -> Result<Vec<SocketAddr>, String> {
    let found = at
        .to_socket_addrs()
        .map_err(|error| format!("lookup {at}: {error}"))?;
    Ok(found.collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::thread;

    use simple_dns::{ResourceRecord, rdata::SRV};

    use super::*;

    type Records = Vec<(&'static str, u16)>;

    fn reply(bytes: &[u8], zone: &[(&str, Records)]) -> Vec<u8> {
        let question = Packet::parse(bytes).unwrap();
        let name = question.questions[0].qname.to_string();
        let mut answer = Packet::new_reply(question.id());
        answer.questions.extend(question.questions.clone());
        match zone.iter().find(|(known, _)| *known == name) {
            None => *answer.rcode_mut() = RCODE::NameError,
            Some((_, records)) => {
                for (target, port) in records {
                    let srv = SRV {
                        priority: 1,
                        weight: 1,
                        port: *port,
                        target: Name::new(target).unwrap(),
                    };
                    let owner = question.questions[0].qname.clone();
                    let record = ResourceRecord::new(owner, CLASS::IN, 60, RData::SRV(srv));
                    answer.answers.push(record);
                }
            }
        }
        answer.build_bytes_vec().unwrap()
    }

    /// Starts a name server with these records.
    pub(crate) fn name_server(zone: Vec<(&'static str, Records)>) -> String {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap().to_string();
        thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                socket
                    .send_to(&reply(&buffer[..length], &zone), from)
                    .unwrap();
            }
        });
        address
    }

    #[test]
    fn mismatched_responses_are_rejected() {
        let question = encode(7, "_etcd-server._tcp.example.com", TYPE::SRV).unwrap();
        let zone = [("_etcd-server._tcp.example.com", vec![("a.example.com", 1)])];
        let good = reply(&question, &zone);
        let found = decode(7, &good, srv_record);
        assert!(matches!(found, Ok(DnsResponse::Records(Some(records))) if records.len() == 1));
        assert!(decode(8, &good, srv_record).is_err());
        assert!(decode(7, &question, srv_record).is_err());
        for end in 0..good.len() {
            // Damaged responses result in an error or fewer records, never in a panic.
            let _ = decode(7, &good[..end], srv_record);
        }
        for at in 0..good.len() {
            let mut corrupted = good.clone();
            corrupted[at] ^= 0xff;
            let _ = decode(7, &corrupted, srv_record);
        }
        assert!(encode(7, &"x".repeat(300), TYPE::SRV).is_err());
    }

    #[test]
    fn a_truncated_response_may_end_within_a_record() {
        let question = encode(7, "example.com", TYPE::SRV).unwrap();
        let mut cut = reply(&question, &[("example.com", vec![("a.example.com", 1)])]);
        cut.truncate(cut.len() - 3);
        cut[2] |= 2; // the flag TC
        assert!(matches!(
            decode(7, &cut, srv_record),
            Ok(DnsResponse::Truncated)
        ));
    }

    #[test]
    fn the_systems_file_is_read() {
        let text = "# nameserver 9.9.9.9\nsearch x\nnameserver 10.0.0.1\nnameserver ::1\n\
                    nameserver\n\
                    search blue.example. example\noptions rotate ndots:2";
        let found = DnsClient::read(text);
        let servers: Vec<String> = found.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(found.names("a"), ["a.blue.example", "a.example", "a"]);
        assert_eq!(
            found.names("a.b.c"),
            ["a.b.c", "a.b.c.blue.example", "a.b.c.example"]
        );
        assert_eq!(found.names("a."), ["a"]);
        assert_eq!(DnsClient::read("").names("a"), ["a"]);
    }

    #[test]
    fn a_comment_in_another_encoding_hides_no_setting() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"# ge\xe4ndert\nnameserver 10.0.0.1\n").unwrap();
        let text = read_system_file(file.path().to_str().unwrap());
        assert_eq!(DnsClient::read(&text).servers.len(), 1);
    }

    /// Goal: an incomplete domain is found in the search domains of the machine.
    #[test]
    fn records_are_found_in_the_search_domains() {
        let server = name_server(vec![(
            "_etcd-server._tcp.blue.example",
            vec![("localhost", 7)],
        )]);
        let mut resolver = DnsClient::read("search nowhere.example example");
        resolver.servers = resolve_address(&server).unwrap();
        let found = resolver.lookup("_etcd-server._tcp.blue").unwrap();
        assert_eq!(found[0].port, 7);
        let refused = resolver.lookup("_etcd-server._tcp.blue.").unwrap_err();
        assert!(refused.contains("no such host"), "{refused}");
    }
}
