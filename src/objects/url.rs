//! The URL of a backup.

use std::{fmt, path::PathBuf, str::FromStr};

use object_store::path::Path;

const FORMS: &str = "expected file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or \
                     az://CONTAINER/PATH";

/// Kind of an object store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Provider {
    Directory,
    S3,
    Google,
    Azure,
}

/// Location of a backup. It contains no credentials, so it may be logged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupUrl {
    text: String,
    pub(crate) provider: Provider,
    /// Bucket or container. Empty for a directory.
    pub(crate) bucket: String,
    pub(crate) path: Path,
    /// Parameters of the query, which override the variables of the provider.
    pub(crate) options: Vec<(String, String)>,
}

impl BackupUrl {
    /// Returns true if an argument is meant as a URL and not as the name of a file.
    pub fn is_url(text: &str) -> bool {
        let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        (text.split_once("://")).is_some_and(|(scheme, _)| !scheme.is_empty() && is_scheme(scheme))
    }

    /// Returns the directory of a `file` URL.
    pub fn directory(&self) -> Option<PathBuf> {
        (self.provider == Provider::Directory).then(|| format!("/{}", self.path).into())
    }

    /// Returns a parameter of the query.
    pub(crate) fn option(&self, name: &str) -> Option<&str> {
        let option = self.options.iter().rfind(|(key, _)| key == name);
        option.map(|(_, value)| value.as_str())
    }
}

impl FromStr for BackupUrl {
    type Err = String;

    /// Errors do not repeat the text, which may contain a credential.
    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").ok_or(FORMS)?;
        let (provider, names): (_, &[&str]) = match scheme {
            "file" => (Provider::Directory, &[]),
            "s3" => (Provider::S3, &["endpoint", "region"]),
            "gs" => (Provider::Google, &["endpoint"]),
            "az" => (Provider::Azure, &["endpoint", "account"]),
            _ => return Err(FORMS.to_owned()),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.contains([':', '@']) || query.contains('@') {
            return Err(
                "the URL must not contain credentials or a port; set the variables of the \
                        provider, and ?endpoint=https://HOST:PORT for a server of your own"
                    .to_owned(),
            );
        }
        let path =
            Path::from_url_path(path).map_err(|_| "the path has an empty or invalid part")?;
        let is_valid = match provider {
            Provider::Directory => bucket.is_empty() && !path.as_ref().is_empty(),
            _ => is_name(bucket),
        };
        if !is_valid {
            return Err(FORMS.to_owned());
        }
        let mut options = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let pair = pair.split_once('=').filter(|(key, _)| names.contains(key));
            let Some((key, value)) = pair else {
                return Err(match names {
                    [] => "a file URL has no parameters".to_owned(),
                    _ => format!("the parameters of this URL are {}", names.join(" and ")),
                });
            };
            let is_valid = match key {
                "endpoint" => is_endpoint(value),
                _ => is_name(value),
            };
            if !is_valid {
                return Err(format!("the {key} is invalid"));
            }
            options.push((key.to_owned(), value.to_owned()));
        }
        Ok(Self {
            text: text.to_owned(),
            provider,
            bucket: bucket.to_owned(),
            path,
            options,
        })
    }
}

/// Returns true for the name of a bucket, a region or an account.
pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

/// Returns true for the URL of a server. It has no query, which could hold a token.
pub(crate) fn is_endpoint(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && !text.contains(['?', '#'])
        && text.parse::<http::Uri>().is_ok()
        && ::url::Url::parse(text).is_ok()
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_a_store_and_no_credentials() {
        let url: BackupUrl = "s3://b/a%20b/c/?endpoint=http://h:1&region=r"
            .parse()
            .unwrap();
        assert_eq!((&*url.bucket, url.path.as_ref()), ("b", "a b/c"));
        assert_eq!(url.option("endpoint"), Some("http://h:1"));
        let url: BackupUrl = "file:///var/backups/".parse().unwrap();
        assert_eq!(url.directory(), Some("/var/backups".into()));
        for text in [
            "secret",
            "ftp://secret",
            "file://secret/b",
            "file:///",
            "file:///a/../secret",
            "s3:///secret",
            "s3://id:secret@b/p",
            "s3://id:secret/more@b/p",
            "s3://b?secret=1",
            "s3://b?endpoint=secret",
            "s3://b?endpoint=http://id:secret@h",
            "s3://b?endpoint=http://secret h",
            "s3://b?endpoint=http://secret:65536",
            "az://c?endpoint=http://h/?sig=secret",
            "az://c?sig=secret",
        ] {
            let error = text.parse::<BackupUrl>().unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
        assert!(BackupUrl::is_url("s4://b") && !BackupUrl::is_url("./a://b"));
    }
}
