//! Tests of TLS: client and peer authentication, and reloading of certificate files.

mod both;
mod certificates;
mod clients;
mod crowd;
mod expiry;
mod members;
mod protocols;
mod reload;
mod tools;
pub mod users;
mod visitor;

use std::{fs, path::Path};

use certificates::{Authority, CertificateFiles, CertificateOptions};
use tempfile::TempDir;
use visitor::TlsClient;

use crate::support::{Server, permit::Permit, server::MemberPlan};

/// A member with TLS for clients and its own CA. Tests create further files.
struct TlsMember {
    server: Server,
    authority: Authority,
    home: TempDir,
    _permit: Permit,
}

impl TlsMember {
    /// Starts a member with these flags. `{home}` is replaced by the directory of the files.
    fn start(flags: &[&str], prepare: impl FnOnce(&Authority, &Path)) -> Self {
        let permit = Permit::take(1);
        let home = tempfile::tempdir().expect("a directory");
        let authority = Authority::new("the CA");
        let own = authority.issue(home.path(), "server", &CertificateOptions::default());
        fs::write(home.path().join("ca.crt"), authority.pem()).expect("written");
        prepare(&authority, home.path());
        let mut plan = MemberPlan::new("m0", home.path(), &[]);
        plan.flags = client_tls_flags(&plan, &own);
        let path = home.path().display().to_string();
        let more = flags.iter().map(|flag| flag.replace("{home}", &path));
        plan.flags.extend(more);
        let mut server = Server::new(plan);
        server.start();
        Self {
            server,
            authority,
            home,
            _permit: permit,
        }
    }

    fn port(&self) -> u16 {
        self.server.plan().client_port
    }

    /// Returns a client with a certificate of the member's CA.
    fn tls_client(&self, name: &str, options: &CertificateOptions<'_>) -> TlsClient {
        let own = self.authority.issue(self.home.path(), name, options);
        TlsClient::with_certificate(self.port(), &self.authority.pem(), Some(&own))
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.home.path().join(name)
    }
}

/// Returns the flags that enable TLS for clients.
fn client_tls_flags(plan: &MemberPlan, own: &CertificateFiles) -> Vec<String> {
    let url = format!("https://127.0.0.1:{}", plan.client_port);
    vec![
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--cert-file={}", own.certificate.display()),
        format!("--key-file={}", own.key.display()),
    ]
}
