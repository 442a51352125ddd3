//! The `etcd` of `--provide-etcd`, for tests that start their own server.
//!
//! The program is a script that runs [`run_etcd`]. That sends its settings over a Unix socket to
//! the process of `fated chaos`, which starts a cluster and forwards the requested client URLs to
//! it until the socket closes. A test can therefore kill its etcd without ending the recording.
//!
//! Each data directory has its own cluster, whose number a file in the directory keeps for a
//! restart. Programs with the same `--initial-cluster` are members of one cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs::{self, Permissions},
    io::{self, BufRead, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use fated_server::config::args::{Args, EarlyExit};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, UnixListener, UnixStream},
    sync::Mutex,
    task::{JoinHandle, JoinSet},
};

use crate::{
    flags::shell_word,
    print_line, print_output, relay,
    schedule::MEMBERS,
    store::{RunningStore, StoppedStore, StoreFactory},
    write_error,
};

/// First argument with which the script runs `fated chaos`. The path of the socket follows.
pub(crate) const ETCD_ARGUMENT: &str = "--run-as-etcd";
/// File in a data directory that names its cluster.
const MARKER_FILE: &str = "fated-chaos";
/// Flags of etcd that the members get. They change what clients observe.
const PASSED_FLAGS: &str = "auth-token auth-token-ttl auto-tls client-cert-auth enable-v2 \
    max-request-bytes max-txn-ops quota-backend-bytes watch-progress-notify-interval";
/// Flags that the members get as absolute paths.
const PASSED_FILES: [&str; 4] = [
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-crl-file",
];
/// Number of clusters that keep running for a restart of their etcd.
const IDLE_STORES_MAX: usize = 4;
/// Pause in which the ports of an etcd that has just ended are released.
const RELEASE_PAUSE: Duration = Duration::from_millis(200);
/// Longest line with settings.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// Settings of one start of the provided etcd.
#[derive(Serialize, Deserialize)]
struct EtcdStart {
    data_dir: PathBuf,
    /// Host and port of each client URL.
    addresses: Vec<String>,
    /// Sorted entries of `--initial-cluster`, and the index of this member among them.
    cluster: Vec<String>,
    member: usize,
    settings: Vec<(String, String)>,
}

/// Runs as `etcd` until a signal ends the process or the run ends.
pub(crate) fn run_etcd(socket: &Path, arguments: &[OsString]) -> ExitCode {
    let text = |word: &OsString| word.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (text(&name), text(&value)));
    let reason = match Args::parse(arguments.iter().map(text), variables) {
        Err(EarlyExit::Print(text)) => {
            print_output(text.lines().map(String::from));
            return ExitCode::SUCCESS;
        }
        Err(EarlyExit::Usage(text) | EarlyExit::Fatal(text)) => text,
        Ok(args) => match attach(socket, &args) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => format!("etcd of fated chaos: {error}"),
        },
    };
    print_line(&reason);
    ExitCode::FAILURE
}

fn attach(socket: &Path, args: &Args) -> io::Result<()> {
    let start = EtcdStart::from_args(args)?;
    let mut stream = std::os::unix::net::UnixStream::connect(socket)?;
    writeln!(stream, "{}", serde_json::to_string(&start)?)?;
    let mut lines = io::BufReader::new(stream).lines();
    let reply: Result<Vec<String>, String> =
        serde_json::from_str(&lines.next().unwrap_or(Ok(String::new()))?)?;
    // Tests wait for these texts of etcd.
    for address in reply.map_err(io::Error::other)? {
        print_line(&format!("listening for client requests on {address}"));
        print_line(&format!(
            r#"{{"level":"info","msg":"serving client traffic","address":"{address}"}}"#
        ));
    }
    print_line(r#"{"level":"info","msg":"ready to serve client requests"}"#);
    lines.next();
    Ok(())
}

impl EtcdStart {
    fn from_args(args: &Args) -> io::Result<Self> {
        let urls = [
            args.list("listen-client-urls"),
            args.list("listen-client-http-urls"),
        ]
        .concat();
        let has_tls = urls.first().is_some_and(|url| url.starts_with("https:"));
        let scheme = if has_tls { "https://" } else { "http://" };
        let addresses = urls.iter().map(|url| match url.strip_prefix(scheme) {
            Some(address) => Ok(address.trim_end_matches('/').to_owned()),
            None => Err(io::Error::other(format!(
                "cannot serve {url}; use only http or only https URLs"
            ))),
        });
        let mut settings = Vec::new();
        for flag in PASSED_FLAGS.split(' ').filter(|flag| args.is_set(flag)) {
            if flag != "auto-tls" || (has_tls && args.bool(flag)) {
                settings.push((flag.to_owned(), args.text(flag).to_owned()));
            }
        }
        for flag in PASSED_FILES
            .into_iter()
            .filter(|flag| has_tls && !args.text(flag).is_empty())
        {
            let path = std::path::absolute(args.text(flag))?;
            settings.push((flag.to_owned(), path.display().to_string()));
        }
        let name = args.text("name");
        let mut cluster =
            Vec::from_iter(args.list("initial-cluster").into_iter().map(String::from));
        cluster.sort();
        let data_dir = match args.text("data-dir") {
            "" => format!("{name}.etcd"),
            path => path.to_owned(),
        };
        Ok(Self {
            data_dir: std::path::absolute(data_dir)?,
            addresses: addresses.collect::<Result<_, _>>()?,
            member: cluster
                .iter()
                .position(|it| it.starts_with(&format!("{name}=")))
                .unwrap_or(0),
            cluster,
            settings,
        })
    }
}

/// Serves the starts of the provided etcd during one run.
pub(crate) struct EtcdProvider {
    stores: Arc<Mutex<ProvidedStores>>,
    listener: JoinHandle<()>,
}

struct ProvidedStores {
    factory: StoreFactory,
    /// Clusters by number.
    running: BTreeMap<usize, ProvidedStore>,
    stopped: BTreeMap<usize, Result<StoppedStore, String>>,
}

struct ProvidedStore {
    store: RunningStore,
    cluster: Vec<String>,
    /// Each running etcd has a reference.
    users: Arc<()>,
    /// Files in the data directories that have named this cluster.
    markers: BTreeSet<PathBuf>,
}

impl EtcdProvider {
    /// Writes the program, and returns the variables that lead to it.
    pub fn start(factory: StoreFactory) -> Result<(Self, Vec<(String, String)>), String> {
        let (socket, bin) = (
            factory.directory.join("etcd.sock"),
            factory.directory.join("bin"),
        );
        let (script, text) = (bin.join("etcd"), |path: &Path| path.display().to_string());
        let write = || {
            let [program, socket] =
                [&std::env::current_exe()?, &socket].map(|it| shell_word(&text(it)));
            fs::create_dir(&bin)?;
            fs::write(
                &script,
                format!("#!/bin/sh\nexec {program} chaos {ETCD_ARGUMENT} {socket} \"$@\"\n"),
            )?;
            fs::set_permissions(&script, Permissions::from_mode(0o755))
        };
        write().map_err(|error| write_error(&script, error))?;
        let listener = UnixListener::bind(&socket);
        let listener = listener.map_err(|error| write_error(&socket, error) + "; set TMPDIR")?;
        let (running, stopped) = Default::default();
        let stores = Arc::new(Mutex::new(ProvidedStores {
            factory,
            running,
            stopped,
        }));
        let shared = stores.clone();
        let listener = tokio::spawn(async move {
            let mut tasks = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                tasks.spawn(serve_etcd(stream, shared.clone()));
            }
        });
        let path = format!(
            "{}:{}",
            text(&bin),
            std::env::var("PATH").unwrap_or_default()
        );
        let variables = vec![
            ("PATH".to_owned(), path),
            ("TEST_ASSET_ETCD".to_owned(), text(&script)),
        ];
        Ok((Self { stores, listener }, variables))
    }

    /// Stops all clusters, and returns them in the order of their starts.
    pub async fn stop(self) -> Result<Vec<StoppedStore>, String> {
        let mut stores = self.stores.lock().await;
        self.listener.abort();
        while let Some(&number) = stores.running.keys().next() {
            stores.stop(number).await;
        }
        std::mem::take(&mut stores.stopped).into_values().collect()
    }
}

/// Forwards the ports of one etcd until its process has ended.
async fn serve_etcd(stream: UnixStream, stores: Arc<Mutex<ProvidedStores>>) -> io::Result<()> {
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    (&mut stream)
        .take(REQUEST_BYTES_MAX)
        .read_line(&mut line)
        .await?;
    let start: EtcdStart = serde_json::from_str(&line)?;
    let mut relays = JoinSet::new();
    let reply = stores.lock().await.open(&start, &mut relays).await;
    let reply = serde_json::to_string(&reply)? + "\n";
    stream.write_all(reply.as_bytes()).await?;
    stream.read_u8().await.map(drop)
}

impl ProvidedStores {
    /// Starts the relays of an etcd, and its cluster if that is new. Returns their addresses.
    async fn open(
        &mut self,
        start: &EtcdStart,
        relays: &mut JoinSet<()>,
    ) -> Result<Vec<String>, String> {
        let (marker, run) = (
            start.data_dir.join(MARKER_FILE),
            self.factory.directory.display().to_string(),
        );
        let name = |number: usize| format!("{run} {number}\n");
        let stored = fs::read_to_string(&marker).unwrap_or_default();
        if self.stopped.keys().any(|number| name(*number) == stored) {
            return Err(format!(
                "only the data of the last {IDLE_STORES_MAX} stopped servers are kept"
            ));
        }
        let own = self.running.keys().find(|number| name(**number) == stored);
        let peers = self.running.iter().find(|(number, it)| {
            // A member returns to a stopped cluster while another one has data.
            let has_data = |marker| fs::read_to_string(marker).is_ok_and(|it| it == name(**number));
            let returns =
                || own.is_none() && it.markers.contains(&marker) && it.markers.iter().any(has_data);
            start.cluster.len() > 1 && it.cluster == start.cluster && (!it.is_idle() || returns())
        });
        let number = match (own, peers.map(|(number, _)| number)) {
            (Some(own), Some(peers)) if own != peers => {
                let directory = start.data_dir.display();
                return Err(format!(
                    "{directory} has the data of another cluster than the running members of \
                     --initial-cluster; start this member first, or empty the directory"
                ));
            }
            (Some(number), _) | (None, Some(number)) => *number,
            (None, None) => self.add(start).await?,
        };
        let written =
            fs::create_dir_all(&start.data_dir).and_then(|()| fs::write(&marker, name(number)));
        written.map_err(|error| write_error(&marker, error))?;
        let provided = self
            .running
            .get_mut(&number)
            .expect("the cluster is running");
        provided.markers.insert(marker);
        let (mut bound, member) = (Vec::new(), start.member % MEMBERS);
        for address in &start.addresses {
            let mut listener = TcpListener::bind(address).await;
            if listener.is_err() {
                tokio::time::sleep(RELEASE_PAUSE).await;
                listener = TcpListener::bind(address).await;
            }
            let listener =
                listener.map_err(|error| format!("cannot listen on {address}: {error}"))?;
            bound.extend(listener.local_addr().map(|address| address.to_string()));
            let connections = provided.store.run.lock().connections.clone();
            let (port, user) = (
                provided.store.layout.ports[member].api,
                provided.users.clone(),
            );
            relays.spawn(async move {
                relay::serve(listener, connections, member, port).await;
                drop(user);
            });
        }
        Ok(bound)
    }

    async fn add(&mut self, start: &EtcdStart) -> Result<usize, String> {
        let idle = self.running.iter().rev().filter(|(_, it)| it.is_idle());
        for number in Vec::from_iter(idle.skip(IDLE_STORES_MAX).map(|(number, _)| *number)) {
            self.stop(number).await;
        }
        let number = self.running.len() + self.stopped.len() + 1;
        let mut store = self.factory.start(number, start.settings.clone())?;
        if !store.wait_ready().await {
            return Err(store.stop().await.err().unwrap_or_default());
        }
        let (cluster, users) = (start.cluster.clone(), Arc::default());
        self.running.insert(
            number,
            ProvidedStore {
                store,
                cluster,
                users,
                markers: BTreeSet::new(),
            },
        );
        Ok(number)
    }

    async fn stop(&mut self, number: usize) {
        if let Some(provided) = self.running.remove(&number) {
            self.stopped.insert(number, provided.store.stop().await);
        }
    }
}

impl ProvidedStore {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.users) == 1
    }
}
