//! Creates certificates for the tests.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber, date_time_ymd,
};

const DAY: Duration = Duration::from_hours(24);
/// Host names of the test servers.
pub const HOSTS: &[&str] = &["localhost", "127.0.0.1"];

/// A certificate authority.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// Intermediate certificates between this CA and the root.
    chain_pem: String,
}

/// Attributes of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct CertificateOptions<'a> {
    pub common_name: &'a str,
    pub hosts: &'a [&'a str],
    /// Start and end of its validity, in days from now.
    pub days: (i32, i32),
    /// Time from now until its expiry. Replaces the end in `days`.
    pub lifetime: Option<Duration>,
    pub serial: u64,
    /// Whether it is marked as a CA, a common mistake.
    pub is_ca: bool,
}

impl Default for CertificateOptions<'_> {
    fn default() -> Self {
        Self {
            common_name: "somebody",
            hosts: HOSTS,
            days: (-1, 30),
            lifetime: None,
            serial: 1000,
            is_ca: false,
        }
    }
}

/// Files of a certificate with its chain and of its key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    /// Creates a root CA.
    pub fn new(name: &str) -> Self {
        let issuer = CertifiedIssuer::self_signed(params_of_ca(name), key());
        Self {
            issuer: issuer.expect("signing succeeds"),
            chain_pem: String::new(),
        }
    }

    /// Creates an intermediate CA signed by this one.
    pub fn intermediate(&self, name: &str) -> Self {
        let issuer = CertifiedIssuer::signed_by(params_of_ca(name), key(), &self.issuer);
        let issuer = issuer.expect("signing succeeds");
        let chain_pem = format!("{}{}", issuer.pem(), self.chain_pem);
        Self { issuer, chain_pem }
    }

    /// Returns the certificate of the CA.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a certificate and writes it and its key to files in `dir` with the prefix `name`.
    pub fn issue(
        &self,
        dir: &Path,
        name: &str,
        options: &CertificateOptions<'_>,
    ) -> CertificateFiles {
        let hosts: Vec<String> = options
            .hosts
            .iter()
            .map(|host| (*host).to_owned())
            .collect();
        let mut params = CertificateParams::new(hosts).expect("names of hosts");
        params
            .distinguished_name
            .push(DnType::CommonName, options.common_name);
        params.serial_number = Some(SerialNumber::from(options.serial));
        let epoch = date_time_ymd(1970, 1, 1);
        params.not_before = epoch + in_days(options.days.0);
        let end = options.lifetime.map(|lifetime| in_days(0) + lifetime);
        params.not_after = epoch + end.unwrap_or_else(|| in_days(options.days.1));
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        if options.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let own = key();
        let certificate = params
            .signed_by(&own, &self.issuer)
            .expect("signing succeeds");
        let files = CertificateFiles {
            certificate: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
        };
        let chain = format!("{}{}", certificate.pem(), self.chain_pem);
        fs::write(&files.certificate, chain).expect("written");
        fs::write(&files.key, own.serialize_pem()).expect("written");
        files
    }

    /// Returns a revocation list in PEM and in DER format.
    pub fn revoke(&self, serials: &[u64]) -> (String, Vec<u8>) {
        let epoch = date_time_ymd(1970, 1, 1);
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: epoch + in_days(-1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: epoch + in_days(-1),
            next_update: epoch + in_days(30),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).expect("signing succeeds");
        (
            list.pem().expect("PEM encoding succeeds"),
            list.der().to_vec(),
        )
    }
}

fn key() -> KeyPair {
    KeyPair::generate().expect("there is entropy")
}

fn params_of_ca(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the time `days` from now as a duration since the epoch.
fn in_days(days: i32) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.expect("the clock is after the epoch");
    match days {
        0.. => now + DAY * days.unsigned_abs(),
        _ => now - DAY * days.unsigned_abs(),
    }
}
