//! Publishes a configuration value to all subscribers.

use super::{
    etcd::{Client, Compare, CompareOp, Error, GetOptions, KeyValue, Txn, TxnOp},
    follow::{News, follow},
    retry,
};

/// Publishes a value in place of any current one. Returns false if another client published one
/// during this call.
pub async fn publish(client: &Client, key: &str, value: &str) -> Result<bool, Error> {
    let before = retry::get(client, key, GetOptions::new()).await?;
    let revision = before.kvs().first().map_or(0, KeyValue::mod_revision);
    replace(client, key, value, revision).await
}

/// Publishes a value in place of the one with this modification revision, or of none for 0. Returns
/// false if the key has another value by now. Use it for a value that depends on the earlier one.
pub async fn replace(
    client: &Client,
    key: &str,
    value: &str,
    revision: i64,
) -> Result<bool, Error> {
    // Without the comparison, a delayed retry could restore an old value.
    let unchanged = Compare::mod_revision(key, CompareOp::Equal, revision);
    let txn = Txn::new()
        .when([unchanged])
        .and_then([TxnOp::put(key, value, None)])
        .or_else([TxnOp::get(key, None)]);
    let answer = retry::txn(client, txn).await?;
    let is_ours = |pair: KeyValue| pair.value() == value.as_bytes();
    Ok(answer.succeeded() || retry::found(&answer).is_some_and(is_ours))
}

/// Passes the current value and each later one to the callback until it returns `Some`.
pub async fn subscribe<T>(
    client: &Client,
    key: &str,
    mut tell: impl FnMut(&KeyValue) -> Option<T>,
) -> Result<T, Error> {
    let is_it = |pair: &&KeyValue| pair.key() == key.as_bytes();
    follow(client, key, |news| match news {
        News::All(pairs) => pairs.iter().find(is_it).and_then(&mut tell),
        News::Put(pair) => Some(pair).filter(is_it).and_then(&mut tell),
        News::Gone(_) => None,
    })
    .await
}
