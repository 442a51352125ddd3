//! `certificates`: creates a CA and issues certificates, so that a cluster can use TLS from the
//! beginning.
//!
//! Invariants: existing keys and CAs are never replaced. Each call reissues the certificates for
//! their previous hosts and the given ones. Running members reload them.

mod secret;

use std::{
    fs::{self, Permissions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::{Args, value_parser};
use fated_lmdb::sync_path;
use fated_server::host::wal::create_durable;
use fated_tls::{
    generate::{DAY, certificate_error, names, params},
    key::diagnose,
    pem::PemFile,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::pki_types::{CertificateDer, DnsName};
use x509_parser::{
    certificate::X509Certificate,
    der_parser::asn1_rs::Tag,
    extensions::{GeneralName, ParsedExtension},
    prelude::{FromDer, X509Name},
};

use self::secret::Secret;
use super::export::directory_of;

/// Validity of a CA in years. It has to be installed on each machine by hand, so it outlasts the
/// certificates that it signs.
const CA_YEARS: u32 = 10;
/// Hosts in the certificates of all members, for connections from their own machine.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Purposes of a member's certificate. Members connect to each other, so they are clients, too.
const MEMBER_KEY_USAGES: &[ExtendedKeyUsagePurpose] = &[ServerAuth, ClientAuth];
/// Bytes in a PEM line, which has 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// Makes certificates for TLS between members and with clients
///
/// The folder gets ca.crt, and server, peer and client, each with a .crt and a .key. Members and
/// clients need all files except ca.key: anybody who has that one can issue valid certificates.
///
/// Called again, it keeps the CA, all keys and common names, and reissues the certificates: for
/// more time, and for further hosts if some are given. Running members notice within ten seconds.
/// The certificate of a user is reissued only with its --user. If a key has leaked, delete it
/// first, because its new certificate would not be revoked.
#[derive(Args, Debug)]
pub struct Certificates {
    /// Names and addresses by which members are reached, such as m1.example or 10.0.0.1.
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
    /// Folder for the files. It is created if it does not exist.
    #[arg(long, default_value = "certificates")]
    dir: PathBuf,
    /// Validity of the certificates in years. macOS accepts two years at most.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..=100))]
    years: u32,
    /// Makes NAME.crt and NAME.key instead of client.crt and client.key. If authentication is
    /// enabled, they identify this user.
    #[arg(long, value_name = "NAME", value_parser = user)]
    user: Option<String>,
    /// Within a pod of Kubernetes: starts with the files of this Secret, and stores all files
    /// there. A file in the folder that differs from the Secret gets the suffix .old.
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
}

/// Rejects hosts for which no usable certificate can exist.
fn check_host(text: &str) -> Result<(), String> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    match text.parse::<IpAddr>().is_ok() || DnsName::try_from(name).is_ok() {
        true => Ok(()),
        false => Err(format!(
            "{text:?} is not a valid host: give a name or an address, without scheme and port"
        )),
    }
}

/// Validates a user name, which becomes a file name.
fn user(text: &str) -> Result<String, String> {
    // File systems may ignore case, as on macOS.
    match &*text.to_ascii_lowercase() {
        "ca" | "server" | "peer" => Err("the folder has other files of this name".to_owned()),
        _ if text.is_empty() || text.starts_with('.') || text.contains('/') => {
            Err("it cannot be the name of a file".to_owned())
        }
        _ => Ok(text.to_owned()),
    }
}

impl Certificates {
    /// Creates missing files and reissues the certificates.
    pub fn run(&self) -> Result<(), String> {
        self.hosts.iter().try_for_each(|host| check_host(host))?;
        create_durable(&self.dir, 0o777).map_err(|error| path_error(&self.dir, &error))?;
        // Concurrent calls would share temporary files, and drop each other's hosts. Network file
        // systems may be unable to lock a directory.
        let _lock = fs::File::open(&self.dir).and_then(|dir| dir.lock().map(|()| dir));
        match self.secret.as_deref().map(Secret::open).transpose()? {
            Some(mut secret) => {
                secret.unpack(&self.dir)?;
                self.issue()?;
                secret.pack(&self.dir)
            }
            None => self.issue(),
        }
    }

    fn issue(&self) -> Result<(), String> {
        let ca = Ca::open(&self.dir)?;
        let expiry = SystemTime::now() + DAY * 365 * self.years;
        let client = self.user.as_deref().unwrap_or("client");
        for (name, purposes) in [
            ("server", MEMBER_KEY_USAGES),
            ("peer", MEMBER_KEY_USAGES),
            (client, &[ClientAuth]),
        ] {
            let path = self.dir.join(format!("{name}.crt"));
            let (mut hosts, subject) = ca.names_of(&path)?;
            let mut params = params(expiry.min(ca.expiry));
            // Members may accept only this common name, or take it as the name of a user.
            params.distinguished_name = subject.unwrap_or(params.distinguished_name);
            params.extended_key_usages = purposes.to_vec();
            params.use_authority_key_identifier_extension = true;
            if purposes == MEMBER_KEY_USAGES {
                let given = self.hosts.iter().cloned();
                let given = LOOPBACK_HOSTS.map(str::to_owned).into_iter().chain(given);
                for host in given {
                    if !hosts.contains(&host) {
                        hosts.push(host);
                    }
                }
            } else if let Some(user) = &self.user {
                params.distinguished_name.push(DnType::CommonName, user);
            }
            params.subject_alt_names = names(&hosts)?;
            params.subject_alt_names.extend(other_names(&path)?);
            let key = key(&path.with_extension("key"))?;
            let certificate = params
                .signed_by(&key, &ca.issuer)
                .map_err(certificate_error)?;
            ca.check(certificate.der())?;
            let chain = certificate.pem() + ca.intermediates(&path)?.as_str();
            replace(&path, &chain)?;
            let hosts_text = match hosts.is_empty() {
                true => String::new(),
                false => format!(" for {}", hosts.join(", ")),
            };
            let until = params.not_after.date();
            eprintln!("issued {}{hosts_text}, until {until}", path.display());
        }
        Ok(())
    }
}

/// A certificate authority with its private key.
struct Ca {
    path: PathBuf,
    /// Encoded subject of the CA's certificate.
    subject: Vec<u8>,
    expiry: SystemTime,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Opens the CA of a folder, or creates one if the folder has none.
    fn open(dir: &Path) -> Result<Self, String> {
        let (path, key_path) = (dir.join("ca.crt"), dir.join("ca.key"));
        match (has_file(&path)?, has_file(&key_path)?) {
            (true, true) => eprintln!("using the CA of {}", path.display()),
            (false, false) => {
                let key = key(&key_path)?;
                let mut params = params(SystemTime::now() + DAY * 365 * CA_YEARS);
                let name = DnType::CommonName;
                params.distinguished_name.push(name, "CA of a cluster");
                params.use_authority_key_identifier_extension = true;
                params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
                params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
                let certificate = params.self_signed(&key).map_err(certificate_error)?;
                replace(&path, &certificate.pem())?;
                eprintln!("created a CA, {}; keep its ca.key secret", path.display());
            }
            (true, false) => {
                return Err(format!(
                    "{} exists without its ca.key: issue certificates where that key is stored, or \
                     give another --dir for a new CA",
                    path.display()
                ));
            }
            (false, true) => {
                return Err(format!(
                    "{} exists without its ca.crt: restore that file, or give another --dir for a \
                     new CA. If the call that created the key was interrupted, delete the key",
                    key_path.display()
                ));
            }
        }
        Self::read(path, key(&key_path)?)
    }

    fn read(path: PathBuf, key: KeyPair) -> Result<Self, String> {
        let der = certificate(&path)?;
        let parsed = parse(&path, &der)?;
        let invalid = |reason: &str| Err(format!("{}: {reason}", path.display()));
        if !parsed.is_ca() {
            return invalid("this is not the certificate of a CA; give another --dir");
        }
        if parsed.public_key().raw != key.subject_public_key_info() {
            return invalid("ca.key beside it belongs to another certificate");
        }
        let expiry = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default();
        let expiry = UNIX_EPOCH + Duration::from_secs(expiry);
        if expiry < SystemTime::now() {
            return invalid("this CA has expired; give another --dir for a new one");
        }
        let mut params = CertificateParams::default();
        params.distinguished_name = to_distinguished_name(parsed.subject())
            .map_err(|reason| format!("{}: its subject: {reason}", path.display()))?;
        // Issued certificates refer to the CA's key by the identifier in the CA's own certificate.
        for extension in parsed.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        let subject = parsed.subject().as_raw().to_vec();
        Ok(Self {
            subject,
            expiry,
            issuer: Issuer::new(params, key),
            path,
        })
    }

    /// Returns the hosts and the subject of a certificate that was issued before, if it exists.
    fn names_of(&self, path: &Path) -> Result<(Vec<String>, Option<DistinguishedName>), String> {
        if !has_file(path)? {
            return Ok((Vec::new(), None));
        }
        let der = certificate(path)?;
        let parsed = parse(path, &der)?;
        // During a replacement of the CA, `ca.crt` also has the previous one.
        let trusted = certificates(&self.path)?;
        let mut issuers = trusted.iter().filter_map(|der| parse(path, der).ok());
        if !issuers.any(|ca| ca.subject().as_raw() == parsed.issuer().as_raw()) {
            return Err(format!(
                "{} was issued by {}, and is not replaced; give another --dir",
                path.display(),
                parsed.issuer()
            ));
        }
        let names = parsed.subject_alternative_name().ok().flatten();
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let subject = to_distinguished_name(parsed.subject());
        let subject = subject.map_err(|reason| unusable_file_error(path, &reason))?;
        Ok((names.filter_map(host_text).collect(), Some(subject)))
    }

    /// Returns the PEM text of the CA and its issuers, without the root. The other side may trust
    /// only the root. Issuers that `ca.crt` lacks are taken from the previous content of `path`.
    fn intermediates(&self, path: &Path) -> Result<String, String> {
        let mut files = certificates(&self.path)?;
        if has_file(path)? {
            files.extend(certificates(path)?.into_iter().skip(1));
        }
        let parsed = files.iter().filter_map(|der| parse(path, der).ok());
        let mut known: Vec<_> = parsed.collect();
        let (mut text, mut subject) = (String::new(), self.subject.clone());
        while let Some(at) = known.iter().position(|ca| ca.subject().as_raw() == subject) {
            let ca = known.remove(at);
            if ca.issuer().as_raw() == subject {
                break;
            }
            text.push_str(&to_pem(ca.as_raw()));
            subject = ca.issuer().as_raw().to_vec();
        }
        Ok(text)
    }

    /// Rejects an issued certificate if the encoding of its issuer differs from the CA's subject.
    /// Verifiers compare the bytes of these names.
    fn check(&self, issued: &CertificateDer<'_>) -> Result<(), String> {
        match parse(&self.path, issued)?.issuer().as_raw() == self.subject {
            true => Ok(()),
            false => Err(format!(
                "{}: the encoding of its subject is not supported; issue \
                 certificates with the tool that created it, or give another --dir for a new CA",
                self.path.display()
            )),
        }
    }
}

/// Returns the URIs and e-mail addresses among the alternative names of a certificate, if it
/// exists. Prints a warning for each name that a reissued certificate cannot have.
fn other_names(path: &Path) -> Result<Vec<SanType>, String> {
    if !has_file(path)? {
        return Ok(Vec::new());
    }
    let der = certificate(path)?;
    let parsed = parse(path, &der)?;
    let names = parsed.subject_alternative_name().ok().flatten();
    let mut kept = Vec::new();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        let converted = match name {
            GeneralName::DNSName(_) | GeneralName::IPAddress(_) => continue,
            GeneralName::URI(uri) => (*uri).try_into().ok().map(SanType::URI),
            GeneralName::RFC822Name(mail) => (*mail).try_into().ok().map(SanType::Rfc822Name),
            _ => None,
        };
        match converted {
            Some(name) => kept.push(name),
            None => eprintln!(
                "warning: {} loses the unsupported alternative name {name}",
                path.display()
            ),
        }
    }
    Ok(kept)
}

fn host_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(IpAddr::from),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(IpAddr::from),
        }
        .map(|address| address.to_string()),
        _ => None,
    }
}

/// Converts the subject of a certificate. Each attribute keeps its string type.
fn to_distinguished_name(name: &X509Name<'_>) -> Result<DistinguishedName, String> {
    let mut found = DistinguishedName::new();
    for part in name.iter_attributes() {
        let kind = part
            .attr_type()
            .iter()
            .ok_or("unsupported attribute type")?;
        let text = part.as_str().map_err(|error| error.to_string())?;
        let value = match part.attr_value().header.tag() {
            Tag::PrintableString => {
                DnValue::PrintableString(text.try_into().map_err(certificate_error)?)
            }
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(certificate_error)?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        found.push(DnType::from_oid(&kind.collect::<Vec<_>>()), value);
    }
    Ok(found)
}

/// Returns the first certificate of a file.
fn certificate(path: &Path) -> Result<CertificateDer<'static>, String> {
    let found = certificates(path)?;
    Ok(found.into_iter().next().expect("there is at least one"))
}

/// Returns all certificates of a file. Fails if there is none.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let file = fs::read(path).map_err(|error| path_error(path, &error))?;
    let found = PemFile::read(&file).certificates();
    found.map_err(|error| unusable_file_error(path, &error))
}

fn to_pem(der: &[u8]) -> String {
    let lines = der.chunks(PEM_LINE_BYTES);
    let lines: Vec<String> = lines.map(|line| BASE64_STANDARD.encode(line)).collect();
    let body = lines.join("\n");
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}

/// Formats the error for a file that cannot be used, with the remedy.
fn unusable_file_error(path: &Path, reason: &dyn std::fmt::Display) -> String {
    format!(
        "{}: {reason}; or move it away for a new one",
        path.display()
    )
}

fn parse<'a>(path: &Path, der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let parsed = X509Certificate::from_der(der);
    // The parser's error may contain bytes of the file.
    let parsed = parsed
        .map_err(|_| unusable_file_error(path, &"the certificate is damaged; copy it again"))?;
    Ok(parsed.1)
}

/// Reads a private key, or creates one if the file does not exist.
fn key(path: &Path) -> Result<KeyPair, String> {
    match fs::read(path) {
        Ok(file) => {
            let found = PemFile::read(&file).private_key();
            let found = found.map_err(|error| unusable_file_error(path, &error))?;
            // The library's error may contain bytes of the key.
            KeyPair::try_from(&found).map_err(|_| unusable_file_error(path, &diagnose(&found)))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = KeyPair::generate().map_err(certificate_error)?;
            let written = create_key_file(path, key.serialize_pem().as_bytes());
            written.map_err(|error| path_error(path, &error))?;
            Ok(key)
        }
        Err(error) => Err(path_error(path, &error)),
    }
}

fn has_file(path: &Path) -> Result<bool, String> {
    path.try_exists().map_err(|error| path_error(path, &error))
}

/// Creates a file that only its owner can read, atomically. Fails if the file exists.
pub(super) fn create_key_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory_of(path))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    Ok(())
}

/// Replaces a certificate atomically, because members may read it at the same time.
fn replace(path: &Path, text: &str) -> Result<(), String> {
    let temporary = path.with_extension("crt.new");
    let written = fs::File::create(&temporary).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    });
    written.map_err(|error| path_error(path, &error))?;
    // This also syncs the name of a new key, which is created before its certificate.
    sync_path(directory_of(path)).map_err(|error| error.to_string())
}

fn path_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests;
