//! Tests tokens with every signing method, and invalid tokens.

use std::fmt::Write as _;

use futures_util::FutureExt;
use rcgen::{KeyPair, SignatureAlgorithm};

use super::*;

const TTL: Duration = Duration::from_secs(300);

/// Returns a new private key and its public key in PEM format.
fn pair(algorithm: &'static SignatureAlgorithm) -> (String, String) {
    let pair = KeyPair::generate_for(algorithm).unwrap();
    (pair.serialize_pem(), pair.public_key_pem())
}

fn signer(method: &str, private: Option<&str>, public: Option<&str>) -> Result<Signer, String> {
    let [private, public] = [private, public].map(|key| key.map(str::as_bytes));
    Signer::new(method, private, public, TTL)
}

fn signed(user: &str, revision: u64) -> Identity {
    Identity::Signed {
        user: user.into(),
        revision,
    }
}

/// Goal: every member with the public key verifies a signed token, with every method.
#[test]
fn every_method_signs_and_verifies() {
    let rsa = pair(&rcgen::PKCS_RSA_SHA256);
    let cases = [
        (["RS256", "RS384", "RS512"], &rsa),
        (["PS256", "PS384", "PS512"], &rsa),
        (["ES256"; 3], &pair(&rcgen::PKCS_ECDSA_P256_SHA256)),
        (["ES384"; 3], &pair(&rcgen::PKCS_ECDSA_P384_SHA384)),
        (["ES512"; 3], &pair(&rcgen::PKCS_ECDSA_P521_SHA512)),
        (["EdDSA"; 3], &pair(&rcgen::PKCS_ED25519)),
    ];
    for (methods, (private, public)) in cases {
        for method in methods {
            let signs = signer(method, Some(private), Some(public)).unwrap();
            let verifies = signer(method, None, Some(public)).unwrap();
            let token = signs.sign("ann", 7).unwrap();
            assert_eq!(signs.identity(&token), signed("ann", 7), "{method}");
            assert_eq!(verifies.identity(&token), signed("ann", 7), "{method}");
            assert_eq!(verifies.sign("ann", 7), Err(MissingPrivateKey));
            let other = signer("HS256", Some("secret"), None).unwrap();
            assert_eq!(other.identity(&token), Identity::Forged);
        }
    }
    for method in ["HS256", "HS384", "HS512"] {
        let signs = signer(method, Some("secret"), None).unwrap();
        let token = signs.sign("ann", 7).unwrap();
        assert_eq!(signs.identity(&token), signed("ann", 7), "{method}");
        let other = signer(method, Some("Secret"), None).unwrap();
        assert_eq!(other.identity(&token), Identity::Forged, "{method}");
    }
}

/// Goal: a modified or unsigned token is invalid.
#[test]
fn modified_tokens_are_rejected() {
    let signer = signer("HS256", Some("secret"), None).unwrap();
    let token = signer.sign("ann", 7).unwrap();
    for at in 0..token.len() {
        let mut changed = token.clone().into_bytes();
        changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
        let changed = String::from_utf8(changed).unwrap();
        assert_eq!(signer.identity(&changed), Identity::Forged, "{changed}");
        assert_eq!(signer.identity(&token[..at]), Identity::Forged);
    }
    let unsigned = format!(
        "{}.{}.",
        BASE64.encode(r#"{"alg":"none"}"#),
        part(&token, 1)
    );
    assert_eq!(signer.identity(&unsigned), Identity::Forged);
}

fn part(token: &str, number: usize) -> &str {
    token.split('.').nth(number).unwrap()
}

/// Returns a token with these claims and a valid signature.
fn with_claims(signer: &Signer, claims: &Value) -> String {
    let mut token = format!(
        "{}.{}",
        BASE64.encode(r#"{"alg":"HS256"}"#),
        BASE64.encode(claims.to_string())
    );
    let signature = signer.keys.sign(token.as_bytes()).unwrap();
    write!(token, ".{}", BASE64.encode(signature)).unwrap();
    token
}

/// Goal: tokens created elsewhere are valid only for a named user and within their period of
/// validity.
#[test]
fn claims_are_validated() {
    let signer = signer("HS256", Some("secret"), None).unwrap();
    let identity_of = |claims| signer.identity(&with_claims(&signer, &claims));
    let now = now(&OperatingSystem);
    assert_eq!(
        identity_of(json!({"username": "ann", "revision": 7})),
        signed("ann", 7)
    );
    for wrong in [
        json!({"username": "ann", "revision": 7, "exp": now - 1.0}),
        json!({"username": "ann", "revision": 7, "exp": "tomorrow"}),
        json!({"username": "ann", "revision": 7, "nbf": now + 100.0}),
        json!({"username": "ann", "revision": 0}),
        json!({"username": "ann", "revision": -3}),
        json!({"username": "ann", "revision": "7"}),
        json!({"username": "", "revision": 7}),
        json!({"username": 7, "revision": 7}),
        json!({"revision": 7}),
        json!({"username": "ann"}),
        json!(["ann"]),
    ] {
        assert_eq!(identity_of(wrong.clone()), Identity::Forged, "{wrong}");
    }
}

#[test]
fn an_invalid_token_is_cached_as_invalid() {
    let signer = signer("HS256", Some("secret"), None).unwrap();
    for _ in 0..2 {
        assert_eq!(signer.identity("a.b.c"), Identity::Forged);
        assert_eq!(signer.verified().len(), 1);
    }
}

#[test]
fn invalid_tokens_do_not_evict_a_valid_one() {
    let signer = signer("HS256", Some("secret"), None).unwrap();
    assert!(signer.claims(&signer.sign("user", 1).unwrap()).is_some());
    assert!((0..=CACHE_ENTRIES_MAX).all(|number| signer.claims(&number.to_string()).is_none()));
    assert!(signer.verified().len() <= CACHE_ENTRIES_MAX);
    assert_eq!(signer.verified().values().flatten().count(), 1);
}

#[tokio::test]
async fn slow_methods_wait_for_the_pacer() {
    let (private, _) = pair(&rcgen::PKCS_ECDSA_P521_SHA512);
    for (method, waits) in [("HS256", false), ("ES512", true)] {
        let signer = signer(method, Some(&private), None).unwrap();
        let waited = signer.wait_to_sign(&Pacer::default()).now_or_never();
        assert_eq!(waited.is_none(), waits, "{method}");
    }
}

/// Goal: a cached token expires too.
#[test]
fn a_cached_token_expires() {
    let signer = signer("HS256", Some("secret"), None).unwrap();
    // On a busy machine, a token can expire before its first use.
    let cached = (0..8).find_map(|attempt| {
        let end = now(&OperatingSystem) + 0.2 * f64::from(1 << attempt);
        let token = with_claims(
            &signer,
            &json!({"username": "a", "revision": 1, "exp": end}),
        );
        (signer.identity(&token) == signed("a", 1)).then_some((token, end))
    });
    let (token, end) = cached.expect("a new token is valid");
    while now(&OperatingSystem) <= end {
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(signer.identity(&token), Identity::Forged);
}

#[test]
fn keys_that_cannot_work_are_refused() {
    let (private, public) = pair(&rcgen::PKCS_ECDSA_P256_SHA256);
    let (other, _) = pair(&rcgen::PKCS_ECDSA_P256_SHA256);
    let rejection = |method, private, public| signer(method, private, public).unwrap_err();
    assert!(rejection("none", None, None).contains("there is no signing method"));
    assert!(rejection("ES256", None, None).contains("a key is missing"));
    assert!(rejection("HS256", None, Some(&public)).contains("the secret is missing"));
    assert!(rejection("ES384", Some(&private), None).contains("does not match the signing method"));
    assert!(rejection("RS256", None, Some(&public)).contains("does not match the signing method"));
    assert!(rejection("ES256", Some("key"), None).contains("no private key"));
    let mismatch = rejection("ES256", Some(&other), Some(&public));
    assert!(mismatch.contains("do not belong together"), "{mismatch}");
}
