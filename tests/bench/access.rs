//! TLS and user credentials for servers that require them.

use std::{
    fs,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    sync::OnceLock,
};

use clap::Args;
use fated::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use http::HeaderValue;
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    },
};

use crate::client::{Conn, Method, text};

const AUTHENTICATE: Method<AuthenticateRequest, AuthenticateResponse> =
    Method::new("/etcdserverpb.Auth/Authenticate");

#[derive(Args, Clone, Debug)]
pub struct AccessOptions {
    /// CA certificate file for https endpoints
    #[arg(long)]
    ca: Option<PathBuf>,
    /// User to authenticate as: NAME:PASSWORD
    #[arg(long)]
    user: Option<String>,
}

/// Shared by all connections of the process.
static TLS: OnceLock<TlsConnector> = OnceLock::new();
static TOKEN: OnceLock<HeaderValue> = OnceLock::new();

/// Connection with or without TLS.
pub type Socket = Pin<Box<dyn Transport>>;
/// Combines the traits of a readable and writable connection.
pub trait Transport: AsyncRead + AsyncWrite + Send {}
impl<S: AsyncRead + AsyncWrite + Send> Transport for S {}

/// Self-signed certificate for a server on loopback and for its clients. Its files are removed on
/// drop.
pub struct ServerCertificate {
    home: TempDir,
}

impl ServerCertificate {
    /// Writes a certificate and its key below `directory`, and uses them in later connections.
    pub fn generate(directory: &Path) -> Result<Self, String> {
        let home = TempDir::new_in(directory).map_err(text)?;
        // The same for the whole process, like `TLS`.
        static MADE: OnceLock<rcgen::CertifiedKey<rcgen::KeyPair>> = OnceLock::new();
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).map_err(text)?;
        let made = MADE.get_or_init(|| made);
        let (cert, key) = (home.path().join("cert"), home.path().join("key"));
        fs::write(&cert, made.cert.pem()).map_err(text)?;
        fs::write(&key, made.signing_key.serialize_pem()).map_err(text)?;
        trust(&cert, Some(&key))?;
        Ok(Self { home })
    }

    /// Returns the flags with which a server uses the certificate and requires it from clients.
    pub fn flags(&self) -> [String; 4] {
        let file = |flag, name| format!("--{flag}-file={}", self.home.path().join(name).display());
        [
            file("cert", "cert"),
            file("key", "key"),
            file("trusted-ca", "cert"),
            "--client-cert-auth".to_owned(),
        ]
    }
}

/// Loads the CA and requests the token for all later connections.
pub async fn init(options: &AccessOptions, endpoint: &str) -> Result<(), String> {
    if let Some(path) = &options.ca {
        trust(path, None)?;
    }
    if let Some((name, password)) = options
        .user
        .as_deref()
        .and_then(|user| user.split_once(':'))
    {
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let response = Conn::open(endpoint)
            .await?
            .call(&AUTHENTICATE, &request)
            .await?;
        let token = HeaderValue::try_from(response.token).map_err(text)?;
        TOKEN.get_or_init(|| token);
    }
    Ok(())
}

/// Loads the CA for all later connections. With its key, it is also their certificate. Only the
/// first call of a process has an effect.
fn trust(path: &Path, key: Option<&Path>) -> Result<(), String> {
    let mut authorities = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(path).map_err(text)? {
        authorities.add(authority.map_err(text)?).map_err(text)?;
    }
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .with_root_certificates(authorities);
    let mut config = match key {
        Some(key) => {
            let chain = vec![CertificateDer::from_pem_file(path).map_err(text)?];
            let key = PrivateKeyDer::from_pem_file(key).map_err(text)?;
            builder.with_client_auth_cert(chain, key).map_err(text)?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    TLS.get_or_init(|| TlsConnector::from(Arc::new(config)));
    Ok(())
}

/// Returns the token for the header of each call.
pub fn token() -> Option<&'static HeaderValue> {
    TOKEN.get()
}

/// Wraps the socket in TLS if the endpoint is https.
pub async fn connect(endpoint: &str, authority: &str, socket: TcpStream) -> Result<Socket, String> {
    if !endpoint.starts_with("https://") {
        return Ok(Box::pin(socket));
    }
    let connector = TLS.get().ok_or("an https endpoint requires --ca")?;
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |(host, _)| host);
    let name = ServerName::try_from(host.to_owned()).map_err(text)?;
    let socket = connector.connect(name, socket).await.map_err(text)?;
    Ok(Box::pin(socket))
}
