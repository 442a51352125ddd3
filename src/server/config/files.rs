//! Checks the paths that users give to the server and the tools, and reads their text files.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use fated_core::kernel::text;

/// Maximum size of a configuration file or a password file. A file with all settings has 10 kB.
pub const SETTINGS_BYTES_MAX: u64 = 1 << 20;

/// Reads a text file in any form that editors save, see [`text::decode`]. Fails if it has more than
/// `bytes_max` bytes.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<String> {
    let bytes = read_bytes(path, bytes_max)?;
    text::decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a file of at most `bytes_max` bytes. It may be a pipe or a device without an end.
pub(crate) fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut limited = File::open(path)?.take(bytes_max + 1);
    if limited.read_to_end(&mut bytes)? as u64 > bytes_max {
        let reason = format!("the file is too large, the limit is {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Rejects a path whose first name ends with a colon, as in `s3://bucket/x` or `host:/backups`. The
/// system would take it for a folder in the working directory.
pub fn reject_url(path: impl AsRef<Path>) -> Result<(), &'static str> {
    let bytes = path.as_ref().as_os_str().as_encoded_bytes();
    match bytes.iter().position(|byte| *byte == b'/') {
        Some(slash) if bytes[..slash].ends_with(b":") => Err(
            "it is a URL, and only local paths are supported; use a local path and copy the files \
             with another tool, or write ./ before a local name that ends with a colon",
        ),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::text::{TextError, decode};

    use super::*;

    #[test]
    fn urls_are_no_paths() {
        for url in ["s3://b/x", "s3:/b", "file:///x", "git+ssh://h", "u@h:/x"] {
            assert!(reject_url(url).is_err(), "{url}");
        }
        for path in ["", "-", "a:b", "12:00/x", "./s3://b", "/s3://b", "a/b:/c"] {
            assert_eq!(reject_url(path), Ok(()), "{path}");
        }
    }

    #[test]
    fn bytes_that_are_no_text_are_rejected_with_the_cause() {
        for (bytes, error) in [
            (&b"a\nb\xFC"[..], TextError::NotUtf8(2)),
            (b"\xFF\xFEa\0b", TextError::DamagedUtf16),
            (b"\xFF\xFE\x00\xD8a\0", TextError::DamagedUtf16),
            (b"\xFF\xFE\0\0a\0\0\0", TextError::Nul),
        ] {
            assert_eq!(decode(bytes), Err(error), "{bytes:?}");
        }
        assert_eq!(decode(b"\xFF\xFEa\0\n").as_deref(), Ok("a"));
    }

    #[test]
    fn a_file_may_have_exactly_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "1234").unwrap();
        assert_eq!(read_text(file.path(), 4).unwrap(), "1234");
        let error = read_text(file.path(), 3).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
