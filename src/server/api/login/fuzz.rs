//! Fuzz target for authentication tokens.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::{Authenticator, Signer};
use crate::api::client::RemoteClient;

/// Verifies a signed token whose header and claims are the two lines of the input, and uses the
/// whole input as an `Authorization` header.
pub fn token(bytes: &[u8]) {
    thread_local! {
        static SIGNER: Signer = signer();
        static LOGINS: Authenticator =
            Authenticator::new(4, Duration::from_secs(300)).with_signer(Some(signer().into()));
    }
    let parts = bytes.splitn(2, |byte| *byte == b'\n');
    if let [header, claims] = parts.collect::<Vec<_>>()[..] {
        SIGNER.with(|signer| {
            signer
                .encode_signed(header, claims)
                .map(|token| signer.identity(&token))
                .ok()
        });
    }
    if let Ok(value) = HeaderValue::from_bytes(bytes) {
        let headers = HeaderMap::from_iter([(http::header::AUTHORIZATION, value)]);
        let _ = LOGINS.with(|logins| logins.credentials(&headers, &RemoteClient::default()));
    }
}

fn signer() -> Signer {
    let signer = Signer::new("HS256", Some(b"secret"), None, Duration::from_secs(300));
    signer.expect("HMAC accepts any secret")
}

/// Returns a valid token, and the header and claims of another one.
pub fn token_samples() -> Vec<Vec<u8>> {
    let token = signer().sign("ann", 3).expect("the signer has a secret");
    let claims =
        "{\"alg\":\"HS256\"}\n{\"username\":\"ann\",\"revision\":3,\"exp\":1e300,\"nbf\":0}";
    vec![token.into_bytes(), claims.into()]
}
