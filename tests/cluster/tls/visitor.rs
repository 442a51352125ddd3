//! TLS clients with configurable trusted CAs and certificates.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    os::unix::net::UnixStream,
    path::Path,
    sync::Arc,
};

use fated::pb::etcdserverpb::RangeRequest;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio_rustls::TlsConnector;
use tonic::transport::{Endpoint, Uri};

use super::certificates::CertificateFiles;
use crate::support::{Client, TIMEOUT};

/// A TLS client that trusts certain CAs and may have a certificate.
#[derive(Clone, Debug)]
pub struct TlsClient {
    config: ClientConfig,
    port: u16,
}

impl TlsClient {
    /// Creates a client that trusts these CAs and has no certificate.
    pub fn new(port: u16, trusted: &str) -> Self {
        Self::with_certificate(port, trusted, None)
    }

    /// Creates a client with an optional certificate.
    pub fn with_certificate(port: u16, trusted: &str, own: Option<&CertificateFiles>) -> Self {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(trusted.as_bytes()) {
            roots.add(root.expect("PEM")).expect("a certificate");
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("both versions")
            .with_root_certificates(roots);
        let config = match own {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let chain = CertificateDer::pem_file_iter(&files.certificate)
                    .expect("the file is readable");
                let chain = chain.collect::<Result<Vec<_>, _>>().expect("PEM");
                let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
                builder
                    .with_client_auth_cert(chain, key)
                    .expect("the key matches the certificate")
            }
        };
        Self { config, port }
    }

    /// Returns a gRPC client with these TLS settings.
    pub fn client(&self) -> Client {
        let mut config = self.config.clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = TlsConnector::from(Arc::new(config));
        let port = self.port;
        let connect = tower::service_fn(move |_: Uri| {
            let connector = connector.clone();
            async move {
                let socket = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
                let name = ServerName::try_from("127.0.0.1").expect("an address");
                let stream = connector.connect(name, socket).await?;
                io::Result::Ok(TokioIo::new(stream))
            }
        });
        let endpoint = Endpoint::from_static("https://localhost");
        Client::with_channel(|| endpoint.connect_with_connector_lazy(connect)).with_timeout(TIMEOUT)
    }

    /// Returns true if a gRPC call succeeds.
    pub fn is_served(&self) -> bool {
        self.client()
            .range(RangeRequest {
                key: "a".into(),
                ..Default::default()
            })
            .is_ok()
    }

    /// Opens a connection and completes the TLS handshake.
    pub fn connect(&self) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let socket = TcpStream::connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        self.handshake(socket)
    }

    fn handshake<S: Read + Write>(
        &self,
        socket: S,
    ) -> io::Result<StreamOwned<ClientConnection, S>> {
        let name = ServerName::try_from("localhost").expect("a name");
        let connection = ClientConnection::new(Arc::new(self.config.clone()), name);
        let mut stream = StreamOwned::new(connection.map_err(io::Error::other)?, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(stream)
    }

    /// Sends an HTTP/1.1 request with this host name and returns the response.
    pub fn get(&self, path: &str, host: &str) -> io::Result<String> {
        http_get(self.connect()?, path, host)
    }

    /// Sends an HTTP/1.1 request over a unix socket and returns the response.
    pub fn get_over_unix_socket(&self, socket: &Path, path: &str) -> io::Result<String> {
        let socket = UnixStream::connect(socket)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        http_get(self.handshake(socket)?, path, "localhost")
    }

    /// Returns the certificate of the server.
    pub fn server_certificate(&self) -> Vec<u8> {
        let stream = self.connect().expect("the server accepts the connection");
        let chain = stream
            .conn
            .peer_certificates()
            .expect("the server sent a certificate");
        chain[0].to_vec()
    }
}

fn http_get(mut stream: impl Read + Write, path: &str, host: &str) -> io::Result<String> {
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        // The response may be complete although the server sent no TLS close notification.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        Ok(_) | Err(_) => {}
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}
