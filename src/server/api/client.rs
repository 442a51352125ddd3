//! Identity and origin of a connected client.

use std::{net::SocketAddr, sync::Arc};

use super::{ClientCertificate, Handle, audit};

/// Properties common to all requests of one connection.
#[derive(Clone, Default, Debug)]
pub struct RemoteClient {
    /// Verified client certificate. `None` if the client has presented none.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Origin of the client as JSON fields of the audit log. `None` unless origins are enabled.
    pub origin: Option<Arc<str>>,
}

impl RemoteClient {
    /// Describes the client of a connection. `address` is `None` for a unix socket.
    pub fn new(
        handle: &Handle,
        address: Option<SocketAddr>,
        certificate: Option<Arc<ClientCertificate>>,
    ) -> Self {
        let origin = handle.has_origins().then(|| {
            let address = address.map(|address| address.to_string());
            let name = certificate.as_deref().map(|shown| &shown.common_name[..]);
            audit::origin(address.as_deref().unwrap_or("unix socket"), name)
        });
        Self {
            certificate,
            origin,
        }
    }

    /// Returns the client for a request that the JSON gateway makes for it. As in etcd, the client
    /// certificate does not authenticate such requests.
    #[must_use]
    pub fn without_certificate(&self) -> Self {
        Self {
            certificate: None,
            origin: self.origin.clone(),
        }
    }
}
