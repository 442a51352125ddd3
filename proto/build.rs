//! Compiles the `.proto` files with protox, so that no protoc binary is needed.
//! Messages are always generated; the gRPC services only for the feature `grpc`.

use std::{env, error::Error, fs, path::PathBuf};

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

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    if env::var_os("CARGO_FEATURE_GRPC").is_some() {
        tonic_prost_build::configure()
            .bytes(".")
            .compile_fds(descriptors)?;
    } else {
        prost_build::Config::new()
            .bytes(["."])
            .compile_fds(descriptors)?;
    }
    Ok(())
}
