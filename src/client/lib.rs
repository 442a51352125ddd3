//! A client for clusters of fated and etcd: connections, login and typed calls.
//!
//! [`Client`] fails over between endpoints, renews its token, and retries a call if that cannot
//! apply a change twice. The type of a request selects the gRPC method, see [`UnaryCall`].
//!
//! ```no_run
//! use fated_client::{Client, ClientError, ClientOptions};
//! use fated_proto::etcdserverpb::PutRequest;
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::connect(&ClientOptions::new(["127.0.0.1:2379"])).await?;
//! let (key, value) = ("color".into(), "blue".into());
//! let response = client.call(PutRequest { key, value, ..Default::default() }).await?;
//! assert!(response.header.is_some());
//! # Ok(())
//! # }
//! ```
//!
//! Callers with their own retry rules use the layers below it: [`Dialer`] provides a channel to any
//! of several endpoints, and [`Connector`] a channel to one URL.
//!
//! The package prints nothing. Warnings go to [`ClientOptions::on_warning`].

mod calls;
mod client;
mod connector;
mod credentials;
mod dial;
mod error;
mod options;
mod outage;
mod target;

pub use fated_tls::settings::KeyPair;

pub use self::{
    calls::{ServerStreamingCall, StreamingCall, UnaryCall},
    client::Client,
    connector::Connector,
    credentials::Login,
    dial::{DialError, Dialer},
    error::{ClientError, is_unprocessed, normalize_status},
    options::{ClientOptions, TlsOptions, WarningSink},
    outage::OutageReport,
};
