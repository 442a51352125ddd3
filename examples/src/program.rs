//! Common startup of the example programs.

use std::{
    convert::Infallible,
    process::{ExitCode, exit},
    time::Duration,
};

use etcd_client::{Client, ConnectOptions, Error};
use tokio::task::JoinHandle;

use crate::etcd::may_pass;

/// Connects, runs a program with its arguments, and prints an error in one line.
pub fn run<F>(program: impl FnOnce(Client, Vec<String>) -> F) -> ExitCode
where
    F: Future<Output = Result<(), Error>>,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a process may have a timer and sockets");
    let arguments = std::env::args().skip(1).collect();
    let done = runtime.block_on(async { program(connect().await?, arguments).await });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a task that ends only with an error. That error ends the program.
pub fn spawn(
    task: impl Future<Output = Result<Infallible, Error>> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(async {
        let Err(error) = task.await;
        eprintln!("{error}");
        exit(1)
    })
}

/// Returns a client for the endpoints in `ETCDCTL_ENDPOINTS`, the variable of etcdctl.
async fn connect() -> Result<Client, Error> {
    let endpoints = std::env::var("ETCDCTL_ENDPOINTS");
    let endpoints = endpoints.unwrap_or("127.0.0.1:2379".to_owned());
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    // Without timeouts, a request to a failed machine would never return.
    let options = ConnectOptions::new()
        .with_timeout(Duration::from_secs(2))
        .with_keep_alive(Duration::from_secs(10), Duration::from_secs(3))
        // A server without a leader then cancels its watches instead of sending nothing.
        .with_require_leader(true);
    // The client connects only on the first request, and the recipes retry until a server responds.
    // These requests report immediately that none is reachable.
    let mut failure = None;
    for endpoint in &endpoints {
        let mut probe = Client::connect([endpoint], Some(options.clone())).await?;
        failure = probe.get("anything", None).await.err().filter(may_pass);
        if failure.is_none() {
            break;
        }
    }
    match failure {
        Some(error) => Err(error),
        None => Client::connect(endpoints, Some(options)).await,
    }
}
