//! Creates the client of each provider from a URL and the environment, and removes credentials from
//! its errors.

use std::{env, error::Error, fs, path::PathBuf, sync::Arc, time::Duration};

use object_store::{
    ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    client::ClientConfigKey,
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    local::LocalFileSystem,
};

use crate::{
    responses::ValidatingConnector,
    store::OPERATION_TIME_MAX,
    url::{BackupUrl, Provider, is_endpoint, is_name},
};

/// Limits of the repetitions of one request after a lost connection, throttling or a server error.
/// The pauses between them grow and are random.
const RETRIES_MAX: usize = 5;
const RETRY_TIME_MAX: Duration = Duration::from_secs(45);
/// Time without response data after which a request fails. It includes the upload of the request.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(30);
/// Size above which an upload may take longer than `SILENCE_TIME_MAX`. Only a file with an entry
/// above the default limit of requests exceeds it.
const SMALL_FILE_BYTES_MAX: usize = 6 << 20;
/// Variables that select credentials for S3 and take precedence over the file of credentials.
const AWS_CREDENTIAL_VARIABLES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"];
/// Length from which a value is searched for in errors. Shorter ones occur by chance.
const SECRET_CHARS_MIN: usize = 6;

/// The client of an object store.
pub(crate) struct ProviderClient {
    pub store: Arc<dyn ObjectStore>,
    /// Client without a limit of silence, because the library ignores the progress of an upload.
    large_uploads: Arc<dyn ObjectStore>,
    pub secrets: Secrets,
}

impl ProviderClient {
    /// Creates a client. Sends no request.
    pub fn new(url: &BackupUrl) -> Result<Self, String> {
        let mut secrets = Secrets::from_environment();
        let store = Self::build(url, SILENCE_TIME_MAX, &mut secrets)?;
        let large_uploads = Self::build(url, OPERATION_TIME_MAX, &mut secrets)?;
        Ok(Self {
            store,
            large_uploads,
            secrets,
        })
    }

    /// Returns the client for the upload of a file of this size.
    pub fn for_upload(&self, bytes: usize) -> &Arc<dyn ObjectStore> {
        match bytes > SMALL_FILE_BYTES_MAX {
            true => &self.large_uploads,
            false => &self.store,
        }
    }

    fn build(
        url: &BackupUrl,
        silence: Duration,
        secrets: &mut Secrets,
    ) -> Result<Arc<dyn ObjectStore>, String> {
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIME_MAX,
            ..RetryConfig::default()
        };
        let store =
            match url.provider {
                Provider::Directory => {
                    let store = LocalFileSystem::new().with_fsync(true);
                    Ok(Arc::new(store.with_automatic_cleanup(true)) as Arc<dyn ObjectStore>)
                }
                Provider::S3 => (s3(url, silence, secrets)?.with_retry(retry).build())
                    .map(|store| Arc::new(store) as _),
                Provider::Google => (google(url, silence)?.with_retry(retry).build())
                    .map(|store| Arc::new(store) as _),
                Provider::Azure => (azure(url, silence)?.with_retry(retry).build())
                    .map(|store| Arc::new(store) as _),
            };
        store.map_err(|error| secrets.describe(&error))
    }
}

/// Returns the timeouts of a client that no variable with `prefix` replaces.
fn timeouts(prefix: &str, silence: Duration) -> Vec<(ClientConfigKey, String)> {
    let is_set = |name: &str| env::var_os(format!("{prefix}_{name}")).is_some();
    unset_timeouts(is_set, silence)
}

/// Returns the timeouts whose variables are not set. `TIMEOUT` replaces both. The library's default
/// of 30 s for a whole request would end transfers that make progress on a slow link.
fn unset_timeouts(
    is_set: impl Fn(&str) -> bool,
    silence: Duration,
) -> Vec<(ClientConfigKey, String)> {
    let text = |limit: Duration| format!("{}s", limit.as_secs());
    let mut limits = Vec::new();
    if !is_set("TIMEOUT") {
        limits.push((ClientConfigKey::Timeout, text(OPERATION_TIME_MAX)));
        if !is_set("READ_TIMEOUT") {
            limits.push((ClientConfigKey::ReadTimeout, text(silence)));
        }
    }
    limits
}

/// Returns true if a value has the form that its setting requires.
type Validator = fn(&str) -> bool;

/// Returns true for a key or a token that a header can carry.
fn is_credential(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns the settings that have a value, without the white space around it, which a file often
/// leaves. Rejects invalid values, because the library panics on them at its first request.
fn checked<K: AsRef<str> + Copy>(
    settings: &[(K, Validator)],
    value_of: impl Fn(&K) -> Option<String>,
) -> Result<Vec<(K, String)>, String> {
    let check = |(key, is_valid): &(K, Validator)| {
        let value = value_of(key)?.trim().to_owned();
        Some(match is_valid(&value) {
            true => Ok((*key, value)),
            false => Err(format!(
                "the value of {} is invalid; check its characters, and that an endpoint begins \
                 with http:// or https://",
                key.as_ref().to_uppercase()
            )),
        })
    };
    settings.iter().filter_map(check).collect()
}

/// Returns true if an endpoint was given without TLS, which is consent to such connections.
fn is_plain(endpoint: Option<String>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
}

fn s3(
    url: &BackupUrl,
    silence: Duration,
    secrets: &mut Secrets,
) -> Result<AmazonS3Builder, String> {
    use AmazonS3ConfigKey::{
        AccessKeyId, Client, Endpoint, Region, S3Endpoint, SecretAccessKey, Token,
    };
    // The library panics if the response to a bulk deletion has an error for an unknown key.
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(&url.bucket)
        .with_disable_bulk_delete(true)
        .with_http_connector(ValidatingConnector);
    for (key, value) in timeouts("AWS", silence) {
        builder = builder.with_config(Client(key), value);
    }
    if AWS_CREDENTIAL_VARIABLES
        .iter()
        .all(|name| env::var_os(name).is_none())
    {
        for (key, value) in aws_profile()? {
            if let Ok(known) = key.parse()
                && builder.get_config_value(&known).is_none()
            {
                secrets.add(&key, &value);
                builder = builder.with_config(known, value);
            }
        }
    }
    for (name, key) in [("endpoint", S3Endpoint), ("region", Region)] {
        if let Some(value) = url.option(name) {
            builder = builder.with_config(key, value);
        }
    }
    let has_own_endpoint = builder.get_config_value(&S3Endpoint).is_some();
    let endpoint = if has_own_endpoint {
        S3Endpoint
    } else {
        Endpoint
    };
    let settings: [(_, Validator); _] = [
        (AccessKeyId, is_credential),
        (SecretAccessKey, |_| true),
        (Token, is_credential),
        (Region, |text| text.is_empty() || is_name(text)),
        (endpoint, is_endpoint),
    ];
    for (key, value) in checked(&settings, |key| builder.get_config_value(key))? {
        builder = builder.with_config(key, value);
    }
    if is_plain(builder.get_config_value(&endpoint)) {
        builder = builder.with_config(Client(ClientConfigKey::AllowHttp), "true");
    }
    Ok(builder)
}

/// Returns the settings of the selected profile in AWS's file of credentials, which the library
/// does not read. A file or profile that was named explicitly must exist.
fn aws_profile() -> Result<Vec<(String, String)>, String> {
    let (file, profile) = (
        env::var_os("AWS_SHARED_CREDENTIALS_FILE"),
        env::var("AWS_PROFILE").ok(),
    );
    let is_named = file.is_some() || profile.is_some();
    let default =
        || PathBuf::from(env::var_os("HOME").unwrap_or_default()).join(".aws/credentials");
    let file = file.map_or_else(default, PathBuf::from);
    let profile = profile.unwrap_or_else(|| "default".to_owned());
    let settings = fs::read_to_string(&file).map(|text| section(&text, &profile));
    match settings {
        Ok(settings) if settings.iter().any(|(key, _)| key == "aws_access_key_id") => Ok(settings),
        _ if !is_named => Ok(Vec::new()),
        Ok(_) => Err(format!(
            "{} has no access key for the profile {profile}",
            file.display()
        )),
        Err(error) => Err(format!("cannot read {}: {error}", file.display())),
    }
}

/// Returns the settings in one section of an INI file.
fn section(text: &str, name: &str) -> Vec<(String, String)> {
    let heading = format!("[{name}]");
    let lines = text.lines().map(str::trim);
    let lines = lines.skip_while(|line| *line != heading).skip(1);
    (lines.take_while(|line| !line.starts_with('[')))
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.trim().to_lowercase(), value.trim().to_owned()))
        .collect()
}

fn google(url: &BackupUrl, silence: Duration) -> Result<GoogleCloudStorageBuilder, String> {
    use GoogleConfigKey::{BaseUrl, BearerToken, Client};
    let mut builder = GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(&url.bucket)
        // Batches need the JSON API, and an endpoint may serve only the XML API.
        .with_disable_bulk_delete(true)
        .with_http_connector(ValidatingConnector);
    for (key, value) in timeouts("GOOGLE", silence) {
        builder = builder.with_config(Client(key), value);
    }
    if let Some(endpoint) = url.option("endpoint") {
        builder = builder.with_config(BaseUrl, endpoint);
    }
    let settings: [(_, Validator); _] = [(BearerToken, is_credential), (BaseUrl, is_endpoint)];
    for (key, value) in checked(&settings, |key| builder.get_config_value(key))? {
        builder = builder.with_config(key, value);
    }
    if is_plain(builder.get_config_value(&BaseUrl)) {
        builder = builder.with_config(Client(ClientConfigKey::AllowHttp), "true");
    }
    Ok(builder)
}

fn azure(url: &BackupUrl, silence: Duration) -> Result<MicrosoftAzureBuilder, String> {
    use AzureConfigKey::{AccessKey, AccountName, Client, ClientSecret, Endpoint, SasKey, Token};
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_container_name(&url.bucket)
        .with_http_connector(ValidatingConnector);
    for (key, value) in timeouts("AZURE", silence) {
        builder = builder.with_config(Client(key), value);
    }
    // Azure's own tools use these names.
    for (name, key) in [
        ("AZURE_STORAGE_ACCOUNT", AccountName),
        ("AZURE_STORAGE_KEY", AccessKey),
    ] {
        if let Ok(value) = env::var(name) {
            builder = builder.with_config(key, value);
        }
    }
    for (name, key) in [("endpoint", Endpoint), ("account", AccountName)] {
        if let Some(value) = url.option(name) {
            builder = builder.with_config(key, value);
        }
    }
    let settings: [(_, Validator); _] = [
        (AccessKey, is_credential),
        (ClientSecret, |_| true),
        (SasKey, |_| true),
        (Token, is_credential),
        (AccountName, is_name),
        (Endpoint, is_endpoint),
    ];
    for (key, value) in checked(&settings, |key| builder.get_config_value(key))? {
        builder = builder.with_config(key, value);
    }
    if is_plain(builder.get_config_value(&Endpoint)) {
        builder = builder.with_config(Client(ClientConfigKey::AllowHttp), "true");
    }
    Ok(builder)
}

/// Values that must not appear in an error.
#[derive(Default)]
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    fn from_environment() -> Self {
        let mut secrets = Self::default();
        for (name, value) in env::vars_os() {
            let name = name.to_string_lossy();
            if ["AWS_", "AZURE_", "GOOGLE_"]
                .iter()
                .any(|prefix| name.starts_with(prefix))
            {
                secrets.add(&name, &value.to_string_lossy());
            }
        }
        secrets
    }

    fn add(&mut self, name: &str, value: &str) {
        let (name, value) = (name.to_uppercase(), value.trim());
        let is_secret = ["KEY", "SECRET", "TOKEN"]
            .iter()
            .any(|word| name.contains(word));
        // A variable for the path of a file may hold the content by mistake.
        let is_file_content = value.contains("PRIVATE KEY");
        if (is_secret && !name.ends_with("_FILE") && value.len() >= SECRET_CHARS_MIN)
            || is_file_content
        {
            self.0.push(value.to_owned());
        }
    }

    /// Returns an error with its causes in one line. A response may repeat the signed request, so
    /// only its code and message remain. The query of a URL may hold a token, and is removed.
    pub fn describe(&self, error: &(dyn Error + 'static)) -> String {
        let mut text = error.to_string();
        let causes = std::iter::successors(error.source(), |cause| (*cause).source());
        if let Some(cause) = causes.last().map(ToString::to_string)
            && !text.contains(&cause)
        {
            text = format!("{text}: {cause}");
        }
        for secret in &self.0 {
            text = text.replace(secret, "***");
        }
        if let Some((head, body)) = text.split_once('<') {
            let element = |name: &str| {
                let (_, rest) = body.split_once(&format!("{name}>"))?;
                rest.split(['<', '\n']).next()
            };
            let found: Vec<&str> = ["Code", "Message"]
                .into_iter()
                .filter_map(element)
                .collect();
            text = format!("{head}{}", found.join(": "));
        }
        let words = text
            .split_whitespace()
            .map(|word| match word.split_once('?') {
                Some((url, _)) if url.contains("://") => url,
                Some(_) | None => word,
            });
        words.collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead, BufReader, Write},
        net::TcpListener,
        thread,
    };

    use super::*;

    #[test]
    fn errors_lose_their_credentials() {
        let mut secrets = Secrets::default();
        secrets.add("AWS_SECRET_ACCESS_KEY", "hidden-one");
        secrets.add("AWS_REGION", "eu-west-1");
        let error = io::Error::other(
            "GET https://h/b?sig=hidden-two in eu-west-1 with hidden-one: <?xml?>\n<Error>\
             <Code>Denied</Code><Message>No.\nId: 7</Message><Request>hidden-three</Request>",
        );
        let expected = "GET https://h/b in eu-west-1 with ***: Denied: No.";
        assert_eq!(secrets.describe(&error), expected);
    }

    /// Goal: only silence ends a download early, and a large upload has a client of its own.
    #[test]
    fn slow_transfers_have_the_time_of_an_operation() {
        let url: BackupUrl = "gs://bucket/path".parse().unwrap();
        let builder = google(&url, SILENCE_TIME_MAX).unwrap();
        let limit = |key| builder.get_config_value(&GoogleConfigKey::Client(key));
        assert_eq!(limit(ClientConfigKey::Timeout).unwrap(), "600s");
        assert_eq!(limit(ClientConfigKey::ReadTimeout).unwrap(), "30s");
        let client = ProviderClient::new(&"file:///backup".parse().unwrap()).unwrap();
        assert!(Arc::ptr_eq(client.for_upload(4 << 20), &client.store));
        assert!(!Arc::ptr_eq(client.for_upload(63 << 20), &client.store));
    }

    /// Goal: a variable for the limit of silence does not restore the library's 30 s per request.
    #[test]
    fn a_read_timeout_keeps_the_time_of_an_operation() {
        let limits = unset_timeouts(|name| name == "READ_TIMEOUT", SILENCE_TIME_MAX);
        assert_eq!(limits, [(ClientConfigKey::Timeout, "600s".to_owned())]);
        assert!(unset_timeouts(|name| name == "TIMEOUT", SILENCE_TIME_MAX).is_empty());
    }

    /// Goal: the response to a deletion cannot abort a member.
    #[test]
    fn s3_files_are_deleted_one_by_one() {
        let url: BackupUrl = "s3://bucket?endpoint=http://127.0.0.1:1".parse().unwrap();
        let builder = s3(&url, SILENCE_TIME_MAX, &mut Secrets::default()).unwrap();
        let value = builder.get_config_value(&AmazonS3ConfigKey::DisableBulkDelete);
        assert_eq!(value.as_deref(), Some("true"));
    }

    /// Goal: the retention works at an endpoint without Google's JSON API.
    #[test]
    fn google_files_are_deleted_one_by_one() {
        let builder = google(&"gs://bucket".parse().unwrap(), SILENCE_TIME_MAX).unwrap();
        let value = builder.get_config_value(&GoogleConfigKey::DisableBulkDelete);
        assert_eq!(value.as_deref(), Some("true"));
    }

    /// Goal: an error or a page of a proxy with status 200 does not count as an empty folder.
    #[tokio::test]
    async fn only_a_listing_shows_that_a_folder_is_empty() {
        for (body, is_listing) in [
            ("<ListBucketResult></ListBucketResult>", true),
            ("<Error><Code>InternalError</Code></Error>", false),
            ("<html><body>maintenance</body></html>", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let server = thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
                while !lines.next().unwrap().unwrap().is_empty() {}
                let length = body.len();
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).unwrap();
            });
            let url = format!("s3://bucket?endpoint=http://{address}");
            let url: BackupUrl = url.parse().unwrap();
            let builder = s3(&url, SILENCE_TIME_MAX, &mut Secrets::default()).unwrap();
            let builder = builder.with_access_key_id("id");
            let store = builder.with_secret_access_key("secret").build().unwrap();
            let listed = store.list_with_delimiter(None).await;
            assert_eq!(listed.is_ok(), is_listing, "{body}");
            server.join().unwrap();
        }
    }

    #[test]
    fn a_profile_ends_at_the_next_one() {
        let text = "[default]\na = 1\n\n[backup]\r\n# note\nAWS_X=2=\n[other]\nb = 3\n";
        assert_eq!(section(text, "backup"), [("aws_x".into(), "2=".into())]);
        assert_eq!(section(text, "none"), []);
    }
}
