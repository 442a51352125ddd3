//! Follows the keys under a prefix without missing a change when connections fail.

use super::{
    etcd::{Client, Error, EventType, GetOptions, KeyValue, WatchOptions, may_pass, sleep},
    retry::{self, PAUSE},
};

/// Update for a follower.
pub enum News<'a> {
    /// All existing keys. Keys that are missing here were deleted.
    All(&'a [KeyValue]),
    /// A key was written.
    Put(&'a KeyValue),
    /// A key was deleted.
    Gone(&'a KeyValue),
}

/// Passes all keys under a prefix and then each change in order to the callback, until it returns
/// `Some`.
pub async fn follow<T>(
    client: &Client,
    prefix: &str,
    mut tell: impl FnMut(News<'_>) -> Option<T>,
) -> Result<T, Error> {
    loop {
        let all = retry::get(client, prefix, GetOptions::new().with_prefix()).await?;
        if let Some(done) = tell(News::All(all.kvs())) {
            return Ok(done);
        }
        // Starts after the revision of the read, so that no change is missed.
        let revision = all.header().map_or(0, |header| header.revision());
        if let Some(done) = changes(client, prefix, revision, &mut tell).await {
            return Ok(done);
        }
    }
}

/// Passes each change after a revision to the callback until it returns `Some`. Returns `None` if
/// changes cannot be delivered, because they were compacted or exceed the client's size limit. The
/// caller must then read the current keys.
pub async fn changes<T>(
    client: &Client,
    prefix: &str,
    mut revision: i64,
    mut tell: impl FnMut(News<'_>) -> Option<T>,
) -> Option<T> {
    loop {
        let options = WatchOptions::new()
            .with_prefix()
            .with_start_revision(revision + 1);
        let mut watch = client.clone().watch(prefix, Some(options)).await;
        // After a lost connection, the next watch starts after the last delivered change.
        while let Ok(stream) = &mut watch {
            let answer = match stream.message().await {
                Ok(Some(answer)) => answer,
                Err(error) if !may_pass(&error) => {
                    sleep(PAUSE).await;
                    return None;
                }
                Ok(None) | Err(_) => break,
            };
            for event in answer.events() {
                let Some(pair) = event.kv() else { continue };
                let done = tell(match event.event_type() {
                    EventType::Put => News::Put(pair),
                    EventType::Delete => News::Gone(pair),
                });
                if done.is_some() {
                    return done;
                }
                revision = pair.mod_revision();
            }
            if answer.canceled() {
                sleep(PAUSE).await;
                return None;
            }
        }
        sleep(PAUSE).await;
    }
}
