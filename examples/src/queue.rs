//! A queue: each item is processed by one worker, in the order of arrival. A barrier can stop the
//! distribution of items.
//!
//! A worker claims an item with a separate key under its lease, and removes the item only when it
//! is finished. If the worker fails, its lease expires and another worker takes the item.

use super::{
    etcd::{
        Client, Compare, CompareOp, Error, GetOptions, KeyValue, PutOptions, SortOrder, SortTarget,
        Txn, TxnOp,
    },
    follow::changes,
    retry,
};

/// A named queue.
pub struct Queue {
    client: Client,
    name: String,
}

/// A claimed item.
pub struct Item {
    pub id: String,
    pub value: String,
    lease: i64,
}

impl Queue {
    pub fn new(client: &Client, name: &str) -> Self {
        let client = client.clone();
        let name = format!("queues/{name}");
        Self { client, name }
    }

    /// Adds an item. The id must never be reused.
    pub async fn add(&self, id: &str, value: &str, lease: i64) -> Result<(), Error> {
        // If the response is lost, the item may exist or may already be finished. The receipt key
        // shows that. It is deleted with the lease, after which the store rejects further retries.
        let receipt = format!("{}/receipts/{id}", self.name);
        let first = Compare::version(receipt.as_str(), CompareOp::Equal, 0);
        let under_lease = PutOptions::new().with_lease(lease);
        let txn = Txn::new().when([first]).and_then([
            TxnOp::put(self.item(id), value, None),
            TxnOp::put(receipt, "", Some(under_lease)),
        ]);
        retry::txn(&self.client, txn).await.map(|_| ())
    }

    /// Claims the oldest free item, or waits for one. The lease identifies the worker, so two
    /// workers must not share it.
    pub async fn take(&self, lease: i64) -> Result<Item, Error> {
        loop {
            let oldest_first = GetOptions::new()
                .with_prefix()
                .with_keys_only()
                .with_sort(SortTarget::Create, SortOrder::Ascend);
            let all = retry::get(&self.client, &format!("{}/", self.name), oldest_first).await?;
            let has = |key: &str| all.kvs().iter().any(|pair| pair.key() == key.as_bytes());
            let items = all.kvs().iter().filter_map(|pair| self.id(pair));
            let mut free = items.filter(|id| !has(&self.taken(id)));
            match free.next().filter(|_| !has(&self.barrier())) {
                Some(id) => {
                    if let Some(item) = self.try_take(id, lease).await? {
                        return Ok(item);
                    }
                }
                None => {
                    // Starts after the revision of the read, so that no change is missed.
                    let revision = all.header().map_or(0, |header| header.revision());
                    changes(&self.client, &format!("{}/", self.name), revision, |_| {
                        Some(())
                    })
                    .await;
                }
            }
        }
    }

    /// Claims an item if it still exists, is free, and no barrier is set.
    async fn try_take(&self, id: &str, lease: i64) -> Result<Option<Item>, Error> {
        let read = retry::get(&self.client, &self.item(id), GetOptions::new()).await?;
        let Some(pair) = read.kvs().first() else {
            return Ok(None);
        };
        let taken = self.taken(id);
        let absent = |key| Compare::version(key, CompareOp::Equal, 0);
        let same = Compare::mod_revision(pair.key(), CompareOp::Equal, pair.mod_revision());
        let under_lease = PutOptions::new().with_lease(lease);
        let txn = Txn::new()
            .when([same, absent(taken.clone()), absent(self.barrier())])
            .and_then([TxnOp::put(taken.as_str(), "", Some(under_lease))])
            .or_else([TxnOp::get(taken, None)]);
        let answer = retry::txn(&self.client, txn).await?;
        // Also claimed if a first attempt succeeded and its response was lost.
        let is_ours = |by: KeyValue| by.lease() == lease;
        let is_taken = answer.succeeded() || retry::found(&answer).is_some_and(is_ours);
        Ok(is_taken.then(|| Item {
            id: id.to_owned(),
            value: String::from_utf8_lossy(pair.value()).into_owned(),
            lease,
        }))
    }

    /// Removes a finished item. Returns false if the claim was lost. Another worker then processes
    /// the item, unless an attempt whose response was lost has removed it.
    pub async fn finish(&self, item: &Item) -> Result<bool, Error> {
        let taken = self.taken(&item.id);
        let is_ours = || Compare::lease(taken.as_str(), CompareOp::Equal, item.lease);
        // Uses two transactions, so that the first one can be repeated.
        let remove = |key| {
            Txn::new()
                .when([is_ours()])
                .and_then([TxnOp::delete(key, None)])
        };
        let answer = retry::txn(&self.client, remove(self.item(&item.id))).await?;
        retry::txn(&self.client, remove(taken.clone())).await?;
        Ok(answer.succeeded())
    }

    /// Sets the barrier: no further items are claimed.
    pub async fn hold(&self) -> Result<(), Error> {
        let put = TxnOp::put(self.barrier(), "", None);
        self.change_barrier(put).await
    }

    /// Lifts the barrier.
    pub async fn release(&self) -> Result<(), Error> {
        let delete = TxnOp::delete(self.barrier(), None);
        self.change_barrier(delete).await
    }

    /// Applies a change, and makes all earlier attempts fail. The comparison needs a key of its
    /// own, because a barrier that was set and removed looks like one that never existed.
    async fn change_barrier(&self, change: TxnOp) -> Result<(), Error> {
        let key = format!("{}/barrier-changes", self.name);
        loop {
            let before = retry::get(&self.client, &key, GetOptions::new()).await?;
            let version = before.kvs().first().map_or(0, KeyValue::version);
            let unchanged = Compare::version(key.as_str(), CompareOp::Equal, version);
            let writes = [change.clone(), TxnOp::put(key.as_str(), "", None)];
            let txn = Txn::new().when([unchanged]).and_then(writes);
            if retry::txn(&self.client, txn).await?.succeeded() {
                return Ok(());
            }
        }
    }

    fn barrier(&self) -> String {
        format!("{}/barrier", self.name)
    }

    fn item(&self, id: &str) -> String {
        format!("{}/items/{id}", self.name)
    }

    fn taken(&self, id: &str) -> String {
        format!("{}/taken/{id}", self.name)
    }

    /// Returns the id of an item, or `None` if the pair is no item.
    fn id<'a>(&self, pair: &'a KeyValue) -> Option<&'a str> {
        let key = str::from_utf8(pair.key()).ok()?;
        key.strip_prefix(&self.item(""))
    }
}
