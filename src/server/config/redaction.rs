//! Hides passwords, tokens and keys in values of flags for logs and error texts.

use std::borrow::Cow;

use fated_core::kernel::redact::{REDACTED, redact, redact_url};

use super::{
    flags::{self, Flag, FlagKind},
    values::is_path,
};

/// Returns true if the value is or may contain a secret in any form.
pub(crate) fn is_secret(flag: &Flag) -> bool {
    const SECRET_FLAGS: [&str; 9] = [
        "auth-token",
        "backup-key-file",
        "backup-url",
        "discovery",
        "discovery-password",
        "discovery-token",
        "discovery-user",
        "initial-cluster-token",
        "join-user",
    ];
    SECRET_FLAGS.contains(&flag.name)
}

/// Returns the value of a flag with its secrets replaced.
pub(crate) fn redact_flag<'v>(flag: &Flag, value: &'v str) -> Cow<'v, str> {
    if value == flag.default {
        return Cow::Borrowed(value);
    }
    match flag.kind {
        _ if is_secret(flag) => Cow::Borrowed(REDACTED),
        _ if flag.name == "join-password-file" => Cow::Borrowed(redact_path(value)),
        _ if flag.name.ends_with("tracing-address") => redact_url(value),
        FlagKind::File if !is_path(value) => Cow::Borrowed(REDACTED),
        FlagKind::Urls | FlagKind::Origins | FlagKind::List => redact_url(value),
        _ if value.contains("://") => redact_url(value),
        _ => redact(value),
    }
}

/// Returns the value of the named flag with its secrets replaced. Hides all of it if the name is
/// unknown, because it may be misspelled.
pub(crate) fn redact_named<'v>(name: &str, value: &'v str) -> Cow<'v, str> {
    flags::find(name).map_or(Cow::Borrowed(REDACTED), |flag| redact_flag(flag, value))
}

/// Returns a misplaced argument without the value after its first `=`, which may be a secret.
pub(super) fn redact_assignment(argument: &str) -> Cow<'_, str> {
    match redact_url(argument).split_once('=') {
        Some((name, _)) => Cow::Owned(format!("{name}={REDACTED}")),
        None => redact_url(argument),
    }
}

/// Returns the token of a cluster, hidden unless it is the default.
pub(crate) fn redact_token(token: &str) -> Cow<'_, str> {
    redact_named("initial-cluster-token", token)
}

/// Returns the path of a file, hidden if the value may be the secret itself.
pub(crate) fn redact_path(value: &str) -> &str {
    const EXTENSIONS: [&str; 6] = [".crt", ".jwt", ".key", ".pem", ".pub", ".txt"];
    let looks_like_path =
        value.starts_with(['/', '.']) || EXTENSIONS.iter().any(|end| value.ends_with(end));
    match looks_like_path && is_path(value) {
        true => value,
        false => REDACTED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_hidden() {
        for (name, value, expected) in [
            ("name", "m1", "m1"),
            ("discovery-password", "p", "***"),
            ("discovery", "https://a/token", "***"),
            ("discovery-user", "root:p", "***"),
            ("auth-token", "simple", "simple"),
            ("auth-token", "jwt,sign-method=HS256,priv-key=p", "***"),
            ("initial-cluster-token", "etcd-cluster", "etcd-cluster"),
            ("initial-cluster", "a=http://u:p@a:1", "a=http://***@a:1"),
            ("listen-client-urls", "http://u:p,q@a:1", "http://***@a:1"),
            ("discovery-endpoints", "u:p@a:1", "***@a:1"),
            ("distributed-tracing-address", "u:p@a:1", "***@a:1"),
            ("join-password-file", "hunter2", "***"),
            ("key-file", "/k.pem", "/k.pem"),
            ("key-file", "-----BEGIN PRIVATE KEY-----\nMC4=", "***"),
        ] {
            let flag = flags::find(name).unwrap();
            assert_eq!(redact_flag(flag, value), expected, "--{name}={value}");
        }
        assert_eq!(redact_path("/etc/jwt.key"), "/etc/jwt.key");
        assert_eq!(redact_path("hunter2"), "***");
    }
}
