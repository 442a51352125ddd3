//! Clients that repeat calls of all kinds and panic at the first failed or duplicated one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use fated::pb::{
    etcdserverpb::{PutRequest, RangeRequest, TxnRequest, request_op},
    v3electionpb::{CampaignRequest, ResignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

use crate::support::{Client, Server, wait_for};

pub use crate::support::{TIMEOUT, cluster::SLOW_ELECTIONS};

/// Threads that repeat one step each, with a key of their own and the number of the repetition.
#[derive(Default)]
pub struct Writers {
    stop: Arc<AtomicBool>,
    threads: Vec<(JoinHandle<()>, Arc<AtomicI64>)>,
}

impl Writers {
    pub fn spawn(&mut self, step: impl Fn(&Bytes, i64) + Send + 'static) {
        static KEYS: AtomicI64 = AtomicI64::new(0);
        let key = format!("writer{}", KEYS.fetch_add(1, Ordering::Relaxed)).into();
        let steps = Arc::new(AtomicI64::new(0));
        let (stop, counter) = (Arc::clone(&self.stop), Arc::clone(&steps));
        let thread = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                step(&key, counter.fetch_add(1, Ordering::Relaxed));
            }
        });
        self.threads.push((thread, steps));
    }

    /// Starts one thread for each kind of call.
    pub fn spawn_all_kinds(&mut self, connect: impl Fn() -> Client) {
        for step in [put_with_leader, txn_and_read, lease, lock, election] {
            let client = connect().with_timeout(TIMEOUT);
            self.spawn(move |key, number| step(&client, key, number));
        }
    }

    /// Waits until each thread has started and completed a further step.
    pub fn await_progress(&self) {
        let targets = self
            .threads
            .iter()
            .map(|(_, steps)| steps.load(Ordering::Relaxed) + 2);
        for ((thread, steps), target) in self.threads.iter().zip(targets.collect::<Vec<_>>()) {
            let reached = wait_for(TIMEOUT, || {
                assert!(!thread.is_finished(), "a call has failed");
                (steps.load(Ordering::Relaxed) >= target).then_some(())
            });
            reached.expect("the writer makes progress");
        }
    }

    pub fn finish(mut self) {
        self.await_progress();
        self.stop.store(true, Ordering::Relaxed);
        for (thread, _) in self.threads.drain(..) {
            thread.join().expect("no call fails");
        }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Waits until all members resend writes and follow one leader. Returns its index.
pub fn await_resends(members: &[Server]) -> usize {
    let leader = wait_for(TIMEOUT, || {
        let resends = |member: &Server| member.metric("fated_server_resends_writes") == 1;
        members.iter().all(resends).then_some(())?;
        let statuses = members.iter().map(|member| member.client().status().ok());
        let statuses: Vec<_> = statuses.collect::<Option<_>>()?;
        let mut ids = statuses
            .iter()
            .map(|status| status.header.unwrap().member_id);
        ids.position(|id| statuses.iter().all(|status| status.leader == id))
    });
    leader.expect("all members accept resent writes")
}

/// Returns a put that reports the previous version, which is the number of earlier writes.
pub fn counted_put(key: &Bytes) -> PutRequest {
    PutRequest {
        key: key.clone(),
        prev_kv: true,
        ..Default::default()
    }
}

fn put_with_leader(client: &Client, key: &Bytes, number: i64) {
    let mut request = tonic::Request::new(counted_put(key));
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let response = client.run(client.kv().put(request)).unwrap();
    assert_eq!(response.prev_kv.map_or(0, |kv| kv.version), number);
}

fn txn_and_read(client: &Client, key: &Bytes, number: i64) {
    let success = vec![request_op::Request::RequestPut(counted_put(key)).into()];
    client
        .txn(TxnRequest {
            success,
            ..Default::default()
        })
        .unwrap();
    let read = client.range(RangeRequest {
        key: key.clone(),
        ..Default::default()
    });
    assert_eq!(read.unwrap().kvs[0].version, number + 1);
}

fn lease(client: &Client, _: &Bytes, _: i64) {
    let id = client.grant(600, 0).unwrap().id;
    assert_eq!(client.keep_alive(id).unwrap().ttl, 600);
    client.revoke(id).unwrap();
}

fn lock(client: &Client, name: &Bytes, _: i64) {
    let mut service = LockClient::new(client.channel());
    let request = LockRequest {
        name: name.clone(),
        lease: 0,
    };
    let key = client.run(service.lock(request)).unwrap().key;
    client.run(service.unlock(UnlockRequest { key })).unwrap();
}

fn election(client: &Client, name: &Bytes, _: i64) {
    let mut service = ElectionClient::new(client.channel());
    let request = CampaignRequest {
        name: name.clone(),
        ..Default::default()
    };
    let leader = client.run(service.campaign(request)).unwrap().leader;
    client
        .run(service.resign(ResignRequest { leader }))
        .unwrap();
}
