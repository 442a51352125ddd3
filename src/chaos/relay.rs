//! Forwards the client port of a member to its API layer, so that a connection can be reset.
//!
//! The relay copies bytes, with or without TLS. It runs on the runtime of its member, so it pauses
//! and ends with the member.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

/// Pause after a failed accept, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type ResetSenders = BTreeMap<SocketAddr, oneshot::Sender<()>>;

/// The open client connections of a member, by the address at which the API layer sees them.
#[derive(Clone, Default)]
pub(crate) struct ClientRelay(Arc<Mutex<ResetSenders>>);

impl ClientRelay {
    /// Starts to forward connections from one loopback port to another.
    pub async fn open(&self, from: u16, to: u16) -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, from)).await?;
        let relay = self.clone();
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(relay.clone().forward(client, to))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                }
            }
        });
        Ok(())
    }

    /// Resets the connection with this `Credentials::origin`. No further byte reaches the client.
    pub fn reset(&self, origin: &str) {
        if let Some(address) = origin.split('"').find_map(|part| part.parse().ok()) {
            self.connections().remove(&address);
        }
    }

    async fn forward(self, mut client: TcpStream, port: u16) -> io::Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let address = server.local_addr()?;
        let (sender, reset) = oneshot::channel();
        self.connections().insert(address, sender);
        tokio::select! {
            biased;
            // Closing a socket without a linger time sends RST.
            _ = reset => rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO))?,
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {
                self.connections().remove(&address);
            }
        }
        Ok(())
    }

    fn connections(&self) -> MutexGuard<'_, ResetSenders> {
        self.0.lock().expect("the lock is not poisoned")
    }
}
