//! A fair distributed lock with a fencing token.

use super::{
    etcd::{
        Client, Compare, CompareOp, Error, GetOptions, PutOptions, SortOrder, SortTarget, Txn,
        TxnOp, TxnResponse,
    },
    follow::{News, changes},
    retry,
};

/// A place in the queue for a lock. The first one in the queue holds the lock.
pub struct Lock {
    client: Client,
    line: String,
    /// Key of this place in the queue. Deleted when its lease ends.
    key: String,
    /// Fencing token: the revision at which the key was created. Later holders have greater tokens,
    /// so a protected resource can reject writes of earlier holders.
    pub token: i64,
}

impl Lock {
    /// Joins the queue of the lock with this name.
    ///
    /// The lease identifies the place, so use a new one for each call, and end it after `unlock`.
    pub async fn join_queue(
        client: &Client,
        name: &str,
        who: &str,
        lease: i64,
    ) -> Result<Self, Error> {
        let line = format!("{name}/");
        let key = format!("{line}{lease:016x}");
        // If a first attempt succeeded but its response was lost, the key exists and keeps its
        // place.
        let absent = Compare::version(key.as_str(), CompareOp::Equal, 0);
        let put = TxnOp::put(key.as_str(), who, Some(PutOptions::new().with_lease(lease)));
        let get = TxnOp::get(key.as_str(), None);
        let txn = Txn::new()
            .when([absent])
            .and_then([put, get.clone()])
            .or_else([get]);
        let found = retry::found(&retry::txn(client, txn).await?);
        Ok(Self {
            client: client.clone(),
            line,
            key,
            token: found.map_or(0, |pair| pair.create_revision()),
        })
    }

    /// Waits until this place is the first in the queue. Returns false if it is no longer in the
    /// queue.
    pub async fn wait(&self) -> Result<bool, Error> {
        loop {
            let answer = self.read_predecessor().await?;
            if !answer.succeeded() {
                return Ok(false);
            }
            // Each waits only for its predecessor, so that a release wakes one client and not all.
            let Some(before) = retry::found(&answer) else {
                return Ok(true);
            };
            let revision = answer.header().map_or(0, |header| header.revision());
            let key = String::from_utf8_lossy(before.key());
            let is_gone = |news: News<'_>| matches!(news, News::Gone(_)).then_some(());
            changes(&self.client, &key, revision, is_gone).await;
        }
    }

    /// Reads the key before this one in the queue. The transaction fails if this place is lost.
    async fn read_predecessor(&self) -> Result<TxnResponse, Error> {
        let before = GetOptions::new()
            .with_prefix()
            .with_max_create_revision(self.token - 1)
            .with_sort(SortTarget::Create, SortOrder::Descend)
            .with_limit(1);
        let get = TxnOp::get(self.line.as_str(), Some(before));
        let txn = Txn::new().when([self.is_ours()]).and_then([get]);
        retry::txn(&self.client, txn).await
    }

    /// Writes a key if this client holds the lock. The store checks that atomically, because the
    /// lease may have expired since the last check of the local clock.
    pub async fn write(&self, key: &str, value: &str) -> Result<bool, Error> {
        // A place without a predecessor is the first one for as long as its key exists.
        if retry::found(&self.read_predecessor().await?).is_some() {
            return Ok(false);
        }
        loop {
            let get = TxnOp::get(key, None);
            let txn = Txn::new().when([self.is_ours()]).and_then([get]);
            let before = retry::txn(&self.client, txn).await?;
            if !before.succeeded() {
                return Ok(false);
            }
            let revision = retry::found(&before).map_or(0, |pair| pair.mod_revision());
            // Without this comparison, a delayed attempt could undo a later write of this holder.
            let unchanged = Compare::mod_revision(key, CompareOp::Equal, revision);
            let put = TxnOp::put(key, value, None);
            let txn = Txn::new().when([self.is_ours(), unchanged]).and_then([put]);
            if retry::txn(&self.client, txn).await?.succeeded() {
                return Ok(true);
            }
        }
    }

    /// Releases the lock or the place in the queue.
    pub async fn unlock(self) -> Result<(), Error> {
        let delete = TxnOp::delete(self.key.as_str(), None);
        let txn = Txn::new().when([self.is_ours()]).and_then([delete]);
        retry::txn(&self.client, txn).await.map(|_| ())
    }

    fn is_ours(&self) -> Compare {
        Compare::create_revision(self.key.as_str(), CompareOp::Equal, self.token)
    }
}
