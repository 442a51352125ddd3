//! Tests the ids and the refusals that follow from the flags.

use fated_core::kernel::effect::LogLevel;

use super::*;
use crate::{
    config::args::Args,
    host::log::{LogFormat, LogOutput},
    size_text,
};

fn bootstrap_config(arguments: &[&str]) -> Result<NodeConfig, String> {
    let arguments = arguments.iter().map(|text| (*text).to_owned());
    let config = ServerConfig::from_args(&Args::parse(arguments, []).unwrap()).unwrap();
    let mut node = config.node.clone();
    let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
    let tls = config.security.open(&log).unwrap();
    let founded = bootstrap_member(&config, &tls, PeerAccess::default(), &mut node, &log);
    founded.map_err(|fault| fault.to_string())?;
    Ok(node)
}

#[test]
fn all_initial_members_compute_equal_ids() {
    let cluster = "--initial-cluster=a=http://h:1,b=http://h:2,c=http://h:3";
    let member = |name: &str, port: u16| {
        let name = format!("--name={name}");
        let url = format!("--initial-advertise-peer-urls=http://h:{port}");
        bootstrap_config(&[&name, &url, cluster]).unwrap()
    };
    let (a, b) = (member("a", 1), member("b", 2));
    assert_eq!(a.cluster, b.cluster);
    assert_eq!(a.initial_members, b.initial_members);
    assert_ne!(a.member, b.member);
    let other = bootstrap_config(&["--initial-cluster-token=t"]).unwrap();
    assert_ne!(other.cluster, bootstrap_config(&[]).unwrap().cluster);
}

#[test]
fn sizes_are_shown_as_in_etcds_log() {
    for (bytes, text) in [
        (0, "0 B"),
        (512, "512 B"),
        (25_000, "25 kB"),
        (1_500_000, "1.5 MB"),
        (104_857_600, "105 MB"),
        (2_147_483_648, "2.1 GB"),
    ] {
        assert_eq!(size_text(bytes), text);
    }
}

#[test]
fn a_member_must_be_named_at_its_own_urls() {
    for (arguments, reason) in [
        (
            &["--name=x", "--initial-cluster=a=http://h:1"][..],
            "couldn't find local name",
        ),
        (&["--initial-cluster=default=http://h:1"], "missing from"),
        (
            &["--initial-cluster=default=http://h:1,b=http://h:1"],
            "duplicate url",
        ),
        (&["--initial-cluster=default"], "name=url"),
        (
            &["--initial-cluster-state=existing"],
            "cannot fetch cluster info from peer urls",
        ),
    ] {
        let refused = bootstrap_config(arguments).unwrap_err();
        assert!(refused.contains(reason), "{arguments:?}: {refused}");
    }
}
