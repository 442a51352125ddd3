//! Runs every workload and every cell briefly with small sizes, so that the benchmarks keep
//! working.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::Command,
    sync::LazyLock,
    time::Duration,
};

use clap::{Args, CommandFactory, FromArgMatches, ValueEnum};

use crate::{
    beside,
    cells::{self, RowSizes, ServerUnderTest},
    client::Conn,
    cores, heartbeats,
    launcher::ports::free_port,
    null,
    results::measurement,
    rows::{self, RowKind, ServerKind},
    server::{Cluster, Launch, NO_SYNC_DELAY},
    workload::{self, Workload, WorkloadSpec},
};

/// Returns the server binary of the test build. A separate `cargo build` would recompile much.
fn fated() -> PathBuf {
    static BINARY: LazyLock<PathBuf> = LazyLock::new(build_fated);
    BINARY.clone()
}

fn build_fated() -> PathBuf {
    let cargo = std::env::var_os("CARGO").expect("cargo runs the tests");
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let built = Command::new(cargo)
        .args(["test", "--no-run", "--quiet", "--locked"])
        .current_dir(root)
        .status();
    assert!(
        built.expect("cargo is installed").success(),
        "fated is built"
    );
    let this = std::env::current_exe().expect("the test binary has a path");
    // The test binary is `build/PACKAGE/HASH/out/NAME` in the directory of the profile.
    let profile = this.ancestors().nth(5).expect("Cargo has built the test");
    profile.join("fated")
}

fn launch() -> Launch {
    Launch::new(&fated(), &std::env::temp_dir())
}

/// Parses the flags of a command, to which it adds the server binary.
fn options<T: Args + FromArgMatches>(flags: &[&str]) -> T {
    let fated = format!("--fated={}", fated().display());
    let words = ["command", &fated].into_iter().chain(flags.iter().copied());
    let command = T::augment_args(clap::Command::new("command"));
    T::from_arg_matches(&command.get_matches_from(words)).expect("the flags are valid")
}

fn spec() -> WorkloadSpec {
    WorkloadSpec {
        keys: 2000,
        watchers: 50,
        seconds: 0.3,
        warm_up: 0.2,
        ..WorkloadSpec::new(10, 2)
    }
}

fn sizes() -> RowSizes {
    let command = RowSizes::augment_args(clap::Command::new("sizes"));
    let defaults = RowSizes::from_arg_matches(&command.get_matches_from(["sizes"]));
    RowSizes {
        seconds: 0.3,
        keys: 2000,
        pods: 1000,
        leases: 200,
        leases_ending: 100,
        ending_seconds: 5,
        history: 2000,
        steady_seconds: 0.3,
        latency_seconds: 0.3,
        big_seconds: 0.3,
        big_mb: 2,
        small_mb: 1,
        ..defaults.expect("sound defaults")
    }
}

/// Every workload completes operations without errors.
#[tokio::test]
async fn every_load_works() {
    let cluster = Cluster::start(&launch(), 1)
        .await
        .expect("the server starts");
    for workload in Workload::value_variants() {
        let mut spec = spec();
        loop {
            let done = workload::run(*workload, &spec, &cluster.endpoints(), &cluster).await;
            let measurements = done.unwrap_or_else(|error| panic!("{workload:?}: {error}"));
            let errors = measurement(&measurements, "errors");
            assert_eq!(errors, Some(0.0), "{workload:?}: {measurements:?}");
            if measurement(&measurements, "ops") > Some(0.0) {
                break;
            }
            // On a busy machine, one operation can take longer than the run.
            assert!(spec.seconds < 5.0, "{workload:?}: {measurements:?}");
            spec.seconds *= 4.0;
        }
    }
}

/// Measures rows of these kinds and checks that they return the measurements of their targets.
async fn assert_rows_are_measured(filter: impl Fn(&RowKind) -> bool) {
    let subject = ServerUnderTest {
        side: ServerKind::Fated,
        launch: launch(),
        first_rate: None,
    };
    for row in rows::all().iter().filter(|row| filter(&row.kind)) {
        let done = cells::measure(row, &subject, &sizes()).await;
        let measurements = done.unwrap_or_else(|error| panic!("{}: {error}", row.name));
        let stolen =
            measurement(&measurements, "stolen_percent").expect("every cell has this measurement");
        assert!((0.0..=100.0).contains(&stolen), "{}: {stolen}", row.name);
        for target in &row.targets {
            let seen = measurement(&measurements, target.measurement);
            // Such a short run has no full seconds.
            let is_reported = seen.is_some() || target.measurement == "worst_second";
            assert!(
                is_reported,
                "{}: no {} in {measurements:?}",
                row.name, target.measurement
            );
        }
    }
}

#[tokio::test]
async fn many_keys_work() {
    assert_rows_are_measured(|kind| {
        matches!(kind, RowKind::Many | RowKind::ManyPuts | RowKind::Idle)
    })
    .await;
}

#[tokio::test]
async fn control_planes_work() {
    assert_rows_are_measured(|kind| matches!(kind, RowKind::ControlPlane)).await;
}

#[tokio::test]
async fn leases_work() {
    assert_rows_are_measured(|kind| matches!(kind, RowKind::LeasesHeld | RowKind::LeasesEnding))
        .await;
}

#[tokio::test]
async fn long_rows_work() {
    // `RowKind::Beside` is excluded because it takes long. It has a separate command.
    assert_rows_are_measured(|kind| {
        matches!(kind, RowKind::Compaction | RowKind::Steady | RowKind::Big)
    })
    .await;
}

/// Each put waits for a delayed sync. Load on the machine can only lower the rate.
#[tokio::test]
async fn delayed_syncs_delay_puts() {
    let rows = rows::all();
    let row = rows.iter().find(|row| row.name == "put-1-sync-10ms");
    let row = row.expect("the row exists");
    let subject = ServerUnderTest {
        side: ServerKind::Fated,
        launch: launch(),
        first_rate: None,
    };
    let measurements = match cells::measure(row, &subject, &sizes()).await {
        Err(error) if error.contains(NO_SYNC_DELAY) => return eprintln!("skipped: {error}"),
        done => done.expect("the row is measured"),
    };
    assert_eq!(measurement(&measurements, "errors"), Some(0.0));
    let rate = measurement(&measurements, "rate").expect("every load has a rate");
    // The first put may have started before the measured time.
    assert!(rate <= 100.0 + 1.0 / sizes().seconds, "{measurements:?}");
}

/// Both transports are measured, with the time of the main thread, and larger counts are computed.
#[tokio::test]
async fn cores_are_measured_and_computed() {
    let options = options(&[
        "--cores=1",
        "--load=put",
        "--clients-per-core=10",
        "--seconds=0.3",
        "--warm-up=0",
    ]);
    let tables = cores::measure(&options).await.expect("the load runs");
    for expected in [
        "| puts | fated | 1 |",
        "| puts, TLS | fated | 1 |",
        " main ",
        "| puts, TLS | 1 | measured",
        "| puts, TLS | 16 | computed |",
    ] {
        assert!(tables.contains(expected), "no {expected} in {tables}");
    }
}

/// The leader receives load, and the metrics of all members are read. The verdict depends on the
/// speed of the machine and is not checked.
#[tokio::test]
async fn heartbeats_are_measured() {
    let options = options(&["--seconds=1", "--clients=4", "--keys=100"]);
    let report = heartbeats::measure(&options).await.expect("the load runs");
    assert!(report.operations > 0 && report.members.len() == 3);
    for [_, after] in &report.members {
        assert!(after.value("etcd_server_leader_changes_seen_total") >= Some(1.0));
    }
    assert_eq!(report.table().matches(", leader |").count(), 1);
}

/// Option names are unique.
#[test]
fn command_options_are_valid() {
    crate::Cli::command().debug_assert();
}

/// The default options of `beside` are valid, and a missing server is reported.
#[tokio::test]
async fn beside_reports_a_missing_server() {
    let launch = Launch::new("no-such-server".as_ref(), &std::env::temp_dir());
    let result = beside::measurements(&launch, 1).await;
    let error = result.expect_err("there is no server");
    assert!(error.contains("cannot start no-such-server"), "{error}");
}

/// Connection errors and wrong responses are counted as failures.
#[tokio::test]
async fn failures_are_counted() {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    let endpoint = format!("http://{address}");
    assert!(
        Conn::open(&endpoint).await.is_err(),
        "no server is listening"
    );
    tokio::spawn(async move { null::run(&null::Options { listen: address }).await });
    while Conn::open(&endpoint).await.is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let endpoints = [endpoint];
    let done = workload::run(Workload::Put, &spec(), &endpoints, &())
        .await
        .expect("the server responds");
    assert_eq!(measurement(&done, "errors"), Some(0.0));
    // The null server stores nothing, so a range of many records returns too few bytes.
    let done = workload::run(Workload::RangeMany, &spec(), &endpoints, &()).await;
    assert!(
        measurement(&done.expect("the server responds"), "errors") > Some(0.0),
        "responses are validated"
    );
}
