//! Runs one small program with its test: `corpus CASE buggy|fixed`. Each client has all endpoints.
//! The process panics if the test fails.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp::Equal, DeleteOptions, Error, EventType, GetOptions, KeyValue,
    LockOptions, PutOptions, Txn, TxnOp, WatchOptions,
};
use tokio::{join, select};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Vec::from_iter(std::env::args());
    let is_fixed = arguments[2] == "fixed";
    match arguments[1].as_str() {
        "lock" => lock(is_fixed).await,
        "dequeue" => dequeue(is_fixed).await,
        "keep-alive" => keep_alive(is_fixed).await,
        "restart" | "merge" => routes(if is_fixed { "" } else { &arguments[1] }).await,
        other => panic!("unknown case {other}"),
    }
}

async fn connect() -> Client {
    let endpoints = std::env::var("ETCD_ENDPOINTS").unwrap();
    retry(async || Client::connect(Vec::from_iter(endpoints.split(',')), None).await).await
}

async fn sleep(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        match call().await {
            Ok(result) => return result,
            Err(_) => sleep(20).await,
        }
    }
}

/// Returns the pairs with a prefix, and the revision of the read.
async fn list(client: &mut Client, prefix: &str) -> (Vec<KeyValue>, i64) {
    let all = || Some(GetOptions::new().with_prefix());
    let mut found = retry(async || client.get(prefix, all()).await).await;
    (found.take_kvs(), found.header().unwrap().revision())
}

async fn eventually(expected: usize, mut check: impl AsyncFnMut() -> usize) {
    for _ in 0..100 {
        if check().await == expected {
            return;
        }
        sleep(100).await;
    }
    assert_eq!(check().await, expected);
}

/// Books tickets under a lock of the Lock service. Bug: the write has no condition.
async fn lock(is_fixed: bool) {
    let tickets = async |client: &mut Client| {
        let (found, _) = list(client, "tickets").await;
        let text = found.first().map_or("", |kv| kv.value_str().unwrap());
        BTreeSet::from_iter(text.split_whitespace().map(String::from))
    };
    let book = async |client: &mut Client, lease, ticket: &str| {
        let lock = client
            .lock("booking", Some(LockOptions::new().with_lease(lease)))
            .await?;
        let mut booked = tickets(client).await;
        booked.insert(ticket.to_owned());
        let is_held = is_fixed.then(|| Compare::lease(lock.key(), Equal, lease));
        let put = TxnOp::put("tickets", Vec::from_iter(booked).join(" "), None);
        let txn = Txn::new().when(Vec::from_iter(is_held)).and_then([put]);
        Ok::<_, Error>(client.txn(txn).await?.succeeded())
    };
    let worker = async |row: char| {
        let mut client = connect().await;
        for ticket in (0..2).map(|number| format!("{row}{number}")) {
            loop {
                let lease = retry(async || client.lease_grant(5, None).await).await.id();
                let result = book(&mut client, lease, &ticket).await;
                // If this fails, the lease expires.
                let _ = client.lease_revoke(lease).await;
                if matches!(result, Ok(true)) {
                    break;
                }
            }
        }
    };
    join!(worker('a'), worker('b'), worker('c'));
    assert_eq!(tickets(&mut connect().await).await.len(), 6);
}

/// Takes jobs from a queue. Bug: the deletion that returns a job is repeated after an error.
async fn dequeue(is_fixed: bool) {
    let mut client = connect().await;
    let jobs = Vec::from_iter((0..8).map(|job| format!("queue/{job}")));
    for job in &jobs {
        retry(async || client.put(job.as_str(), "work", None).await).await;
    }
    let worker = async |name: &str| {
        let (mut client, mut taken) = (connect().await, 0);
        for job in jobs.iter().map(String::as_str) {
            if is_fixed {
                let owner = format!("taken/{job}");
                let is_new = Compare::version(owner.as_str(), Equal, 0);
                let take = [
                    TxnOp::delete(job, None),
                    TxnOp::put(owner.as_str(), name, None),
                ];
                let txn = Txn::new().when([is_new]).and_then(take);
                retry(async || client.txn(txn.clone()).await).await;
                taken +=
                    usize::from(list(&mut client, &owner).await.0[0].value() == name.as_bytes());
            } else {
                let options = || Some(DeleteOptions::new().with_prev_key());
                taken += retry(async || client.delete(job, options()).await)
                    .await
                    .prev_kvs()
                    .len();
            }
        }
        taken
    };
    let (a, b) = join!(worker("a"), worker("b"));
    assert_eq!(a + b, jobs.len());
}

/// Keeps a node registered. Bug: the task that renews the lease ends at its first error.
async fn keep_alive(is_fixed: bool) {
    let (mut client, is_registered) = (connect().await, RefCell::new(false));
    let mut register = async || {
        let lease = client.lease_grant(3, None).await?.id();
        client
            .put("nodes/a", "up", Some(PutOptions::new().with_lease(lease)))
            .await?;
        is_registered.replace(true);
        let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
        loop {
            sleep(500).await;
            keeper.keep_alive().await?;
            if responses
                .message()
                .await?
                .is_none_or(|response| response.ttl() <= 0)
            {
                return Ok::<(), Error>(());
            }
        }
    };
    let service = async {
        while is_fixed || !*is_registered.borrow() {
            let _ = register().await;
            sleep(20).await;
        }
        std::future::pending().await
    };
    let test = async {
        eventually(1, async || usize::from(*is_registered.borrow())).await;
        let mut observer = connect().await;
        sleep(200).await;
        eventually(1, async || list(&mut observer, "nodes/").await.0.len()).await;
    };
    select! { () = service => {}, () = test => {} }
}

/// Mirrors a table. Bugs: the watch restarts without a revision, or a new read is merged into the
/// old table.
async fn routes(bug: &str) {
    let (mut client, mut writer) = (connect().await, connect().await);
    let table = RefCell::new(BTreeSet::new());
    let (all, mut last) = list(&mut client, "routes/").await;
    assert!(all.is_empty());
    let mirror = async {
        let mut start = last + 1;
        loop {
            let options = WatchOptions::new().with_prefix().with_start_revision(start);
            let mut watch = client.watch("routes/", Some(options)).await;
            while let Ok(stream) = &mut watch
                && let Ok(Some(response)) = stream.message().await
            {
                for event in response.events() {
                    let kv = event.kv().unwrap();
                    match event.event_type() {
                        EventType::Put => table.borrow_mut().insert(kv.key().to_vec()),
                        EventType::Delete => table.borrow_mut().remove(kv.key()),
                    };
                    last = kv.mod_revision();
                }
                if response.canceled() {
                    let all;
                    (all, last) = list(&mut client, "routes/").await;
                    table.borrow_mut().retain(|_| bug == "merge");
                    table
                        .borrow_mut()
                        .extend(all.iter().map(|kv| kv.key().to_vec()));
                    break;
                }
            }
            sleep(20).await;
            start = if bug == "restart" { 0 } else { last + 1 };
        }
    };
    let test = async {
        for step in 0..9 {
            let key = format!("routes/{}", step % 6);
            match step < 6 {
                true => drop(retry(async || writer.put(key.as_str(), "up", None).await).await),
                false => drop(retry(async || writer.delete(key.as_str(), None).await).await),
            }
            sleep(10).await;
        }
        let expected = BTreeSet::from([3, 4, 5].map(|at| format!("routes/{at}").into_bytes()));
        eventually(0, async || {
            table.borrow().symmetric_difference(&expected).count()
        })
        .await;
    };
    select! { () = mirror => {}, () = test => {} }
}
