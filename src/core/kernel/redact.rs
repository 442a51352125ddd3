//! Removes secrets from texts before they are logged, returned as an error or printed.
//!
//! Credentials in URLs and private keys in PEM format are recognized anywhere in a text. Invariant:
//! a text without either is returned unchanged.

use std::borrow::Cow;

/// Replacement for a secret.
pub const REDACTED: &str = "***";

const SCHEME_SEPARATOR: &str = "://";
/// Schemes of URLs that name a file, whose path may contain `@`.
const PATH_SCHEMES: [&str; 3] = ["file://", "unix://", "unixs://"];
const PEM_BEGIN: &str = "-----BEGIN ";
const PEM_END: &str = "-----END ";
const PEM_DASHES: &str = "-----";
/// Parts of the names of query parameters that hold a credential, such as `X-Amz-Signature`.
const SECRET_PARAMETERS: [&str; 6] = ["sig", "token", "secret", "pass", "key", "credential"];

/// Replaces the user information and the secret parameters of each URL in a text, and each private
/// key in PEM format.
pub fn redact(text: &str) -> Cow<'_, str> {
    let text = match text.contains(PEM_BEGIN) {
        true => Cow::Owned(redact_urls(&redact_keys(text)).into_owned()),
        false => redact_urls(text),
    };
    redact_parameters(&text).map_or(text, Cow::Owned)
}

/// Like [`redact`], but keeps at most `bytes_max` bytes of the text. A text that is cut ends with
/// its full length. The time does not depend on the part that is cut off.
pub fn redact_and_cut(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return redact(text);
    }
    let mut start = &text[..text.floor_char_boundary(bytes_max)];
    // A cut URL may lack the `@` that marks its password.
    if let Some(at) = start.rfind(SCHEME_SEPARATOR)
        && !start[at..].contains(char::is_whitespace)
    {
        start = &start[..at + SCHEME_SEPARATOR.len()];
    }
    Cow::Owned(format!("{}... ({} bytes)", redact(start), text.len()))
}

/// Replaces the user information of a text that is a single URL or address, with or without a
/// scheme. Unlike [`redact`], it also hides passwords with characters that make the URL invalid.
pub fn redact_url(url: &str) -> Cow<'_, str> {
    let Some(at) = url.rfind('@') else {
        return redact(url);
    };
    let start = url
        .find(SCHEME_SEPARATOR)
        .filter(|start| *start < at)
        .map_or(0, |start| start + SCHEME_SEPARATOR.len());
    let url = format!("{}{REDACTED}{}", &url[..start], &url[at..]);
    Cow::Owned(redact_parameters(&url).unwrap_or(url))
}

/// Removes the user information of an address, which neither members nor clients use.
pub fn without_user_info(url: &str) -> String {
    match url.rfind('@') {
        Some(at) if !url.starts_with("unix") => {
            let start = url.find(SCHEME_SEPARATOR).filter(|start| *start < at);
            let start = start.map_or(0, |start| start + SCHEME_SEPARATOR.len());
            format!("{}{}", &url[..start], &url[at + 1..])
        }
        Some(_) | None => url.to_owned(),
    }
}

fn redact_urls(text: &str) -> Cow<'_, str> {
    if !text.contains('@') {
        return Cow::Borrowed(text);
    }
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(SCHEME_SEPARATOR) {
        let (before, after) = rest.split_at(start + SCHEME_SEPARATOR.len());
        redacted.push_str(before);
        // In the other order, each URL of a text without spaces would scan the whole rest.
        let end = after.find(SCHEME_SEPARATOR).unwrap_or(after.len());
        let end = after[..end].find(char::is_whitespace).unwrap_or(end);
        let is_path = after.starts_with('/') && PATH_SCHEMES.iter().any(|it| before.ends_with(it));
        rest = match after[..end].rfind('@').filter(|_| !is_path) {
            Some(at) => {
                redacted.push_str(REDACTED);
                &after[at..]
            }
            None => after,
        };
    }
    match redacted.is_empty() {
        true => Cow::Borrowed(text),
        false => Cow::Owned(redacted + rest),
    }
}

/// Replaces the values of secret query parameters. Returns `None` if the text has none.
fn redact_parameters(text: &str) -> Option<String> {
    let first_url = text.find(SCHEME_SEPARATOR)?;
    let is_end = |letter: char| letter.is_whitespace() || "?&\"'".contains(letter);
    let (mut redacted, mut copied) = (String::new(), 0);
    for (at, _) in text.match_indices(['?', '&']) {
        let pair = text[at + 1..].split(is_end).next().unwrap_or_default();
        let (name, value) = pair.split_once('=').unwrap_or_default();
        let name = name.to_ascii_lowercase();
        if at > first_url && SECRET_PARAMETERS.iter().any(|part| name.contains(part)) {
            let end = at + 1 + pair.len();
            redacted.push_str(&text[copied..end - value.len()]);
            redacted.push_str(REDACTED);
            copied = end;
        }
    }
    (copied > 0).then(|| redacted + &text[copied..])
}

/// Replaces private keys in PEM format. A key without an end marker extends to the end of the text.
fn redact_keys(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(PEM_BEGIN) {
        let (before, block) = rest.split_at(start);
        let label_end = block[PEM_BEGIN.len()..].find(PEM_DASHES);
        let body = label_end.map_or(PEM_BEGIN.len(), |end| {
            PEM_BEGIN.len() + end + PEM_DASHES.len()
        });
        redacted.push_str(before);
        redacted.push_str(&block[..body]);
        rest = &block[body..];
        if label_end.is_none() || block[..body].contains("KEY") {
            redacted.push_str(REDACTED);
            rest = rest.find(PEM_END).map_or("", |end| &rest[end..]);
        }
    }
    redacted + rest
}

#[cfg(test)]
mod tests {
    use super::{redact, redact_and_cut, redact_url, without_user_info};

    #[test]
    fn passwords_in_urls_are_hidden() {
        for (text, redacted) in [
            ("http://a:1,http://b:2", "http://a:1,http://b:2"),
            ("mail me@x", "mail me@x"),
            ("unix:///run/a@b.sock", "unix:///run/a@b.sock"),
            ("http://a:1 mail me@x", "http://a:1 mail me@x"),
            ("http://u:p@a:1", "http://***@a:1"),
            (
                "http://a:1,m=https://u:p@b:2,c",
                "http://a:1,m=https://***@b:2,c",
            ),
            (
                "{\"url\":\"http://u:p@q@a:1\"} x@y",
                "{\"url\":\"http://***@a:1\"} x@y",
            ),
            ("http://u:p/w#@a:1 refused", "http://***@a:1 refused"),
            ("s3://b?region=r&endpoint=e", "s3://b?region=r&endpoint=e"),
            ("'az://c?sv=1&sig=a=': no", "'az://c?sv=1&sig=***': no"),
            ("s3://u@b?A-Token=t&sig=s", "s3://***@b?A-Token=***&sig=***"),
        ] {
            assert_eq!(redact(text), redacted);
        }
    }

    /// Goal: the time is linear. A quadratic search would take hours for this text.
    #[test]
    fn a_text_with_many_separators_is_unchanged() {
        let text = format!("@{}", "://".repeat(500_000));
        assert!(redact(&text) == text);
    }

    #[test]
    fn a_cut_text_ends_with_its_length() {
        assert_eq!(redact_and_cut("http://u@a:1", 12), "http://***@a:1");
        assert_eq!(
            redact_and_cut("http://a:1 é", 12),
            "http://a:1 ... (13 bytes)"
        );
        assert_eq!(
            redact_and_cut("a http://a:1", 11),
            "a http://... (12 bytes)"
        );
    }

    #[test]
    fn no_cut_reveals_a_secret() {
        let text = "http://u:#@a:1,https://u:#@#@b?token=# -----BEGIN PRIVATE KEY----- #";
        for bytes_max in 0..=text.len() {
            let cut = redact_and_cut(text, bytes_max);
            assert!(!cut.contains('#'), "{cut}");
        }
    }

    #[test]
    fn redact_url_hides_any_password() {
        for (text, redacted) in [
            ("a:1", "a:1"),
            ("u:p w@a:1", "***@a:1"),
            ("http://u:p w://x@a:1", "http://***@a:1"),
            ("u:p@a:1://", "***@a:1://"),
            ("http://u:p@a:1?token=t", "http://***@a:1?token=***"),
        ] {
            assert_eq!(redact_url(text), redacted);
        }
    }

    #[test]
    fn user_info_is_removed() {
        for (text, clean) in [
            ("http://u:p@a:1", "http://a:1"),
            ("u:p@a:1", "a:1"),
            ("unix:///run/a@b.sock", "unix:///run/a@b.sock"),
            ("http://a:1", "http://a:1"),
        ] {
            assert_eq!(without_user_info(text), clean);
        }
    }

    #[test]
    fn only_private_keys_are_hidden() {
        let key = "a -----BEGIN EC PRIVATE KEY-----\nMHc=\n-----END EC PRIVATE KEY----- b";
        let redacted = "a -----BEGIN EC PRIVATE KEY-----***-----END EC PRIVATE KEY----- b";
        assert_eq!(redact(key), redacted);
        for cut in ["-----BEGIN PRIVATE KEY-----MHc=", "-----BEGIN MHc="] {
            assert!(!redact(cut).contains("MHc"), "{cut}");
        }
        let certificate = "-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----";
        assert_eq!(redact(certificate), certificate);
    }
}
