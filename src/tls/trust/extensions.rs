//! Parses the certificate extensions that restrict its use, as strictly as Go.

use x509_parser::{certificate::X509Certificate, x509::X509Version};

use super::constraints::{GeneralNames, NameConstraints};
use crate::der::{DerReader, tag, unsigned};

/// An encoded object identifier.
pub type ObjectId<'a> = &'a [u8];

/// 2.5.29, the prefix of the extensions of RFC 5280. One more number follows.
const EXTENSION_PREFIX: ObjectId<'static> = &[0x55, 0x1d];
/// 2.5.29.37.0, the extended key usage for any purpose.
const ANY_PURPOSE: ObjectId<'static> = &[0x55, 0x1d, 0x25, 0x00];
/// Bit of the key usage that lets a key sign certificates.
const KEY_CERT_SIGN: u8 = 0x04;

/// The extensions of a certificate.
#[derive(Default)]
pub struct Extensions<'a> {
    /// Basic constraints, if there are any.
    pub basic: Option<BasicConstraints>,
    /// Whether the key usage allows signing certificates, or `None` without key usage.
    pub key_cert_sign: Option<bool>,
    /// Purposes of the extended key usage. Empty if there is no restriction.
    pub purposes: Vec<ObjectId<'a>>,
    /// Alternative names, if there are any.
    pub names: Option<GeneralNames<'a>>,
    /// Name constraints, if there are any.
    pub constraints: Option<NameConstraints<'a>>,
    /// Policy extensions.
    pub policies: Policies<'a>,
    /// Object identifier of the first unknown critical extension, in dotted notation.
    pub unhandled: Option<String>,
}

/// The basic constraints of a certificate.
#[derive(Clone, Copy)]
pub struct BasicConstraints {
    /// Whether the certificate is a CA.
    pub is_ca: bool,
    /// Maximum number of CAs between this one and the end-entity certificate.
    pub path_length: Option<u64>,
}

/// The policy extensions of a certificate.
#[derive(Default)]
pub struct Policies<'a> {
    /// Policies under which the certificate was issued.
    pub ids: Vec<ObjectId<'a>>,
    /// Pairs of equivalent policies: that of the issuer and that of the subject.
    pub mappings: Vec<(ObjectId<'a>, ObjectId<'a>)>,
    /// Number of certificates after which a valid policy is required.
    pub require: Option<u64>,
    /// Number of certificates after which policy mappings are ignored.
    pub inhibit_mappings: Option<u64>,
    /// Number of certificates after which `anyPolicy` is ignored.
    pub inhibit_any: Option<u64>,
}

impl<'a> Extensions<'a> {
    /// Parses all extensions. Returns `None` if one is malformed or present twice, or if the
    /// version of the certificate is unknown.
    pub fn read(certificate: &X509Certificate<'a>) -> Option<Self> {
        let mut found = Self::default();
        if certificate.version() != X509Version::V3 {
            return (certificate.version().0 < X509Version::V3.0).then_some(found);
        }
        let all = certificate.extensions();
        for (position, extension) in all.iter().enumerate() {
            if all[..position]
                .iter()
                .any(|other| other.oid == extension.oid)
            {
                return None;
            }
            let is_supported = match extension.oid.as_bytes() {
                [high, low, number] if [*high, *low] == EXTENSION_PREFIX => {
                    found.read_standard(*number, extension.value)?
                }
                _ => false,
            };
            if extension.critical && !is_supported && found.unhandled.is_none() {
                found.unhandled = Some(extension.oid.to_id_string());
            }
        }
        Some(found)
    }

    /// Parses an extension of RFC 5280. Returns `Some(false)` if it is unknown or only partly
    /// supported, and `None` if it is malformed.
    fn read_standard(&mut self, number: u8, value: &'a [u8]) -> Option<bool> {
        match number {
            15 => self.key_cert_sign = Some(read_key_usage(value)?),
            17 => {
                let names = GeneralNames::read(value)?;
                let is_supported = !names.is_empty();
                self.names = Some(names);
                return Some(is_supported);
            }
            19 => self.basic = Some(read_basic(value)?),
            30 => {
                let (constraints, is_supported) = NameConstraints::read(value)?;
                self.constraints = Some(constraints);
                return Some(is_supported);
            }
            // CRL distribution points are ignored, because no lists are fetched.
            31 => {}
            32 => self.policies.ids = read_policies(value)?,
            33 => self.policies.mappings = read_mappings(value)?,
            36 => {
                let mut limits = DerReader::from_sequence(value)?;
                let mut limit = |number| match limits.expect(tag::context(number)) {
                    Some(limit) => unsigned(limit).map(Some),
                    None => Some(None),
                };
                self.policies.require = limit(0)?;
                self.policies.inhibit_mappings = limit(1)?;
            }
            37 => {
                let mut purposes = DerReader::from_sequence(value)?;
                while !purposes.is_empty() {
                    self.purposes.push(purposes.expect(tag::OBJECT_ID)?);
                }
            }
            54 => {
                let limit = DerReader::new(value).expect(tag::INTEGER)?;
                self.policies.inhibit_any = Some(unsigned(limit)?);
            }
            _ => return Some(false),
        }
        Some(true)
    }

    /// Returns true if the certificate can be used for this purpose.
    pub fn allows_purpose(&self, purpose: ObjectId<'_>) -> bool {
        let mut purposes = self.purposes.iter();
        self.purposes.is_empty() || purposes.any(|ids| [ANY_PURPOSE, purpose].contains(ids))
    }
}

fn read_key_usage(value: &[u8]) -> Option<bool> {
    let [_, bits @ ..] = DerReader::new(value).expect(tag::BIT_STRING)? else {
        return None;
    };
    // There is no restriction if no bit is set.
    let is_unrestricted = bits.iter().all(|byte| *byte == 0);
    Some(is_unrestricted || bits[0] & KEY_CERT_SIGN != 0)
}

fn read_basic(value: &[u8]) -> Option<BasicConstraints> {
    let mut parts = DerReader::from_sequence(value)?;
    let is_ca = match parts.expect(tag::BOOLEAN) {
        Some([value]) => *value != 0,
        Some(_) => return None,
        None => false,
    };
    let path_length = match parts.is_empty() {
        true => None,
        false => Some(unsigned(parts.expect(tag::INTEGER)?)?),
    };
    Some(BasicConstraints { is_ca, path_length })
}

fn read_policies(value: &[u8]) -> Option<Vec<ObjectId<'_>>> {
    let mut policies = DerReader::from_sequence(value)?;
    let mut found = Vec::new();
    while !policies.is_empty() {
        let policy = policies.sequence()?.expect(tag::OBJECT_ID)?;
        if found.contains(&policy) {
            return None;
        }
        found.push(policy);
    }
    Some(found)
}

fn read_mappings(value: &[u8]) -> Option<Vec<(ObjectId<'_>, ObjectId<'_>)>> {
    let mut mappings = DerReader::from_sequence(value)?;
    let mut found = Vec::new();
    while !mappings.is_empty() {
        let mut mapping = mappings.sequence()?;
        found.push((
            mapping.expect(tag::OBJECT_ID)?,
            mapping.expect(tag::OBJECT_ID)?,
        ));
    }
    Some(found)
}
