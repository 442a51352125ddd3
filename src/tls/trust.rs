//! Verification of certificates against trusted CAs.
//!
//! Chains are built and verified like in Go's `crypto/x509`, because clusters use certificates that
//! Go accepts and `rustls` rejects: certificates of version 1, member certificates with the CA
//! flag, certificates that are their own CA, and those with critical policy extensions. The TLS
//! library verifies the signatures.
//!
//! Invariants: every certificate of a chain has a verified signature, is valid at the current time
//! and has no unknown critical extension. The work for each handshake is limited.

mod constraints;
mod extensions;
mod policies;

use std::collections::BTreeMap;

use rustls::{
    CertificateError, DistinguishedName,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, UnixTime},
};
use x509_parser::{certificate::X509Certificate, x509::X509Version};

use self::{
    constraints::ComparisonBudget,
    extensions::{Extensions, ObjectId},
    policies::PolicyStep,
};
use super::{
    certificate::{parse, subject_text},
    der::DerReader,
    reason::{certificate_error_text, verification_error},
    signature,
};

/// Maximum number of signatures verified in one handshake. Typical chains have less than five, but
/// a client can send many CAs with the same name.
const SIGNATURES_MAX: u32 = 100;

/// Maximum total length of the CA names sent to clients. Longer lists do not fit in a handshake and
/// are omitted. Clients then send the certificate that they have.
const NAMES_BYTES_MAX: usize = 32 * 1024;

/// The role of the side that presents a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyPurpose {
    /// The side that accepts the connection.
    Server,
    /// The side that opens the connection.
    Client,
}

impl KeyPurpose {
    /// Returns the extended key usage, 1.3.6.1.5.5.7.3.1 or 1.3.6.1.5.5.7.3.2.
    fn id(self) -> ObjectId<'static> {
        match self {
            Self::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
            Self::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
        }
    }
}

/// A set of trusted CAs.
#[derive(Debug)]
pub struct TrustStore {
    /// Certificates by their encoded subject.
    authorities: BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>,
    names: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    /// Creates a set of trusted CAs. Certificates that cannot be parsed are ignored.
    pub fn new(
        certificates: &[CertificateDer<'static>],
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let mut authorities: BTreeMap<Vec<u8>, Vec<_>> = BTreeMap::new();
        for certificate in certificates {
            if let Ok(parsed) = parse(certificate) {
                let subject = parsed.subject().as_raw().to_vec();
                let known = authorities.entry(subject).or_default();
                if !known.contains(certificate) {
                    known.push(certificate.clone());
                }
            }
        }
        let length: usize = authorities.keys().map(Vec::len).sum();
        let subjects = authorities.keys().filter(|_| length <= NAMES_BYTES_MAX);
        let names = subjects.filter_map(|subject| {
            let (_, content) = DerReader::new(subject).next()?;
            Some(DistinguishedName::in_sequence(content))
        });
        Self {
            names: names.collect(),
            authorities,
            algorithms,
        }
    }

    /// Returns the names of the CAs, by which clients select their certificate.
    pub fn names(&self) -> &[DistinguishedName] {
        &self.names
    }

    /// Verifies that there is a valid chain from a certificate to a trusted CA, over the other
    /// presented certificates.
    pub fn check(
        &self,
        leaf: &X509Certificate<'_>,
        intermediates: &[X509Certificate<'_>],
        purpose: KeyPurpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let leaf = ChainCertificate::read(leaf).ok_or(CertificateError::BadEncoding)?;
        leaf.check(now)?;
        let intermediates: Vec<_> = intermediates
            .iter()
            .filter_map(ChainCertificate::read)
            .collect();
        let mut search = ChainBuilder {
            trust: self,
            intermediates: &intermediates,
            purpose,
            now,
            signatures_left: SIGNATURES_MAX,
            comparisons: ComparisonBudget::default(),
            reason: None,
        };
        let mut known = self.by_subject(leaf.certificate.subject().as_raw());
        let is_trusted = known.any(|known| known.as_ref() == leaf.certificate.as_raw());
        let found = match is_trusted {
            true => search.accept(&[&leaf]),
            false => search.extend(&[&leaf]),
        };
        match found {
            true => Ok(()),
            false => Err(search.reason.unwrap_or(CertificateError::UnknownIssuer)),
        }
    }

    fn by_subject(&self, subject: &[u8]) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.authorities.get(subject).into_iter().flatten()
    }
}

/// A certificate that can be part of a chain.
struct ChainCertificate<'a> {
    certificate: &'a X509Certificate<'a>,
    extensions: Extensions<'a>,
}

/// The position of an issuer in a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IssuerRole {
    /// An intermediate CA.
    Intermediate,
    /// The trusted CA at the end of the chain.
    Root,
}

impl<'a> ChainCertificate<'a> {
    /// Parses the extensions of a certificate. Returns `None` if one is malformed.
    fn read(certificate: &'a X509Certificate<'a>) -> Option<Self> {
        let extensions = Extensions::read(certificate)?;
        Some(Self {
            certificate,
            extensions,
        })
    }

    /// Checks the critical extensions and the validity period.
    fn check(&self, now: i64) -> Result<(), CertificateError> {
        if let Some(id) = &self.extensions.unhandled {
            return Err(verification_error(format!(
                "unhandled critical extension {id} in the certificate of {}",
                subject_text(self.certificate)
            )));
        }
        let validity = self.certificate.validity();
        let seconds = |time: i64| {
            let seconds = u64::try_from(time).unwrap_or_default();
            UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))
        };
        let [valid_from, valid_until] =
            [&validity.not_before, &validity.not_after].map(|at| at.timestamp());
        if now < valid_from {
            return Err(CertificateError::NotValidYetContext {
                time: seconds(now),
                not_before: seconds(valid_from),
            });
        }
        if now > valid_until {
            return Err(CertificateError::ExpiredContext {
                time: seconds(now),
                not_after: seconds(valid_until),
            });
        }
        Ok(())
    }

    /// Returns true if the certificate may sign others. Certificates of version 1 have no CA flag,
    /// and count as a CA only if they are trusted.
    fn may_sign(&self, role: IssuerRole) -> bool {
        let is_ca = match self.extensions.basic {
            Some(basic) => basic.is_ca,
            None => role == IssuerRole::Root && self.certificate.version() != X509Version::V3,
        };
        is_ca && self.extensions.key_cert_sign != Some(false)
    }

    /// Returns true if both certificates have the same subject, key and alternative names. A chain
    /// with both would be a loop.
    fn is_same(&self, other: &ChainCertificate<'_>) -> bool {
        let identity = |link: &ChainCertificate<'_>| {
            let certificate = link.certificate;
            let names = certificate.extensions().iter();
            let mut names = names.filter(|extension| extension.oid.as_bytes() == [0x55, 0x1d, 17]);
            let names = names.next().map(|names| names.value.to_vec());
            let key = certificate.public_key().raw.to_vec();
            (certificate.subject().as_raw().to_vec(), key, names)
        };
        identity(self) == identity(other)
    }
}

/// The search for a chain.
struct ChainBuilder<'a> {
    trust: &'a TrustStore,
    /// Other certificates that were presented.
    intermediates: &'a [ChainCertificate<'a>],
    purpose: KeyPurpose,
    now: i64,
    /// Signatures that may still be verified.
    signatures_left: u32,
    comparisons: ComparisonBudget,
    /// Reason of the first rejected issuer or chain.
    reason: Option<CertificateError>,
}

impl ChainBuilder<'_> {
    /// Extends a chain by issuers of its last certificate until it ends at a trusted CA. Returns
    /// true if a valid chain was found.
    fn extend(&mut self, chain: &[&ChainCertificate<'_>]) -> bool {
        let last = chain.last().expect("a chain begins with a certificate");
        let issuer = last.certificate.issuer().as_raw();
        for trusted in self.trust.by_subject(issuer) {
            let Ok(parsed) = parse(trusted) else {
                continue;
            };
            let Some(candidate) = ChainCertificate::read(&parsed) else {
                continue;
            };
            if self.is_issuer(&candidate, chain, IssuerRole::Root)
                && self.accept(&[chain, &[&candidate]].concat())
            {
                return true;
            }
        }
        self.intermediates.iter().any(|candidate| {
            candidate.certificate.subject().as_raw() == issuer
                && self.is_issuer(candidate, chain, IssuerRole::Intermediate)
                && self.extend(&[chain, &[candidate]].concat())
        })
    }

    /// Returns true if a certificate is a valid issuer of the last one of a chain.
    fn is_issuer(
        &mut self,
        candidate: &ChainCertificate<'_>,
        chain: &[&ChainCertificate<'_>],
        role: IssuerRole,
    ) -> bool {
        if chain.iter().any(|link| link.is_same(candidate)) {
            return false;
        }
        let Some(left) = self.signatures_left.checked_sub(1) else {
            let reason = "too many certificates have the name of its issuer";
            self.reason
                .get_or_insert_with(|| verification_error(reason));
            return false;
        };
        self.signatures_left = left;
        match self.check_issuer(candidate, chain, role) {
            Ok(()) => true,
            Err(reason) => {
                if let Some(reason) = reason {
                    self.reason
                        .get_or_insert_with(|| verification_error(reason));
                }
                false
            }
        }
    }

    /// Checks an issuer. The error is `None` if the candidate is a different CA with the same name.
    fn check_issuer(
        &self,
        candidate: &ChainCertificate<'_>,
        chain: &[&ChainCertificate<'_>],
        role: IssuerRole,
    ) -> Result<(), Option<String>> {
        let name = || subject_text(candidate.certificate);
        let last = chain.last().expect("a chain begins with a certificate");
        let key = candidate.certificate.public_key();
        signature::verify_certificate_signature(last.certificate, key, &self.trust.algorithms)?;
        if !candidate.may_sign(role) {
            return Err(Some(format!(
                "certificate signed by unknown authority: the certificate of {} is not that of a \
                 CA",
                name()
            )));
        }
        candidate.check(self.now).map_err(|reason| {
            let reason = certificate_error_text(&reason);
            format!(
                "certificate signed by unknown authority: its CA {}: {reason}",
                name()
            )
        })?;
        let depth = u64::try_from(chain.len() - 1).expect("the chain length fits in u64");
        let depth_max = candidate
            .extensions
            .basic
            .and_then(|basic| basic.path_length);
        match depth_max.is_some_and(|depth_max| depth > depth_max) {
            true => Err(Some(format!(
                "too many intermediates for path length constraint of {}",
                name()
            ))),
            false => Ok(()),
        }
    }

    /// Checks the purposes, policies and name constraints of a complete chain.
    fn accept(&mut self, chain: &[&ChainCertificate<'_>]) -> bool {
        let below_trusted = chain[..chain.len() - 1].iter().rev();
        let steps = below_trusted.map(|link| PolicyStep {
            policies: &link.extensions.policies,
            is_self_issued: link.certificate.subject() == link.certificate.issuer(),
        });
        let purpose = self.purpose.id();
        let reason = if !chain
            .iter()
            .all(|link| link.extensions.allows_purpose(purpose))
        {
            CertificateError::InvalidPurpose
        } else if !policies::are_valid(&steps.collect::<Vec<_>>()) {
            verification_error(
                "a CA of its chain requires policies, and it has none that are valid",
            )
        } else if !self.names_are_allowed(chain) {
            verification_error("a CA of its chain is not authorized to sign for its names")
        } else {
            return true;
        };
        self.reason.get_or_insert(reason);
        false
    }

    /// Checks the names of each certificate against the constraints of all CAs above it.
    fn names_are_allowed(&mut self, chain: &[&ChainCertificate<'_>]) -> bool {
        chain.iter().enumerate().all(|(position, issuer)| {
            let Some(constraints) = &issuer.extensions.constraints else {
                return true;
            };
            let below = chain[..position].iter();
            let mut names = below.filter_map(|link| link.extensions.names.as_ref());
            names.all(|names| constraints.allow(names, &mut self.comparisons))
        })
    }
}

#[cfg(test)]
mod tests;
