//! Loads the trusted CAs of the operating system, for configurations without a CA file.
//!
//! The files and directories are those of Go, so that the result equals that of `etcdctl`.

use std::{
    env,
    ffi::OsStr,
    fs::{self, DirEntry},
    io,
    path::{Path, PathBuf},
};

use rustls::pki_types::CertificateDer;

use super::{files::skip_unreadable, pem::PemFile};

/// Environment variable with a file that replaces [`FILES`], as for OpenSSL and Go.
const FILE_VARIABLE: &str = "SSL_CERT_FILE";
/// Environment variable with colon-separated directories that replace [`DIRECTORIES`].
const DIRECTORIES_VARIABLE: &str = "SSL_CERT_DIR";
/// Files with all CAs. The first readable one is used.
const FILES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Directories with CA files. All files are read.
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Returns the CAs of the system. Unreadable files are skipped, because they are not part of the
/// configuration. Fails for a lack of descriptors or memory.
pub fn authorities() -> Result<Vec<CertificateDer<'static>>, String> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let (file, directories) = (variable(FILE_VARIABLE), variable(DIRECTORIES_VARIABLE));
    collect(file.as_deref(), directories.as_deref())
        .map_err(|error| format!("cannot read the CAs of the system: {error}"))
}

/// Reads the given file and directories, or the default ones.
fn collect(
    file: Option<&OsStr>,
    directories: Option<&OsStr>,
) -> io::Result<Vec<CertificateDer<'static>>> {
    let files = match file {
        Some(path) => vec![PathBuf::from(path)],
        None => FILES.map(PathBuf::from).to_vec(),
    };
    let directories = match directories {
        Some(paths) => env::split_paths(paths).collect(),
        None => DIRECTORIES.map(PathBuf::from).to_vec(),
    };
    let read = |path: PathBuf| skip_unreadable(fs::read(path)).transpose();
    let mut contents = Vec::from_iter(files.into_iter().find_map(read).transpose()?);
    for directory in directories {
        let entries = skip_unreadable(fs::read_dir(directory))?;
        let entries = entries.into_iter().flatten().filter_map(Result::ok);
        for entry in entries.filter(|entry| !is_alias(entry)) {
            contents.extend(read(entry.path()).transpose()?);
        }
    }
    let certificates = |file: Vec<u8>| PemFile::read(&file).certificates().unwrap_or_default();
    Ok(contents.into_iter().flat_map(certificates).collect())
}

/// Returns true for a symbolic link to a file in the same directory. `c_rehash` creates one for
/// each file.
fn is_alias(entry: &DirEntry) -> bool {
    let target = fs::read_link(entry.path());
    target.is_ok_and(|target| target.parent() == Some(Path::new("")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_and_directories_both_count() {
        let generated = || {
            let generated = rcgen::generate_simple_self_signed(["a".to_owned()]);
            generated.unwrap().cert.pem()
        };
        let dir = tempfile::tempdir().unwrap();
        let [file, first, second] =
            ["all.pem", "first", "second"].map(|name| dir.path().join(name));
        fs::write(&file, generated() + &generated()).unwrap();
        for directory in [&first, &second] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("ca.pem"), generated()).unwrap();
            symlink("ca.pem", directory.join("0a1b2c3d.0")).unwrap();
            fs::write(directory.join("README"), "no certificate").unwrap();
        }
        let both = env::join_paths([&first, &second]).unwrap();
        let count = |file: &Path, directories: &OsStr| {
            collect(Some(file.as_os_str()), Some(directories))
                .unwrap()
                .len()
        };
        assert_eq!(count(&file, &both), 4);
        assert_eq!(count(&dir.path().join("missing"), first.as_os_str()), 1);
        assert_eq!(count(&file, OsStr::new("/nowhere")), 2);
    }
}
