//! Authenticates v2 requests by user name and password or by client certificate.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use fated_core::kernel::{ApiError, Credentials, Identity};
use fated_v2::Failure;
use http::{HeaderMap, header, request::Parts};
use tonic::{Code, Status};

use crate::api::{client::Client, grpc::Services};

/// Returns the credentials of a request.
pub(super) async fn asks(services: &Services, request: &Parts) -> Result<Credentials, Failure> {
    let client = request.extensions.get::<Arc<Client>>();
    let client = client.map(|client| (**client).clone()).unwrap_or_default();
    let logins = services.handle().logins();
    // Tokens are a feature of v3, so only the certificate is used here.
    let nobody = logins.credentials(&HeaderMap::new(), &client);
    let nobody = nobody.map_err(|_| Failure::Store(ApiError::AuthFailed))?;
    let Some(given) = request.headers.get(header::AUTHORIZATION) else {
        return Ok(nobody);
    };
    let forged = Credentials {
        identity: Identity::Forged,
        ..nobody.clone()
    };
    let Some((user, password)) = basic(given.as_bytes()) else {
        return Ok(forged);
    };
    match services.log_in(nobody.clone(), user, password).await {
        Ok(identity) => Ok(Credentials { identity, ..nobody }),
        Err(status) => failed(&status, nobody, forged),
    }
}

fn failed(
    status: &Status,
    nobody: Credentials,
    forged: Credentials,
) -> Result<Credentials, Failure> {
    let is = |error: ApiError| status.message() == error.text();
    if is(ApiError::AuthNotEnabled) {
        return Ok(nobody);
    }
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => Err(Failure::Store(ApiError::Timeout)),
        _ if is(ApiError::TooManyRequests) => Err(Failure::Store(ApiError::TooManyRequests)),
        _ => Ok(forged),
    }
}

/// Returns the user name and the password from an `Authorization` header.
fn basic(given: &[u8]) -> Option<(String, String)> {
    let (kind, rest) = given.split_at_checked(6)?;
    if !kind.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}
