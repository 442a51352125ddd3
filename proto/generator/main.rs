//! Generates `proto/generated` from the `.proto` files; `cargo proto` runs it.
//!
//! The result is committed, so that a build of fated does not compile the generator.

use std::{
    collections::BTreeMap,
    error::Error,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use prost::Message;

const FILES: [&str; 12] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "fated/audit.proto",
    "fated/auth.proto",
    "fated/command.proto",
    "fated/inspect.proto",
    "fated/peer.proto",
    "fated/record.proto",
    "fated/v2.proto",
];
/// Attribute of gRPC clients and servers. Without them, the package has no async runtime.
const ONLY_WITH_GRPC: &str = r#"#[cfg(feature = "grpc")]"#;

/// Content of files by their name.
type GeneratedFiles = BTreeMap<OsString, Vec<u8>>;

fn main() -> Result<(), Box<dyn Error>> {
    let (files, out) = (generate()?, proto_dir().join("generated"));
    for name in read_files(&out)?.keys() {
        fs::remove_file(out.join(name))?;
    }
    for (name, content) in files {
        fs::write(out.join(name), content)?;
    }
    Ok(())
}

fn proto_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn generate() -> Result<GeneratedFiles, Box<dyn Error>> {
    let descriptors = protox::compile(FILES, [proto_dir()])?;
    let out = tempfile::tempdir()?;
    fs::write(
        out.path().join("descriptors.bin"),
        descriptors.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .client_mod_attribute(".", ONLY_WITH_GRPC)
        .server_mod_attribute(".", ONLY_WITH_GRPC)
        .type_attribute(".fated.peer.SenderState", "#[non_exhaustive]")
        .emit_rerun_if_changed(false)
        .out_dir(out.path())
        .compile_fds(descriptors)?;
    read_files(out.path())
}

fn read_files(directory: &Path) -> Result<GeneratedFiles, Box<dyn Error>> {
    let mut files = GeneratedFiles::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files.insert(entry.file_name(), fs::read(entry.path())?);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_code_matches_the_proto_files() {
        let committed = read_files(&proto_dir().join("generated")).unwrap();
        assert!(committed == generate().unwrap(), "run `cargo proto`");
    }
}
