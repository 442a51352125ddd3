//! Tests with PEM files as editors, environment variables and shells write them.

use rcgen::KeyPair;

use super::*;

fn certificate_and_key() -> (String, String) {
    let generated = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
    (generated.cert.pem(), generated.signing_key.serialize_pem())
}

fn certificates(file: &[u8]) -> Result<usize, PemError> {
    PemFile::read(file).certificates().map(|found| found.len())
}

/// Goal: certificates are found at any position in a file and with all kinds of line ends.
#[test]
fn blocks_are_found_in_files_of_all_systems() {
    let (certificate, key) = certificate_and_key();
    let windows = certificate.replace('\n', "\r\n");
    let utf16 = |mark: [u8; 2], letter: fn(u8) -> [u8; 2]| {
        let units = windows.bytes().flat_map(letter);
        mark.into_iter().chain(units).collect::<Vec<u8>>()
    };
    let glued = certificate.trim_end().repeat(2);
    for (file, count) in [
        (certificate.as_bytes().to_vec(), 1),
        (windows.clone().into_bytes(), 1),
        (windows.replace('\n', "").into_bytes(), 1),
        (format!("\u{feff}{certificate}").into_bytes(), 1),
        (format!("subject=CN = a\n\n{certificate}").into_bytes(), 1),
        (certificate.replace('\n', "\n    ").into_bytes(), 1),
        (
            format!("{key}{certificate}{key}{certificate}").into_bytes(),
            2,
        ),
        (glued.into_bytes(), 2),
        (utf16([0xff, 0xfe], |letter| [letter, 0]), 1),
        (utf16([0xfe, 0xff], |letter| [0, letter]), 1),
    ] {
        assert_eq!(certificates(&file), Ok(count));
    }
}

/// Goal: each kind of damage is reported with its line, and other blocks are still found.
#[test]
fn damage_is_named() {
    let (certificate, key) = certificate_and_key();
    let damaged = |line, damage| Err(PemError::Damaged { line, damage });
    let cut = &certificate[..certificate.len() / 2];
    let letter = certificate.replacen("MII", "M?I", 1);
    for (file, expected) in [
        (
            certificate.replace('\n', "\\n"),
            damaged(1, BlockError::EscapedNewlines),
        ),
        (
            certificate.replace('\n', "\\r\\n"),
            damaged(1, BlockError::EscapedNewlines),
        ),
        (
            certificate.replace('\n', "\\n\n"),
            damaged(1, BlockError::EscapedNewlines),
        ),
        (
            certificate.replace('\n', " "),
            damaged(1, BlockError::MissingNewlines),
        ),
        (
            certificate.replace('\n', ""),
            damaged(1, BlockError::MissingNewlines),
        ),
        (format!("a\n\n{cut}"), damaged(3, BlockError::MissingEnd)),
        (format!("{cut}\n{key}"), damaged(1, BlockError::MissingEnd)),
        (letter, damaged(1, BlockError::NotBase64)),
        (format!("{cut}\n{certificate}"), Ok(1)),
        (String::new(), Err(PemError::Empty)),
        (
            "rubbish".to_owned(),
            Err(PemError::NoBlock(PemObjectKind::Certificate)),
        ),
    ] {
        assert_eq!(certificates(file.as_bytes()), expected, "{file}");
    }
    let der = PemFile::read(certificate.as_bytes())
        .certificates()
        .unwrap();
    let binary = Err(PemError::Binary(PemObjectKind::Certificate));
    assert_eq!(certificates(&der[0]), binary);
}

/// Goal: the errors identify exchanged files and password-protected keys.
#[test]
fn a_missing_object_has_a_reason() {
    let (certificate, key) = certificate_and_key();
    let reason = certificates(key.as_bytes()).unwrap_err().to_string();
    assert!(reason.contains("may be exchanged"), "{reason}");
    let reason = PemFile::read(certificate.as_bytes()).private_key();
    assert!(reason.unwrap_err().to_string().contains("may be exchanged"));
    let header = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n";
    for encrypted in [
        key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
        key.replacen("KEY-----\n", header, 1),
    ] {
        let found = PemFile::read(encrypted.as_bytes()).private_key();
        assert_eq!(found.unwrap_err(), PemError::Encrypted);
    }
    let found = PemFile::read(key.as_bytes()).private_key().unwrap();
    assert!(KeyPair::try_from(&found).is_ok());
}
