//! Tests with invalid input over the network.
//!
//! Goal: for any input on a socket, the client gets etcd's response, the process keeps running, and
//! other clients are not affected. Method: starts servers on the loopback interface and uses gRPC
//! clients for valid requests, and an HTTP/2 client and plain sockets for invalid ones.
//!
//! With `FATED_WIRE_ENDPOINT=http://host:port`, the tests that need only one healthy server use
//! that one, so that the expectations can be verified with a real etcd.
//!
//! Also contains the tests of services that exist only in the API layer: locks, elections, the JSON
//! gateway over HTTP and WebSocket, and reflection.

mod clusters;
mod compressed;
mod crowd;
mod early;
mod errors;
mod flood;
mod gateway;
mod http1;
mod junk;
mod level;
mod memory;
mod model;
mod odd;
mod paths;
mod pings;
mod raw;
mod recipes;
mod server;
mod sharing;
mod traces;
mod unread;
mod watches;
mod websocket;
