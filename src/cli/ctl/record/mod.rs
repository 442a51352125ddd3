//! `fatedctl record`: starts a recording proxy and reports its result.

mod initial_state;

use std::{
    fs::OpenOptions,
    io::{self, BufWriter},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use clap::Args;
use fated_client::Login;
use fated_net::{ListenOptions, TcpListener};
use fated_record::Recorder;

use super::{CommandContext, print::print_line};
use crate::{failure::Failure, proxy::recording::RecordingProxy};

/// Runs a proxy that records calls and responses for `fatedutl check`
///
/// All writes to the cluster must go through the proxy. It reads the initial state as --user, and
/// clients log in with their own credentials.
#[derive(Args, Clone, Debug)]
pub struct RecordCommand {
    /// New file for the history; it will contain all keys and values
    file: PathBuf,
    /// Address on which clients connect, without TLS
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "ADDR")]
    listen: String,
}

impl RecordCommand {
    /// Records until SIGINT or SIGTERM.
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        fated_server::startup::start::raise_file_limit();
        let listener = self.listen().await?;
        let address = listener.local_addr()?;
        let has_certificate = !context.global.cert.is_empty();
        if has_certificate && !address.ip().is_loopback() {
            return Err(Failure::arguments(format!(
                "every client of {address} would have the access that --cert grants; set --listen \
                 to a loopback address"
            )));
        }
        let meta = initial_state::read(context, &context.connect().await?).await?;
        let (revision, keys, leases) = (meta.revision, meta.kvs.len(), meta.leases.len());
        let options = context.global.client_options(&Login::Anonymous)?;
        let proxy = RecordingProxy::new(options, listener)?;
        let path = self.file.display();
        let mut file = OpenOptions::new();
        let file = file
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.file);
        let file = file.map_err(|error| {
            Failure::error(format!(
                "cannot create {path}: {error}; choose another file"
            ))
        })?;
        let incomplete = |error: io::Error| {
            Failure::error(format!("the history in {path} is incomplete: {error}"))
        };
        let mut recorder = Recorder::new(BufWriter::new(file), meta).map_err(incomplete)?;
        recorder.flush().map_err(incomplete)?;
        if has_certificate {
            eprintln!("Warning: every client of the proxy has the access that --cert grants");
        }
        print_line(&format!(
            "Initial state: revision {revision}, keys: {keys}, leases: {leases}\n\
             Send all clients to this proxy. A write or compaction that bypasses it makes the\n\
             check fail, even if the cluster is correct.\n\
             Recording on http://{address}; stop with Ctrl-C"
        ))?;
        proxy.serve(&mut recorder).await;
        let calls = recorder.operations();
        let output = recorder.finish().map_err(incomplete)?;
        output.get_ref().sync_all().map_err(incomplete)?;
        print_line(&format!(
            "Recorded calls: {calls}\nCheck them with: fatedutl check {path}"
        ))
    }

    async fn listen(&self) -> Result<TcpListener, Failure> {
        let address = self.listen.strip_prefix("http://").unwrap_or(&self.listen);
        let bound = TcpListener::bind(address, ListenOptions::default()).await;
        bound.map_err(|error| {
            Failure::error(format!(
                "cannot listen on {address}: {error}; set --listen to a free host:port"
            ))
        })
    }
}
