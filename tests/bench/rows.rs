//! Rows of the comparison: workloads and their targets.
//!
//! Targets are ratios to a server measured on the same machine at the same time, or absolute
//! measurements of fated where the row specifies it.

use std::time::Duration;

use crate::workload::{Workload, WorkloadSpec};

/// Server to measure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ServerKind {
    Etcd,
    Fated,
    Null,
    /// Earlier binary of fated.
    Old,
}

impl ServerKind {
    /// Returns the name in files and tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Fated => "fated",
            Self::Null => "null",
            Self::Old => "old",
        }
    }
}

/// Reference of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TargetReference {
    Etcd,
    Null,
    Itself,
}

/// Bound of a measurement.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    /// Returns true if a measurement is within the bound.
    pub fn is_met_by(self, measurement: f64) -> bool {
        match self {
            Self::AtLeast(bound) => measurement >= bound,
            Self::AtMost(bound) => measurement <= bound,
        }
    }

    /// Returns the value of the bound.
    pub fn measurement(self) -> f64 {
        match self {
            Self::AtLeast(bound) | Self::AtMost(bound) => bound,
        }
    }
}

/// Target of a row.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub measurement: &'static str,
    pub against: TargetReference,
    pub bound: Bound,
}

/// Method of measuring a row.
#[derive(Clone, Debug)]
pub enum RowKind {
    /// A workload on a new cluster
    Load(Workload, WorkloadSpec),
    /// The recorded load of Kubernetes over TLS, without and then with a fixed rate
    ControlPlane,
    /// Many keys loaded with transactions, then ranges, a snapshot and restarts
    Many,
    /// Many keys loaded with single puts
    ManyPuts,
    /// Many leases at once
    LeasesHeld,
    /// Leases that expire at the same time
    LeasesEnding,
    /// Puts during the compaction of a large history
    Compaction,
    /// Puts next to large ranges and watchers that do not read
    Beside,
    /// Puts for a long time
    Steady,
    /// Random puts into a small and a large store
    Big,
    /// A new idle member
    Idle,
}

/// Row of the comparison.
#[derive(Clone, Debug)]
pub struct Row {
    pub name: &'static str,
    pub description: &'static str,
    pub members: usize,
    /// Time that is added to each sync of the server.
    pub sync_delay: Option<Duration>,
    pub kind: RowKind,
    pub targets: Vec<Target>,
    /// Whether the row takes minutes. Such a row runs only if it is named.
    pub long: bool,
}

impl Row {
    /// Returns the servers to measure, in order.
    pub fn sides(&self) -> Vec<ServerKind> {
        let has_reference = |reference| {
            self.targets
                .iter()
                .any(|target| target.against == reference)
        };
        let mut sides = Vec::new();
        if has_reference(TargetReference::Etcd) {
            sides.push(ServerKind::Etcd);
        }
        sides.push(ServerKind::Fated);
        if has_reference(TargetReference::Null) {
            sides.push(ServerKind::Null);
        }
        sides
    }

    /// Adds a target.
    fn with_target(
        mut self,
        measurement: &'static str,
        against: TargetReference,
        bound: Bound,
    ) -> Self {
        self.targets.push(Target {
            measurement,
            against,
            bound,
        });
        self
    }

    fn rate(self, min: f64) -> Self {
        self.with_target("rate", TargetReference::Etcd, Bound::AtLeast(min))
    }

    fn null(self, min: f64) -> Self {
        self.with_target("rate", TargetReference::Null, Bound::AtLeast(min))
    }

    fn cpu(self, max: f64) -> Self {
        self.with_target("cpu_us_per_op", TargetReference::Etcd, Bound::AtMost(max))
    }

    fn p99(self, max: f64) -> Self {
        self.with_target("p99_ms", TargetReference::Etcd, Bound::AtMost(max))
    }

    fn own(self, measurement: &'static str, bound: Bound) -> Self {
        self.with_target(measurement, TargetReference::Itself, bound)
    }

    fn etcd(self, measurement: &'static str, bound: Bound) -> Self {
        self.with_target(measurement, TargetReference::Etcd, bound)
    }

    fn three_members(mut self) -> Self {
        self.members = 3;
        self
    }

    fn long(mut self) -> Self {
        self.long = true;
        self
    }
}

fn row(name: &'static str, description: &'static str, kind: RowKind) -> Row {
    Row {
        name,
        description,
        members: 1,
        sync_delay: None,
        kind,
        targets: Vec::new(),
        long: false,
    }
}

/// Returns a row for a workload with ten clients per connection.
fn load(name: &'static str, description: &'static str, workload: Workload, clients: usize) -> Row {
    let spec = WorkloadSpec::new(clients, clients.div_ceil(10));
    row(name, description, RowKind::Load(workload, spec))
}

/// Returns a row for a read workload. It has fewer keys, which take less time to write.
fn range(name: &'static str, description: &'static str, workload: Workload, clients: usize) -> Row {
    let spec = WorkloadSpec {
        keys: 10_000,
        ..WorkloadSpec::new(clients, clients.div_ceil(10))
    };
    row(name, description, RowKind::Load(workload, spec))
}

/// Returns a row for a watch workload over ten connections.
fn watch(name: &'static str, description: &'static str, workload: Workload, writers: usize) -> Row {
    row(
        name,
        description,
        RowKind::Load(workload, WorkloadSpec::new(writers, 10)),
    )
}

/// Returns a row for puts of one client on a slow disk. The sync takes most of the time of a put,
/// so no server can have a much higher rate than another.
fn slow_sync(name: &'static str, description: &'static str, delay_ms: u64) -> Row {
    let row = Row {
        sync_delay: Some(Duration::from_millis(delay_ms)),
        ..load(name, description, Workload::Put, 1)
    };
    row.rate(1.0).cpu(0.5).p99(1.0)
}

/// Returns all rows.
pub fn all() -> Vec<Row> {
    use Bound::{AtLeast, AtMost};
    let mut rows = puts();
    rows.extend(ranges());
    rows.extend(mixes());
    rows.extend(control_planes());
    rows.extend(watches());
    rows.extend([
        load(
            "lease-100",
            "lease grant and keep-alive, 100 clients",
            Workload::Lease,
            100,
        )
        .rate(1.5)
        .null(0.85)
        .cpu(0.5),
        row("lease-held", "1,000,000 live leases", RowKind::LeasesHeld)
            .own("held_share", AtLeast(1.0)),
        row(
            "lease-ending",
            "50,000 leases that end at once",
            RowKind::LeasesEnding,
        )
        .own("late_max_s", AtMost(1.0)),
        row("many", "1,000,000 keys of 8 + 256 bytes", RowKind::Many)
            .rate(2.5)
            .cpu(0.35)
            .etcd("loaded_rss_mib", AtMost(0.35))
            .etcd("restarted_rss_mib", AtMost(0.2))
            .etcd("restart_s", AtMost(0.15))
            .etcd("restart_killed_s", AtMost(0.15))
            .etcd("range_s", AtMost(0.35))
            .own("range_adds_mib", AtMost(30.0))
            .own("range_stream_adds_mib", AtMost(4.0))
            .etcd("snapshot_mib_per_s", AtLeast(4.0)),
        row(
            "many-puts",
            "load of 1,000,000 keys by single puts, 100 clients",
            RowKind::ManyPuts,
        )
        .rate(2.5)
        .cpu(0.35),
        row(
            "compaction",
            "puts while a large history is compacted",
            RowKind::Compaction,
        )
        .own("rate_ratio", AtLeast(0.95)),
        row(
            "beside",
            "puts beside ten ranges of 100,000 keys and silent watchers",
            RowKind::Beside,
        )
        .own("p99_ratio", AtMost(1.5)),
        row(
            "steady",
            "ten minutes of puts, 100 clients",
            RowKind::Steady,
        )
        .own("worst_second", AtLeast(0.7))
        .long(),
        row("big", "random puts into 10 GB against 100 MB", RowKind::Big)
            .own("p99_ratio", AtMost(2.0))
            .long(),
        row(
            "idle",
            "data directory of an idle new member",
            RowKind::Idle,
        )
        .own("disk_mib", AtMost(20.0)),
    ]);
    rows
}

fn puts() -> Vec<Row> {
    use Bound::AtMost;
    vec![
        load("put-1", "put, 1 client", Workload::Put, 1)
            .rate(1.4)
            .cpu(0.5)
            .p99(0.5)
            // 0.35 ms on a disk with a sync time of 0.16 ms.
            .own("p50_less_sync_ms", AtMost(0.19)),
        slow_sync("put-1-sync-1ms", "put, 1 client, syncs 1 ms slower", 1),
        slow_sync("put-1-sync-10ms", "put, 1 client, syncs 10 ms slower", 10),
        load("put-100", "put, 100 clients", Workload::Put, 100)
            .rate(2.5)
            .null(0.65)
            .cpu(0.35)
            .p99(0.5),
        load("put-1000", "put, 1,000 clients", Workload::Put, 1000)
            .rate(1.6)
            .null(0.75)
            .cpu(0.35)
            .p99(0.5),
        load(
            "put3-100",
            "put, three members, 100 clients",
            Workload::Put,
            100,
        )
        .three_members()
        .rate(2.5)
        .cpu(0.35)
        .p99(0.5),
        load(
            "put3-1000",
            "put, three members, 1,000 clients",
            Workload::Put,
            1000,
        )
        .three_members()
        .rate(2.5)
        .cpu(0.35)
        .p99(0.5),
    ]
}

fn ranges() -> Vec<Row> {
    vec![
        range(
            "range-100",
            "range of one key, linearizable, 100 clients",
            Workload::Range,
            100,
        )
        .rate(1.7)
        .null(0.9)
        .cpu(0.45),
        range(
            "range-1000",
            "range of one key, linearizable, 1,000 clients",
            Workload::Range,
            1000,
        )
        .rate(1.4)
        .null(0.9)
        .cpu(0.45),
        range(
            "range3-100",
            "range of one key, three members, 100 clients",
            Workload::Range,
            100,
        )
        .three_members()
        .rate(1.8)
        .cpu(0.45),
        range(
            "range-serial-100",
            "range of one key, serializable, 100 clients",
            Workload::RangeSerializable,
            100,
        )
        .rate(1.7)
        .null(0.95)
        .cpu(0.4),
        range(
            "range-serial-1000",
            "range of one key, serializable, 1,000 clients",
            Workload::RangeSerializable,
            1000,
        )
        .rate(1.4)
        .null(0.95)
        .cpu(0.4),
        range(
            "range-keys",
            "range of 1,000 keys, 10 clients",
            Workload::RangeMany,
            10,
        )
        .rate(4.0)
        .cpu(0.25),
    ]
}

fn mixes() -> Vec<Row> {
    let mixed = |row: Row, rate| row.rate(rate).cpu(0.4).p99(0.5);
    vec![
        mixed(
            load(
                "cas-100",
                "compare-and-swap, 100 clients",
                Workload::Cas,
                100,
            ),
            2.0,
        ),
        mixed(
            range(
                "txn-mixed-100",
                "mixed transactions, 100 clients",
                Workload::TxnMixed,
                100,
            ),
            4.0,
        ),
        mixed(
            range(
                "mixed-90-10",
                "90 % ranges, 10 % puts, 100 clients",
                Workload::Mixed,
                100,
            ),
            2.0,
        ),
        mixed(
            load(
                "kubernetes",
                "Kubernetes-shaped, 100 clients",
                Workload::Kubernetes,
                100,
            ),
            2.0,
        ),
    ]
}

fn control_planes() -> [Row; 2] {
    let with_targets = |name, description| {
        row(name, description, RowKind::ControlPlane)
            .rate(4.0)
            .etcd("half_rate_p99_ms", Bound::AtMost(0.25))
            .own("long_steps", Bound::AtMost(0.0))
    };
    [
        with_targets("control-plane", "Kubernetes with 150,000 pods, TLS"),
        with_targets("control-plane3", "the same on three members").three_members(),
    ]
}

fn watches() -> Vec<Row> {
    vec![
        // Only one put in flight. With more, etcd's watchers become unsynced and wait up to 100 ms
        // for its next sync loop, so the row would compare with etcd's worst case.
        watch("watch-one", "1,000 watchers on one key", Workload::Watch, 1)
            .rate(3.0)
            .cpu(0.35),
        watch(
            "watch-latency",
            "the same at 20 puts/s, from put to event",
            Workload::WatchLatency,
            1,
        )
        .p99(0.4),
        watch(
            "watch-many",
            "1,000 watch streams on own keys",
            Workload::WatchMany,
            10,
        )
        .rate(3.0)
        .cpu(0.35),
    ]
}
