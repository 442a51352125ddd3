//! Ports, directories and certificates of the members, and the variables that lead clients to them.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    time::SystemTime,
};

use fated_server::Config;
use fated_tls::generate::{self, DAY, certificate_error};
use rcgen::{
    BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

use crate::{
    flags::{ChaosFlags, EndpointForm},
    schedule::MEMBERS,
};

/// Names of the members. A replacement has the name of its predecessor.
pub(crate) const MEMBER_NAMES: [&str; MEMBERS] = ["m1", "m2", "m3"];
/// Lowest cost of bcrypt, because tests log in often.
pub(crate) const BCRYPT_COST: u32 = 4;
/// Start of the port blocks. They are below the ephemeral range, so that no outgoing connection
/// takes the port of a killed member.
const FIRST_PORT: u16 = 12_000;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

/// Loopback ports of one member.
#[derive(Clone, Copy)]
pub(crate) struct MemberPorts {
    /// Port of the relay, to which clients connect.
    pub client: u16,
    /// Port of the API layer.
    pub api: u16,
    peer: u16,
}

/// Locations of the members.
pub(crate) struct ClusterLayout {
    pub ports: [MemberPorts; MEMBERS],
    directory: PathBuf,
    has_tls: bool,
    /// Flags of the members in addition to the fixed ones.
    settings: Vec<(String, String)>,
    /// Reserves the block of ports against concurrent runs.
    _reservation: UdpSocket,
}

impl ClusterLayout {
    /// Reserves ports, and writes certificates to `directory` if the flags require them.
    pub fn new(
        flags: &ChaosFlags,
        directory: &Path,
        mut settings: Vec<(String, String)>,
    ) -> Result<Self, String> {
        for port in &flags.port {
            TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).map_err(|error| {
                format!("cannot listen on 127.0.0.1:{port}: {error}; free it or change --port")
            })?;
        }
        let reserved = reserve_ports(&flags.port);
        let (_reservation, free) = reserved.ok_or("cannot find free ports on 127.0.0.1")?;
        if flags.tls {
            write_certificates(directory)?;
            for (flag, name) in [("cert-file", "server.crt"), ("key-file", "server.key")] {
                settings.push((flag.to_owned(), directory.join(name).display().to_string()));
            }
        }
        Ok(Self {
            ports: std::array::from_fn(|member| MemberPorts {
                client: *flags.port.get(member).unwrap_or(&free[member]),
                api: free[MEMBERS + member],
                peer: free[2 * MEMBERS + member],
            }),
            directory: directory.to_owned(),
            has_tls: settings
                .iter()
                .any(|(flag, _)| flag == "cert-file" || flag == "auto-tls"),
            settings,
            _reservation,
        })
    }

    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.directory.join(MEMBER_NAMES[member])
    }

    pub fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member].peer)
    }

    /// Returns the settings of a member. Timeouts and limits are etcd's defaults.
    pub fn config(&self, member: usize) -> Config {
        let peers = (0..MEMBERS).map(|at| format!("{}={}", MEMBER_NAMES[at], self.peer_url(at)));
        let config = Config::new(self.data_dir(member))
            .peer_url(&self.peer_url(member))
            .set("name", MEMBER_NAMES[member])
            .set("initial-cluster", Vec::from_iter(peers).join(","))
            .set("listen-client-urls", self.url(self.ports[member].api))
            .set("advertise-client-urls", self.url(self.ports[member].client))
            .set("log-outputs", self.file("members.log"))
            .set("bcrypt-cost", BCRYPT_COST)
            // The page cache outlasts a killed member.
            .set("unsafe-no-fsync", true);
        let settings = self.settings.iter();
        settings.fold(config, |config, (flag, value)| config.set(flag, value))
    }

    /// Returns the environment variables for clients. The last value of a name counts.
    pub fn variables(&self, flags: &ChaosFlags) -> Vec<(String, String)> {
        let mut variables = Vec::new();
        let mut set = |name: &str, value: &str| variables.push((name.to_owned(), value.to_owned()));
        set("ETCD_ENDPOINTS", &self.endpoints(EndpointForm::Urls));
        set("ETCDCTL_ENDPOINTS", &self.endpoints(EndpointForm::Urls));
        if self.has_tls {
            set("ETCD_CACERT", &self.file("ca.crt"));
            set("ETCDCTL_CACERT", &self.file("ca.crt"));
        }
        if let Some((name, password)) = flags.login() {
            set("ETCD_USERNAME", name);
            set("ETCD_PASSWORD", password);
            set("ETCDCTL_USER", &format!("{name}:{password}"));
        }
        for (name, form) in &flags.env {
            set(name, &self.endpoints(*form));
        }
        variables
    }

    pub fn endpoints(&self, form: EndpointForm) -> String {
        let ports = self.ports.map(|ports| ports.client);
        let address = |port| format!("127.0.0.1:{port}");
        match form {
            EndpointForm::Urls => ports.map(|port| self.url(port)).join(","),
            EndpointForm::Url => self.url(ports[0]),
            EndpointForm::Addresses => ports.map(address).join(","),
            EndpointForm::Address => address(ports[0]),
            EndpointForm::Host => Ipv4Addr::LOCALHOST.to_string(),
            EndpointForm::Port => ports[0].to_string(),
        }
    }

    fn url(&self, port: u16) -> String {
        let scheme = if self.has_tls { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    fn file(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }
}

/// Reserves a block by binding its first UDP port. Returns three free ports for each member.
fn reserve_ports(excluded: &[u16]) -> Option<(UdpSocket, Vec<u16>)> {
    let start = (std::process::id() % u32::from(BLOCKS)) as u16;
    let is_free = |port: &u16| {
        !excluded.contains(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()
    };
    (0..BLOCKS).find_map(|step| {
        let first = FIRST_PORT + (start + step) % BLOCKS * BLOCK_PORTS;
        let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
        let free = (first + 1..first + BLOCK_PORTS).filter(is_free);
        let free = Vec::from_iter(free.take(3 * MEMBERS));
        (free.len() == 3 * MEMBERS).then_some((reservation, free))
    })
}

/// Writes the certificate of a new CA, and a server certificate for loopback with its key.
fn write_certificates(directory: &Path) -> Result<(), String> {
    let params = |name| {
        let mut params = generate::params(SystemTime::now() + 365 * DAY);
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let (mut ca, mut server) = (params("fated chaos CA"), params("localhost"));
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    server.subject_alt_names = generate::names(&["localhost", "127.0.0.1"].map(String::from))?;
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    server.use_authority_key_identifier_extension = true;
    let sign = || {
        let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
        let root = ca.self_signed(&ca_key)?;
        let issued = server.signed_by(&key, &Issuer::new(ca, ca_key))?;
        Ok([root.pem(), issued.pem(), key.serialize_pem()])
    };
    let texts = sign().map_err(certificate_error)?;
    for (name, text) in ["ca.crt", "server.crt", "server.key"].iter().zip(texts) {
        let path = directory.join(name);
        fs::write(&path, text).map_err(|error| crate::write_error(&path, error))?;
    }
    Ok(())
}
