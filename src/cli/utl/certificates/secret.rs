//! Stores certificates in a Kubernetes Secret, so that a job needs no other program.
//!
//! It uses HTTP/1.0, with one connection for each of the two requests.

use std::{
    env, fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use fated_net::Dialer;
use fated_server::host::reverse_dns;
use fated_tls::{Tls, TrafficKind, settings::TlsSettings};
use serde_json::{Value, json};

/// Directory in each pod with the credentials of its service account.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
const CONFLICT: u16 = 409;
const NOT_FOUND: u16 = 404;

/// A Secret, which may not exist yet.
pub(super) struct Secret {
    name: String,
    api: SecretsClient,
    /// Object as last read. `None` if it does not exist. Its resource version makes the API reject
    /// an update if another job has changed the Secret meanwhile.
    object: Option<Value>,
}

impl Secret {
    /// Reads the Secret of this name in the namespace of the current pod.
    pub fn open(name: &str) -> Result<Self, String> {
        let variable = |name| {
            env::var(name).map_err(|_| {
                format!("--secret works in a pod of Kubernetes, and {name} is not set here")
            })
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let port = port
            .parse()
            .map_err(|_| format!("{port:?} is not a valid port"))?;
        Self::open_at(host, port, Path::new(SERVICE_ACCOUNT_DIR), name)
    }

    pub(super) fn open_at(
        host: String,
        port: u16,
        account: &Path,
        name: &str,
    ) -> Result<Self, String> {
        let api = SecretsClient {
            host,
            port,
            account: account.to_owned(),
        };
        let object = match api.request("GET", &format!("/{name}"), None)? {
            (NOT_FOUND, _) => None,
            response => Some(success_body(response)?),
        };
        Ok(Self {
            name: name.to_owned(),
            api,
            object,
        })
    }

    /// Writes the files of the Secret to a folder. A file with other content is moved aside: a job
    /// that is repeated after a conflict still has its own CA, which must not be stored.
    pub fn unpack(&self, dir: &Path) -> Result<(), String> {
        let data = self.object.as_ref().map(|object| &object["data"]);
        for (name, content) in data.and_then(Value::as_object).into_iter().flatten() {
            let path = dir.join(name);
            // A name without a slash cannot lead out of the folder.
            if name.contains('/') {
                continue;
            }
            let content = BASE64_STANDARD.decode(content.as_str().unwrap_or_default());
            let content = content.map_err(|error| format!("{name}: {error}"))?;
            match fs::read(&path) {
                Ok(local) if local == content => continue,
                Ok(_) => move_aside(&path)?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(super::path_error(&path, &error)),
            }
            super::create_key_file(&path, &content)
                .map_err(|error| super::path_error(&path, &error))?;
        }
        Ok(())
    }

    /// Stores the certificates and keys of a folder in the Secret, and keeps its other items.
    pub fn pack(&mut self, dir: &Path) -> Result<(), String> {
        let stored = self.object.as_ref().and_then(|it| it["data"].as_object());
        let mut data = stored.cloned().unwrap_or_default();
        for entry in fs::read_dir(dir).map_err(|error| super::path_error(dir, &error))? {
            let path = entry
                .map_err(|error| super::path_error(dir, &error))?
                .path();
            let extension = path.extension().unwrap_or_default();
            if extension == "crt" || extension == "key" {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let content = fs::read(&path).map_err(|error| super::path_error(&path, &error))?;
                data.insert(name.into_owned(), BASE64_STANDARD.encode(content).into());
            }
        }
        let response = match self.object.take() {
            Some(mut object) => {
                object["data"] = json!(data);
                let path = format!("/{}", self.name);
                self.api.request("PUT", &path, Some(&object))?
            }
            None => {
                let metadata = json!({"name": self.name});
                let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata,
                    "type": "Opaque", "data": data});
                self.api.request("POST", "", Some(&object))?
            }
        };
        if response.0 == CONFLICT {
            let name = &self.name;
            return Err(format!(
                "secret {name} was modified concurrently; try again"
            ));
        }
        self.object = Some(success_body(response)?);
        eprintln!("stored the files in secret {}", self.name);
        Ok(())
    }
}

/// Appends `.old` to the name of a file until that name is free.
fn move_aside(path: &Path) -> Result<(), String> {
    let mut aside = path.to_owned();
    while super::has_file(&aside)? {
        aside.as_mut_os_string().push(".old");
    }
    fs::rename(path, &aside).map_err(|error| super::path_error(path, &error))?;
    let (path, aside) = (path.display(), aside.display());
    eprintln!("moved {path} to {aside}, because the secret has another one");
    Ok(())
}

/// Returns the body of a successful response, or the error message of the API.
fn success_body((status, response): (u16, Value)) -> Result<Value, String> {
    match status {
        200..300 if response.is_object() => Ok(response),
        200..300 => Err("the response of Kubernetes is not a JSON object".to_owned()),
        _ => {
            let reason = response["message"].as_str().unwrap_or("no reason given");
            Err(format!("Kubernetes returned status {status}: {reason}"))
        }
    }
}

/// Client for the Secrets of one namespace.
struct SecretsClient {
    host: String,
    port: u16,
    account: PathBuf,
}

impl SecretsClient {
    fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), String> {
        let read = |name: &str| {
            let path = self.account.join(name);
            fs::read_to_string(&path).map_err(|error| super::path_error(&path, &error))
        };
        let (token, namespace) = (read("token")?, read("namespace")?);
        let (token, namespace) = (token.trim(), namespace.trim());
        let body = body.map_or_else(String::new, Value::to_string);
        let request = format!(
            "{method} /api/v1/namespaces/{namespace}/secrets{path} HTTP/1.0\r\n\
             Host: {}\r\nAuthorization: Bearer {token}\r\nAccept: application/json\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.host,
            body.len()
        );
        let response = self.exchange(request.as_bytes()).map_err(|error| {
            let Self { host, port, .. } = self;
            format!("cannot reach Kubernetes at {host}:{port}: {error}")
        })?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or("Kubernetes returned a malformed HTTP response")?;
        Ok((status, serde_json::from_str(body).unwrap_or_default()))
    }

    fn exchange(&self, request: &[u8]) -> io::Result<String> {
        let settings = TlsSettings {
            trusted_ca: Some(self.account.join("ca.crt")),
            ..TlsSettings::default()
        };
        let tls = Tls::open(
            TrafficKind::Clients,
            settings,
            reverse_dns::lookup,
            Arc::new(|_, _, _| {}),
        );
        let tls = tls.map_err(io::Error::other)?;
        let host = match self.host.contains(':') {
            true => format!("[{}]", self.host),
            false => self.host.clone(),
        };
        let dialer = Dialer::with_timeout(TIMEOUT);
        let socket = dialer.connect_blocking(&format!("{host}:{}", self.port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let mut stream = tls.connect_blocking(socket, &self.host)?;
        stream.write_all(request)?;
        let mut response = String::new();
        match stream
            .take(RESPONSE_BYTES_MAX)
            .read_to_string(&mut response)
        {
            // Some servers close the connection without a TLS alert. A truncated body does not
            // parse.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            Ok(_) | Err(_) => Ok(response),
        }
    }
}
