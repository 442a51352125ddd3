//! Tests of the package as its users call it, and their shared functions.

use std::time::Duration;

use etcd_client::{Client, Error};
use tonic::Status;

use crate::{ClientOptions, Cluster};

mod faults;
mod runs;
mod services;

type TestOutput = Result<(), Error>;

const SECOND: Duration = Duration::from_secs(1);

async fn client_of(cluster: &Cluster, member: usize) -> Client {
    let options = ClientOptions {
        member: Some(member),
        ..ClientOptions::default()
    };
    cluster.client_with(options).await
}

async fn value(client: &mut Client, key: &str) -> Option<String> {
    let read = client.get(key, None).await.unwrap();
    read.kvs()
        .first()
        .map(|kv| kv.value_str().unwrap().to_owned())
}

#[track_caller]
fn status<T: std::fmt::Debug>(result: Result<T, Error>) -> Status {
    match result {
        Err(Error::GRpcStatus(status)) => status,
        other => panic!("expected a status, found {other:?}"),
    }
}
