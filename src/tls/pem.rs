//! Parser for PEM files with certificates, keys and revocation lists.
//!
//! The server and the tools use it for all PEM files. It finds the same blocks as Go, and also
//! blocks after a byte-order mark or other text on the same line.
//!
//! Invariant: errors contain no content of a file, because a damaged file can have a private key
//! anywhere. [`PemError`] is `Copy` and has no field for text.

use std::fmt;

use base64::{Engine, prelude::BASE64_STANDARD};
use fated_core::kernel::text;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, PrivatePkcs1KeyDer,
    PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";
/// Maximum length of a label. The longest one in use is `ENCRYPTED PRIVATE KEY`.
const LABEL_BYTES_MAX: usize = 64;

/// The type of a block, determined by its label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockKind {
    /// A certificate.
    Certificate,
    /// A certificate followed by OpenSSL's trust settings.
    TrustedCertificate,
    /// A revocation list.
    RevocationList,
    /// A private key in PKCS#8.
    Pkcs8,
    /// A private RSA key in PKCS#1.
    Pkcs1,
    /// A private EC key in SEC1.
    Sec1,
    /// A password-protected private key.
    EncryptedKey,
    /// A public key.
    PublicKey,
    /// Anything else, for example the parameters of a curve.
    Other,
}

/// The type of object that a caller needs from a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PemObjectKind {
    /// A certificate.
    Certificate,
    /// A private key.
    PrivateKey,
    /// A public key, or a certificate, which contains one.
    PublicKey,
    /// A revocation list.
    RevocationList,
}

/// The kind of damage of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockError {
    /// Line ends are the two characters `\` and `n`.
    EscapedNewlines,
    /// Line ends are missing or were replaced by spaces.
    MissingNewlines,
    /// The END line is missing or has another label.
    MissingEnd,
    /// The text between BEGIN and END is not base64.
    NotBase64,
}

/// Reason why a file does not have the needed object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PemError {
    /// The file has no content.
    Empty,
    /// The file is binary: DER or PKCS#12.
    Binary(PemObjectKind),
    /// The file has no PEM block.
    NoBlock(PemObjectKind),
    /// A block is damaged.
    Damaged {
        /// Number of the line with its BEGIN, from one.
        line: usize,
        /// Kind of damage.
        damage: BlockError,
    },
    /// The file only has objects of other types.
    Other {
        /// Type of the needed object.
        expected: PemObjectKind,
        /// Type of the first block.
        found: BlockKind,
    },
    /// The private key is password-protected.
    Encrypted,
}

/// An undamaged block.
pub struct Block {
    /// Type of the block.
    pub kind: BlockKind,
    /// Decoded content.
    pub der: Vec<u8>,
}

/// The kind of content of a file, for the error if it has no block.
#[derive(Clone, Copy)]
enum FileFormat {
    Empty,
    Binary,
    Text,
}

/// The blocks of a PEM file.
pub struct PemFile {
    blocks: Vec<Block>,
    damaged: Vec<PemError>,
    content: FileFormat,
}

impl PemFile {
    /// Finds all blocks of a file.
    pub fn read(file: &[u8]) -> Self {
        // Text between the blocks may have any encoding.
        let decoded = text::decode(file);
        let text = decoded.as_ref().map_or(file, |text| text.as_bytes());
        let mut found = Self {
            blocks: Vec::new(),
            damaged: Vec::new(),
            content: match *text {
                _ if text.trim_ascii().is_empty() => FileFormat::Empty,
                // The start of a DER sequence longer than 127 bytes.
                [0x30, 0x80..=0x84, ..] => FileFormat::Binary,
                _ => FileFormat::Text,
            },
        };
        let mut at = 0;
        while let Some(begin) = find(&text[at..], BEGIN) {
            let inner = at + begin + BEGIN.len();
            match read_block(&text[inner..]) {
                Ok((block, length)) => {
                    found.blocks.push(block);
                    at = inner + length;
                }
                Err(damage) => {
                    let line = 1 + text[..inner].iter().filter(|byte| **byte == b'\n').count();
                    found.damaged.push(PemError::Damaged { line, damage });
                    at = inner;
                }
            }
        }
        found
    }

    /// Returns the damaged blocks, which Go skips silently.
    pub(crate) fn damaged(&self) -> &[PemError] {
        &self.damaged
    }

    /// Returns all certificates. Fails if there is none.
    pub fn certificates(self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        let found = self.all(PemObjectKind::Certificate)?;
        Ok(found.into_iter().map(CertificateDer::from).collect())
    }

    /// Returns all revocation lists. Fails if there is none.
    pub(crate) fn revocation_lists(
        self,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
        let found = self.all(PemObjectKind::RevocationList)?;
        Ok(found.into_iter().map(Into::into).collect())
    }

    /// Returns the first private key.
    pub fn private_key(self) -> Result<PrivateKeyDer<'static>, PemError> {
        let Block { kind, der } = self.first(PemObjectKind::PrivateKey)?;
        match kind {
            BlockKind::Pkcs1 => Ok(PrivatePkcs1KeyDer::from(der).into()),
            BlockKind::Sec1 => Ok(PrivateSec1KeyDer::from(der).into()),
            _ => Ok(PrivatePkcs8KeyDer::from(der).into()),
        }
    }

    /// Returns the first block with a public key or a certificate.
    pub fn public_key(self) -> Result<Block, PemError> {
        self.first(PemObjectKind::PublicKey)
    }

    fn first(self, expected: PemObjectKind) -> Result<Block, PemError> {
        let missing = self.missing(expected);
        let mut blocks = self.blocks.into_iter();
        blocks
            .find(|block| expected.matches(block.kind))
            .ok_or(missing)
    }

    fn all(self, expected: PemObjectKind) -> Result<Vec<Vec<u8>>, PemError> {
        let missing = self.missing(expected);
        let blocks = self.blocks.into_iter();
        let found: Vec<_> = blocks
            .filter(|block| expected.matches(block.kind))
            .map(|block| block.der)
            .collect();
        match found.is_empty() {
            true => Err(missing),
            false => Ok(found),
        }
    }

    /// Returns the error if the file has no block of the wanted type.
    fn missing(&self, expected: PemObjectKind) -> PemError {
        let is_encrypted = |block: &Block| block.kind == BlockKind::EncryptedKey;
        if expected == PemObjectKind::PrivateKey && self.blocks.iter().any(is_encrypted) {
            return PemError::Encrypted;
        }
        match (self.damaged.first(), self.blocks.first()) {
            (Some(damaged), _) => *damaged,
            (None, Some(block)) => PemError::Other {
                expected,
                found: block.kind,
            },
            (None, None) => match self.content {
                FileFormat::Empty => PemError::Empty,
                FileFormat::Binary => PemError::Binary(expected),
                FileFormat::Text => PemError::NoBlock(expected),
            },
        }
    }
}

/// Parses a block from its label on. Returns the block and the length of its text.
fn read_block(text: &[u8]) -> Result<(Block, usize), BlockError> {
    let label = &text[..text.len().min(LABEL_BYTES_MAX)];
    let label = &label[..find(label, DASHES).ok_or(BlockError::MissingEnd)?];
    let start = label.len() + DASHES.len();
    let body = &text[start..];
    let end = find(body, END).ok_or(BlockError::MissingEnd)?;
    // If another block starts before the END, this block has none.
    if find(&body[..end], BEGIN).is_some() {
        return Err(BlockError::MissingEnd);
    }
    let trailer = &body[end + END.len()..];
    let trailer = trailer.strip_prefix(label).ok_or(BlockError::MissingEnd)?;
    if !trailer.starts_with(DASHES) {
        return Err(BlockError::MissingEnd);
    }
    let length = start + end + END.len() + label.len() + DASHES.len();
    let (kind, der) = read_body(parse_label(label), &body[..end])?;
    Ok((Block { kind, der }, length))
}

/// Decodes the text between BEGIN and END.
fn read_body(kind: BlockKind, body: &[u8]) -> Result<(BlockKind, Vec<u8>), BlockError> {
    if !body.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
        return Err(match find(body, b"\\n").or(find(body, b"\\r")) {
            Some(_) => BlockError::EscapedNewlines,
            None => BlockError::MissingNewlines,
        });
    }
    let lines = body.split(|byte| matches!(byte, b'\n' | b'\r'));
    let (headers, lines): (Vec<_>, Vec<_>) = lines.partition(|line| line.contains(&b':'));
    let is_encrypted = headers
        .iter()
        .any(|line| find(line, b"ENCRYPTED").is_some());
    let digits = lines.concat();
    let digits: Vec<u8> = digits
        .into_iter()
        .filter(|byte| !byte.is_ascii_whitespace())
        .collect();
    let der = BASE64_STANDARD.decode(&digits).map_err(|_| {
        // The error of the decoder is dropped, because it contains a byte of the file.
        match find(&digits, b"\\n") {
            Some(_) => BlockError::EscapedNewlines,
            None => BlockError::NotBase64,
        }
    })?;
    match is_encrypted {
        true => Ok((BlockKind::EncryptedKey, der)),
        false => Ok((kind, der)),
    }
}

fn parse_label(label: &[u8]) -> BlockKind {
    match label {
        b"CERTIFICATE" | b"X509 CERTIFICATE" => BlockKind::Certificate,
        b"TRUSTED CERTIFICATE" => BlockKind::TrustedCertificate,
        b"X509 CRL" => BlockKind::RevocationList,
        b"PRIVATE KEY" => BlockKind::Pkcs8,
        b"RSA PRIVATE KEY" => BlockKind::Pkcs1,
        b"EC PRIVATE KEY" => BlockKind::Sec1,
        b"ENCRYPTED PRIVATE KEY" => BlockKind::EncryptedKey,
        b"PUBLIC KEY" | b"RSA PUBLIC KEY" => BlockKind::PublicKey,
        _ => BlockKind::Other,
    }
}

fn find(text: &[u8], part: &[u8]) -> Option<usize> {
    let mut windows = text.windows(part.len());
    windows.position(|window| window == part)
}

impl PemObjectKind {
    fn matches(self, kind: BlockKind) -> bool {
        match self {
            Self::Certificate => kind == BlockKind::Certificate,
            Self::PrivateKey => {
                matches!(kind, BlockKind::Pkcs8 | BlockKind::Pkcs1 | BlockKind::Sec1)
            }
            Self::PublicKey => matches!(kind, BlockKind::PublicKey | BlockKind::Certificate),
            Self::RevocationList => kind == BlockKind::RevocationList,
        }
    }
}

impl fmt::Display for PemObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "certificate",
            Self::PrivateKey => "private key",
            Self::PublicKey => "public key",
            Self::RevocationList => "list of revoked certificates",
        })
    }
}

impl fmt::Display for BlockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "a certificate",
            Self::TrustedCertificate => {
                "a certificate with OpenSSL's trust settings, which `openssl x509` removes"
            }
            Self::RevocationList => "a list of revoked certificates",
            Self::Pkcs8 | Self::Pkcs1 | Self::Sec1 => "a private key",
            Self::EncryptedKey => "a private key with a password",
            Self::PublicKey => "a public key",
            Self::Other => "an unsupported PEM block",
        })
    }
}

impl fmt::Display for BlockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EscapedNewlines => {
                "has \\n as text where lines end; write the file again with real line ends, for \
                 example with printf '%b'"
            }
            Self::MissingNewlines => {
                "has no line ends, as after `echo` without quotes; write the file again with them"
            }
            Self::MissingEnd => "has no END line that fits its BEGIN line; copy the file again",
            Self::NotBase64 => "is not base64 between its BEGIN and END lines; copy the file again",
        })
    }
}

impl fmt::Display for PemError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("the file is empty"),
            Self::Binary(expected) => write!(
                f,
                "no {expected} in PEM form, the file is binary (DER or PKCS#12); convert it with \
                 openssl"
            ),
            Self::NoBlock(expected) => write!(f, "no {expected} in PEM form in the file"),
            Self::Damaged { line, damage } => write!(f, "the PEM block at line {line} {damage}"),
            Self::Other { expected, found } => {
                write!(f, "no {expected} in the file, but {found}")?;
                let is_swapped = match expected {
                    PemObjectKind::Certificate => {
                        matches!(found, BlockKind::Pkcs8 | BlockKind::Pkcs1 | BlockKind::Sec1)
                    }
                    PemObjectKind::PrivateKey => *found == BlockKind::Certificate,
                    PemObjectKind::PublicKey | PemObjectKind::RevocationList => false,
                };
                match is_swapped {
                    true => f.write_str("; the files of certificate and key may be exchanged"),
                    false => Ok(()),
                }
            }
            Self::Encrypted => f.write_str(
                "the private key is encrypted, which is not supported; store it without a \
                 password (openssl pkey -in FILE -out NEW) and keep it readable for this user \
                 only",
            ),
        }
    }
}

#[cfg(test)]
mod tests;
