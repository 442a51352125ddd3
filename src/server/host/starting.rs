//! Replies to the handshakes of other members while this process boots.
//!
//! A supervisor can restart a crashed leader before the followers have dialed it. Their dials are
//! not refused then, so the reply "starting" is their evidence that the earlier process has ended.
//! All other connections, such as inquiries, are held and served once the member runs. Only a
//! process with `--force-new-cluster` also replies to inquiries, so that two of them detect each
//! other.
//!
//! Invariant: only the holder of the data directory's lock sends this reply.

use std::{
    future::pending,
    hash::{BuildHasher, RandomState},
    io::{self, Cursor},
    sync::LazyLock,
    thread,
};

use fated_core::{host::wire::HANDSHAKE_BYTES, node::NodeConfig};
use futures_util::future::join_all;
use tokio::{
    io::AsyncReadExt,
    runtime::Runtime,
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use super::{
    links::{ACCEPT_BACKOFF, HANDSHAKES_MAX},
    lock::DirLock,
    socket::{LinkTimeouts, PeerListener, PeerSocket},
    wire::{self, DecodedHandshake, Handshake},
};

/// Connections that were accepted during the boot, with their remote addresses.
#[derive(Debug)]
pub struct HeldConnections(mpsc::Receiver<(PeerSocket, String)>);

impl HeldConnections {
    /// Returns the next connection. Never returns after the last one.
    pub(super) async fn next(&mut self) -> (PeerSocket, String) {
        match self.0.recv().await {
            Some(connection) => connection,
            None => pending().await,
        }
    }
}

/// Runs `boot` on this thread while another thread replies to handshakes. Adds a listener for the
/// held connections.
pub(crate) fn reply_during<T>(
    runtime: &Runtime,
    listeners: &mut Vec<PeerListener>,
    node: &NodeConfig,
    lock: DirLock,
    boot: impl FnOnce(DirLock) -> T,
) -> io::Result<T> {
    let (held, receiver) = mpsc::channel(HANDSHAKES_MAX);
    let result = thread::scope(|scope| {
        // The sender is dropped when `boot` returns or panics.
        let (_sender, mut booting) = watch::channel(());
        let loops = listeners
            .iter_mut()
            .map(|listener| accept(listener, node, &held, booting.clone()));
        let loops = join_all(loops);
        let replies = async move {
            tokio::select! {
                _ = loops => {}
                _ = booting.changed() => {}
            }
        };
        let thread = thread::Builder::new().name("fated-starting".to_owned());
        thread.spawn_scoped(scope, || runtime.block_on(replies))?;
        Ok(boot(lock))
    });
    listeners.push(PeerListener::Held(HeldConnections(receiver)));
    result
}

/// Returns the number by which a forced member recognizes its own reply to an inquiry. It depends
/// on the name, because embedded members can share a process.
pub(crate) fn reply_token(node: &NodeConfig) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(&node.name)
}

/// Accepts connections while there is room to hold them.
async fn accept(
    listener: &mut PeerListener,
    node: &NodeConfig,
    held: &mpsc::Sender<(PeerSocket, String)>,
    booting: watch::Receiver<()>,
) {
    let (election, is_forced) = (node.election, node.force_new_cluster);
    let token = is_forced.then(|| reply_token(node));
    let timeouts = LinkTimeouts::from_election(election);
    while let Ok(slot) = held.clone().reserve_owned().await {
        let Ok((mut socket, from)) = listener.accept(timeouts).await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let booting = booting.clone();
        tokio::spawn(async move {
            let mut bytes = Vec::new();
            let mut handshake = (&mut socket.reader).take(HANDSHAKE_BYTES as u64);
            // The running member reports an incomplete handshake.
            let _ = timeout(election, handshake.read_to_end(&mut bytes)).await;
            if booting.has_changed().is_ok() && needs_reply(&bytes, is_forced) {
                // The member may have closed the connection.
                let _ = wire::write_starting(&mut socket.writer, token).await;
            } else if !bytes.is_empty() {
                socket.reader = Box::new(Cursor::new(bytes).chain(socket.reader));
                slot.send((socket, from));
            }
        });
    }
}

fn needs_reply(bytes: &[u8], is_forced: bool) -> bool {
    match bytes.first_chunk().map(Handshake::decode) {
        Some(Ok(DecodedHandshake::Handshake(remote))) => is_forced || remote != Handshake::INQUIRY,
        Some(Ok(DecodedHandshake::OtherVersion) | Err(_)) | None => false,
    }
}
