//! The common type of all connections.

use tokio::io::{AsyncRead, AsyncWrite};

/// Byte stream of a connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}
