//! Selects the API thread for each new connection.
//!
//! The first thread accepts all connections and passes each to the least busy thread. Among
//! similarly busy threads, the one with the fewest connections is chosen, because clients often
//! open all their connections before they send any load. A connection stays on its thread, so
//! those that are not measured yet count with an assumed share.
//!
//! The first thread also runs the links to other members. It gets no further connections while it
//! is half busy, so that heartbeats do not wait behind clients.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    runtime,
};

use super::{Handle, grpc::GrpcServices};
use crate::host::load::BusyShare;

/// Width in percent of the ranges within which busy shares count as equal.
const SIMILAR_PERCENT: usize = 25;
/// Assumed busy share in percent of a new connection. An idle thread receives about ten connections
/// of a burst before fully busy ones receive any.
const NEW_CONNECTION_PERCENT: usize = 10;
/// Busy share in percent from which the first thread gets no connections.
const FIRST_THREAD_PERCENT_MAX: u8 = 50;

/// Distributes connections over the API threads.
#[derive(Default)]
pub(crate) struct ConnectionPlacement {
    threads: Vec<PlacementTarget>,
}

/// One API thread.
struct PlacementTarget {
    runtime: runtime::Handle,
    services: GrpcServices,
    busy: BusyShare,
    connections: Arc<AtomicUsize>,
}

/// Counts one connection of a thread until it is dropped.
struct ConnectionCount(Arc<AtomicUsize>);

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ConnectionPlacement {
    /// Adds the next API thread.
    pub(crate) fn add(&mut self, runtime: runtime::Handle, handle: Handle, busy: BusyShare) {
        let services = {
            let _entered = runtime.enter();
            GrpcServices::new(handle)
        };
        self.threads.push(PlacementTarget {
            runtime,
            services,
            busy,
            connections: Arc::default(),
        });
    }

    pub(super) fn thread_count(&self) -> usize {
        self.threads.len()
    }

    /// Moves a socket to the selected thread and runs `serve` there, with the services of that
    /// thread. A socket that cannot be moved is closed.
    pub(super) fn spawn<S: RuntimeSocket, F: Future<Output = ()> + Send + 'static>(
        &self,
        socket: S,
        serve: impl FnOnce(S, GrpcServices) -> F,
    ) {
        let loads = self.threads.iter().map(|thread| {
            let connections = thread.connections.load(Ordering::Relaxed);
            (
                thread.busy.percent(),
                thread.busy.new_connections(),
                connections,
            )
        });
        let number = select(loads);
        let thread = &self.threads[number];
        let _entered = thread.runtime.enter();
        let socket = match number {
            0 => Ok(socket),
            _ => socket.reattach(),
        };
        let Ok(socket) = socket else { return };
        thread.busy.add_connection();
        thread.connections.fetch_add(1, Ordering::Relaxed);
        let count = ConnectionCount(Arc::clone(&thread.connections));
        let connection = serve(socket, thread.services.clone());
        thread.runtime.spawn(async move {
            let _count = count;
            connection.await;
        });
    }
}

/// Returns the thread for a new connection, given the busy share in percent and the numbers of new
/// and of all connections of each thread.
fn select(loads: impl Iterator<Item = (u8, usize, usize)>) -> usize {
    let ranks = loads.enumerate().map(|(thread, (busy, new, all))| {
        let is_reserved = thread == 0 && busy >= FIRST_THREAD_PERCENT_MAX;
        let expected = usize::from(busy) + new * NEW_CONNECTION_PERCENT;
        (is_reserved, expected / SIMILAR_PERCENT, all, thread)
    });
    ranks.min().map_or(0, |(.., thread)| thread)
}

/// A socket that can move to another runtime.
pub(super) trait RuntimeSocket:
    AsyncRead + AsyncWrite + Unpin + Send + Sized + 'static
{
    /// Moves the socket to the current runtime.
    fn reattach(self) -> io::Result<Self>;
}

impl RuntimeSocket for TcpStream {
    fn reattach(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

impl RuntimeSocket for UnixStream {
    fn reattach(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

impl RuntimeSocket for fated_tls::Stream {
    fn reattach(mut self) -> io::Result<Self> {
        fated_tls::Stream::reattach(&mut self)?;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::select;

    /// Returns the threads of connections that arrive within one measurement.
    fn place<const N: usize>(loads: &[(u8, usize)]) -> [usize; N] {
        let mut loads: Vec<_> = loads.iter().map(|(busy, all)| (*busy, 0, *all)).collect();
        [(); N].map(|()| {
            let thread = select(loads.iter().copied());
            loads[thread].1 += 1;
            loads[thread].2 += 1;
            thread
        })
    }

    #[test]
    fn idle_threads_get_connections_in_rotation() {
        assert_eq!(place(&[(3, 0); 3]), [0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 1]);
    }

    #[test]
    fn the_busy_share_counts_more_than_the_connections() {
        assert_eq!(place(&[(30, 1), (80, 1), (5, 900)]), [2]);
    }

    #[test]
    fn a_half_busy_first_thread_gets_no_connections() {
        assert_eq!(place(&[(49, 9), (100, 1), (99, 1)]), [0]);
        assert_eq!(place(&[(50, 0), (100, 7), (100, 5)]), [2]);
    }

    #[test]
    fn a_burst_of_connections_is_spread_over_busy_threads() {
        let threads: [usize; 90] = place(&[(60, 5), (70, 5), (45, 5), (70, 5)]);
        let counts = [0, 1, 2, 3].map(|thread| threads.iter().filter(|it| **it == thread).count());
        assert_eq!(counts[0], 0);
        assert!(counts[1..].iter().all(|count| (27..=33).contains(count)));
    }
}
