//! Tests that issued certificates pass real handshakes and that existing files are kept.

use std::{
    io::Read,
    net::{Shutdown, TcpListener},
    os::unix::net::UnixStream,
    sync::{Arc, mpsc},
    thread,
};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    pki_types::{PrivateKeyDer, ServerName, pem::PemObject},
    server::WebPkiClientVerifier,
};

use super::*;

fn make(dir: &Path, hosts: &[&str], user: Option<&str>) -> Result<(), String> {
    let certificates = Certificates {
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        dir: dir.to_owned(),
        years: 2,
        user: user.map(str::to_owned),
        secret: None,
    };
    certificates.run()
}

fn roots(dir: &Path) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots
        .add(certificate(&dir.join("ca.crt")).unwrap())
        .unwrap();
    Arc::new(roots)
}

fn pair(dir: &Path, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let chain = certificate(&dir.join(format!("{name}.crt"))).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key")));
    (vec![chain], key.unwrap())
}

/// Performs a handshake between a client and a server with the named certificates.
fn handshake(dir: &Path, host: &str, client: &str, server: &str) -> Result<(), String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(dir), provider.clone());
    let (chain, key) = pair(dir, server);
    let config = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(chain, key)
        .unwrap();
    let mut serving = ServerConnection::new(Arc::new(config)).unwrap();
    let (chain, key) = pair(dir, client);
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots(dir))
        .with_client_auth_cert(chain, key)
        .unwrap();
    let host = ServerName::try_from(host.to_owned()).unwrap();
    let mut dialling = ClientConnection::new(Arc::new(config), host).unwrap();
    let (mut here, mut there) = UnixStream::pair().unwrap();
    let server = thread::spawn(move || serving.complete_io(&mut there).map(drop));
    let dialled = dialling.complete_io(&mut here).map(drop);
    // The server may still write, but must not wait for more input.
    here.shutdown(Shutdown::Write).unwrap();
    let served = server.join().unwrap();
    dialled.and(served).map_err(|error| error.to_string())
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

/// Goal: one call creates everything for mutual trust between members and clients. A second call
/// adds hosts and keeps the CA and the keys.
#[test]
fn members_and_clients_trust_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make(dir, &["m1", "10.0.0.1"], None).unwrap();
    handshake(dir, "m1", "client", "server").unwrap();
    handshake(dir, "10.0.0.1", "peer", "peer").unwrap();
    assert!(handshake(dir, "m2", "client", "server").is_err());
    // A client's certificate is not valid for a server.
    assert!(handshake(dir, "m1", "client", "client").is_err());
    let kept = ["ca.crt", "ca.key", "server.key", "peer.key", "client.key"];
    let before = kept.map(|name| read(dir, name));
    let issued = read(dir, "server.crt");
    make(dir, &["m2", "*.m.example"], Some("anna")).unwrap();
    assert_eq!(kept.map(|name| read(dir, name)), before);
    assert_ne!(read(dir, "server.crt"), issued);
    for host in ["m1", "m2", "localhost", "::1", "a.m.example"] {
        handshake(dir, host, "anna", "server").unwrap();
    }
    let der = certificate(&dir.join("anna.crt")).unwrap();
    let parsed = parse(dir, &der).unwrap();
    let subject = parsed.subject().to_string();
    assert!(subject.contains("CN=anna"), "{subject}");
    for key in kept.iter().filter(|name| name.ends_with(".key")) {
        let mode = fs::metadata(dir.join(key)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
}

#[test]
fn concurrent_calls_keep_all_hosts() {
    let home = tempfile::tempdir().unwrap();
    let (dir, hosts) = (home.path(), ["m1", "m2", "m3"]);
    thread::scope(|scope| {
        for host in hosts {
            scope.spawn(move || make(dir, &[host], None).unwrap());
        }
    });
    for host in hosts {
        handshake(dir, host, "client", "server").unwrap();
    }
}

/// Goal: the CA of another program works, too, even if its subject and key identifier are encoded
/// differently from ours.
#[test]
fn a_ca_of_others_is_used_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut others = params(SystemTime::now() + DAY * 3);
    others.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    others.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    others.key_identifier_method = KeyIdMethod::PreSpecified(vec![7; 20]);
    let name = DnValue::PrintableString("etcd-ca".try_into().unwrap());
    others.distinguished_name.push(DnType::CommonName, name);
    let made = others.self_signed(&key(&dir.join("ca.key")).unwrap());
    replace(&dir.join("ca.crt"), &made.unwrap().pem()).unwrap();
    make(dir, &["m1"], None).unwrap();
    handshake(dir, "m1", "client", "server").unwrap();
    let der = certificate(&dir.join("server.crt")).unwrap();
    let server = parse(dir, &der).unwrap();
    let of_key = server.extensions().iter().any(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension() else {
            return false;
        };
        id.key_identifier.as_ref().is_some_and(|id| id.0 == [7; 20])
    });
    assert!(of_key);
    let days = server.validity().time_to_expiration().unwrap();
    assert!(days.whole_days() < 3, "nothing outlasts its CA");
}

#[test]
fn a_reissued_certificate_keeps_its_common_name() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make(dir, &[], Some("ann")).unwrap();
    fs::rename(dir.join("ann.crt"), dir.join("client.crt")).unwrap();
    make(dir, &[], None).unwrap();
    let der = certificate(&dir.join("client.crt")).unwrap();
    let subject = parse(dir, &der).unwrap().subject().to_string();
    assert!(subject.contains("CN=ann"), "{subject}");
}

/// Goal: a client still matches `--client-cert-allowed-hostname` after a renewal.
#[test]
fn a_reissued_client_certificate_keeps_its_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make(dir, &["app.example"], None).unwrap();
    let (ca, client) = (Ca::open(dir).unwrap(), dir.join("client.crt"));
    assert!(ca.names_of(&client).unwrap().0.is_empty());
    fs::copy(dir.join("server.crt"), &client).unwrap();
    let hosts = ca.names_of(&client).unwrap().0;
    make(dir, &["m2"], None).unwrap();
    assert_eq!(ca.names_of(&client).unwrap().0, hosts);
}

#[test]
fn a_reissued_certificate_keeps_its_uris_and_mail_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (ca, path) = (Ca::open(dir).unwrap(), dir.join("peer.crt"));
    let mut earlier = params(SystemTime::now() + DAY);
    earlier.subject_alt_names = vec![
        SanType::URI("spiffe://example.org/m1".try_into().unwrap()),
        SanType::Rfc822Name("ann@example.org".try_into().unwrap()),
    ];
    let made = earlier.signed_by(&key(&dir.join("peer.key")).unwrap(), &ca.issuer);
    replace(&path, &made.unwrap().pem()).unwrap();
    make(dir, &["m1"], None).unwrap();
    assert_eq!(other_names(&path).unwrap(), earlier.subject_alt_names);
    handshake(dir, "m1", "peer", "peer").unwrap();
}

/// Writes a CA with this common name to a folder. Without a parent, it signs itself.
fn write_ca(dir: &Path, name: &str, parent: Option<&Ca>) -> Ca {
    let mut params = params(SystemTime::now() + DAY);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, name);
    let key = key(&dir.join("ca.key")).unwrap();
    let made = match parent {
        Some(parent) => params.signed_by(&key, &parent.issuer),
        None => params.self_signed(&key),
    };
    replace(&dir.join("ca.crt"), &made.unwrap().pem()).unwrap();
    Ca::open(dir).unwrap()
}

/// Goal: each certificate has the chain up to the root, also if only its previous file has a part
/// of that chain.
#[test]
fn certificates_of_an_intermediate_ca_have_their_chain() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [top, middle, dir] = dirs.each_ref().map(|dir| dir.path());
    let chain = |dir: &Path| certificates(&dir.join("peer.crt")).unwrap().split_off(1);
    let root = write_ca(top, "root", None);
    let parent = write_ca(middle, "middle", Some(&root));
    let ca = write_ca(dir, "issuing", Some(&parent));
    make(top, &[], None).unwrap();
    assert!(chain(top).is_empty());
    let expected = [&ca, &parent].map(|ca| certificate(&ca.path).unwrap());
    let texts = [dir, top, middle].map(|dir| read(dir, "ca.crt"));
    for text in [texts.concat(), texts[0].clone()] {
        fs::write(&ca.path, text).unwrap();
        make(dir, &[], None).unwrap();
        assert_eq!(chain(dir), expected);
    }
}

/// Goal: the steps of `docs/certificates.md` also replace a CA that has another name.
#[test]
fn a_ca_with_another_name_is_replaced() {
    let (dir, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (dir, new) = (dir.path(), new.path());
    write_ca(dir, "etcd-ca", None);
    make(dir, &["m1"], None).unwrap();
    make(new, &[], None).unwrap();
    let both = [new, dir].map(|dir| read(dir, "ca.crt")).concat();
    fs::write(dir.join("ca.crt"), both).unwrap();
    fs::copy(new.join("ca.key"), dir.join("ca.key")).unwrap();
    make(dir, &[], None).unwrap();
    fs::copy(new.join("ca.crt"), dir.join("ca.crt")).unwrap();
    handshake(dir, "m1", "client", "server").unwrap();
}

/// Goal: files from other sources are not overwritten, and each error names a remedy.
#[test]
fn existing_files_are_not_overwritten() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (one, other) = (one.path(), other.path());
    make(one, &[], None).unwrap();
    make(other, &[], None).unwrap();
    let refused = |advice: &str| {
        let reason = make(one, &["m1"], None).unwrap_err();
        assert!(reason.contains(advice), "{reason}");
    };
    let ca_key = read(one, "ca.key");
    fs::copy(other.join("ca.key"), one.join("ca.key")).unwrap();
    refused("ca.key beside it belongs to another certificate");
    fs::remove_file(one.join("ca.key")).unwrap();
    refused("issue certificates where that key is stored");
    assert!(!one.join("ca.key").exists());
    fs::write(one.join("ca.key"), &ca_key).unwrap();
    fs::rename(one.join("ca.crt"), one.join("moved")).unwrap();
    refused("without its ca.crt");
    fs::copy(one.join("server.crt"), one.join("ca.crt")).unwrap();
    refused("not the certificate of a CA");
    fs::rename(one.join("moved"), one.join("ca.crt")).unwrap();
    fs::write(one.join("server.key"), "rubbish").unwrap();
    refused("move it away for a new one");
    assert_eq!(read(one, "server.key"), "rubbish");
    fs::remove_file(one.join("server.key")).unwrap();
    let mut foreign_params = params(SystemTime::now() + DAY);
    let name = DnType::CommonName;
    foreign_params.distinguished_name.push(name, "company");
    let made = foreign_params
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap();
    fs::write(one.join("server.crt"), made.pem()).unwrap();
    refused("was issued by O=fated, CN=company, and is not replaced");
    for wrong in ["m1:2379", "https://m1", "", "a b", "[::1]"] {
        assert!(check_host(wrong).is_err(), "{wrong}");
    }
    for right in ["m1", "m_1.example", "*.m.example", "::1", "10.0.0.1"] {
        assert_eq!(check_host(right), Ok(()));
    }
    for wrong in ["", "ca", "CA", "peer", "../a", ".a"] {
        assert!(user(wrong).is_err(), "{wrong}");
    }
}

/// Responds to successive requests like the Kubernetes API. Returns the port and the received
/// requests.
fn kubernetes(account: &Path, answers: Vec<String>) -> (u16, mpsc::Receiver<String>) {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let (chain, key) = pair(account, "server");
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (received, requests) = mpsc::channel();
    thread::spawn(move || {
        for response in answers {
            let session = ServerConnection::new(config.clone()).unwrap();
            let mut stream = StreamOwned::new(session, listener.accept().unwrap().0);
            let mut question = String::new();
            loop {
                let mut piece = [0; 65536];
                let read = stream.read(&mut piece).unwrap();
                question += std::str::from_utf8(&piece[..read]).unwrap();
                let (head, body) = question.split_once("\r\n\r\n").unwrap_or((&question, ""));
                let length = head.split("Content-Length: ").nth(1);
                let length = length.and_then(|rest| rest.lines().next()?.parse().ok());
                if length == Some(body.len()) {
                    break;
                }
            }
            received.send(question).unwrap();
            stream.write_all(response.as_bytes()).unwrap();
            stream.conn.send_close_notify();
            stream.flush().unwrap();
        }
    });
    (port, requests)
}

/// Goal: one job creates a Secret, and another one reissues its certificates with the same CA.
#[test]
fn a_secret_of_kubernetes_is_made_and_renewed() {
    let (account, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (account, dir) = (account.path(), dir.path());
    make(account, &[], None).unwrap();
    fs::write(account.join("token"), "secret-token\n").unwrap();
    fs::write(account.join("namespace"), "blue").unwrap();
    let answers = [
        "HTTP/1.0 404 Not Found\r\n\r\n{}",
        "HTTP/1.0 201 Created\r\n\r\n{}",
        "HTTP/1.0 403 Forbidden\r\n\r\n{\"message\": \"secrets is forbidden\"}",
        "HTTP/1.0 200 OK\r\n\r\n[]",
    ];
    let (port, requests) = kubernetes(account, answers.map(str::to_owned).to_vec());
    let open = |port| Secret::open_at("127.0.0.1".to_owned(), port, account, "tls");
    let mut secret = open(port).unwrap();
    secret.unpack(dir).unwrap();
    make(dir, &["m1"], None).unwrap();
    secret.pack(dir).unwrap();
    let refused = open(port).err().unwrap();
    assert!(refused.contains("403: secrets is forbidden"), "{refused}");
    assert!(open(port).err().unwrap().contains("not a JSON object"));
    let received = requests.recv().unwrap();
    assert!(received.starts_with("GET /api/v1/namespaces/blue/secrets/tls HTTP/1.0\r\n"));
    assert!(received.contains("Authorization: Bearer secret-token\r\n"));
    let received = requests.recv().unwrap();
    let (head, made) = received.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("POST /api/v1/namespaces/blue/secrets HTTP/1.0\r\n"));

    let other_item = r#""crl.pem":"YQ==""#;
    let made = made.replace(r#""data":{"#, &format!(r#""data":{{{other_item},"#));
    let found = format!("HTTP/1.0 200 OK\r\n\r\n{made}");
    let answers = vec![found, "HTTP/1.0 409 Conflict\r\n\r\n{}".to_owned()];
    let (port, requests) = kubernetes(account, answers);
    let again = tempfile::tempdir().unwrap();
    let mut secret = open(port).unwrap();
    // An earlier attempt of this job has lost the race to create the Secret.
    make(again.path(), &[], None).unwrap();
    let own_key = read(again.path(), "ca.key");
    secret.unpack(again.path()).unwrap();
    assert_eq!(read(again.path(), "ca.key.old"), own_key);
    make(again.path(), &["m2"], None).unwrap();
    for name in ["ca.crt", "ca.key", "server.key"] {
        assert_eq!(read(again.path(), name), read(dir, name));
    }
    handshake(again.path(), "m1", "client", "server").unwrap();
    let conflict = secret.pack(again.path()).unwrap_err();
    assert!(conflict.contains("try again"), "{conflict}");
    let received = requests.iter().nth(1).unwrap();
    assert!(received.starts_with("PUT /api/v1/namespaces/blue/secrets/tls HTTP/1.0\r\n"));
    assert!(received.contains(other_item) && !received.contains(".old"));
}
