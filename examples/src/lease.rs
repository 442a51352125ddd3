//! A lease: its keys are deleted when it is no longer renewed, which shows other clients that a
//! process has failed.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use super::{
    etcd::{Client, Error, Instant, may_pass, sleep},
    retry::PAUSE,
};

/// A lease and the time until which it is certainly alive.
pub struct Lease {
    pub id: i64,
    client: Client,
    lasts: Duration,
    ends: Instant,
}

impl Lease {
    /// Creates a lease of `seconds`.
    pub async fn grant(client: &Client, seconds: i64) -> Result<Self, Error> {
        loop {
            // Measured from before the request. The server starts its timer later, so the lease
            // ends earlier for this client than for all others.
            let asked = Instant::now();
            match client.clone().lease_grant(seconds, None).await {
                Ok(granted) => {
                    let lasts = Duration::from_secs(granted.ttl().unsigned_abs());
                    return Ok(Self {
                        id: granted.id(),
                        client: client.clone(),
                        lasts,
                        ends: asked + lasts,
                    });
                }
                // A lease that was granted although the request failed expires by itself.
                Err(error) if may_pass(&error) => sleep(PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns true if the lease is certainly alive.
    pub fn is_alive(&self) -> bool {
        Instant::now() < self.ends
    }

    /// Renews the lease until it is lost.
    pub async fn keep(&mut self) {
        let mut pause = self.lasts / 3;
        loop {
            let mut client = self.client.clone();
            let renewal = async {
                sleep(pause).await;
                let asked = Instant::now();
                let answer = client.lease_keep_alive(self.id).await;
                Some(answer.map(|_| asked))
            };
            let end = async {
                sleep(self.ends.saturating_duration_since(Instant::now())).await;
                None
            };
            match first(renewal, end).await {
                Some(Ok(asked)) => (self.ends, pause) = (asked + self.lasts, self.lasts / 3),
                Some(Err(error)) if may_pass(&error) => pause = PAUSE,
                // The lease does not exist any more, or no renewal succeeded in time.
                Some(Err(_)) | None => return,
            }
        }
    }

    /// Runs `work` and renews the lease meanwhile. Returns `None` if the lease was lost: `work` was
    /// then cancelled, because another client may have taken it over.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let lost = async {
            self.keep().await;
            None
        };
        first(lost, async { Some(work.await) }).await
    }

    /// Revokes the lease and deletes its keys immediately.
    pub async fn end(mut self) {
        // If all attempts fail, the lease expires.
        while let Err(error) = self.client.lease_revoke(self.id).await
            && may_pass(&error)
            && self.is_alive()
        {
            sleep(PAUSE).await;
        }
    }
}

/// Runs two futures concurrently until one completes, and drops the other.
pub async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    let (mut one, mut other) = (pin!(one), pin!(other));
    poll_fn(|context| match one.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(done),
        Poll::Pending => other.as_mut().poll(context),
    })
    .await
}
