//! Checks that writes, watches, leases and locks survive a crash of the leader, and that the client
//! leaves a silent member.

use crate::{Check, Done, Suite, equal};
use etcd_client::{
    Client, GetOptions, LeaseTimeToLiveOptions, LockOptions, PutOptions, WatchOptions,
};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Events of a watch: the count of each key, and whether they were in order.
#[derive(Default)]
struct Record {
    times: BTreeMap<Vec<u8>, i64>,
    last: i64,
    /// Id of the member that sent the last event.
    member: u64,
    disorder: Option<String>,
}

/// Repeats a call until it succeeds. The crate does not retry by itself.
async fn insist<T>(mut call: impl AsyncFnMut() -> Result<T, etcd_client::Error>) -> T {
    loop {
        if let Ok(Ok(answer)) = timeout(Duration::from_secs(3), call()).await {
            return answer;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Writes keys until `stop` is set, and retries each until it is acknowledged.
async fn write(client: Client, dir: String, written: Arc<AtomicU32>, stop: Arc<AtomicBool>) {
    while !stop.load(Relaxed) {
        let key = format!("{dir}{:06}", written.load(Relaxed));
        let mut put = client.clone();
        while !matches!(
            timeout(Duration::from_secs(3), put.put(key.clone(), "1", None)).await,
            Ok(Ok(_))
        ) {
            sleep(Duration::from_millis(20)).await;
        }
        written.fetch_add(1, Relaxed);
        sleep(Duration::from_millis(5)).await;
    }
}

/// Watches, and restarts after the last event when the stream ends with its member.
async fn watch(client: Client, dir: String, record: Arc<Mutex<Record>>) {
    loop {
        let next = record.lock().expect("no panic").last + 1;
        let options = WatchOptions::new().with_prefix().with_start_revision(next);
        let begun = client.clone().watch(dir.clone(), Some(options)).await;
        let Ok(mut stream) = begun else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        while let Ok(Some(answer)) = stream.message().await {
            let mut record = record.lock().expect("no panic");
            for kv in answer.events().iter().filter_map(|event| event.kv()) {
                if kv.mod_revision() <= record.last {
                    let text = format!("revision {} came after {}", kv.mod_revision(), record.last);
                    record.disorder = Some(text);
                }
                record.last = kv.mod_revision();
                record.member = answer.header().expect("a header").member_id();
                *record.times.entry(kv.key().to_vec()).or_default() += 1;
            }
        }
    }
}

/// Renews a lease, opens a new stream whenever one ends, and counts the responses.
async fn keep(client: Client, lease: i64, kept: Arc<AtomicU32>) {
    loop {
        if let Ok((mut keeper, mut answers)) = client.clone().lease_keep_alive(lease).await {
            while keeper.keep_alive().await.is_ok() {
                match timeout(Duration::from_secs(3), answers.message()).await {
                    Ok(Ok(Some(answer))) if answer.ttl() > 0 => kept.fetch_add(1, Relaxed),
                    _ => break,
                };
                sleep(Duration::from_millis(500)).await;
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

pub async fn all(suite: &Suite) {
    let c = suite.folder("kill");
    let began = c
        .client
        .clone()
        .get(c.dir.clone(), None)
        .await
        .expect("a read");
    let record = Arc::new(Mutex::new(Record {
        last: began.header().expect("a header").revision(),
        ..Record::default()
    }));
    let (written, kept) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
    let (stop, flow) = (Arc::new(AtomicBool::new(false)), c.key("flow/"));
    let lease = c
        .client
        .clone()
        .lease_grant(15, None)
        .await
        .expect("a lease")
        .id();
    let options = PutOptions::new().with_lease(lease);
    c.client
        .clone()
        .put(c.key("kept"), "1", Some(options))
        .await
        .expect("a put");
    let options = LockOptions::new().with_lease(lease);
    let held = c
        .client
        .clone()
        .lock(c.key("lock"), Some(options))
        .await
        .expect("a lock");

    tokio::spawn(watch(c.client.clone(), flow.clone(), record.clone()));
    tokio::spawn(keep(c.client.clone(), lease, kept.clone()));
    let writer = write(
        c.client.clone(),
        flow.clone(),
        written.clone(),
        stop.clone(),
    );
    let writer = tokio::spawn(writer);
    sleep(Duration::from_millis(500)).await;
    suite.tell("ready for the kill", "killed").await;
    let (killed, before) = (Instant::now(), written.load(Relaxed));

    suite
        .check("kill/writes", async |_| {
            while written.load(Relaxed) < before + 100 {
                sleep(Duration::from_millis(20)).await;
            }
            equal(
                "under 20 seconds",
                killed.elapsed() < Duration::from_secs(15),
                true,
            )
        })
        .await;
    suite
        .check("kill/lease", async |_| {
            still_kept(c.clone(), lease, &kept).await
        })
        .await;
    suite
        .check("kill/lock", async |_| {
            still_locked(c.clone(), held.key()).await
        })
        .await;
    suite.tell("bring it back", "back").await;
    sleep(Duration::from_millis(500)).await;
    stop.store(true, Relaxed);
    writer.await.expect("the writer ends");
    suite
        .check("kill/watch", async |_| {
            complete(c.client.clone(), flow, written.load(Relaxed), &record).await
        })
        .await;
}

/// Suspends the member that serves a watch, and writes until another serves it.
pub async fn leave_silent_member(suite: &Suite, c: Check) -> Done {
    let put = async || c.client.clone().put(c.key("a"), "1", None).await;
    let record = Arc::new(Mutex::new(Record {
        last: insist(put).await.header().ok_or("no header")?.revision(),
        ..Record::default()
    }));
    tokio::spawn(watch(c.client.clone(), c.dir.clone(), record.clone()));
    let member = || record.lock().expect("no panic").member;
    let write_while_served_by = async |id| {
        while member() == id {
            insist(put).await;
            sleep(Duration::from_millis(200)).await;
        }
    };
    write_while_served_by(0).await;
    let silent = member();
    suite.tell(&format!("suspend {silent}"), "suspended").await;
    write_while_served_by(silent).await;
    let record = record.lock().expect("no panic");
    equal("disorder", &record.disorder, &None)
}

async fn still_kept(c: Check, lease: i64, kept: &AtomicU32) -> Done {
    let before = kept.load(Relaxed);
    while kept.load(Relaxed) < before + 3 {
        sleep(Duration::from_millis(50)).await;
    }
    let keys = LeaseTimeToLiveOptions::new().with_keys();
    let told = insist(async || {
        c.client
            .clone()
            .lease_time_to_live(lease, Some(keys.clone()))
            .await
    })
    .await;
    equal(
        "time and keys",
        (told.ttl() > 10, told.keys().len()),
        (true, 2),
    )
}

async fn still_locked(c: Check, held: &[u8]) -> Done {
    let mut other = c.client.clone();
    let name = c.key("lock");
    // With its own lease it keeps its place in the queue over all retries.
    let contender = insist(async || c.client.clone().lease_grant(15, None).await)
        .await
        .id();
    let options = LockOptions::new().with_lease(contender);
    // An error only means that this member has crashed.
    let second = async {
        while other
            .lock(name.clone(), Some(options.clone()))
            .await
            .is_err()
        {}
    };
    let waited = timeout(Duration::from_secs(1), second).await;
    equal("another waits", waited.is_err(), true)?;
    insist(async || c.client.clone().unlock(held).await).await;
    let next = insist(async || {
        c.client
            .clone()
            .lock(name.clone(), Some(options.clone()))
            .await
    })
    .await;
    equal(
        "another has it",
        next.key().starts_with(name.as_bytes()),
        true,
    )
}

/// Compares the events of the watch with the store: every key must occur as often as it was
/// written.
async fn complete(mut client: Client, flow: String, written: u32, record: &Mutex<Record>) -> Done {
    let store = client
        .get(flow, Some(GetOptions::new().with_prefix()))
        .await?;
    equal("keys in the store", store.kvs().len(), written as usize)?;
    let last = store.kvs().iter().map(|kv| kv.mod_revision()).max();
    while Some(record.lock().expect("no panic").last) < last {
        sleep(Duration::from_millis(20)).await;
    }
    let record = record.lock().expect("no panic");
    equal("disorder", &record.disorder, &None)?;
    for kv in store.kvs() {
        let seen = record.times.get(kv.key()).copied();
        equal(
            &format!("events of {}", kv.key_str()?),
            seen,
            Some(kv.version()),
        )?;
    }
    Ok(())
}
