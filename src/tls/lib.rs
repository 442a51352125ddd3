//! TLS for members, proxies and tools, with the certificate rules and error texts of etcd.
//!
//! [`Tls`] is the TLS configuration for one kind of traffic, either of clients or of members.
//! `state` has the current configuration and reloads changed files, which `pem` parses. `verifier`
//! runs the checks of each handshake, `trust` verifies certificate chains, and `origin` checks that
//! the address of a member matches its certificate. `listener` accepts connections and `dial` opens
//! them. Handshakes run on a separate thread (`thread`), because one signature takes as long as
//! hundreds of reads. Afterwards the socket moves to the runtime of the caller.
//!
//! Invariants:
//! - Every handshake verifies the certificate. Session resumption is disabled.
//! - A changed file takes effect within ten seconds. Existing connections remain open, except those
//!   with a revoked certificate.
//! - The number and duration of incomplete handshakes are limited. At the limit, a new connection
//!   aborts the oldest handshake.

mod certificate;
pub mod ciphers;
mod connections;
mod deprecated;
mod der;
mod dial;
mod expiry;
mod files;
#[doc(hidden)]
pub mod fuzz;
mod listener;
mod origin;
mod plaintext;
mod reason;
mod reload;
mod report;
mod self_signed;
pub mod settings;
mod signature;
mod socket;
mod state;
mod stream;
mod system;
mod thread;
mod trust;
mod verifier;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod generate;
#[doc(hidden)]
pub mod key;
#[doc(hidden)]
pub mod pem;
#[doc(hidden)]
pub mod short_rsa;

pub use self::{
    certificate::{ClientCertificate, check_no_common_name},
    dial::Protocol,
    listener::{BoundSocket, IncomingConnection, Listener, Transport},
    origin::ReverseLookup,
    reason::text as reason_of,
    report::LogCallback,
    self_signed::SelfSignedCertificate,
    state::{Tls, TrafficKind},
    stream::Stream,
};
