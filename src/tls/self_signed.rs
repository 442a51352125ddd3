//! Self-signed certificates that this program creates (`--auto-tls`).
//!
//! They are not signed by a CA, so they only protect against passive eavesdropping. The files have
//! the same paths as in etcd, and existing files of etcd are used.
//!
//! Invariant: a certificate is renewed before it expires, and a log line announces the renewal.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};
use x509_parser::certificate::X509Certificate;

use super::{
    certificate::parse,
    files::{FileContent, certified_key, skip_unreadable},
    generate::{DAY, certificate_error, names, params},
    settings::KeyPair as Files,
};

/// Remaining validity below which a certificate is renewed.
pub const RENEWAL_MARGIN: Duration = Duration::from_hours(30 * 24);
/// Maximum validity in years. Later dates cannot be encoded.
const YEARS_MAX: u64 = 1000;

/// Parameters of a self-signed certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SelfSignedCertificate {
    /// Directory of the files. It must exist.
    pub directory: PathBuf,
    /// Host names and IP addresses for which the certificate is valid.
    pub hosts: Vec<String>,
    /// Validity in years.
    pub years: u64,
}

impl SelfSignedCertificate {
    /// Returns the paths of the certificate and the key, with etcd's file names.
    pub fn files(&self) -> Files {
        Files {
            certificate: self.directory.join("cert.pem"),
            key: self.directory.join("key.pem"),
        }
    }

    /// Creates a certificate unless there is one that is valid for longer than `RENEWAL_MARGIN`.
    /// Returns the expiry time of a new certificate, or `None` if the existing one was kept.
    pub fn renew(&self) -> Result<Option<SystemTime>, String> {
        let files = self.files();
        let read = |path: PathBuf| match skip_unreadable(fs::read(&path)) {
            Ok(bytes) => Ok(FileContent {
                path,
                bytes: bytes.unwrap_or_default(),
            }),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        };
        let existing = certified_key(&[read(files.certificate)?, read(files.key)?]);
        // A missing or damaged certificate is replaced.
        let not_after = existing.ok().and_then(|existing| {
            let leaf = parse(existing.value.cert.first()?).ok()?;
            Some(validity(&leaf)[1])
        });
        if not_after.is_some_and(|not_after| not_after > SystemTime::now() + RENEWAL_MARGIN) {
            return Ok(None);
        }
        let years = u32::try_from(self.years.min(YEARS_MAX)).expect("limited to YEARS_MAX");
        let not_after = SystemTime::now() + DAY * 365 * years;
        self.generate(not_after)?;
        Ok(Some(not_after))
    }

    fn generate(&self, not_after: SystemTime) -> Result<(), String> {
        let mut params = params(not_after);
        // A clock that is years ahead causes a renewal. The result must be valid after the clock is
        // corrected, because no further renewal is due.
        params.not_before = date_time_ymd(1970, 1, 1);
        params.subject_alt_names = names(&self.hosts)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate().map_err(certificate_error)?;
        let certificate = params.self_signed(&key).map_err(certificate_error)?;
        let files = self.files();
        write(&files.key, &key.serialize_pem(), 0o600)?;
        write(&files.certificate, &certificate.pem(), 0o644)
    }
}

/// Returns the times between which a certificate is valid.
pub fn validity(certificate: &X509Certificate<'_>) -> [SystemTime; 2] {
    let to_time = |seconds: i64| {
        let seconds = u64::try_from(seconds).unwrap_or_default();
        UNIX_EPOCH + Duration::from_secs(seconds)
    };
    let validity = certificate.validity();
    [
        to_time(validity.not_before.timestamp()),
        to_time(validity.not_after.timestamp()),
    ]
}

/// Creates or replaces a file atomically.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let temporary = path.with_extension("new");
    let write_file = || -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(mode);
        let mut file = options.open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write_file().map_err(|error| format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_made(directory: &Path, years: u64) -> SelfSignedCertificate {
        SelfSignedCertificate {
            directory: directory.to_owned(),
            hosts: vec!["127.0.0.1".to_owned(), "localhost".to_owned()],
            years,
        }
    }

    /// Goal: the start of the validity does not depend on the clock, which may be ahead.
    #[test]
    fn certificates_are_valid_at_any_earlier_time() {
        let dir = tempfile::tempdir().unwrap();
        let made = own_made(dir.path(), 1);
        made.renew().unwrap();
        let text = fs::read(made.files().certificate).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(&text).unwrap();
        assert_eq!(validity(&pem.parse_x509().unwrap())[0], UNIX_EPOCH);
    }

    /// Goal: a certificate is kept while it is valid for long enough, and replaced before it
    /// expires or if it is damaged.
    #[test]
    fn certificates_are_kept_and_renewed_in_time() {
        let dir = tempfile::tempdir().unwrap();
        let made = own_made(dir.path(), 1);
        assert!(made.renew().unwrap().is_some());
        let first = fs::read(made.files().certificate).unwrap();
        assert_eq!(made.renew().unwrap(), None);
        let mode = fs::metadata(made.files().key).unwrap();
        assert_eq!(
            std::os::unix::fs::PermissionsExt::mode(&mode.permissions()) & 0o777,
            0o600
        );
        made.generate(SystemTime::now() + RENEWAL_MARGIN - DAY)
            .unwrap();
        assert!(made.renew().unwrap().is_some());
        assert_ne!(fs::read(made.files().certificate).unwrap(), first);
        fs::write(made.files().key, "rubbish").unwrap();
        assert!(made.renew().unwrap().is_some());
        assert!(own_made(&dir.path().join("nowhere"), 1).renew().is_err());
        assert!(
            own_made(dir.path(), u64::MAX)
                .generate(SystemTime::now())
                .is_ok()
        );
    }
}
