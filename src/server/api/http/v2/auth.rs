//! Authenticates v2 requests by user name and password or by client certificate.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use fated_core::kernel::{ApiError, Credentials, Identity};
use fated_v2::ExchangeError;
use http::{HeaderMap, header, request::Parts};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::api::{client::RemoteClient, grpc::GrpcServices};

/// Runs an operation with the credentials of a request.
///
/// A change of any user or role outdates the signed token of a login. The rejected operation has no
/// effect, so both are repeated, for as long as the timeout of a request.
pub(super) async fn with_credentials<T, F>(
    services: &GrpcServices,
    request: &Parts,
    operation: impl Fn(Credentials) -> F,
) -> Result<T, ExchangeError>
where
    F: Future<Output = Result<T, ExchangeError>>,
{
    let started = Instant::now();
    loop {
        let credentials = authenticate(services, request).await?;
        match operation(credentials).await {
            Err(ExchangeError::Store(ApiError::AuthOldRevision)) => {}
            result => return result,
        }
        if started.elapsed() >= services.handle().limits().health_timeout {
            return Err(ExchangeError::Store(ApiError::Timeout));
        }
    }
}

/// Returns the credentials of a request.
async fn authenticate(
    services: &GrpcServices,
    request: &Parts,
) -> Result<Credentials, ExchangeError> {
    let client = request.extensions.get::<Arc<RemoteClient>>();
    let client = client.map(|client| (**client).clone()).unwrap_or_default();
    let logins = services.handle().logins();
    // Tokens are a feature of v3, so only the certificate is used here.
    let anonymous = logins.credentials(&HeaderMap::new(), &client);
    let anonymous = anonymous.map_err(|_| ExchangeError::Store(ApiError::AuthFailed))?;
    let Some(provided) = request.headers.get(header::AUTHORIZATION) else {
        return Ok(anonymous);
    };
    let forged = Credentials {
        identity: Identity::Forged,
        ..anonymous.clone()
    };
    let Some((user, password)) = parse_basic_auth(provided.as_bytes()) else {
        return Ok(forged);
    };
    match services.log_in(anonymous.clone(), user, password).await {
        Ok(identity) => Ok(Credentials {
            identity,
            ..anonymous
        }),
        Err(status) => on_login_error(&status, anonymous, forged),
    }
}

fn on_login_error(
    status: &Status,
    anonymous: Credentials,
    forged: Credentials,
) -> Result<Credentials, ExchangeError> {
    let is = |error: ApiError| status.message() == error.text();
    if is(ApiError::AuthNotEnabled) {
        return Ok(anonymous);
    }
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => Err(ExchangeError::Store(ApiError::Timeout)),
        _ if is(ApiError::TooManyRequests) => Err(ExchangeError::Store(ApiError::TooManyRequests)),
        _ => Ok(forged),
    }
}

/// Returns the user name and the password from an `Authorization` header.
fn parse_basic_auth(provided: &[u8]) -> Option<(String, String)> {
    let (kind, rest) = provided.split_at_checked(6)?;
    if !kind.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}
