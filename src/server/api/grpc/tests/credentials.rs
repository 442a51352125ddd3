//! Tests that open connections and streams stop accepting a signed token when it expires.

use std::sync::Arc;

use fated_core::{kernel::Identity, watch::EXPIRED_TOKEN_FILTER};
use fated_proto::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::api::Signer;

/// Server that accepts signed tokens, and a token that expires within a few seconds.
struct ExpiringToken {
    fixture: Fixture,
    signer: Arc<Signer>,
    token: String,
}

impl ExpiringToken {
    async fn new() -> Self {
        let signer = Signer::new("HS256", Some(b"secret"), None, Duration::from_secs(4));
        let signer = Arc::new(signer.unwrap());
        let limits = ApiLimits {
            signer: Some(Arc::clone(&signer)),
            ..ApiLimits::default()
        };
        Self {
            fixture: fixture(limits).await,
            token: signer.sign("ann", 1).unwrap(),
            signer,
        }
    }

    /// Returns the sender of a stream's messages, and the request that has the token.
    fn stream<T>(&self) -> (mpsc::Sender<T>, tonic::Request<ReceiverStream<T>>) {
        let (sender, messages) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(messages));
        let token = self.token.parse().unwrap();
        request.metadata_mut().insert("token", token);
        (sender, request)
    }

    fn is_valid(&self) -> bool {
        self.signer.identity(&self.token) != Identity::Forged
    }

    /// Calls `is_accepted` before and after the expiry. After some calls, a client repeats its
    /// header block.
    async fn check(&mut self, mut is_accepted: impl AsyncFnMut(&mut Fixture) -> bool) {
        for _ in 0..3 {
            assert!(is_accepted(&mut self.fixture).await || !self.is_valid());
        }
        while self.is_valid() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(!is_accepted(&mut self.fixture).await);
    }
}

/// Replies to the next call. Returns true if it had the identity of the token's user.
async fn is_next_call_signed(fixture: &mut Fixture) -> bool {
    let (call, credentials, _) = next_call(&mut fixture.events).await;
    fixture.handle.reply(call, Err(ApiError::LeaseNotFound));
    matches!(credentials.identity, Identity::Signed { .. })
}

#[tokio::test]
async fn a_connection_checks_the_expiry_for_each_call() {
    let mut expiring = ExpiringToken::new().await;
    let mut client = KvClient::new(expiring.fixture.channel().await);
    let token = expiring.token.clone();
    let put = async |fixture: &mut Fixture| {
        let mut request = tonic::Request::new(rpc::PutRequest::default());
        let token = token.parse().unwrap();
        request.metadata_mut().insert("token", token);
        tokio::join!(client.put(request), is_next_call_signed(fixture)).1
    };
    expiring.check(put).await;
}

/// Goal: both paths check each renewal. A `grpc-encoding` header selects the slow path.
#[tokio::test]
async fn a_keep_alive_stream_checks_the_expiry_for_each_message() {
    let check = async |encoding: Option<&str>| {
        let mut expiring = ExpiringToken::new().await;
        let (renewals, mut request) = expiring.stream();
        if let Some(encoding) = encoding {
            let encoding = encoding.parse().unwrap();
            request.metadata_mut().insert("grpc-encoding", encoding);
        }
        let mut client = LeaseClient::new(expiring.fixture.channel().await);
        let _responses = client.lease_keep_alive(request).await.unwrap();
        let renew = async |fixture: &mut Fixture| {
            let renewal = rpc::LeaseKeepAliveRequest { id: 1 };
            renewals.send(renewal).await.unwrap();
            is_next_call_signed(fixture).await
        };
        expiring.check(renew).await;
    };
    tokio::join!(check(None), check(Some("identity")));
}

#[tokio::test]
async fn a_watch_stream_checks_the_expiry_for_each_watch() {
    let mut expiring = ExpiringToken::new().await;
    let (requests, request) = expiring.stream();
    let mut client = WatchClient::new(expiring.fixture.channel().await);
    let _responses = client.watch(request).await.unwrap();
    let opened = expiring.fixture.events.recv().await;
    assert!(matches!(opened, Some(Event::StreamOpened { .. })));
    let create = async |fixture: &mut Fixture| {
        // A client's own filter with this number must not count as an expiry.
        let request_union = Some(RequestUnion::CreateRequest(rpc::WatchCreateRequest {
            filters: vec![EXPIRED_TOKEN_FILTER],
            ..Default::default()
        }));
        let request = rpc::WatchRequest { request_union };
        requests.send(request).await.unwrap();
        let Some(Event::StreamItem { item, .. }) = fixture.events.recv().await else {
            panic!("the request must reach the core");
        };
        let StreamRequest::Watch(request) = item;
        let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
            panic!("{request:?}");
        };
        !create.filters.contains(&EXPIRED_TOKEN_FILTER)
    };
    expiring.check(create).await;
}
