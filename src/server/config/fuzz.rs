//! Fuzz target for the configuration. The input is a file, or arguments on separate lines.

use super::{args::Args, logging::log_config};
use crate::config::ServerConfig;

/// Parses and validates a configuration without opening files.
pub fn configuration(bytes: &[u8]) {
    if let Ok(args) = Args::from_content("given".to_owned(), bytes) {
        check(&args);
    }
    let text = String::from_utf8_lossy(bytes);
    if !text.contains("config-file") {
        let arguments = text.lines().map(str::to_owned);
        if let Ok(args) = Args::parse(arguments, []) {
            check(&args);
        }
    }
}

fn check(args: &Args) {
    // Validating these settings reads the files of keys.
    if args.text("auth-token").contains("key") {
        return;
    }
    let _ = log_config(args);
    let _ = ServerConfig::from_args(args);
}

/// Returns a configuration file and a command line.
pub fn samples() -> Vec<Vec<u8>> {
    let file = "name: m1\n\
                listen-client-urls: http://127.0.0.1:2379,unix://localhost:2379\n\
                advertise-client-urls: http://127.0.0.1:2379\n\
                quota-backend-bytes: 1073741824\n\
                client-transport-security:\n  cert-file: a.pem\n  key-file: b.pem\n\
                log-outputs: [stderr]\n\
                self-signed-cert-validity: 2\n";
    let arguments = "--name=m1\n--initial-cluster\nm1=http://127.0.0.1:2380,m2=http://b:2380\n\
                     --initial-advertise-peer-urls=http://127.0.0.1:2380\n\
                     --auto-compaction-mode=periodic\n--auto-compaction-retention=1h30m\n\
                     --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n\
                     --feature-gates=StopGRPCServiceOnDefrag=true\n\
                     --log-rotation-config-json={\"maxsize\":1}\n--cors=*\n";
    vec![file.into(), arguments.into()]
}
