//! Parses certificates and checks for which hosts they are valid.

use std::{fmt::Write, fs, net::IpAddr, path::Path};

use rustls::{CertificateError, pki_types::CertificateDer};
use x509_parser::{
    certificate::X509Certificate,
    extensions::GeneralName,
    prelude::{AttributeTypeAndValue, FromDer},
    x509::X509Version,
};

use super::{der::trim_zeros, pem::PemFile};

/// ASN.1 tags of old string types, which `x509_parser` does not decode.
const T61_STRING: u32 = 20;
const BMP_STRING: u32 = 30;

/// Subject and names of a client's certificate. The certificate has been verified, and the
/// handshake proves that the client has its private key.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ClientCertificate {
    /// Common name of the subject. Empty if there is none.
    pub common_name: String,
    /// Organizations of the subject.
    pub organizations: Vec<String>,
    /// Serial number in hexadecimal digits.
    pub serial: String,
    /// Host names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// IP addresses among the subject alternative names.
    pub ip_addresses: Vec<IpAddr>,
    /// URIs among the subject alternative names.
    pub uris: Vec<String>,
}

impl ClientCertificate {
    pub(super) fn from_x509(certificate: &X509Certificate<'_>) -> Self {
        let subject = certificate.subject();
        let mut found = Self {
            // Go uses the last one if there are several.
            common_name: subject
                .iter_common_name()
                .last()
                .map_or_else(String::new, attribute_text),
            organizations: subject.iter_organization().map(attribute_text).collect(),
            serial: to_hex(serial(certificate.raw_serial())),
            ..Self::default()
        };
        let names = certificate.subject_alternative_name().ok().flatten();
        // Other versions have no extensions, so name constraints do not cover their names.
        let names = names.filter(|_| certificate.version() == X509Version::V3);
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => found.dns_names.push((*name).to_owned()),
                GeneralName::URI(uri) => found.uris.push((*uri).to_owned()),
                GeneralName::IPAddress(bytes) => found.ip_addresses.extend(address(bytes)),
                _ => {}
            }
        }
        found
    }

    /// Returns true if the certificate is valid for a host name or an IP address, which may be in
    /// brackets. The common name is ignored, as in Go.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        let bare = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        if let Ok(address) = bare.unwrap_or(host).parse::<IpAddr>() {
            let address = address.to_canonical();
            let mut pattern = self.ip_addresses.iter();
            return pattern.any(|pattern| pattern.to_canonical() == address);
        }
        self.dns_names
            .iter()
            .any(|pattern| matches_name(pattern, host))
    }
}

/// Returns true if a name in a certificate matches a host name. A wildcard matches exactly one
/// label, the first. Invalid host names must be equal.
fn matches_name(pattern: &str, host: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty()
            && name.split('.').all(|label| {
                let mut units = label.bytes();
                !label.is_empty()
                    && !label.starts_with('-')
                    && units.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            })
    };
    let absolute = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix("*.") {
        Some(pattern) if is_name(pattern) && is_name(absolute) => absolute
            .split_once('.')
            .is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(pattern)),
        None if is_name(pattern) && is_name(absolute) => pattern.eq_ignore_ascii_case(absolute),
        Some(_) | None => {
            !pattern.is_empty() && pattern != "." && pattern.eq_ignore_ascii_case(host)
        }
    }
}

/// Returns an error if the first certificate of a file has a common name. A proxy must not use such
/// a certificate for its connections to members, because members would authenticate each client
/// without a token as that user.
pub fn check_no_common_name(path: &Path) -> Result<(), String> {
    let error_text = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let file = fs::read(path).map_err(|error| error_text(&error))?;
    let found = PemFile::read(&file).certificates();
    let found = found.map_err(|error| error_text(&error))?;
    reject_common_name(&found[0], path)
}

/// Returns an error if the first certificate of the file at `path` has a common name.
pub(super) fn reject_common_name(leaf: &CertificateDer<'_>, path: &Path) -> Result<(), String> {
    let parsed =
        parse(leaf).map_err(|_| format!("{}: the first certificate is damaged", path.display()))?;
    match ClientCertificate::from_x509(&parsed).common_name {
        name if name.is_empty() => Ok(()),
        name => Err(format!(
            "cert has non empty Common Name ({name}): {}",
            path.display()
        )),
    }
}

/// Parses a certificate. Fails if there are bytes after it.
pub fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(CertificateError::BadEncoding),
    }
}

/// Returns the subject as text for messages: `CN=etcd-1, O=example`, or the serial number if the
/// subject is empty.
pub fn subject_text(certificate: &X509Certificate<'_>) -> String {
    let subject = certificate.subject().to_string();
    // Removes control characters, because the subject is printed to terminals.
    let subject = subject.replace(char::is_control, "?");
    match subject.is_empty() {
        true => format!("serial number {}", to_hex(serial(certificate.raw_serial()))),
        false => subject,
    }
}

/// Returns a part of a subject as text. Old certificates use Latin-1 or UTF-16.
fn attribute_text(part: &AttributeTypeAndValue<'_>) -> String {
    let bytes = part.as_slice();
    match part.attr_value().header.tag().0 {
        T61_STRING => bytes.iter().copied().map(char::from).collect(),
        BMP_STRING => {
            let text = String::from_utf16be(bytes.as_chunks::<2>().0.as_flattened());
            text.unwrap_or_default().trim_end_matches('\0').to_owned()
        }
        _ => part.as_str().unwrap_or_default().to_owned(),
    }
}

/// Returns a serial number without the leading zeros that mark it as positive.
pub(super) fn serial(raw: &[u8]) -> &[u8] {
    trim_zeros(raw)
}

/// Returns bytes as hexadecimal digits.
pub(super) fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
    }
    text
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType, SerialNumber};

    use super::*;

    #[test]
    fn certificate_names_are_parsed() {
        let mut params = CertificateParams::new(["a.example".to_owned(), "::1".to_owned()]);
        let params = params.as_mut().unwrap();
        let uri = "spiffe://example/a".try_into().unwrap();
        params.subject_alt_names.push(SanType::URI(uri));
        params.serial_number = Some(SerialNumber::from(0x8001_u64));
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "anna");
        let organization = DnType::OrganizationName;
        params
            .distinguished_name
            .push(organization, "system:masters");
        let generated = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let expected = ClientCertificate {
            common_name: "anna".to_owned(),
            organizations: vec!["system:masters".to_owned()],
            serial: "8001".to_owned(),
            dns_names: vec!["a.example".to_owned()],
            ip_addresses: vec!["::1".parse().unwrap()],
            uris: vec!["spiffe://example/a".to_owned()],
        };
        assert_eq!(
            ClientCertificate::from_x509(&parse(generated.der()).unwrap()),
            expected
        );
        for end in 0..generated.der().len() {
            let cut = CertificateDer::from(&generated.der()[..end]);
            assert!(parse(&cut).is_err());
        }
    }

    #[test]
    fn old_encodings_of_names_are_text() {
        for name in [
            rcgen::DnValue::TeletexString("Joerg".try_into().unwrap()),
            rcgen::DnValue::BmpString("Jörg".try_into().unwrap()),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, name);
            let generated = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let found = ClientCertificate::from_x509(&parse(generated.der()).unwrap()).common_name;
            assert!(found.starts_with('J') && found.ends_with("rg"), "{found}");
        }
    }

    #[test]
    fn a_certificate_is_valid_for_its_hosts_only() {
        let names = [
            "a.example",
            "*.b.example",
            "node_3",
            "two words",
            "127.0.0.9",
            "*",
        ];
        let certificate = ClientCertificate {
            common_name: "c.example".to_owned(),
            dns_names: names.map(str::to_owned).to_vec(),
            ip_addresses: vec!["10.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
            ..ClientCertificate::default()
        };
        for host in [
            "a.example",
            "A.Example.",
            "x.b.example",
            "node_3",
            "two words",
            "10.0.0.1",
            "::ffff:10.0.0.1",
            "[::1]",
        ] {
            assert!(certificate.is_valid_for(host), "{host}");
        }
        for host in [
            "c.example",
            "b.example",
            "x.y.b.example",
            "example",
            "127.0.0.9",
            "10.0.0.2",
            "",
            ".",
            "x",
            "*.b.example.",
            "a.example..",
        ] {
            assert!(!certificate.is_valid_for(host), "{host}");
        }
    }
}
