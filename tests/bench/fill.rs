//! Fills an empty server with keys, in transactions of 100 puts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use fated::pb::etcdserverpb::request_op::Request;
use tokio::task::JoinSet;

use crate::{
    client::{Conn, frame},
    key,
    methods::{TXN, put, txn},
};

/// Puts per transaction. Below etcd's default limit.
pub const BATCH: u64 = 100;
/// Number of concurrent transactions.
const WORKERS: u64 = 10;

/// Writes `keys` keys with this value.
pub async fn run(conn: &Conn, keys: u64, value: &Bytes) -> Result<(), String> {
    let key_for = |number| Bytes::from(key(number));
    write_numbered(conn, keys, value, key_for).await
}

/// Writes the keys that `key_for` returns for the numbers below `keys`.
pub async fn write_numbered(
    conn: &Conn,
    keys: u64,
    value: &Bytes,
    key_for: impl Fn(u64) -> Bytes + Clone + Send + 'static,
) -> Result<(), String> {
    let mut workers = JoinSet::new();
    let next = Arc::new(AtomicU64::new(0));
    for _ in 0..WORKERS {
        let (mut conn, value) = (conn.clone(), value.clone());
        let (key_for, next) = (key_for.clone(), Arc::clone(&next));
        workers.spawn(async move {
            loop {
                let from = next.fetch_add(BATCH, Ordering::Relaxed);
                if from >= keys {
                    return Ok::<(), String>(());
                }
                let numbers = from..keys.min(from + BATCH);
                let puts = numbers.map(|number| Request::RequestPut(put(key_for(number), &value)));
                let filled = conn.count(&TXN, frame(&txn(puts))).await;
                filled.map_err(|reason| format!("filling: {reason}"))?;
            }
        });
    }
    while let Some(done) = workers.join_next().await {
        done.map_err(|error| error.to_string())??;
    }
    Ok(())
}
