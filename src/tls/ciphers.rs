//! Cipher suites, by Go's names, and TLS versions.

use std::sync::Arc;

use rustls::{
    CipherSuite, SupportedProtocolVersion,
    crypto::{CryptoProvider, aws_lc_rs},
    version::{TLS12, TLS13},
};

use super::settings::Protocol;

/// Supported cipher suites of TLS 1.2.
const TLS12_CIPHERS: [(&str, CipherSuite); 8] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// Cipher suites of TLS 1.3. They are always enabled with that version, as in Go.
const TLS13_CIPHERS: [&str; 3] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
];

/// Unsupported cipher suites that Go still has. They have no forward secrecy or known weaknesses.
const INSECURE_CIPHERS: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Returns an error with a remedy if a cipher suite is not supported.
pub fn check(names: &[impl AsRef<str>]) -> Result<(), String> {
    for name in names.iter().map(AsRef::as_ref) {
        if TLS12_CIPHERS
            .iter()
            .any(|(supported, _)| *supported == name)
            || TLS13_CIPHERS.contains(&name)
        {
            continue;
        }
        if INSECURE_CIPHERS.contains(&name) {
            let supported = TLS12_CIPHERS.iter().map(|(supported, _)| *supported);
            let supported: Vec<&str> = supported.filter(|name| name.contains("_SHA")).collect();
            return Err(format!(
                "the TLS cipher suite {name:?} is not supported, because it lacks forward \
                 secrecy or has known weaknesses; remove it from --cipher-suites and use any of \
                 {}",
                supported.join(", ")
            ));
        }
        return Err(format!("unexpected TLS cipher suite {name:?}"));
    }
    Ok(())
}

/// Returns a crypto provider that is restricted to the configured cipher suites.
pub fn provider(protocol: &Protocol) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    if !protocol.ciphers.is_empty() {
        let is_configured = |suite: CipherSuite| {
            let mut supported = TLS12_CIPHERS.iter();
            supported.any(|(name, id)| {
                *id == suite && protocol.ciphers.iter().any(|configured| configured == name)
            })
        };
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || is_configured(suite.suite()));
    }
    Arc::new(provider)
}

/// Returns the enabled TLS versions.
pub fn versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    let versions = [(protocol.tls13, &TLS13), (protocol.tls12, &TLS12)];
    let supported = versions.into_iter().filter(|(supported, _)| *supported);
    supported.map(|(_, version)| version).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secure_ciphers_of_go_are_accepted() {
        assert_eq!(check(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]), Ok(()));
        assert_eq!(check(&["TLS_AES_128_GCM_SHA256"]), Ok(()));
        let unknown = check(&["TLS_NONE"]).unwrap_err();
        assert_eq!(unknown, "unexpected TLS cipher suite \"TLS_NONE\"");
        for name in INSECURE_CIPHERS {
            let refused = check(&[name]).unwrap_err();
            assert!(
                refused.contains("remove it from --cipher-suites"),
                "{refused}"
            );
        }
        let protocol = Protocol {
            ciphers: vec!["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305".to_owned()],
            ..Protocol::default()
        };
        let supported = provider(&protocol).cipher_suites.clone();
        let of_tls12 = supported.iter().filter(|suite| suite.tls13().is_none());
        assert_eq!(of_tls12.count(), 1);
        assert_eq!(supported.len(), 4);
        assert_eq!(versions(&protocol).len(), 2);
    }
}
