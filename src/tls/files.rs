//! Loads certificates, keys and revocation lists from the content of files.

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc};

use rustix::io::Errno;
use rustls::{
    pki_types::{CertificateDer, CertificateRevocationListDer},
    sign::CertifiedKey,
};
use x509_parser::{prelude::FromDer, revocation_list::CertificateRevocationList};

use super::{
    certificate::{parse, reject_common_name, serial},
    key::signing_key,
    pem::PemFile,
};

/// Path and content of a file.
#[derive(Debug)]
pub struct FileContent {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
}

/// A value loaded from files.
#[derive(Debug)]
pub struct LoadResult<T> {
    pub value: T,
    /// Parts of the files that were ignored because of damage, each with its reason.
    pub ignored: Vec<String>,
}

impl FileContent {
    fn error_text(&self, reason: impl std::fmt::Display) -> String {
        format!("{}: {reason}", self.path.display())
    }

    /// Returns all certificates of the file. Fails if there is none.
    fn certificates(&self) -> Result<LoadResult<Vec<CertificateDer<'static>>>, String> {
        let file = PemFile::read(&self.bytes);
        let damaged = file.damaged().iter();
        let mut ignored: Vec<String> = damaged.map(|damage| self.error_text(damage)).collect();
        let mut value = file
            .certificates()
            .map_err(|error| self.error_text(error))?;
        let mut number = 0;
        value.retain(|certificate| {
            number += 1;
            let is_valid = parse(certificate).is_ok();
            if !is_valid {
                let reason = format!("certificate {number} is damaged; copy it again");
                ignored.push(self.error_text(reason));
            }
            is_valid
        });
        match value.is_empty() {
            true => Err(ignored.remove(0)),
            false => Ok(LoadResult { value, ignored }),
        }
    }
}

/// Returns `None` for a file that is missing or unreadable. Fails only for a lack of descriptors or
/// memory, which is no property of the file.
pub fn skip_unreadable<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result
        .map(Some)
        .or_else(|error| match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => Err(error),
            Some(_) | None => Ok(None),
        })
}

/// Loads a certificate chain and its private key.
pub fn certified_key(files: &[FileContent]) -> Result<LoadResult<Arc<CertifiedKey>>, String> {
    let [certificate, key] = files else {
        unreachable!("a certificate and its key are two files");
    };
    let LoadResult {
        value: chain,
        ignored,
    } = certificate.certificates()?;
    let found = PemFile::read(&key.bytes).private_key();
    let found = found.map_err(|error| key.error_text(error))?;
    let signer = signing_key(&found).map_err(|fault| key.error_text(fault))?;
    let leaf =
        parse(&chain[0]).map_err(|_| certificate.error_text("the certificate is damaged"))?;
    if let Some(public) = signer.public_key()
        && public.as_ref() != leaf.public_key().raw
    {
        return Err(format!(
            "tls: private key does not match public key: {} is not the key of the first \
             certificate in {}; use a matching certificate and key",
            key.path.display(),
            certificate.path.display()
        ));
    }
    let value = Arc::new(CertifiedKey::new(chain, signer));
    Ok(LoadResult { value, ignored })
}

/// Like [`certified_key`], but fails if the certificate has a common name.
pub fn anonymous_key(files: &[FileContent]) -> Result<LoadResult<Arc<CertifiedKey>>, String> {
    let loaded = certified_key(files)?;
    reject_common_name(&loaded.value.cert[0], &files[0].path)?;
    Ok(loaded)
}

/// Loads CA certificates.
pub fn authorities(
    files: &[FileContent],
) -> Result<LoadResult<Arc<Vec<CertificateDer<'static>>>>, String> {
    let (mut found, mut ignored) = (Vec::new(), Vec::new());
    for file in files {
        let loaded = file.certificates()?;
        found.extend(loaded.value);
        ignored.extend(loaded.ignored);
    }
    let value = Arc::new(found);
    Ok(LoadResult { value, ignored })
}

/// Serial numbers of revoked certificates. As in etcd, the issuer and the validity period of the
/// list are ignored.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct RevokedSerials(BTreeSet<Vec<u8>>);

impl RevokedSerials {
    /// Returns the first of these serial numbers that is on the list.
    pub fn find<'a>(&self, serials: &'a [Vec<u8>]) -> Option<&'a Vec<u8>> {
        serials.iter().find(|serial| self.0.contains(*serial))
    }
}

/// Returns true if a revocation list in DER format begins anywhere in the bytes.
fn contains_der_list(bytes: &[u8]) -> bool {
    (0..bytes.len()).any(|at| {
        // The start of a DER sequence longer than 127 bytes.
        matches!(bytes[at..], [0x30, 0x81..=0x84, ..])
            && CertificateRevocationList::from_der(&bytes[at..]).is_ok()
    })
}

/// Loads revocation lists: any number in PEM format, or one in DER format. Ignores no damaged part,
/// because the certificates on that list would be accepted.
pub fn revoked(files: &[FileContent]) -> Result<LoadResult<Arc<RevokedSerials>>, String> {
    let mut revoked = RevokedSerials::default();
    for file in files {
        let pem = PemFile::read(&file.bytes);
        if let Some(damage) = pem.damaged().first() {
            return Err(file.error_text(damage));
        }
        let lists = match pem.revocation_lists() {
            Ok(_) if contains_der_list(&file.bytes) => {
                return Err(file.error_text(
                    "it has revocation lists in both PEM and DER format; convert each one to PEM \
                     (openssl crl -inform DER) before you concatenate them",
                ));
            }
            Ok(lists) => lists,
            Err(error) => {
                if CertificateRevocationList::from_der(&file.bytes).is_err() {
                    return Err(file.error_text(error));
                }
                vec![CertificateRevocationListDer::from(file.bytes.clone())]
            }
        };
        for list in &lists {
            let Ok(([], list)) = CertificateRevocationList::from_der(list) else {
                return Err(file.error_text("a list of revoked certificates in it is damaged"));
            };
            let serials = list.iter_revoked_certificates();
            let serials = serials.map(|entry| serial(entry.raw_serial()).to_vec());
            revoked.0.extend(serials);
        }
    }
    let (value, ignored) = (Arc::new(revoked), Vec::new());
    Ok(LoadResult { value, ignored })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair,
        SerialNumber, date_time_ymd,
    };

    use super::*;

    /// Goal: a file is loaded only if all of its revocation lists take effect.
    #[test]
    fn no_revocation_list_is_skipped() {
        let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&issuer).unwrap();
        let (pem, der) = (list.pem().unwrap().into_bytes(), list.der().to_vec());
        let load = |first: &[u8], second: &[u8]| {
            let (path, bytes) = (PathBuf::from("lists"), [first, second].concat());
            revoked(&[FileContent { path, bytes }]).map(drop)
        };
        assert_eq!(load(&pem, &pem), Ok(()));
        assert_eq!(load(&der, &[]), Ok(()));
        let cut = load(&pem, &pem[..pem.len() / 2]).unwrap_err();
        assert!(cut.contains("has no END line"), "{cut}");
        for mixed in [load(&pem, &der), load(&der, &pem)] {
            assert!(mixed.unwrap_err().contains("both PEM and DER"));
        }
    }
}
