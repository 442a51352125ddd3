//! Records clusters with `fatedctl record`, and checks the histories with `fatedutl check`.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    thread,
};

use fated::pb::{
    etcdserverpb::{PutRequest, RangeRequest},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use serde_json::Value;
use tempfile::TempDir;

use super::tls::users::{enable_users, log_in, with_token};
use crate::support::{
    Client, Cluster, Server, TIMEOUT, Tool, enable_hangups, ports::free_port, wait_for,
};

/// Running `fatedctl record`.
struct RecordProcess {
    tool: Tool,
    port: u16,
    file: PathBuf,
    _directory: TempDir,
}

impl RecordProcess {
    fn start(endpoints: &str, flags: &[&str]) -> Self {
        let (directory, port) = (TempDir::new().unwrap(), free_port());
        let file = directory.path().join("history.jsonl");
        let listen = format!("--listen=127.0.0.1:{port}");
        let command = ["record", &listen, file.to_str().unwrap()];
        let global = ["--command-timeout=60s", "--endpoints", endpoints];
        let tool = Tool::start(&[&command, &global, flags].concat());
        tool.wait_line("Recording on", TIMEOUT);
        Self {
            tool,
            port,
            file,
            _directory: directory,
        }
    }

    fn client(&self) -> Client {
        Client::new(&format!("http://127.0.0.1:{}", self.port)).with_timeout(TIMEOUT)
    }

    /// Stops the proxy and returns the history, which must pass the check.
    fn finish(&mut self) -> String {
        assert!(self.tool.terminate().success(), "{}", self.tool.printed());
        assert!(self.tool.printed().contains("fatedutl check"));
        let (code, output) = check(&self.file);
        assert_eq!(code, Some(0), "{output}");
        fs::read_to_string(&self.file).unwrap()
    }
}

fn check(file: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    let output = command.arg("check").arg(file).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.unwrap())
}

fn retry<T, E>(mut call: impl FnMut() -> Result<T, E>) -> T {
    wait_for(TIMEOUT, || call().ok()).expect("the call succeeds in time")
}

fn parse(history: &str) -> Vec<Value> {
    history
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Watches the keys of the writers until `k/end`, and resumes after the loss of a member.
fn watch_until_end(client: &Client) {
    let mut next = 1;
    retry(|| -> Result<(), tonic::Status> {
        let mut watch = client.watch_prefix("k/", next)?;
        loop {
            let response = watch.next(TIMEOUT).expect("events arrive")?;
            for pair in response.events.into_iter().filter_map(|event| event.kv) {
                next = pair.mod_revision + 1;
                if pair.key == "k/end" {
                    return Ok(());
                }
            }
        }
    });
}

/// Goal: the history of a correct cluster passes the check despite a crash of the leader, and fails
/// it after one value is changed.
#[test]
fn a_history_with_a_crash_passes_until_it_is_edited() {
    let mut cluster = Cluster::builder(3).start();
    let endpoints: Vec<_> = cluster.members.iter().map(Server::endpoint).collect();
    let mut proxy = RecordProcess::start(&endpoints.join(","), &[]);
    let clients = [(); 3].map(|()| proxy.client());
    let leader = cluster.leader();
    thread::scope(|scope| {
        let (progress, writes) = mpsc::channel();
        for (number, client) in clients.iter().enumerate() {
            let progress = progress.clone();
            scope.spawn(|| watch_until_end(client));
            scope.spawn(move || {
                for round in 0..20 {
                    retry(|| client.put(format!("k/{}", round % 3), format!("{number}.{round}")));
                    retry(|| client.prefix("k/", round % 2 == 0));
                    progress.send(()).unwrap();
                }
            });
        }
        drop(progress);
        assert_eq!(writes.iter().take(20).count(), 20);
        cluster.members[leader].kill();
        assert_eq!(writes.iter().count(), 40);
        retry(|| clients[0].put("k/end", "original"));
    });
    // The second client gets the lock when the lease of the first has expired.
    for (client, ttl) in clients.iter().zip([2, 600]) {
        let mut lease = 0;
        retry(|| {
            if lease == 0 || client.keep_alive(lease)?.ttl == 0 {
                lease = client.grant(ttl, 0)?.id;
            }
            client.keep_alive(lease)?;
            let name = "lock".into();
            client.run(LockClient::new(client.channel()).lock(LockRequest { name, lease }))
        });
    }
    retry(|| clients[2].get("k/end"));

    let history = proxy.finish();
    let lines = parse(&history);
    let distinct = |path| {
        let values = lines.iter().filter_map(|line| line.pointer(path));
        values.map(Value::to_string).collect::<BTreeSet<_>>().len()
    };
    assert_eq!((distinct("/op/client"), distinct("/op/endpoint")), (3, 3));
    assert_eq!(distinct("/watch/client"), 3);
    assert_eq!(distinct("/op/request/put/value"), 61);
    assert!(distinct("/op/request/txn") >= 2 && distinct("/op/request/lease_keep_alive") >= 2);
    let (before, after) = history.rsplit_once("original").unwrap();
    fs::write(&proxy.file, format!("{before}edited{after}")).unwrap();
    let (code, output) = check(&proxy.file);
    assert_eq!(code, Some(1), "{output}");
    assert!(output.to_lowercase().contains("linearizable"), "{output}");
}

/// Goal: a recording may start with keys, leases, a compaction and other limits than the defaults.
/// It includes streamed ranges and the JSON gateway, and is flushed while the proxy runs.
#[test]
fn a_recording_starts_from_the_current_state() {
    let server = Server::single(&["--max-txn-ops=200"]);
    let direct = server.client();
    let lease = direct.grant(600, 7).unwrap().id;
    for number in 0..15 {
        let key = format!("k/{number}").into();
        direct
            .put_request(PutRequest {
                key,
                lease,
                ..Default::default()
            })
            .unwrap();
    }
    direct.compact(5).unwrap();
    let mut proxy = RecordProcess::start(&server.endpoint(), &[]);
    let client = proxy.client();
    let range = |revision| RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        revision,
        ..Default::default()
    };
    assert_eq!(
        client.range(range(4)).unwrap_err().code(),
        tonic::Code::OutOfRange
    );
    assert_eq!(client.range(range(5)).unwrap().count, 4);
    let mut chunks = client.run(client.kv().range_stream(range(0))).unwrap();
    let mut sizes = Vec::new();
    while let Some(chunk) = client.block_on(chunks.message()).unwrap() {
        sizes.extend(
            chunk
                .range_response
                .map(|part| (part.kvs.len(), part.count)),
        );
    }
    assert_eq!(sizes, [(10, 0), (5, 15)]);
    client.put("", "invalid").unwrap_err();
    client.revoke(lease).unwrap();
    assert_eq!(client.keep_alive(lease).unwrap().ttl, 0);
    let urls = &client.members().unwrap().members[0].client_ur_ls;
    assert_eq!(urls, &[format!("http://127.0.0.1:{}", proxy.port)]);

    let mut socket = TcpStream::connect(("127.0.0.1", proxy.port)).unwrap();
    let head = "POST /v3/kv/put HTTP/1.0\r\nHost: localhost\r\nContent-Length: 18\r\n\r\n";
    write!(socket, r#"{head}{{"key":"anNvbg=="}}"#).unwrap();
    socket.read_to_end(&mut Vec::new()).unwrap();
    retry(|| {
        fs::read_to_string(&proxy.file)
            .unwrap()
            .find(r#""key":"json""#)
            .ok_or(())
    });

    let meta = &parse(&proxy.finish())[0]["meta"];
    assert_eq!(meta["revision"], 16);
    assert_eq!(meta["compact_revision"], 5);
    assert_eq!(meta["txn_ops_max"], 200);
    assert_eq!(meta["leases"][0], serde_json::json!([7, 600]));
}

#[test]
fn a_recording_starts_after_the_compaction_of_an_empty_store() {
    let server = Server::single(&[]);
    server.client().compact(1).unwrap();
    let mut proxy = RecordProcess::start(&server.endpoint(), &[]);
    proxy.client().compact(1).unwrap_err();
    assert_eq!(parse(&proxy.finish())[0]["meta"]["compact_revision"], 1);
}

#[test]
fn a_hangup_completes_the_recording() {
    enable_hangups();
    let server = Server::single(&[]);
    let mut proxy = RecordProcess::start(&server.endpoint(), &[]);
    proxy.client().compact(1).unwrap();
    proxy.tool.signal("HUP");
    assert!(proxy.tool.wait_exit().success());
    assert_eq!(parse(&fs::read_to_string(&proxy.file).unwrap()).len(), 2);
}

/// Goal: clients keep their own permissions, and the file is private, has no credentials and is
/// never overwritten.
#[test]
fn a_recording_exposes_no_credentials() {
    let server = Server::single(&["--bcrypt-cost=4"]);
    enable_users(&server.client()).unwrap();
    let (endpoint, root) = (server.endpoint(), "--user=root:secret of root");
    let mut proxy = RecordProcess::start(&endpoint, &[root]);
    let client = proxy.client();
    client.put("app/anonymous", "1").unwrap_err();
    let token = log_in(&client, "ann").unwrap();
    for (key, is_allowed) in [("app/ann", true), ("other", false)] {
        let put = PutRequest {
            key: key.into(),
            ..Default::default()
        };
        let result = client.run(client.kv().put(with_token(put, &token)));
        assert_eq!(result.is_ok(), is_allowed);
    }
    let history = proxy.finish();
    assert!(history.contains("app/ann"));
    assert!(!history.contains("secret") && !history.contains(&token));
    let mode = fs::metadata(&proxy.file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let command = [
        "record",
        "--listen=127.0.0.1:0",
        proxy.file.to_str().unwrap(),
    ];
    for (user, expected) in [(root, "cannot create"), ("--user=", "set --user")] {
        let (code, output) = Tool::run(&[command, ["--endpoints", &endpoint, user]].concat());
        assert!(code == 1 && output.contains(expected), "{output}");
    }
    assert_eq!(fs::read_to_string(&proxy.file).unwrap(), history);
}

/// Goal: watches whose client does not read block no calls and no other watches.
#[test]
fn frozen_watches_block_no_other_client_of_a_recording() {
    let member = Server::single(&[]);
    let recorder = RecordProcess::start(&member.endpoint(), &[]);
    let frozen = Client::with_small_windows(&format!("http://127.0.0.1:{}", recorder.port));
    let _unread = [(); 3].map(|()| frozen.watch_prefix("large", 0).unwrap());
    let other = recorder.client();
    let mut watch = other.watch_prefix("small", 0).unwrap();
    for _ in 0..10 {
        other.put("large", vec![b'x'; 1_000_000]).unwrap();
        other.put("small", "v").unwrap();
        assert_eq!(watch.next(TIMEOUT).unwrap().unwrap().events.len(), 1);
    }
}
