//! Tests all features of the crate `etcd-client`, including a crash of the leader. `../suites.py`
//! starts this program and documents the protocol between them.

mod admin;
mod keys;
mod kill;
mod watches;

use etcd_client::{Certificate, Client, ConnectOptions, Error, TlsOptions};
use std::env::var;
use std::fmt::Debug;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines, Stdin};
use tokio::sync::Mutex;

/// Result of a check. The error describes the failure.
pub type Done = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Context of a check: the clients and a separate key prefix.
#[derive(Clone)]
pub struct Check {
    pub client: Client,
    pub root: Client,
    pub dir: String,
}

impl Check {
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.dir)
    }
}

pub struct Suite {
    pub client: Client,
    pub root: Client,
    harness: Mutex<Lines<BufReader<Stdin>>>,
}

impl Suite {
    pub fn folder(&self, name: &str) -> Check {
        let dir = format!("{}rust/{name}/", setting("SUITE_PREFIX"));
        Check {
            client: self.client.clone(),
            root: self.root.clone(),
            dir,
        }
    }

    pub async fn check(&self, name: &str, what: impl AsyncFnOnce(Check) -> Done) {
        let ended = tokio::time::timeout(Duration::from_secs(60), what(self.folder(name))).await;
        match ended {
            Ok(Ok(())) => println!("ok {name}"),
            Ok(Err(reason)) => println!("FAIL {name}: {}", format!("{reason}").replace('\n', " ")),
            Err(_) => println!("FAIL {name}: it took longer than 60 seconds"),
        }
    }

    /// Sends a line to the harness and waits for its response.
    pub async fn tell(&self, line: &str, answer: &str) {
        println!("{line}");
        let mut harness = self.harness.lock().await;
        let got = harness.next_line().await.expect("the harness answers");
        assert_eq!(got.as_deref(), Some(answer), "after `{line}`");
    }
}

pub fn equal<T: PartialEq<U> + Debug, U: Debug>(what: &str, got: T, want: U) -> Done {
    match got == want {
        true => Ok(()),
        false => Err(format!("{what} is {got:?} and not {want:?}").into()),
    }
}

/// Returns an error unless the call failed with this text of etcd.
pub fn refused<T: Debug>(answer: Result<T, Error>, text: &str) -> Done {
    match answer {
        Err(Error::GRpcStatus(status)) if status.message().contains(text) => Ok(()),
        other => Err(format!("the answer is {other:?} and not `{text}`").into()),
    }
}

pub fn setting(name: &str) -> String {
    var(name).unwrap_or_else(|_| panic!("{name} is set by the harness"))
}

pub fn endpoints() -> Vec<String> {
    setting("SUITE_ENDPOINTS")
        .split(',')
        .map(str::to_owned)
        .collect()
}

pub async fn connect(endpoints: &[String], user: Option<(&str, &str)>) -> Result<Client, Error> {
    let pem = std::fs::read(setting("SUITE_CA")).expect("the CA can be read");
    let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(pem));
    let mut options = ConnectOptions::new()
        .with_tls(tls)
        .with_auto_token_refresh(true)
        .with_keep_alive(Duration::from_secs(6), Duration::from_secs(5))
        .with_keep_alive_while_idle(false)
        .with_connect_timeout(Duration::from_secs(5));
    if let Some((name, password)) = user {
        options = options.with_user(name, password);
    }
    Client::connect(endpoints, Some(options)).await
}

pub async fn as_root(endpoints: &[String]) -> Result<Client, Error> {
    connect(endpoints, Some(("root", &setting("SUITE_ROOT_PASSWORD")))).await
}

#[tokio::main]
async fn main() {
    let (user, password) = (setting("SUITE_USER"), setting("SUITE_PASSWORD"));
    let client = connect(&endpoints(), Some((&user, &password))).await;
    let suite = Suite {
        client: client.expect("the user is let in"),
        root: as_root(&endpoints()).await.expect("root is let in"),
        harness: Mutex::new(BufReader::new(tokio::io::stdin()).lines()),
    };
    keys::all(&suite).await;
    watches::all(&suite).await;
    admin::users(&suite).await;
    kill::all(&suite).await;
    admin::maintenance(&suite).await;
    if setting("SUITE_THROUGH") == "none" {
        let check = async |c| kill::leave_silent_member(&suite, c).await;
        suite.check("switch/silent", check).await;
    }
}
