//! Fuzz target for certificates, keys and revocation lists.

use std::{path::PathBuf, slice, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    NameConstraints,
};
use rustls::{
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, UnixTime},
};

use super::{
    certificate::{ClientCertificate, parse},
    files::{FileContent, authorities, certified_key, revoked},
    trust::{KeyPurpose, TrustStore},
};

/// Loads the bytes as each kind of file, and verifies them as the certificate of a client.
pub fn files(bytes: &[u8]) {
    let content = || FileContent {
        path: PathBuf::from("given"),
        bytes: bytes.to_vec(),
    };
    let _ = authorities(&[content()]);
    let _ = revoked(&[content()]);
    let _ = certified_key(&[content(), content()]);
    let der = CertificateDer::from(bytes);
    if let Ok(certificate) = parse(&der) {
        ClientCertificate::from_x509(&certificate);
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        let trust = TrustStore::new(&[der.clone().into_owned()], algorithms);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_900_000_000));
        let _ = trust.check(
            &certificate,
            slice::from_ref(&certificate),
            KeyPurpose::Client,
            now,
        );
    }
}

/// Returns a certificate with its key in PEM format, and certificates in DER format.
pub fn samples() -> Vec<Vec<u8>> {
    let generated =
        rcgen::generate_simple_self_signed(["a.example".to_owned(), "127.0.0.1".to_owned()])
            .expect("key generation succeeds");
    let pem = generated.cert.pem() + &generated.signing_key.serialize_pem();
    let hosts = vec![GeneralSubtree::DnsName("example".to_owned())];
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    authority.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees: hosts.clone(),
        excluded_subtrees: hosts,
    });
    let authority = authority.self_signed(&generated.signing_key);
    let authority = authority.expect("a key can sign").der().to_vec();
    vec![pem.into_bytes(), generated.cert.der().to_vec(), authority]
}
