//! Key files in the format of `age-keygen`.
//!
//! A line is empty, a comment after `#`, a secret key (`AGE-SECRET-KEY-1…`) or a public key
//! (`age1…`). Keys are in Bech32, as specified by BIP 173.

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    path::Path,
};

use crate::age::{self, KEY_BYTES, Key};

const SECRET_PREFIX: &str = "age-secret-key-";
const PUBLIC_PREFIX: &str = "age";
const ALPHABET: &[u8; 32] = b"qpzry9x8gf2tvdw0s3jn54khce6mua7l";
const CHECKSUM_GROUPS: usize = 6;
/// Number of bytes that are read of a key file, which may be a device without an end.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Remedy for an invalid key file. A new key does not open the files of an existing backup.
const REMEDY: &str = "each key needs a line of its own. For an existing backup, repair the file or \
     use a copy of it; for a new one, create a key with `fatedutl backup key`";

/// The keys of a key file. Files are encrypted for all of them.
#[derive(Clone, PartialEq, Eq)]
pub struct BackupKeys {
    /// Secret keys. Never empty, because the uploader reads its files back.
    pub(crate) identities: Vec<Key>,
    /// Public keys, including those of the secret keys.
    pub(crate) recipients: Vec<Key>,
}

impl BackupKeys {
    /// Reads a key file. Errors contain neither the path nor a line, which may be secret.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = File::open(path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX)));
        let text = text.map_err(|error| format!("cannot read it: {error}"));
        let keys = text.and_then(|text| Self::parse(&text));
        keys.map_err(|error| format!("--backup-key-file: {error}"))
    }

    /// Returns the content of a key file with a new key.
    pub fn generate() -> String {
        let secret = age::random();
        let public = encode(PUBLIC_PREFIX, &age::public_key(&secret));
        let secret = encode(SECRET_PREFIX, &secret).to_uppercase();
        format!("# public key: {public}\n{secret}\n")
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (mut identities, mut recipients) = (Vec::new(), Vec::new());
        // Editors on Windows may add a byte order mark, and `cat` moves it to a later line.
        let lines = text
            .lines()
            .map(|line| line.trim_start_matches('\u{feff}').trim());
        for (number, line) in (1..).zip(lines) {
            if let Some(secret) = decode(SECRET_PREFIX, line) {
                identities.push(secret);
                recipients.push(age::public_key(&secret));
            } else if let Some(public) = decode(PUBLIC_PREFIX, line).filter(age::is_usable) {
                recipients.push(public);
            } else if !line.is_empty() && !line.starts_with('#') {
                return Err(format!("line {number} is no X25519 key of age; {REMEDY}"));
            }
        }
        match identities.is_empty() {
            true => Err(format!("it has no secret key; {REMEDY}")),
            false => Ok(Self {
                identities,
                recipients,
            }),
        }
    }
}

impl fmt::Debug for BackupKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupKeys").finish_non_exhaustive()
    }
}

/// Returns the remainder of Bech32's checksum polynomial.
fn remainder(prefix: &str, groups: &[u8]) -> u32 {
    const GENERATOR: [u32; 5] = [
        0x3b6a_57b2,
        0x2650_8e6d,
        0x1ea1_19fa,
        0x3d42_33dd,
        0x2a14_62b3,
    ];
    let high = prefix.bytes().map(|byte| byte >> 5);
    let low = prefix.bytes().map(|byte| byte & 31);
    let all = high.chain([0]).chain(low).chain(groups.iter().copied());
    all.fold(1, |sum, group| {
        let terms = (0..5).filter(|bit| (sum >> (25 + bit)) & 1 == 1);
        let shifted = ((sum & 0x1ff_ffff) << 5) ^ u32::from(group);
        terms.fold(shifted, |sum, bit| sum ^ GENERATOR[bit])
    })
}

/// Splits groups of `from` bits into groups of `to` bits. The last one is padded with zeros.
fn regroup(groups: &[u8], from: usize, to: usize) -> Vec<u8> {
    let bit = |at: usize| {
        groups
            .get(at / from)
            .map_or(0, |group| (group >> (from - 1 - at % from)) & 1)
    };
    let group = |number: usize| (0..to).fold(0, |sum, at| (sum << 1) | bit(number * to + at));
    (0..(groups.len() * from).div_ceil(to)).map(group).collect()
}

fn encode(prefix: &str, key: &Key) -> String {
    let mut groups = regroup(key, 8, 5);
    let checksum = remainder(prefix, &[&groups[..], &[0; CHECKSUM_GROUPS]].concat()) ^ 1;
    groups.extend(
        (0..CHECKSUM_GROUPS)
            .rev()
            .map(|at| (checksum >> (5 * at)) as u8 & 31),
    );
    let letters = groups
        .iter()
        .map(|group| char::from(ALPHABET[usize::from(*group)]));
    format!("{prefix}1{}", letters.collect::<String>())
}

fn decode(prefix: &str, text: &str) -> Option<Key> {
    let lower = text.to_lowercase();
    let letters = lower.strip_prefix(prefix)?.strip_prefix('1')?.bytes();
    let group = |letter| {
        (0..)
            .zip(ALPHABET)
            .find_map(|(group, known)| (*known == letter).then_some(group))
    };
    let groups: Vec<u8> = letters.map(group).collect::<Option<_>>()?;
    let key = regroup(&groups, 5, 8).get(..KEY_BYTES)?.try_into().ok()?;
    // The comparison covers length, padding and checksum.
    (encode(prefix, &key) == lower).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_file_is_read_and_every_typing_error_is_found() {
        let text = BackupKeys::generate();
        let keys = BackupKeys::parse(&text).unwrap();
        let (comment, secret) = text.trim_end().split_once('\n').unwrap();
        let public = comment.rsplit(' ').next().unwrap();
        assert_eq!(keys.recipients, [decode(PUBLIC_PREFIX, public).unwrap()]);
        assert!(
            BackupKeys::parse(public)
                .unwrap_err()
                .contains("no secret key")
        );
        assert!(BackupKeys::parse(&format!("{text}{}", encode("age", &[0; 32]))).is_err());
        for at in 0..secret.len() {
            let mut wrong = secret.to_owned();
            wrong.replace_range(at..=at, if &secret[at..=at] == "Q" { "P" } else { "Q" });
            let error = BackupKeys::parse(&wrong).unwrap_err();
            assert!(error.starts_with("line 1 is no") && !error.contains(&secret[20..30]));
        }
    }

    #[test]
    fn byte_order_marks_and_carriage_returns_are_ignored() {
        let text = BackupKeys::generate();
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let keys = BackupKeys::parse(&text.repeat(2)).unwrap();
        assert_eq!(BackupKeys::parse(&saved.repeat(2)), Ok(keys));
    }
}
