//! `log` and `store`: print the records of a stopped member as JSON lines.
//!
//! Messages have the format of the JSON gateway. Password hashes and token digests are omitted, so
//! that a dump cannot be used to log in.

use std::{
    io::{self, BufWriter, ErrorKind, Write},
    ops::ControlFlow,
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use clap::Args;
use fated_core::{
    apply::decode_command,
    backend::{Backend, Bucket, ReadSnapshot},
    kernel::{EntryId, Fault},
    mvcc,
    raft::EntryKind,
};
use fated_server::{api::descriptors::POOL, startup::data_dir::has_store};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

use super::offline::{MemberDirs, OfflineMember, lock_member};

/// Fields that are never printed.
const SECRET_FIELDS: [&str; 4] = ["password", "hashedPassword", "token", "tokens"];

/// Prints the log of a stopped member, one entry per line
#[derive(Args, Debug)]
pub struct Log {
    #[command(flatten)]
    dirs: MemberDirs,
    /// Index of the first printed entry.
    #[arg(long, default_value_t = 0)]
    from: u64,
}

/// Prints the store of a stopped member, one record per line
#[derive(Args, Debug)]
pub struct Records {
    #[command(flatten)]
    dirs: MemberDirs,
    /// Only this bucket, such as key, lease, members or authUsers.
    #[arg(long)]
    bucket: Option<String>,
}

/// Writes a line to standard output. Returns false if the reader has closed the pipe.
fn write_line(out: &mut impl Write, value: &Value) -> Result<bool, String> {
    match writeln!(out, "{value}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).map_err(|error| error.to_string()),
    }
}

fn flush_output(mut out: impl Write) -> Result<(), String> {
    match out.flush() {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.to_string()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Converts a message to JSON without its secret fields. Returns the bytes in base64 if they cannot
/// be decoded.
fn message(name: &str, bytes: &[u8]) -> Value {
    let descriptor = POOL.get_message_by_name(name);
    let read = descriptor.and_then(|found| DynamicMessage::decode(found, bytes).ok());
    match read.map(serde_json::to_value) {
        Some(Ok(mut value)) => {
            remove_secrets(&mut value);
            value
        }
        Some(Err(_)) | None => json!(STANDARD.encode(bytes)),
    }
}

/// Converts the data of a normal or auth entry, which may have an envelope. Returns null if they
/// cannot be decoded, because their bytes may contain secrets.
fn command_to_json(data: &Bytes) -> Value {
    let Ok((mut command, _)) = decode_command(data) else {
        return Value::Null;
    };
    // `message` prints the bytes of a transaction that is too deep for it.
    command.token.clear();
    message("fated.command.Command", &command.encode_to_vec())
}

fn remove_secrets(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !SECRET_FIELDS.contains(&&**name));
            fields.values_mut().for_each(remove_secrets);
        }
        Value::Array(values) => values.iter_mut().for_each(remove_secrets),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

impl Log {
    /// Prints the entries.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let text = |fault: Fault| fault.to_string();
        let lock = lock_member(&self.dirs, lock_timeout)?;
        let log = match has_store(&self.dirs.store()).map_err(text)? {
            true => OfflineMember::open_locked(&self.dirs, lock).map(|member| member.log),
            false => self.dirs.read_log(EntryId::ZERO),
        };
        let Some(log) = log.map_err(text)? else {
            return Err(format!("{} holds no log", self.dirs.log().display()));
        };
        let mut out = BufWriter::new(io::stdout().lock());
        let committed = log.hard_state.commit;
        for entry in log.entries {
            if entry.id.index.get() < self.from {
                continue;
            }
            let (kind, command) = match entry.kind {
                EntryKind::Normal => ("normal", command_to_json(&entry.data)),
                EntryKind::Auth => ("auth", command_to_json(&entry.data)),
                EntryKind::ConfChange => {
                    let name = "fated.command.ConfChangeCommand";
                    ("confChange", message(name, &entry.data))
                }
            };
            let object = json!({
                "index": entry.id.index.get(),
                "term": entry.id.term.get(),
                "committed": entry.id.index <= committed,
                "kind": kind,
                "command": command,
            });
            if !write_line(&mut out, &object)? {
                break;
            }
        }
        flush_output(out)
    }
}

impl Records {
    /// Prints the records.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let buckets = Bucket::ALL.into_iter().filter(|bucket| {
            self.bucket
                .as_ref()
                .is_none_or(|name| name == bucket.name())
        });
        let buckets: Vec<Bucket> = buckets.collect();
        if buckets.is_empty() {
            let names: Vec<&str> = Bucket::ALL.iter().map(|bucket| bucket.name()).collect();
            return Err(format!("--bucket is one of {}", names.join(", ")));
        }
        let member = OfflineMember::open(&self.dirs, lock_timeout)?;
        member.warn_of_missing_writes()?;
        let snapshot = member.store.snapshot().map_err(|error| error.to_string())?;
        let mut out = BufWriter::new(io::stdout().lock());
        let mut written = Ok(true);
        for bucket in buckets {
            let read = snapshot.range(bucket, &[], None, &mut |key, value| {
                written = write_line(&mut out, &record(bucket, key, value));
                match written {
                    Ok(true) => ControlFlow::Continue(()),
                    Ok(false) | Err(_) => ControlFlow::Break(()),
                }
            });
            read.map_err(|error| error.to_string())?;
            if !std::mem::replace(&mut written, Ok(true))? {
                break;
            }
        }
        flush_output(out)
    }
}

fn record(bucket: Bucket, key: &[u8], value: &[u8]) -> Value {
    let (key, value) = match bucket {
        Bucket::Key => {
            let revision = mvcc::outline(key, value);
            let deleted = revision.as_ref().is_ok_and(|outline| outline.is_deletion);
            let revision = revision.map_or(0, |outline| outline.revision);
            let key = json!({ "revision": revision, "deleted": deleted });
            (key, message("mvccpb.KeyValue", mvcc::strip_writer(value)))
        }
        Bucket::AuthUsers => (key_as_text(key), message("authpb.User", value)),
        Bucket::AuthRoles => (key_as_text(key), message("authpb.Role", value)),
        Bucket::Members => (
            json!(STANDARD.encode(key)),
            message("etcdserverpb.Member", value),
        ),
        Bucket::Auth if key.starts_with(b"auth") => (key_as_text(key), Value::Null),
        // The other keys contain digests of tokens.
        Bucket::Auth => (json!("token"), Value::Null),
        Bucket::Meta | Bucket::Lease | Bucket::Alarm | Bucket::Cluster | Bucket::MembersRemoved => {
            (json!(STANDARD.encode(key)), json!(STANDARD.encode(value)))
        }
    };
    json!({ "bucket": bucket.name(), "key": key, "value": value })
}

fn key_as_text(key: &[u8]) -> Value {
    json!(String::from_utf8_lossy(key))
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::AuthUserAddRequest,
        fated::{
            auth::{AuthCommand, auth_command::Action},
            command::{Command, command::Body},
        },
    };

    use super::*;

    /// Goal: the entries of a cluster, which have an envelope, are printed like those without one.
    #[test]
    fn commands_and_records_are_printed_without_secrets() {
        let action = Some(Action::UserAdd(AuthUserAddRequest {
            name: "alice".to_owned(),
            hashed_password: "hash".to_owned(),
            ..Default::default()
        }));
        let command = Command {
            token: b"digest".to_vec().into(),
            body: Some(Body::Auth(AuthCommand { action })),
            ..Default::default()
        };
        let expected = json!({ "auth": { "userAdd": { "name": "alice" } } });
        for envelope in [vec![], vec![0, 4, 1, 0, 0, 0, 0, 0, 0, 0]] {
            let data = Bytes::from([envelope, command.encode_to_vec()].concat());
            assert_eq!(command_to_json(&data), expected);
        }
        assert_eq!(record(Bucket::Auth, b"token/digest", b"")["key"], "token");
    }
}
