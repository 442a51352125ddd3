//! Measures puts before, during and after the compaction of a large history.
//!
//! Invariant: the clients never pause, so all phases have the same load on the same server.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{CompactionRequest, StatusRequest};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    cells::{RowSizes, ServerUnderTest},
    fill, key,
    methods::{COMPACT, STATUS},
    record::{Measurements, Recorder, rounded},
    workload::{self, Workload, WorkloadSpec, connections, value},
};

/// Number of keys in the history.
const KEYS: u64 = 10_000;
/// Timeout of a compaction.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the clients to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of completed puts at a point in time.
struct PutSample {
    at: Instant,
    done: u64,
}

impl PutSample {
    fn now(recorder: &Recorder) -> Self {
        Self {
            at: Instant::now(),
            done: recorder.done(),
        }
    }

    /// Returns the puts per second since then.
    fn rate(&self, recorder: &Recorder) -> f64 {
        (recorder.done() - self.done) as f64 / self.at.elapsed().as_secs_f64()
    }
}

/// Measures the three phases.
pub async fn measure(subject: &ServerUnderTest, sizes: &RowSizes) -> Result<Measurements, String> {
    let cluster = subject.start(1).await?;
    let conns = connections(&cluster.endpoints(), 10).await?;
    let mut admin_conns = workload::connections(&cluster.endpoints(), 1)
        .await?
        .remove(0);
    let key_for = |number| Bytes::from(key(number % KEYS));
    fill::write_numbered(&conns[0], sizes.history, &value(256), key_for).await?;
    let spec = WorkloadSpec {
        keys: KEYS,
        ..WorkloadSpec::new(100, 10)
    };
    let recorder = Arc::new(Recorder::new());
    let mut clients = JoinSet::new();
    workload::start(&mut clients, Workload::Put, &spec, &conns, &recorder);
    let phase = Duration::from_secs_f64(sizes.seconds);
    sleep(phase.min(Duration::from_secs(2))).await;
    recorder.open();
    let before = PutSample::now(&recorder);
    sleep(phase).await;
    let before = before.rate(&recorder);
    let status = admin_conns.call(&STATUS, &StatusRequest {}).await?;
    let compact = CompactionRequest {
        revision: status.header.unwrap_or_default().revision,
        // The response is sent when the compaction is complete.
        physical: true,
    };
    let during = PutSample::now(&recorder);
    let compacted = timeout(TIMEOUT, admin_conns.call(&COMPACT, &compact)).await;
    compacted.map_err(|_| "the compaction does not end".to_owned())??;
    let elapsed = during.at.elapsed().as_secs_f64();
    let during = during.rate(&recorder);
    let after = PutSample::now(&recorder);
    sleep(phase).await;
    let after = after.rate(&recorder);
    recorder.close();
    let drain = async { while clients.join_next().await.is_some() {} };
    let drained = timeout(DRAIN_TIMEOUT, drain).await;
    drained.map_err(|_| "clients wait for answers that do not come".to_owned())?;
    let mut measurements = recorder.measurements();
    let mut note =
        |name: &str, measurement| measurements.insert(name.to_owned(), rounded(measurement));
    note("rate_before", before);
    note("rate_during", during);
    note("rate_after", after);
    note("compaction_s", elapsed);
    note("rate_ratio", during / f64::midpoint(before, after));
    note("peak_mib", cluster.peak_mib()?);
    note("disk_mib", cluster.disk_mib());
    Ok(measurements)
}
