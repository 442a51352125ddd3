//! Sends puts on a fixed schedule and measures their latency.

use std::time::{Duration, Instant};

use bytes::Bytes;
use fated::pb::etcdserverpb::{PutRequest, kv_client::KvClient};
use hdrhistogram::Histogram;
use tokio::{sync::mpsc, time};
use tonic::transport::Channel;

use crate::key;

/// Upper limit of recorded latencies.
const LATENCY_MAX: Duration = Duration::from_secs(60);

/// Parameters of the puts.
#[derive(Clone, Copy)]
pub struct PutPlan {
    pub per_second: u64,
    pub duration: Duration,
    /// Number of keys.
    pub keys: u64,
    pub value_bytes: usize,
}

/// Latencies of one phase.
pub struct Latencies {
    micros: Histogram<u64>,
    pub failed: u64,
}

impl Latencies {
    /// Returns the latency at this quantile, in milliseconds.
    pub fn millis(&self, quantile: f64) -> f64 {
        to_millis(self.micros.value_at_quantile(quantile))
    }

    /// Returns the highest latency, in milliseconds.
    pub fn longest(&self) -> f64 {
        to_millis(self.micros.max())
    }

    pub fn count(&self) -> u64 {
        self.micros.len()
    }
}

fn to_millis(micros: u64) -> f64 {
    Duration::from_micros(micros).as_secs_f64() * 1000.0
}

/// Sends the puts over these connections, round robin.
pub async fn run(channels: &[Channel], plan: PutPlan) -> Latencies {
    let (report, mut reports) = mpsc::unbounded_channel();
    let value = Bytes::from(vec![b'w'; plan.value_bytes]);
    let started_at = Instant::now();
    let gap = Duration::from_secs(1) / u32::try_from(plan.per_second.max(1)).unwrap_or(u32::MAX);
    for (number, channel) in (0_u64..).zip(channels.iter().cycle()) {
        let due = started_at + gap * u32::try_from(number).unwrap_or(u32::MAX);
        if due.duration_since(started_at) >= plan.duration {
            break;
        }
        time::sleep_until(due.into()).await;
        let request = PutRequest {
            key: key(scramble(number) % plan.keys).into(),
            value: value.clone(),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(channel.clone());
        let report = report.clone();
        tokio::spawn(async move {
            let put = kv.put(request).await;
            // Cannot fail: the receiver reads until all senders are dropped.
            let _ = report.send((due.elapsed(), put.is_ok()));
        });
    }
    drop(report);
    let longest = u64::try_from(LATENCY_MAX.as_micros()).expect("a minute");
    let micros = Histogram::new_with_bounds(1, longest, 3).expect("sound bounds");
    let mut latencies = Latencies { micros, failed: 0 };
    while let Some((delay, succeeded)) = reports.recv().await {
        let micros = u64::try_from(delay.as_micros()).unwrap_or(longest);
        latencies.micros.saturating_record(micros);
        latencies.failed += u64::from(!succeeded);
    }
    latencies
}

/// Returns numbers that are the same in every run and have no pattern that the server could
/// exploit.
fn scramble(number: u64) -> u64 {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}
