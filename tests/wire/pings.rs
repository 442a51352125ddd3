//! Clients that send too many HTTP/2 pings.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::gateway::address_of;
use crate::support::{Server, TIMEOUT};

const BEGIN: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingping";
const PONG: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0pingping";

/// Goal: three pings are acknowledged. The fourth one within two hours without an open call closes
/// the connection, with the reason in a GOAWAY frame.
#[tokio::test]
async fn too_many_pings_close_the_connection() {
    let server = Server::single(&[]);
    let endpoint = server.endpoint();
    let mut socket = TcpStream::connect(address_of(&endpoint)).await.unwrap();
    socket.write_all(BEGIN).await.unwrap();
    let mut received = Vec::new();
    for count in 1..=3 {
        socket.write_all(PING).await.unwrap();
        let answered = async {
            while received
                .windows(PONG.len())
                .filter(|part| *part == PONG)
                .count()
                < count
            {
                assert!(socket.read_buf(&mut received).await.unwrap() > 0, "the end");
            }
        };
        tokio::time::timeout(TIMEOUT, answered)
            .await
            .expect("a response");
    }
    socket.write_all(PING).await.unwrap();
    let rest = socket.read_to_end(&mut received);
    tokio::time::timeout(TIMEOUT, rest)
        .await
        .expect("the end")
        .unwrap();
    let goaway = b"\0\0\x16\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0btoo_many_pings";
    assert!(received.ends_with(goaway), "{received:?}");
}
