//! Tests with certificates as created by OpenSSL and company CAs, and with forged ones.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, NameConstraints, date_time_ymd,
};
use rustls::crypto::aws_lc_rs;

use super::*;

type Ca = CertifiedIssuer<'static, KeyPair>;
type Der = CertificateDer<'static>;

const YEAR: Duration = Duration::from_hours(365 * 24);
/// The encoded policies extension with the policy 1.2.3.4.
const POLICIES: [u8; 9] = [0x30, 7, 0x30, 5, 6, 3, 0x2a, 3, 4];

fn params(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

fn ca(name: &str) -> Ca {
    Ca::self_signed(params(name, true), KeyPair::generate().unwrap()).unwrap()
}

fn below(issuer: &Ca, params: CertificateParams) -> Ca {
    Ca::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
}

fn issue(issuer: &Ca, params: &CertificateParams) -> Der {
    let key = KeyPair::generate().unwrap();
    params.signed_by(&key, issuer).unwrap().der().clone()
}

fn critical(number: u64, content: &[u8]) -> CustomExtension {
    let content = content.to_vec();
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, number], content);
    extension.set_criticality(true);
    extension
}

/// Verifies the certificates of a client. Returns the reason as text if they are rejected.
fn check(trusted: &[&Der], chain: &[&Der]) -> Result<(), String> {
    let trusted: Vec<_> = trusted.iter().map(|one| (*one).clone()).collect();
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    let parsed: Result<Vec<_>, _> = chain.iter().map(|one| parse(one)).collect();
    let parsed = parsed.map_err(|error| error.to_string())?;
    let trust = TrustStore::new(&trusted, algorithms);
    trust
        .check(
            &parsed[0],
            &parsed[1..],
            KeyPurpose::Client,
            UnixTime::now(),
        )
        .map_err(|error| certificate_error_text(&error))
}

#[track_caller]
fn assert_refused(trusted: &Ca, chain: &[&Der], reason: &str) {
    let refused = check(&[trusted.der()], chain).unwrap_err();
    assert!(refused.contains(reason), "{refused}");
}

/// Goal: a client certificate with the CA flag is accepted, and a CA with the name of a trusted one
/// but another key is not.
#[test]
fn a_trusted_ca_has_signed_each_certificate() {
    let (trusted, between) = (ca("trusted"), ca("between"));
    let accident = params("accident", true);
    let good = issue(&trusted, &accident);
    assert_eq!(check(&[trusted.der()], &[&good]), Ok(()));
    assert_eq!(check(&[&good], &[&good]), Ok(()));
    let unknown = "certificate signed by unknown authority";
    assert_eq!(check(&[], &[&good]), Err(unknown.to_owned()));
    assert_refused(&trusted, &[&issue(&between, &accident)], unknown);
    let forger = ca("trusted");
    assert_refused(&trusted, &[&issue(&forger, &accident)], unknown);
    assert_refused(
        &trusted,
        &[&issue(&forger, &accident), forger.der()],
        unknown,
    );
    for at in [good.len() / 2, good.len() - 1] {
        let mut corrupted = good.to_vec();
        corrupted[at] ^= 1;
        let corrupted = CertificateDer::from(corrupted);
        assert!(check(&[trusted.der()], &[&corrupted]).is_err(), "byte {at}");
    }
    // A certificate without the CA flag cannot sign others.
    let leaf = below(&trusted, params("leaf", false));
    let forged = issue(&leaf, &accident);
    assert_refused(&leaf, &[&forged], "is not that of a CA");
    assert_refused(&trusted, &[&forged, leaf.der()], "is not that of a CA");
}

/// Goal: chains with intermediate CAs are accepted in any order, up to the allowed path lengths.
#[test]
fn chains_use_presented_intermediates() {
    let trusted = ca("trusted");
    let first = below(&trusted, params("first", true));
    let second = below(&first, params("second", true));
    let leaf = issue(&second, &params("leaf", false));
    for chain in [
        [&leaf, first.der(), second.der()],
        [&leaf, second.der(), first.der()],
    ] {
        assert_eq!(check(&[trusted.der()], &chain), Ok(()));
        assert_eq!(check(&[first.der()], &chain), Ok(()));
    }
    assert_refused(&trusted, &[&leaf, second.der()], "unknown authority");
    let mut short = params("short", true);
    short.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let short = below(&trusted, short);
    let direct = issue(&short, &params("leaf", false));
    assert_eq!(check(&[trusted.der()], &[&direct, short.der()]), Ok(()));
    let third = below(&short, params("third", true));
    let leaf = issue(&third, &params("leaf", false));
    let chain = [&leaf, third.der(), short.der()];
    assert_refused(&trusted, &chain, "too many intermediates");
}

/// Goal: many CAs with the same name that have signed each other cause only limited work.
#[test]
fn the_work_for_a_chain_is_bounded() {
    let trusted = ca("trusted");
    let many: Vec<Ca> = (0..12).map(|_| ca("loop")).collect();
    let mut chain = vec![issue(&many[0], &params("leaf", false))];
    for issuer in &many {
        let signed = many
            .iter()
            .map(|ca| params("loop", true).signed_by(ca.key(), issuer));
        chain.extend(signed.map(|signed| signed.unwrap().der().clone()));
    }
    let chain: Vec<&Der> = chain.iter().collect();
    assert_refused(
        &trusted,
        &chain,
        "too many certificates have the name of its issuer",
    );
}

/// Goal: the validity period and purpose of each certificate in a chain are checked.
#[test]
fn certificates_have_a_time_and_a_purpose() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let now = date_time_ymd(1970, 1, 1) + now;
    let trusted = ca("trusted");
    let with = |change: &dyn Fn(&mut CertificateParams)| {
        let mut changed = params("changed", true);
        change(&mut changed);
        changed
    };
    let server = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let both = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    for (params, reason) in [
        (
            with(&|params| params.not_after = now - YEAR),
            "Z is after 2",
        ),
        (
            with(&|params| params.not_before = now + YEAR),
            "Z is before 2",
        ),
        (
            with(&|params| params.extended_key_usages = server.clone()),
            "incompatible key usage",
        ),
    ] {
        assert_refused(&trusted, &[&issue(&trusted, &params)], reason);
        let ca = below(&trusted, params.clone());
        let leaf = issue(&ca, &super::tests::params("leaf", false));
        assert_refused(&trusted, &[&leaf, ca.der()], reason);
        let ca = Ca::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        assert_refused(
            &ca,
            &[&issue(&ca, &super::tests::params("leaf", false))],
            reason,
        );
    }
    for usages in [both, vec![ExtendedKeyUsagePurpose::Any]] {
        let params = with(&|params| params.extended_key_usages = usages.clone());
        assert_eq!(
            check(&[trusted.der()], &[&issue(&trusted, &params)]),
            Ok(())
        );
    }
}

/// Goal: known critical extensions are applied, and unknown ones are rejected.
#[test]
fn critical_extensions_are_understood_or_refused() {
    let trusted = ca("trusted");
    let leaf = |extensions: &[CustomExtension]| {
        let mut params = params("leaf", false);
        params.custom_extensions = extensions.to_vec();
        params
    };
    // Require policies from the fourth certificate on, and from the first on.
    let (late, now) = ([0x30, 3, 0x80, 1, 3], [0x30, 3, 0x80, 1, 0]);
    for extensions in [
        vec![critical(32, &POLICIES)],
        vec![critical(36, &late)],
        vec![critical(36, &now), critical(32, &POLICIES)],
        vec![critical(54, &[2, 1, 0])],
    ] {
        let leaf = issue(&trusted, &leaf(&extensions));
        assert_eq!(check(&[trusted.der()], &[&leaf]), Ok(()), "{extensions:?}");
    }
    for (extension, reason) in [
        (
            critical(99, &[5, 0]),
            "unhandled critical extension 2.5.29.99",
        ),
        (critical(36, &now), "policies"),
        (critical(32, &POLICIES[..8]), "malformed certificate"),
        (critical(32, &[0x30, 1]), "malformed certificate"),
    ] {
        let leaf = issue(&trusted, &leaf(&[extension]));
        assert_refused(&trusted, &[&leaf], reason);
    }
}

/// Goal: another version number does not exempt the names of a certificate from its restrictions.
/// Method: the certificates are trusted themselves, so their signatures are not verified.
#[test]
fn only_version_3_has_names() {
    let named = CertificateParams::new(["a.example".to_owned()]).unwrap();
    let original = issue(&ca("issuer"), &named);
    let version_3 = [0xa0, 3, 2, 1, 2];
    let at = original.windows(5).position(|field| field == version_3);
    for (version, is_accepted, has_names) in [(2, true, false), (3, true, true), (4, false, false)]
    {
        let mut changed = original.to_vec();
        changed[at.unwrap() + 4] = version - 1;
        let changed = CertificateDer::from(changed);
        assert_eq!(check(&[&changed], &[&changed]).is_ok(), is_accepted);
        let found = crate::certificate::ClientCertificate::from_x509(&parse(&changed).unwrap());
        assert_eq!(found.is_valid_for("a.example"), has_names, "{version}");
    }
}

/// Goal: a CA with name constraints can only sign for the permitted names.
#[test]
fn name_constraints_of_cas_are_enforced() {
    let mut limited = params("limited", true);
    let v4 = |address, bits| GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix(address, bits));
    limited.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![
            GeneralSubtree::DnsName("a.example".to_owned()),
            v4([10, 0, 0, 0], 8),
        ],
        excluded_subtrees: vec![GeneralSubtree::DnsName("b.a.example".to_owned())],
    });
    let limited = Ca::self_signed(limited, KeyPair::generate().unwrap()).unwrap();
    let leaf = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        issue(&limited, &CertificateParams::new(names).unwrap())
    };
    for good in [&["a.example"][..], &["c.a.example", "10.1.2.3"], &[]] {
        assert_eq!(check(&[limited.der()], &[&leaf(good)]), Ok(()), "{good:?}");
    }
    for bad in [
        &["example"][..],
        &["a.example", "b.a.example"],
        &["11.1.2.3"],
        &["*.a.example"],
    ] {
        assert_refused(
            &limited,
            &[&leaf(bad)],
            "not authorized to sign for its names",
        );
    }
}
