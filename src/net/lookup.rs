//! Looks up host names with the resolver of the system, whose calls cannot be cancelled.
//!
//! Each lookup has its own thread. In tokio's blocking pool it would delay other work, and the end
//! of the runtime would wait for it. The result goes to all dials that wait for the address at that
//! time, so a resolver that is slower than the time limit of a dial still serves a later dial. No
//! result is stored.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use tokio::{sync::oneshot, task::spawn_blocking, time::timeout};

/// Maximum number of concurrent lookups of one address.
const LOOKUPS_MAX: u32 = 32;
/// Pause before a further lookup of an address, for each one that is running. A resolver that hangs
/// for 30 s still receives one every one or two seconds, so its recovery is detected soon.
const PAUSE_PER_LOOKUP: Duration = Duration::from_millis(50);
/// Texts of glibc, musl and macOS for a name without an address. The standard library does not
/// return the code of a failed lookup.
const NO_ADDRESS_TEXTS: [&str; 5] = [
    "Name or service not known",
    "No address associated with",
    "Name does not resolve",
    "Name has no usable address",
    "nodename nor servname provided",
];

type HostPort = (String, u16);
type LookupResult = io::Result<Vec<SocketAddr>>;

/// Addresses with at least one running lookup.
static PENDING: Mutex<BTreeMap<HostPort, PendingLookups>> = Mutex::new(BTreeMap::new());

/// Running lookups of one address.
#[derive(Default)]
struct PendingLookups {
    running: u32,
    /// Start of the latest lookup. `None` if any lookup has ended since.
    started_at: Option<Instant>,
    /// Dials that wait for the next result.
    waiters: Vec<oneshot::Sender<LookupResult>>,
}

/// Returns the addresses of a host. Repeats the lookup at `interval`, because its packets can be
/// lost.
pub async fn lookup(host: &str, port: u16, interval: Duration) -> LookupResult {
    let resolve = |address: &HostPort| address.to_socket_addrs().map(Iterator::collect);
    loop {
        let next = subscribe((host.to_owned(), port), resolve);
        if let Ok(Ok(result)) = timeout(interval, next).await {
            return result;
        }
    }
}

/// Returns true if the error of a lookup shows that the name has no address.
pub fn is_missing_address(error: &str) -> bool {
    NO_ADDRESS_TEXTS.iter().any(|known| error.contains(*known))
}

/// Returns a receiver for the next result, and starts a lookup if the limits allow it.
fn subscribe(
    address: HostPort,
    resolve: fn(&HostPort) -> LookupResult,
) -> oneshot::Receiver<LookupResult> {
    let (sender, receiver) = oneshot::channel();
    let mut table = PENDING.lock().expect("the lock is not poisoned");
    let pending = table.entry(address.clone()).or_default();
    pending.waiters.retain(|waiter| !waiter.is_closed());
    pending.waiters.push(sender);
    let pause = PAUSE_PER_LOOKUP * pending.running;
    let is_paused = pending.started_at.is_some_and(|at| at.elapsed() < pause);
    if is_paused || pending.running >= LOOKUPS_MAX {
        return receiver;
    }
    pending.running += 1;
    pending.started_at = Some(Instant::now());
    drop(table);
    let run = move || publish(&address, &resolve(&address));
    // At the limit of threads, the lookup waits for the thread that the pool keeps.
    if thread::Builder::new().spawn(run.clone()).is_err() {
        drop(spawn_blocking(run));
    }
    receiver
}

/// Ends one lookup, and sends its result to all waiting dials.
fn publish(address: &HostPort, result: &LookupResult) {
    let mut table = PENDING.lock().expect("the lock is not poisoned");
    let pending = table.get_mut(address).expect("this lookup is counted");
    for waiter in pending.waiters.drain(..) {
        // The dial may have reached its time limit.
        let _ = waiter.send(match result {
            Ok(found) => Ok(found.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        });
    }
    pending.started_at = None;
    pending.running -= 1;
    if pending.running == 0 {
        table.remove(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_of_dns_is_no_missing_address() {
        for (cause, is_missing) in [
            ("Name or service not known", true),
            ("No address associated with hostname", true),
            ("Temporary failure in name resolution", false),
            ("Non-recoverable failure in name resolution", false),
            ("Try again", false),
        ] {
            let error = format!("failed to lookup address information: {cause}");
            assert_eq!(is_missing_address(&error), is_missing, "{cause}");
        }
    }

    #[test]
    fn dials_share_the_lookups_of_a_slow_resolver() {
        static GATE: Mutex<()> = Mutex::new(());
        fn resolve(_: &HostPort) -> LookupResult {
            drop(GATE.lock());
            Ok(Vec::new())
        }
        let address = ("slow".to_owned(), 1);
        let gate = GATE.lock().unwrap();
        for _ in 0..100 {
            drop(subscribe(address.clone(), resolve));
        }
        let last = subscribe(address.clone(), resolve);
        let table = PENDING.lock().unwrap();
        let (running, waiters) = (table[&address].running, table[&address].waiters.len());
        drop((table, gate));
        assert!(running <= LOOKUPS_MAX, "{running}");
        assert_eq!(waiters, 1);
        assert!(last.blocking_recv().unwrap().is_ok());
    }
}
