//! Forwards a client port to the API layer of a member, so that a connection can be identified and
//! reset.
//!
//! The relay copies bytes, with or without TLS. The relay of a member's own port runs on the
//! runtime of that member, so it pauses and ends with it.

use std::{io, net::Ipv4Addr, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinSet, spawn_blocking},
};

use crate::{
    connections::{ClientStyle, SharedConnections},
    process::socket_owner,
};

/// Pause after a failed accept, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Forwards connections to a loopback port. Dropping the future closes them.
pub(crate) async fn serve(
    listener: TcpListener,
    connections: SharedConnections,
    member: usize,
    to: u16,
) {
    let mut tasks = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tasks.spawn(forward(client, connections.clone(), member, to))),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
        while tasks.try_join_next().is_some() {}
    }
}

async fn forward(
    mut client: TcpStream,
    connections: SharedConnections,
    member: usize,
    port: u16,
) -> io::Result<()> {
    let opened = std::time::Instant::now();
    let ports = (client.peer_addr()?.port(), client.local_addr()?.port());
    // The process cannot end before its first response, so it is identified first.
    let likely = connections.lock().last_pid();
    let owner = spawn_blocking(move || socket_owner(ports.0, ports.1, likely)).await?;
    let mut start = [0; 128];
    let count = client.peek(&mut start).await?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let address = (member, server.local_addr()?);
    let style = ClientStyle::of(&start[..count]);
    let (index, reset) = connections
        .lock()
        .add(address, owner.unwrap_or_default(), style, opened);
    tokio::select! {
        biased;
        // Closing a socket without a linger time sends RST.
        _ = reset => rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO))?,
        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {
            connections.lock().on_closed(index);
        }
    }
    Ok(())
}
