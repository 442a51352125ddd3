//! Calls and watches that share the connections of a client or of the gRPC proxy.

use std::{
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use fated::pb::etcdserverpb::{PutRequest, WatchCreateRequest, watch_request::RequestUnion};
use fated_client::{ClientOptions, Dialer};
use tokio::task::JoinSet;

use super::proxied::ProxyProcess;
use crate::support::{Client, Cluster, Server, TIMEOUT, launcher, permit::Permit, wait_for};

/// Goal: the proxy does not hold a large event once for each watch. Method: the member interleaves
/// the responses, so the memory is highest when the first one is complete.
#[test]
fn a_proxy_limits_its_incomplete_watch_responses() {
    let _permit = Permit::take_all();
    let cluster = Cluster::builder(1).start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let client = proxy.client();
    let mut stream = client.watch_prefix("k", 0).unwrap();
    for number in 0..500 {
        stream.send(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            range_end: format!("l{number}").into(),
            ..WatchCreateRequest::default()
        }));
        assert!(stream.next(TIMEOUT).unwrap().unwrap().created);
    }
    client.put("k", vec![7; 1_000_000]).unwrap();
    for _ in 0..20 {
        assert_eq!(stream.next(TIMEOUT).unwrap().unwrap().events.len(), 1);
    }
    let peak = launcher::memory_bytes(proxy.process.pid(), "VmHWM:");
    assert!(peak.is_none_or(|bytes| bytes < 350 << 20), "{peak:?}");
}

/// Goal: calls do not depend on the limits that the watches of a proxy reach at a member.
#[test]
fn the_watches_of_a_proxy_have_their_own_connection() {
    let cluster = Cluster::builder(1)
        .flag("--max-concurrent-streams=3")
        .start();
    let proxy = ProxyProcess::start("grpc-proxy", &cluster, &[]);
    let client = proxy.client();
    let _watches = ["a", "b", "c"].map(|prefix| client.watch_prefix(prefix, 0).unwrap());
    client.put("k", "v").unwrap();
}

/// Forwards one connection to a member, whose responses wait while `gate` is locked. Returns the
/// URL.
fn relay_once(member: &Server, gate: Arc<Mutex<()>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut member = TcpStream::connect(("127.0.0.1", member.plan().client_port)).unwrap();
    thread::spawn(move || -> io::Result<()> {
        let (mut client, _) = listener.accept()?;
        let mut requests = (client.try_clone()?, member.try_clone()?);
        thread::spawn(move || io::copy(&mut requests.0, &mut requests.1));
        let mut buffer = [0; 4096];
        while let count @ 1.. = member.read(&mut buffer)? {
            let _open = gate.lock();
            client.write_all(&buffer[..count])?;
        }
        Ok(())
    });
    url
}

/// Goal: responses that arrive after their calls were cancelled do not close the connection.
#[test]
fn late_responses_do_not_fail_other_calls() {
    let (member, gate) = (Server::single(&[]), Arc::new(Mutex::new(())));
    let options = ClientOptions::new([relay_once(&member, Arc::clone(&gate))]);
    let client =
        Client::with_channel(|| Arc::new(Dialer::new(&options).unwrap()).channel(&options));
    let put = |_| {
        let request = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        let mut kv = client.kv();
        async move { kv.put(request).await }
    };
    let (direct, pause) = (member.client(), Duration::from_millis(20));
    for _ in 0..12 {
        let first = client.put("k", "v").unwrap().header.unwrap().revision;
        let _closed = gate.lock().unwrap();
        let mut puts = client.block_on(async { JoinSet::from_iter((0..150).map(&put)) });
        let applied = wait_for(TIMEOUT, || {
            let response =
                client.block_on(async { tokio::time::timeout(pause, puts.join_next()).await });
            assert!(response.is_err(), "{response:?}");
            (direct.status().ok()?.header?.revision == first + 150).then_some(())
        });
        assert!(applied.is_some());
        client.block_on(puts.shutdown());
        client.block_on(async { tokio::time::sleep(pause).await });
    }
    client.put("k", "v").unwrap();
}
