//! Tracks connections with a peer certificate, and closes them when it is revoked or expired.

use std::{
    pin::Pin,
    sync::{Mutex, PoisonError},
    task::{Context, Poll},
};

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::verifier::PeerCertificate;

/// Minimum number of entries before those of closed connections are removed.
const PRUNE_ENTRIES_MIN: usize = 64;

/// The table of connections with a peer certificate.
#[derive(Default, Debug)]
pub struct ConnectionRegistry(Mutex<ConnectionTable>);

#[derive(Default, Debug)]
struct ConnectionTable {
    entries: Vec<ConnectionEntry>,
    /// Number of open connections when closed ones were last removed.
    len_after_prune: usize,
}

#[derive(Debug)]
struct ConnectionEntry {
    peer: PeerCertificate,
    remote_address: String,
    signal: oneshot::Sender<()>,
}

/// Signals a connection that its certificate has been revoked.
#[derive(Debug)]
pub enum RevocationSignal {
    /// The certificate can still be revoked.
    Pending(oneshot::Receiver<()>),
    /// No signal will follow.
    Disabled,
    /// The certificate has been revoked.
    Revoked,
}

impl RevocationSignal {
    /// Returns true if the connection must be closed. Otherwise wakes the task when it must be.
    pub fn poll_must_close(&mut self, cx: &mut Context<'_>) -> bool {
        if let Self::Pending(signal) = self {
            match Pin::new(signal).poll(cx) {
                Poll::Pending => return false,
                Poll::Ready(Ok(())) => *self = Self::Revoked,
                Poll::Ready(Err(_)) => *self = Self::Disabled,
            }
        }
        matches!(self, Self::Revoked)
    }

    /// Returns true if the connection must be closed. Keeps the waker of `poll_must_close`, because
    /// another task may wait in a read.
    pub(super) fn must_close(&mut self) -> bool {
        if let Self::Pending(signal) = self {
            match signal.try_recv() {
                Err(TryRecvError::Empty) => return false,
                Ok(()) => *self = Self::Revoked,
                Err(TryRecvError::Closed) => *self = Self::Disabled,
            }
        }
        matches!(self, Self::Revoked)
    }
}

impl ConnectionRegistry {
    /// Adds a connection. The caller must check the revocation list afterwards, because it can have
    /// changed since the handshake.
    pub fn register(&self, peer: PeerCertificate, remote_address: String) -> RevocationSignal {
        let (signal, receiver) = oneshot::channel();
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if table.entries.len() >= PRUNE_ENTRIES_MIN.max(2 * table.len_after_prune) {
            table.entries.retain(|entry| !entry.signal.is_closed());
            table.len_after_prune = table.entries.len();
        }
        table.entries.push(ConnectionEntry {
            peer,
            remote_address,
            signal,
        });
        RevocationSignal::Pending(receiver)
    }

    /// Closes the connections with invalid certificates. Returns their certificates and remote
    /// addresses.
    pub fn close_invalid(
        &self,
        is_invalid: impl Fn(&PeerCertificate) -> bool,
    ) -> Vec<(PeerCertificate, String)> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let all = std::mem::take(&mut table.entries);
        let (closing, remaining) = all
            .into_iter()
            .filter(|entry| !entry.signal.is_closed())
            .partition(|entry| is_invalid(&entry.peer));
        table.entries = remaining;
        drop(table);
        let closing: Vec<ConnectionEntry> = closing;
        let closed = closing.into_iter().map(|entry| {
            // Fails if the connection has been closed meanwhile.
            let _ = entry.signal.send(());
            (entry.peer, entry.remote_address)
        });
        closed.collect()
    }
}
