//! Users that are authenticated by a certificate or a signed token.

use fated::pb::{
    authpb::Permission,
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest, PutResponse,
        auth_client::AuthClient,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use tonic::{Code, Request, Status};

use super::{TlsMember, certificates::CertificateOptions, visitor::TlsClient};
use crate::support::Client;

const READ_WRITE: i32 = 2;

/// Creates `root` and `ann`, who has access to keys with the prefix `app/`, and enables
/// authentication.
pub fn enable_users(client: &Client) -> Result<(), Status> {
    let auth = || AuthClient::new(client.channel());
    for name in ["root", "ann"] {
        client.run(auth().user_add(AuthUserAddRequest {
            name: name.to_owned(),
            password: format!("secret of {name}"),
            ..Default::default()
        }))?;
    }
    client.run(auth().role_add(AuthRoleAddRequest { name: "app".into() }))?;
    let permission = Permission {
        perm_type: READ_WRITE,
        key: "app/".into(),
        range_end: "app0".into(),
    };
    client.run(
        auth().role_grant_permission(AuthRoleGrantPermissionRequest {
            name: "app".into(),
            perm: Some(permission),
        }),
    )?;
    for (user, role) in [("root", "root"), ("ann", "app")] {
        client.run(auth().user_grant_role(AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        }))?;
    }
    client.run(auth().auth_enable(AuthEnableRequest {}))?;
    Ok(())
}

/// Returns the status code of a call.
pub fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Returns a token for a user of [`enable_users`].
pub fn log_in(client: &Client, name: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: format!("secret of {name}"),
    };
    let response = client.run(AuthClient::new(client.channel()).authenticate(request))?;
    Ok(response.token)
}

/// Returns a request with this token.
pub fn with_token<T>(request: T, token: &str) -> Request<T> {
    let mut request = Request::new(request);
    let token = token.parse().expect("tokens are ASCII");
    request.metadata_mut().insert("token", token);
    request
}

/// Goal: the common name of a client certificate is used as the user name, for every kind of call.
#[test]
fn certificates_name_users() {
    let flags = ["--client-cert-auth", "--trusted-ca-file={home}/ca.crt"];
    let tls_member = TlsMember::start(&flags, |_, _| {});
    let client_named = |name| {
        let options = CertificateOptions {
            common_name: name,
            ..CertificateOptions::default()
        };
        tls_member.tls_client(name, &options).client()
    };
    let [root, ann, otto] = ["root", "ann", "otto"].map(client_named);
    otto.put("other", "0").unwrap();
    enable_users(&root).unwrap();
    root.put("other", "1").unwrap();
    ann.put("app/a", "1").unwrap();
    assert_eq!(code(ann.put("other", "2")), Code::PermissionDenied);
    assert_eq!(code(otto.put("other", "2")), Code::PermissionDenied);
    assert_eq!(
        code(ann.members()),
        Code::Ok,
        "every user may list the members"
    );
    let lock = |name: &'static str| {
        let request = LockRequest {
            name: name.into(),
            lease: 0,
        };
        ann.run(LockClient::new(ann.channel()).lock(request))
    };
    let acquired = lock("app/lock").unwrap();
    assert!(acquired.key.starts_with(b"app/lock/"));
    let refused = lock("lock").unwrap_err();
    assert!(refused.message().contains("permission denied"), "{refused}");
    assert_eq!(root.get("other").unwrap().unwrap(), "1");
}

/// Goal: a signed token has the permissions of its user until users or roles change.
#[test]
fn signed_tokens_name_users() {
    let token = "--auth-token=jwt,sign-method=ES384,priv-key={home}/server.key";
    let tls_member = TlsMember::start(&[token], |_, _| {});
    let client = TlsClient::new(tls_member.port(), &tls_member.authority.pem()).client();
    enable_users(&client).unwrap();
    let log_in = |name: &str, password: &str| {
        let request = AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        let response = client.run(AuthClient::new(client.channel()).authenticate(request));
        response.map(|response| response.token)
    };
    assert_eq!(code(log_in("ann", "secret")), Code::InvalidArgument);
    let ann = log_in("ann", "secret of ann").unwrap();
    assert_eq!(ann.split('.').count(), 3, "{ann}");
    assert_eq!(code(put(&client, "app/a", &ann)), Code::Ok);
    assert_eq!(code(put(&client, "other", &ann)), Code::PermissionDenied);
    let forged = format!("{ann}A");
    assert_eq!(code(put(&client, "app/a", &forged)), Code::Unauthenticated);
    let root = log_in("root", "secret of root").unwrap();
    let request = AuthRoleAddRequest { name: "new".into() };
    let mut auth = AuthClient::new(client.channel());
    client
        .run(auth.role_add(with_token(request, &root)))
        .unwrap();
    let stale = put(&client, "app/a", &ann).unwrap_err();
    assert!(
        stale.message().contains("revision of auth store is old"),
        "{stale}"
    );
    let ann = log_in("ann", "secret of ann").unwrap();
    assert_eq!(code(put(&client, "app/a", &ann)), Code::Ok);
}

fn put(client: &Client, key: &'static str, token: &str) -> Result<PutResponse, Status> {
    let request = PutRequest {
        key: key.into(),
        ..Default::default()
    };
    client.run(client.kv().put(with_token(request, token)))
}
