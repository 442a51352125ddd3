//! Parses `--auth-token`, which selects the kind of tokens for clients.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use fated_core::kernel::redact::REDACTED;

use super::{
    redaction::redact_path,
    values::{parse_nanos, valid_values_text},
};
use crate::api::Signer;

/// Default validity of a signed token.
const TIME_TO_LIVE: Duration = Duration::from_mins(5);

/// Valid options of `jwt`.
pub(crate) const OPTIONS: [&str; 4] = ["sign-method", "priv-key", "pub-key", "ttl"];

/// Maximum length of an unknown option's name in an error text.
const OPTION_NAME_BYTES_MAX: usize = 16;

/// Parses the flag and reads the key files that it names. Returns `None` for simple tokens, which
/// the cluster stores.
pub(crate) fn signer(text: &str) -> Result<Option<Arc<Signer>>, String> {
    let (kind, options) = parse(text).map_err(flag_error)?;
    match kind {
        "" | "simple" => {
            let Some(name) = options.keys().next() else {
                return Ok(None);
            };
            return Err(flag_error(format!(
                "unknown option {}; \"simple\" has none, options belong to \"jwt\"",
                redact_option(name)
            )));
        }
        "jwt" => {}
        // The value may be a secret, so the error does not contain it.
        _ => {
            return Err(flag_error(format!(
                "unknown kind of token; {}",
                valid_values_text(&["simple", "jwt"])
            )));
        }
    }
    let file = |name: &str| match options.get(name) {
        None | Some(&"") => Ok(None),
        Some(path) => match fs::read(path) {
            Ok(key) => Ok(Some(key)),
            Err(error) => {
                let path = redact_path(path);
                Err(flag_error(format!("{name}: cannot read {path}: {error}")))
            }
        },
    };
    let time_to_live = match options.get("ttl") {
        None | Some(&"") => TIME_TO_LIVE,
        Some(ttl) => {
            let nanos = parse_nanos(ttl);
            let nanos =
                nanos.ok_or_else(|| flag_error("ttl is not a duration such as 5m".to_owned()))?;
            Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
        }
    };
    let method = options.get("sign-method").copied();
    let method =
        method.ok_or_else(|| flag_error("jwt needs sign-method, such as ES256".to_owned()))?;
    let (private, public) = (file("priv-key")?, file("pub-key")?);
    Signer::new(method, private.as_deref(), public.as_deref(), time_to_live)
        .map(|signer| Some(Arc::new(signer)))
        .map_err(flag_error)
}

fn flag_error(reason: String) -> String {
    format!("--auth-token: {reason}")
}

/// Parses `kind,option=value,option=value`. Errors do not contain the text, which may be a key.
fn parse(text: &str) -> Result<(&str, BTreeMap<&str, &str>), String> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for (index, part) in parts.enumerate() {
        let option = part
            .split_once('=')
            .filter(|(_, value)| !value.contains('='));
        let (name, value) = option
            .ok_or_else(|| format!("option {} is not of the form option=value", index + 1))?;
        if name != name.trim() && OPTIONS.contains(&name.trim()) {
            return Err(format!("remove the space from option {name:?}"));
        }
        if options.insert(name, value).is_some() {
            return Err(format!("option {} is given twice", index + 1));
        }
    }
    Ok((kind, options))
}

/// Returns the options of `jwt` that do not exist. The server starts with them, because etcd does.
pub(crate) fn unknown_options(text: &str) -> Vec<String> {
    let options = parse(text).map(|(_, options)| options).unwrap_or_default();
    let unknown = options.into_keys().filter(|name| !OPTIONS.contains(name));
    unknown.map(redact_option).collect()
}

/// Returns the name of an option, or `***` if it may be a part of a key.
fn redact_option(name: &str) -> String {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || b" -".contains(&byte);
    match name.len() <= OPTION_NAME_BYTES_MAX && name.bytes().all(is_word) {
        true => format!("{name:?}"),
        false => REDACTED.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_options_are_named() {
        let refused = |text| signer(text).unwrap_err();
        assert!(signer("simple").unwrap().is_none());
        assert!(signer("").unwrap().is_none());
        assert!(refused("jot").contains("valid values are \"simple\", \"jwt\""));
        assert!(refused("jwt").contains("needs sign-method"));
        for malformed in ["jwt,sign-method", "simple,", "simple,ttl=b=c"] {
            assert!(refused(malformed).contains("option=value"), "{malformed}");
        }
        assert!(refused("jwt,ttl=1m,ttl=2m").contains("option 2 is given twice"));
        assert!(refused("simple,sign=x").contains("unknown option \"sign\"; \"simple\" has none"));
        assert!(refused("jwt, ttl=1m").contains("remove the space from option \" ttl\""));
        assert_eq!(
            unknown_options("jwt,ttl=1m,sign=x,c2VjcmV0="),
            ["***", "\"sign\""]
        );
        assert!(refused("jwt,sign-method=ES256,ttl=soon").contains("not a duration"));
        assert!(refused("jwt,sign-method=ES256").contains("a key is missing"));
        let missing = refused("jwt,sign-method=ES256,priv-key=/nowhere/key");
        assert!(
            missing.contains("priv-key: cannot read /nowhere/key"),
            "{missing}"
        );
        let inline = refused("jwt,sign-method=HS256,priv-key=hidden");
        assert!(inline.contains("priv-key: cannot read ***"), "{inline}");
    }
}
