//! A gRPC server for unit tests.

use std::{convert::Infallible, future::ready, net::SocketAddr, time::Duration};

use bytes::Bytes;
use clap::Parser;
use fated_client::ClientOptions;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use tonic::{
    Status,
    body::Body,
    transport::{Server, server::TcpIncoming},
};

use super::{CommandContext, CtlArguments, print::Printer};

const TEST_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the context of a command for the server of [`with_server`].
pub(super) fn context(options: &ClientOptions) -> CommandContext {
    let mut global = CtlArguments::try_parse_from(["fatedctl"]).unwrap().global;
    global.endpoints.clone_from(&options.endpoints);
    (global.dial_timeout, global.command_timeout) = (TEST_TIME_MAX, TEST_TIME_MAX);
    CommandContext {
        printer: Printer::new(&global).unwrap(),
        global,
        has_command_timeout: false,
        is_etcdctl: false,
    }
}

/// Runs a test against a server that is silent for `delay`. It then replies to each call with the
/// encoded message or the error that `respond` returns for its path.
pub(super) async fn with_server(
    delay: Duration,
    respond: impl Fn(&str) -> Result<Vec<u8>, Status> + Clone + Send + 'static,
    test: impl AsyncFnOnce(ClientOptions),
) {
    let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let mut options = ClientOptions::new([incoming.local_addr().unwrap().to_string()]);
    options.dial_timeout = TEST_TIME_MAX;
    let service = tower::service_fn(move |request: Request<Body>| {
        let response = match respond(request.uri().path()) {
            Ok(message) => Response::new(body(&message)),
            Err(status) => status.into_http::<Body>(),
        };
        ready(Ok::<_, Infallible>(response))
    });
    let serve = async move {
        tokio::time::sleep(delay).await;
        Server::builder()
            .serve_with_incoming(service, incoming)
            .await
    };
    tokio::select! {
        () = test(options) => {}
        result = serve => panic!("the server has stopped: {result:?}"),
        () = tokio::time::sleep(TEST_TIME_MAX) => panic!("the test has not ended in time"),
    }
}

fn body(message: &[u8]) -> Body {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let frame = Bytes::from([&[0_u8][..], &length[..], message].concat());
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Body::new(Full::new(frame).with_trailers(ready(Some(Ok(trailers)))))
}
