//! Hashes and verifies passwords on a separate thread, because bcrypt is slow by design. Verified
//! passwords are cached, so that clients that authenticate for every call cause little load. A
//! client can store a hash whose comparison takes days, so costly hashes have a second thread.
//!
//! Invariants: the cache holds only salted digests of a password and its stored hash, with a salt
//! that is random for each process. At most `QUEUE_LENGTH_MAX` operations wait. Further ones are
//! rejected. Each connection has one operation in the queue, so connections are served in rotation.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use fated_core::kernel::ApiError;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tonic::Status;

use crate::api::{
    port::{ApiSystem, BlockingJob},
    shares::{ClientShare, SharedResource},
    status,
};

/// Maximum number of waiting operations.
const QUEUE_LENGTH_MAX: usize = 1000;
/// Maximum number of cached passwords.
const CACHE_ENTRIES_MAX: usize = 10_000;
/// Maximum length of a password in bytes. bcrypt ignores the rest.
const PASSWORD_BYTES_MAX: usize = 72;
/// Highest cost of a hash that the common thread compares, unless the configured cost is higher. It
/// takes about a quarter of a second, and each further step doubles that.
const COMMON_COST_MAX: u32 = 12;
/// Hash that is compared if the user does not exist, so that the response time does not reveal it.
const UNKNOWN_USER_HASH: &str = "$2a$10$7EqJtq98hPqEX7fNZaFWoOhi5pYbQRsD0wZ6vJkk1oXfA8w9mJQ0a";

/// Hashes and verifies passwords.
pub(crate) struct PasswordHasher {
    cost: u32,
    /// Random salt of this process.
    salt: [u8; 32],
    verified: Arc<PasswordCache>,
    system: Arc<dyn ApiSystem>,
    work: PasswordQueue,
    costly_work: PasswordQueue,
}

/// Queue of a thread, which starts at the first operation.
type PasswordQueue = Mutex<Option<mpsc::Sender<BlockingJob>>>;

/// Salted digests of a stored hash, and of a password for it.
#[derive(Clone, Copy)]
struct PasswordDigests {
    stored: [u8; 32],
    password: [u8; 32],
}

/// Digest of the password that has last matched, by the digest of its stored hash.
#[derive(Default)]
struct PasswordCache(Mutex<BTreeMap<[u8; 32], [u8; 32]>>);

impl PasswordCache {
    /// Returns true if the password is the cached one. Any other removes that, because a client
    /// could otherwise tell right from wrong guesses by the delay, without waiting for bcrypt.
    fn confirms(&self, digests: PasswordDigests) -> bool {
        let mut passwords = self.0.lock().expect("lock is not poisoned");
        let is_cached = passwords.get(&digests.stored) == Some(&digests.password);
        if !is_cached {
            passwords.remove(&digests.stored);
        }
        is_cached
    }

    fn insert(&self, digests: PasswordDigests) {
        let mut passwords = self.0.lock().expect("lock is not poisoned");
        if passwords.len() >= fated_core::bound!("login cache_entries", CACHE_ENTRIES_MAX) {
            passwords.clear();
        }
        passwords.insert(digests.stored, digests.password);
    }
}

impl std::fmt::Debug for PasswordHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PasswordHasher({})", self.cost)
    }
}

impl PasswordHasher {
    /// Creates the component. `cost` is the bcrypt cost of new hashes.
    pub fn new(cost: u32, system: Arc<dyn ApiSystem>) -> Self {
        let mut salt = [0; 32];
        system.fill_random(&mut salt);
        Self {
            cost,
            salt,
            verified: Arc::default(),
            system,
            work: Mutex::default(),
            costly_work: Mutex::default(),
        }
    }

    /// Returns the hash of a new password in the format of etcd.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let (cost, mut salt) = (self.cost, [0; 16]);
        self.system.fill_random(&mut salt);
        let work = move || bcrypt::hash_with_salt(password, cost, salt);
        let permit = queue_permit().await;
        let (hashed, _) = self.run_on_worker(&self.work, permit, work).await?;
        let parts = hashed.map_err(|error| Status::unknown(error.to_string()))?;
        Ok(parts.format_for_version(bcrypt::Version::TwoA))
    }

    /// Returns true if the password matches the stored hash. `stored` is `None` if the user does
    /// not exist.
    pub async fn verify(&self, password: String, stored: Option<&[u8]>) -> Result<bool, Status> {
        let digests = stored.map(|stored| self.digests(&password, stored));
        let is_cached = || digests.is_some_and(|digests| self.verified.confirms(digests));
        if is_cached() {
            return Ok(true);
        }
        let permit = queue_permit().await;
        // An earlier call of the connection may have verified the same password.
        if is_cached() {
            return Ok(true);
        }
        let hash = stored.map_or(UNKNOWN_USER_HASH.as_bytes(), |stored| stored);
        let hash = String::from_utf8_lossy(hash).into_owned();
        let cost = hash
            .parse()
            .map_or(0, |it: bcrypt::HashParts| it.get_cost());
        let queue = match cost > self.cost.max(COMMON_COST_MAX) {
            true => &self.costly_work,
            false => &self.work,
        };
        let cache = Arc::clone(&self.verified);
        // No limit counts the memory of an operation, which stays queued after a cancellation.
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        // The thread updates the cache, because in a long queue most calls reach their deadline
        // during the comparison. Their retries would otherwise keep the queue long.
        let work = move || {
            // A call of another connection may have verified the same password.
            if digests.is_some_and(|digests| cache.confirms(digests)) {
                return true;
            }
            // An invalid hash matches no password.
            let is_match = bcrypt::verify(password, &hash).unwrap_or(false);
            let Some(digests) = digests.filter(|_| is_match) else {
                return false;
            };
            cache.insert(digests);
            true
        };
        let (verified, _) = self.run_on_worker(queue, permit, work).await?;
        Ok(verified)
    }

    fn digests(&self, password: &str, stored: &[u8]) -> PasswordDigests {
        let stored = super::sha256(&[&self.salt[..], stored].concat());
        let password = super::sha256(&[&self.salt[..], &stored, password.as_bytes()].concat());
        PasswordDigests { stored, password }
    }

    /// Returns the sender of a queue, and starts its thread unless that runs. The queue is closed
    /// if the system has refused the thread, and the next call then repeats the attempt.
    fn worker_queue(&self, queue: &PasswordQueue) -> mpsc::Sender<BlockingJob> {
        let mut queue = queue.lock().expect("lock is not poisoned");
        queue.take_if(|queue| queue.is_closed());
        let start = || {
            let (sender, jobs) = mpsc::channel(QUEUE_LENGTH_MAX);
            self.system.spawn_worker(jobs);
            sender
        };
        queue.get_or_insert_with(start).clone()
    }

    /// Runs `work` on a thread. The permit stays with the operation even if its call is
    /// cancelled, and is returned with the result.
    async fn run_on_worker<T: Send + 'static>(
        &self,
        queue: &PasswordQueue,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, OwnedSemaphorePermit), Status> {
        let (sender, done) = oneshot::channel();
        let work: BlockingJob = Box::new(move || {
            // Skip the work if the request was dropped.
            if !sender.is_closed() {
                let _ = sender.send((work(), permit));
            }
        });
        let waits = self.worker_queue(queue).try_send(work);
        waits.map_err(|_| status::from_error(ApiError::TooManyRequests))?;
        done.await
            .map_err(|_| status::from_error(ApiError::Stopped))
    }
}

/// Waits until the connection of the current call has no operation in the queue.
async fn queue_permit() -> OwnedSemaphorePermit {
    let share = ClientShare::current();
    share.acquire(SharedResource::PasswordHash).await
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        task::{Context, Poll, Waker},
        time::SystemTime,
    };

    use futures_util::FutureExt;
    use tokio::task::coop::unconstrained;

    use super::*;
    use crate::api::port::OperatingSystem;

    #[tokio::test]
    async fn a_right_password_is_compared_once_and_a_wrong_one_each_time() {
        let passwords = PasswordHasher::new(11, Arc::new(OperatingSystem));
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        assert!(hash.starts_with("$2a$11$"), "{hash}");
        let stored = Some(hash.as_bytes());
        assert!(passwords.verify("secret".to_owned(), stored).await.unwrap());
        // A comparison would wait for the worker thread.
        let again = std::pin::pin!(passwords.verify("secret".to_owned(), stored));
        let polled = again.poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(polled, Poll::Ready(Ok(true))));
        assert!(!passwords.verify("Secret".to_owned(), stored).await.unwrap());
        assert!(!passwords.verify("secret".to_owned(), None).await.unwrap());
        let other = passwords.hash("other".to_owned()).await.unwrap();
        let stored = Some(other.as_bytes());
        assert!(!passwords.verify("secret".to_owned(), stored).await.unwrap());
    }

    /// Goal: a connection with more logins than the queue holds delays another one by one operation
    /// at most. Method: its calls are polled only once, so only what they have queued runs.
    #[tokio::test]
    async fn one_connection_cannot_fill_the_queue() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let (greedy, stored) = (ClientShare::new(), Some(hash.as_bytes()));
        let mut calls = Vec::new();
        for _ in 0..2 * QUEUE_LENGTH_MAX {
            let call = unconstrained(passwords.verify("wrong".to_owned(), stored));
            let mut call = Box::pin(greedy.clone().during(call));
            assert!(!matches!(call.as_mut().now_or_never(), Some(Err(_))));
            calls.push(call);
        }
        assert!(passwords.verify("secret".to_owned(), stored).await.unwrap());
    }

    /// Goal: a comparison fills the cache even if its call never takes the result. Method: the test
    /// runs the queued operation itself, and drops the call without polling it again.
    #[tokio::test]
    async fn an_abandoned_comparison_is_cached() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let (queue, mut jobs) = mpsc::channel(1);
        *passwords.work.lock().unwrap() = Some(queue);
        let verify = || passwords.verify("secret".to_owned(), Some(hash.as_bytes()));
        let mut call = Box::pin(verify());
        assert!(call.as_mut().now_or_never().is_none());
        let job = jobs.try_recv().unwrap();
        job();
        drop(call);
        assert!(matches!(verify().now_or_never(), Some(Ok(true))));
    }

    /// Goal: after a wrong guess that was cancelled, the right one needs a comparison too.
    #[tokio::test]
    async fn a_wrong_guess_removes_the_cached_password() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let verify = |password: &str| {
            let call = passwords.verify(password.to_owned(), Some(hash.as_bytes()));
            ClientShare::new().during(call)
        };
        assert!(verify("secret").await.unwrap());
        let (queue, _unserved) = mpsc::channel(2);
        *passwords.work.lock().unwrap() = Some(queue);
        assert!(verify("secret").now_or_never().is_some());
        assert!(verify("guess").now_or_never().is_none());
        assert!(verify("secret").now_or_never().is_none());
    }

    /// Goal: a comparison that takes days delays no other login. Method: the test holds the second
    /// queue, and never runs its operation.
    #[tokio::test]
    async fn a_costly_hash_delays_no_other_login() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let (queue, mut jobs) = mpsc::channel(1);
        *passwords.costly_work.lock().unwrap() = Some(queue);
        let costly = UNKNOWN_USER_HASH.replacen("$10$", "$31$", 1);
        let call = passwords.verify("secret".to_owned(), Some(costly.as_bytes()));
        let mut call = Box::pin(ClientShare::new().during(call));
        assert!(call.as_mut().now_or_never().is_none());
        let _running = jobs.try_recv().unwrap();
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let verified = passwords.verify("secret".to_owned(), Some(hash.as_bytes()));
        assert!(verified.await.unwrap());
    }

    #[tokio::test]
    async fn a_password_has_72_bytes_at_most() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let longest = "x".repeat(72);
        let hash = passwords.hash(longest.clone()).await.unwrap();
        let verified = passwords.verify(longest, Some(hash.as_bytes())).await;
        assert!(verified.unwrap());
        for (prefix_bytes, is_match) in [(72, true), (71, false)] {
            let longer = "x".repeat(prefix_bytes) + "\u{e9}";
            let verified = passwords.verify(longer, Some(hash.as_bytes())).await;
            assert_eq!(verified.unwrap(), is_match);
        }
        let rejection = passwords.hash("x".repeat(73)).await.unwrap_err();
        assert_eq!(
            rejection.message(),
            "bcrypt: password length exceeds 72 bytes"
        );
    }

    /// Goal: passwords remain valid after a migration from etcd. The hash was created by Go's
    /// bcrypt.
    #[tokio::test]
    async fn hashes_of_etcd_are_read() {
        let passwords = PasswordHasher::new(4, Arc::new(OperatingSystem));
        let go_hash = b"$2a$04$9Q0hd5aWBTXncFetYn2Zt.C0CFtinroilJLTF..NSUp9qxH614txi";
        let compare = |password: &str, hash| passwords.verify(password.to_owned(), Some(hash));
        assert!(compare("secret", go_hash).await.unwrap());
        assert!(!compare("Secret", go_hash).await.unwrap());
        assert!(!compare("secret", b"").await.unwrap());
    }

    /// A system that refuses its first thread.
    #[derive(Debug, Default)]
    struct RefusesFirstThread(AtomicBool);

    impl ApiSystem for RefusesFirstThread {
        fn wall(&self) -> SystemTime {
            SystemTime::UNIX_EPOCH
        }

        fn fill_random(&self, _bytes: &mut [u8]) {}

        fn spawn_worker(&self, jobs: mpsc::Receiver<BlockingJob>) {
            if self.0.swap(true, Ordering::Relaxed) {
                OperatingSystem.spawn_worker(jobs);
            }
        }
    }

    #[tokio::test]
    async fn a_refused_thread_fails_only_one_operation() {
        let passwords = PasswordHasher::new(4, Arc::new(RefusesFirstThread::default()));
        passwords.hash("secret".to_owned()).await.unwrap_err();
        passwords.hash("secret".to_owned()).await.unwrap();
    }
}
