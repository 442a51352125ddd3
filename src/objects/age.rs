//! Version 1 of the age format with X25519 keys, as specified at <https://age-encryption.org/v1>.
//! The primitives are those of the TLS library.
//!
//! ```text
//! file   := "age-encryption.org/v1\n" | stanza+ | "--- " | MAC | "\n" | nonce | chunk+
//! stanza := "-> X25519 " | ephemeral public key | "\n" | encrypted file key | "\n"
//! chunk  := at most 64 KiB, encrypted with ChaCha20-Poly1305
//! ```
//!
//! The header is in base64 without padding. Stanzas of other types are skipped.
//!
//! Invariant: no content is returned unless the header and all chunks are authentic.

use aws_lc_rs::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    agreement::{self, PrivateKey, UnparsedPublicKey, X25519},
    hkdf::{HKDF_SHA256, Salt},
    hmac::{self, HMAC_SHA256},
    rand,
};
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};

pub(crate) const KEY_BYTES: usize = 32;
const FILE_KEY_BYTES: usize = 16;
const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
const CHUNK_BYTES: usize = 64 << 10;
/// Length of a full line in the body of a stanza. A shorter line ends the body.
const LINE_CHARS: usize = 64;
const VERSION_LINE: &str = "age-encryption.org/v1\n";
const X25519_LABEL: &[u8] = b"age-encryption.org/v1/X25519";
const VALID: &str = "the algorithm accepts keys and data of this size";
const INVALID_HEADER: DecryptError = DecryptError::Invalid("its header of age is invalid");

/// A secret or public key of X25519, or a derived key.
pub(crate) type Key = [u8; KEY_BYTES];

/// Reason why a file cannot be decrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DecryptError {
    /// No stanza is for one of the keys.
    NoKey,
    Invalid(&'static str),
}

/// Returns true if a file begins like one of age.
pub(crate) fn is_encrypted(file: &[u8]) -> bool {
    file.starts_with(VERSION_LINE.as_bytes())
}

/// Returns random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}

/// Returns the public key of a secret key.
pub(crate) fn public_key(secret: &Key) -> Key {
    let secret = PrivateKey::from_private_key(&X25519, secret).expect(VALID);
    let public = secret.compute_public_key().expect(VALID);
    public.as_ref().try_into().expect(VALID)
}

/// Returns false for the public keys with which every shared secret is zero.
pub(crate) fn is_usable(public: &Key) -> bool {
    shared_secret(&random(), public).is_some()
}

/// Encrypts a file for public keys, which must be usable.
pub(crate) fn encrypt(recipients: &[Key], content: &[u8]) -> Vec<u8> {
    let file_key: [u8; FILE_KEY_BYTES] = random();
    let stanzas = recipients.iter().map(|public| stanza(public, &file_key));
    let mut file = header(&stanzas.collect::<String>(), &file_key);
    let nonce: [u8; NONCE_BYTES] = random();
    let count = content.len().div_ceil(CHUNK_BYTES).max(1);
    file.reserve(NONCE_BYTES + content.len() + count * TAG_BYTES);
    file.extend(nonce);
    let key = cipher(&derive(&file_key, &nonce, b"payload"));
    for number in 0..count {
        let chunk = content[number * CHUNK_BYTES..].chunks(CHUNK_BYTES).next();
        let nonce = chunk_nonce(number, number + 1 == count);
        seal(&key, nonce, chunk.unwrap_or_default(), &mut file);
    }
    file
}

/// Decrypts a file with one of several secret keys.
pub(crate) fn decrypt(identities: &[Key], file: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let header = AgeHeader::parse(file).ok_or(INVALID_HEADER)?;
    let file_key = header.file_key(identities)?;
    let mac_key = hmac::Key::new(HMAC_SHA256, &derive(&file_key, &[], b"header"));
    hmac::verify(&mac_key, header.authenticated, &header.mac).map_err(|_| INVALID_HEADER)?;
    let invalid = DecryptError::Invalid("its encrypted content is incomplete or changed");
    let (nonce, payload) = header.rest.split_at_checked(NONCE_BYTES).ok_or(invalid)?;
    let key = cipher(&derive(&file_key, nonce, b"payload"));
    let chunks = payload.chunks(CHUNK_BYTES + TAG_BYTES);
    let (count, mut content) = (chunks.len(), Vec::with_capacity(payload.len()));
    for (number, chunk) in chunks.enumerate() {
        let start = content.len();
        content.extend_from_slice(chunk);
        let nonce = chunk_nonce(number, number + 1 == count);
        let opened = key.open_in_place(nonce, Aad::empty(), &mut content[start..]);
        // Only an empty file has an empty chunk.
        match opened.map(|plain| plain.len()) {
            Ok(length) if length > 0 || number == 0 => content.truncate(start + length),
            Ok(_) | Err(_) => return Err(invalid),
        }
    }
    (count > 0).then_some(content).ok_or(invalid)
}

/// A header with valid syntax.
struct AgeHeader<'f> {
    /// Ephemeral key and encrypted file key of each X25519 stanza.
    stanzas: Vec<(Key, [u8; FILE_KEY_BYTES + TAG_BYTES])>,
    /// The bytes that the MAC covers.
    authenticated: &'f [u8],
    mac: Key,
    /// The bytes after the header.
    rest: &'f [u8],
}

impl<'f> AgeHeader<'f> {
    fn parse(file: &'f [u8]) -> Option<Self> {
        let mut rest = file.strip_prefix(VERSION_LINE.as_bytes())?;
        let (mut stanzas, mut count) = (Vec::new(), 0);
        while let Some(arguments) = rest.strip_prefix(b"-> ") {
            rest = arguments;
            let arguments: Vec<&[u8]> = take_line(&mut rest)?.split(|byte| *byte == b' ').collect();
            let is_word = |word: &&[u8]| !word.is_empty() && word.iter().all(u8::is_ascii_graphic);
            let mut body = Vec::new();
            loop {
                let line = take_line(&mut rest).filter(|line| line.len() <= LINE_CHARS)?;
                body.extend(BASE64.decode(line).ok()?);
                if line.len() < LINE_CHARS {
                    break;
                }
            }
            match arguments[..] {
                _ if !arguments.iter().all(is_word) => return None,
                [b"X25519", share] => stanzas.push((decode_key(share)?, body.try_into().ok()?)),
                [b"X25519", ..] => return None,
                _ => count += 1,
            }
        }
        let authenticated = &file[..file.len() - rest.len() + "---".len().min(rest.len())];
        let mac = decode_key(take_line(&mut rest)?.strip_prefix(b"--- ")?)?;
        (count + stanzas.len() > 0).then_some(Self {
            stanzas,
            authenticated,
            mac,
            rest,
        })
    }

    fn file_key(&self, identities: &[Key]) -> Result<Vec<u8>, DecryptError> {
        for secret in identities {
            let public = public_key(secret);
            for (share, mut body) in self.stanzas.iter().copied() {
                let shared = shared_secret(secret, &share).ok_or(INVALID_HEADER)?;
                let key = cipher(&derive(&shared, &[share, public].concat(), X25519_LABEL));
                if let Ok(file_key) =
                    key.open_in_place(chunk_nonce(0, false), Aad::empty(), &mut body)
                {
                    return Ok(file_key.to_vec());
                }
            }
        }
        Err(DecryptError::NoKey)
    }
}

fn take_line<'f>(rest: &mut &'f [u8]) -> Option<&'f [u8]> {
    let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')?);
    *rest = &after[1..];
    Some(line)
}

fn decode_key(text: &[u8]) -> Option<Key> {
    BASE64.decode(text).ok()?.try_into().ok()
}

fn stanza(public: &Key, file_key: &[u8]) -> String {
    let ephemeral = random();
    let (share, mut body) = (public_key(&ephemeral), Vec::new());
    let shared = shared_secret(&ephemeral, public).expect("the public key is usable");
    let key = cipher(&derive(&shared, &[share, *public].concat(), X25519_LABEL));
    seal(&key, chunk_nonce(0, false), file_key, &mut body);
    let (share, body) = (BASE64.encode(share), BASE64.encode(body));
    format!("-> X25519 {share}\n{body}\n")
}

fn header(stanzas: &str, file_key: &[u8]) -> Vec<u8> {
    let text = format!("{VERSION_LINE}{stanzas}---");
    let mac_key = hmac::Key::new(HMAC_SHA256, &derive(file_key, &[], b"header"));
    let mac = BASE64.encode(hmac::sign(&mac_key, text.as_bytes()));
    format!("{text} {mac}\n").into_bytes()
}

/// Returns the shared secret of two keys, unless it is zero.
fn shared_secret(secret: &Key, public: &Key) -> Option<Key> {
    let secret = PrivateKey::from_private_key(&X25519, secret).expect(VALID);
    let public = UnparsedPublicKey::new(&X25519, public);
    let shared = agreement::agree(&secret, public, (), |shared| {
        Key::try_from(shared).map_err(drop)
    });
    shared.ok().filter(|shared| *shared != [0; KEY_BYTES])
}

/// Derives a key with HKDF-SHA-256.
fn derive(secret: &[u8], salt: &[u8], label: &[u8]) -> Key {
    let (extracted, labels) = (Salt::new(HKDF_SHA256, salt).extract(secret), [label]);
    let mut key = [0; KEY_BYTES];
    let expanded = extracted.expand(&labels, HKDF_SHA256);
    expanded
        .and_then(|output| output.fill(&mut key))
        .expect(VALID);
    key
}

fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect(VALID))
}

/// Returns the nonce of a chunk. Each key encrypts one file, so no nonce is used twice with it.
fn chunk_nonce(number: usize, is_last: bool) -> Nonce {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&(number as u64).to_be_bytes());
    nonce[11] = u8::from(is_last);
    Nonce::assume_unique_for_key(nonce)
}

/// Appends encrypted data and its tag.
fn seal(key: &LessSafeKey, nonce: Nonce, plain: &[u8], file: &mut Vec<u8>) {
    let start = file.len();
    file.extend_from_slice(plain);
    let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut file[start..]);
    file.extend_from_slice(tag.expect(VALID).as_ref());
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: Key = [7; KEY_BYTES];
    const FILE_KEY: [u8; FILE_KEY_BYTES] = [9; FILE_KEY_BYTES];

    /// Returns a file with an authentic header, and with chunks of a size and a final flag.
    fn file(stanzas: &str, chunks: &[(usize, bool)]) -> Vec<u8> {
        let mut file = header(stanzas, &FILE_KEY);
        file.extend([1; NONCE_BYTES]);
        let key = cipher(&derive(&FILE_KEY, &[1; NONCE_BYTES], b"payload"));
        for (number, (size, is_last)) in chunks.iter().enumerate() {
            seal(
                &key,
                chunk_nonce(number, *is_last),
                &vec![0; *size],
                &mut file,
            );
        }
        file
    }

    #[test]
    fn each_recipient_decrypts_files_of_every_size() {
        let recipients = [public_key(&[3; KEY_BYTES]), public_key(&SECRET)];
        for size in [
            0,
            1,
            CHUNK_BYTES - 1,
            CHUNK_BYTES,
            CHUNK_BYTES + 1,
            2 * CHUNK_BYTES,
        ] {
            let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let file = encrypt(&recipients, &content);
            assert!(decrypt(&[[5; KEY_BYTES], SECRET], &file) == Ok(content));
            assert_eq!(decrypt(&[[5; KEY_BYTES]], &file), Err(DecryptError::NoKey));
        }
    }

    #[test]
    fn every_changed_byte_and_every_other_length_is_rejected() {
        let file = encrypt(&[public_key(&SECRET)], b"content");
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(decrypt(&[SECRET], &changed).is_err(), "byte {at}");
            assert!(decrypt(&[SECRET], &file[..at]).is_err(), "length {at}");
        }
        assert!(decrypt(&[SECRET], &[&file[..], b"\0"].concat()).is_err());
    }

    /// Goal: files that the specification forbids are rejected although their MAC is correct.
    #[test]
    fn malformed_files_are_rejected() {
        let good = stanza(&public_key(&SECRET), &FILE_KEY);
        let is_valid = |stanzas: &str, chunks| decrypt(&[SECRET], &file(stanzas, chunks)).is_ok();
        let (line, zero) = ("A".repeat(LINE_CHARS), BASE64.encode([0; KEY_BYTES]));
        let one = &[(1, true)][..];
        assert!(is_valid(
            &format!("-> other a b\n{line}\n\n{good}-> x\nAA\n"),
            one
        ));
        for other in [
            "-> \n\n".to_owned(),
            "-> a  b\n\n".to_owned(),
            "-> é\n\n".to_owned(),
            "-> a\r\n\n".to_owned(),
            "-> a\n".to_owned(),
            "-> a\nAA==\n".to_owned(),
            "-> a\nAB\n".to_owned(),
            format!("-> a\n{line}\n"),
            format!("-> a\n{line}AAAA\n\n"),
            format!("-> X25519\n{zero}\n"),
            format!("-> X25519 {zero}\n{zero}\n"),
            format!("-> X25519 AAAA\n{zero}\n"),
            good.replacen('\n', " more\n", 1),
            stanza(&public_key(&SECRET), &[9; FILE_KEY_BYTES + 1]),
        ] {
            assert!(!is_valid(&format!("{other}{good}"), one), "{other:?}");
        }
        assert!(!is_valid("", one));
        assert!(is_valid(&good, &[(CHUNK_BYTES, false), (1, true)]));
        for chunks in [
            &[][..],
            &[(1, false)],
            &[(CHUNK_BYTES, false)],
            &[(CHUNK_BYTES, false), (0, true)],
            &[(CHUNK_BYTES, true), (1, true)],
            &[(1, false), (1, true)],
        ] {
            assert!(!is_valid(&good, chunks), "{chunks:?}");
        }
    }
}
