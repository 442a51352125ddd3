//! `snapshot save`: saves the store of a member to a file that `fatedutl` and `etcdutl` can
//! restore.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{self, SHA256};
use clap::Subcommand;
use fated_client::{Client, Login, normalize_status};
use fated_objects::sync_name;
use fated_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse, StatusRequest};
use futures_util::future::join_all;
use tonic::{Status, Streaming};

use super::{CommandContext, backup::Backup, global::Global, print::print_line};
use crate::{
    failure::Failure,
    go, progress,
    utl::{
        file::{PartialFile, compare_digests, keep_better_snapshot, partial_path},
        status,
    },
};

/// Unit of the length of a snapshot in bytes, without the SHA-256 at its end.
const SECTOR_BYTES: u64 = 512;
const HASH_BYTES: u64 = 32;
/// Logins for one download. On a busy member, a short-lived token can expire before its first use.
const LOGINS_MAX: usize = 5;

/// Manages etcd node snapshots
#[derive(Subcommand, Clone, Debug)]
pub enum Snapshot {
    /// Stores an etcd node backend snapshot to a given file
    Save {
        /// File to write; an existing file is kept until the snapshot is complete
        filename: Vec<PathBuf>,
    },
    /// Stores a snapshot in a directory or at a URL, and deletes the oldest ones
    Backup(Backup),
}

impl Snapshot {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let filename = match self {
            Self::Save { filename } => filename,
            Self::Backup(backup) => return backup.run(context).await,
        };
        let [path] = &filename[..] else {
            return Err(Failure::arguments(
                "snapshot save expects one argument <filename>",
            ));
        };
        let selected = match context.global.endpoints.len() {
            1 => None,
            _ => Some(connect_to_current_member(context, &context.global.login()?).await?),
        };
        let save = async {
            let client = match selected {
                Some(client) => client,
                None => context.connect().await?,
            };
            save(&client, path).await
        };
        // A snapshot may take long, so only an explicit limit applies.
        let saved = match context.has_command_timeout {
            true => tokio::time::timeout(context.global.command_timeout, save)
                .await
                .map_err(|_| Failure::interrupted("context deadline exceeded"))?,
            false => save.await,
        };
        let version = saved.map_err(|failure| match failure.code {
            1 | 6 => Failure { code: 5, ..failure },
            _ => failure,
        })?;
        print_line(&format!("Snapshot saved at {}", path.display()))?;
        match &*version {
            "" => Ok(()),
            version => print_line(&format!("Server version {version}")),
        }
    }
}

/// Connects to the first endpoint that serves a linearizable read. A member without a quorum also
/// serves snapshots, but they may lack acknowledged writes.
pub(super) async fn connect_to_current_member(
    context: &CommandContext,
    login: &Login,
) -> Result<Client, Failure> {
    let probe = async |endpoint: &String| {
        let flags = Global {
            endpoints: vec![endpoint.clone()],
            ..context.global.clone()
        };
        let client = flags.connect_with_deadline(login).await?;
        let header = flags.list_members(&client).await?.header;
        Ok::<_, Failure>((client, header.unwrap_or_default().cluster_id))
    };
    let endpoints = &context.global.endpoints;
    let results = join_all(endpoints.iter().map(probe)).await;
    let (mut selected, mut first_failure) = (None, None);
    for (endpoint, result) in endpoints.iter().zip(results) {
        match (result, &selected) {
            (Ok((client, cluster)), None) => selected = Some((client, cluster, endpoint)),
            (Ok((_, cluster)), Some((_, other, first))) if cluster != *other => {
                return Err(Failure::arguments(format!(
                    "{first} and {endpoint} belong to different clusters; correct --endpoints"
                )));
            }
            (Ok(_), Some(_)) => {}
            (Err(failure), _) => {
                if endpoints.len() > 1 {
                    eprintln!("Warning: skipped {endpoint}: {}", failure.reason());
                }
                first_failure.get_or_insert(failure);
            }
        }
    }
    match (selected, first_failure) {
        (Some((client, ..)), _) => Ok(client),
        (None, Some(failure)) if endpoints.len() == 1 => Err(failure),
        (None, _) => Err(
            Failure::interrupted("no endpoint has a quorum").with_advice(
                "`snapshot save` with a single endpoint saves the data of that member, even if old",
            ),
        ),
    }
}

/// Fails if the cluster has the alarm CORRUPT. The member may then have a wrong state, whose
/// snapshots must not replace the earlier ones of a backup.
pub(super) async fn reject_corrupt(client: &Client) -> Result<(), Failure> {
    let status = client.call(StatusRequest {}).await?;
    if status.errors.iter().any(|text| text.contains("CORRUPT")) {
        let failure = Failure::error("the cluster has the alarm CORRUPT, so no snapshot was added");
        return Err(
            failure.with_advice("`snapshot save` saves the data of a member that still serves")
        );
    }
    Ok(())
}

/// Starts a download. Returns its first part and the stream of the others. Logs in again if the
/// token has expired, which the client does by itself only for calls with a single response.
async fn request_snapshot(
    client: &Client,
) -> Result<(Option<SnapshotResponse>, Streaming<SnapshotResponse>), Status> {
    let request = || async {
        let mut parts = client.server_streaming(SnapshotRequest {}).await?;
        // fated rejects a token only after the headers of the response.
        Ok::<_, Status>((parts.message().await.map_err(normalize_status)?, parts))
    };
    for _ in 0..LOGINS_MAX {
        let token = client.token_number();
        match request().await {
            Err(status) if client.reauthenticate(token, status.message()).await? => {}
            result => return result,
        }
    }
    request().await
}

/// Saves a snapshot to a temporary file and renames that when it is complete. Returns the version
/// of the server.
pub async fn save(client: &Client, path: &Path) -> Result<String, Failure> {
    let keep = |part: &Path| {
        keep_better_snapshot(path, || status::revision(part)).map_err(Failure::interrupted)
    };
    save_with(client, path, keep).await
}

/// Like [`save`], but first passes the complete temporary file to `before_rename`.
pub(super) async fn save_with(
    client: &Client,
    path: &Path,
    before_rename: impl FnOnce(&Path) -> Result<(), Failure>,
) -> Result<String, Failure> {
    let part = partial_path(path).map_err(Failure::arguments)?;
    let to_failure = |operation: &str, error: &io::Error| {
        let reason = go::file_error(operation, &part, error);
        Failure::interrupted(format!(
            "could not {operation} {} ({reason})",
            part.display()
        ))
    };
    let partial = PartialFile::create(&part).map_err(|error| to_failure("open", &error))?;
    let mut file = &partial.file;
    let (mut received, mut parts) = request_snapshot(client).await?;
    let mut version = String::new();
    let mut bytes = 0;
    // The last bytes stay in `tail` and are not hashed, because they may be the checksum.
    let (mut digest, mut tail) = (digest::Context::new(&SHA256), Vec::<u8>::new());
    let mut bar = None;
    while let Some(next) = received {
        let size = next.blob.len() as u64;
        let bar =
            bar.get_or_insert_with(|| progress::bytes("saving", Some(size + next.remaining_bytes)));
        file.write_all(&next.blob)
            .map_err(|error| to_failure("write", &error))?;
        tail.extend_from_slice(&next.blob);
        let hashed = tail.len().saturating_sub(HASH_BYTES as usize);
        digest.update(tail.drain(..hashed).as_slice());
        bytes += size;
        bar.inc(size);
        if !next.version.is_empty() {
            version = next.version;
        }
        received = parts.message().await.map_err(normalize_status)?;
    }
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    if bytes % SECTOR_BYTES != HASH_BYTES {
        let text = format!("sha256 checksum not found [bytes: {bytes}]");
        return Err(Failure::interrupted(text));
    }
    file.sync_all()
        .map_err(|error| to_failure("fsync", &error))?;
    // A damaged download must not replace an intact snapshot.
    compare_digests(&part, &tail, digest.finish().as_ref()).map_err(Failure::interrupted)?;
    before_rename(&part)?;
    fs::rename(&part, path).map_err(|error| to_failure("rename", &error))?;
    sync_name(path)?;
    Ok(version)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fated_client::ClientOptions;
    use prost::Message;
    use tokio::{
        io::{AsyncReadExt, copy},
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::ctl::mock::with_server;

    /// Method: a relay closes the connection in the middle of the first part.
    #[tokio::test]
    async fn a_lost_connection_is_reported_with_its_cause() {
        let respond = |_: &str| {
            let part = SnapshotResponse {
                blob: vec![0_u8; 200_000].into(),
                ..Default::default()
            };
            Ok(part.encode_to_vec())
        };
        let test = async |mut options: ClientOptions| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let relay = listener.local_addr().unwrap().to_string();
            let server = std::mem::replace(&mut options.endpoints[0], relay);
            tokio::spawn(async move {
                let (mut near, _) = listener.accept().await.unwrap();
                let mut far = TcpStream::connect(server).await.unwrap();
                let (mut from_client, mut to_client) = near.split();
                let (from_server, mut to_server) = far.split();
                let mut from_server = from_server.take(100_000);
                tokio::select! {
                    _ = copy(&mut from_client, &mut to_server) => {}
                    _ = copy(&mut from_server, &mut to_client) => {}
                }
            });
            let client = Client::connect_lazy(&options).unwrap();
            let status = request_snapshot(&client).await.err().unwrap();
            let text = status.message();
            assert!(text.starts_with("error reading from server: "), "{text}");
        };
        with_server(Duration::ZERO, respond, test).await;
    }
}
