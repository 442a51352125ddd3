//! Compares random puts into a large store with random puts into a small one.

use crate::{
    cells::{RowSizes, ServerUnderTest, large_quota},
    fill,
    record::{Measurements, rounded},
    workload::{self, Workload, WorkloadSpec, connections, value},
};

/// Size of a value in bytes. The key and the revision add little to it.
const VALUE_BYTES: usize = 1024;

/// Measures the small store and then the large one.
pub async fn measure(subject: &ServerUnderTest, sizes: &RowSizes) -> Result<Measurements, String> {
    let small = measure_size(subject, sizes, sizes.small_mb).await?;
    let mut measurements = measure_size(subject, sizes, sizes.big_mb).await?;
    let extract = |measurements: &Measurements| {
        measurements
            .get("p99_ms")
            .and_then(serde_json::Value::as_f64)
    };
    let (Some(little), Some(much)) = (extract(&small), extract(&measurements)) else {
        return Err("no delays".to_owned());
    };
    for (name, measurement) in small {
        measurements.insert(format!("small_{name}"), measurement);
    }
    measurements.insert("p99_ratio".into(), rounded(much / little));
    Ok(measurements)
}

async fn measure_size(
    subject: &ServerUnderTest,
    sizes: &RowSizes,
    megabytes: u64,
) -> Result<Measurements, String> {
    // The data exceeds the default quota.
    let cluster = subject.start_with(1, &[large_quota()]).await?;
    let conns = connections(&cluster.endpoints(), 10).await?;
    let keys = megabytes * 1_000_000 / VALUE_BYTES as u64;
    fill::run(&conns[0], keys, &value(VALUE_BYTES)).await?;
    let spec = WorkloadSpec {
        rate: sizes.big_rate,
        keys,
        value_bytes: VALUE_BYTES,
        seconds: sizes.big_phase_seconds(),
        warm_up: 3.0,
        ..WorkloadSpec::new(100, 10)
    };
    let mut measurements =
        workload::run(Workload::Put, &spec, &cluster.endpoints(), &cluster).await?;
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    Ok(measurements)
}
