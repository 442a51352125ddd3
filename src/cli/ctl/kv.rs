//! `get`, `put`, `del` and `compaction`: commands for keys.

use std::{ffi::OsString, io::Read, os::unix::ffi::OsStringExt, time::Duration};

use bytes::Bytes;
use clap::Args;
use fated_client::{Client, normalize_status};
use fated_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    range_request::{SortOrder, SortTarget},
};
use prost::Message;
use tonic::Status;

use super::{
    CommandContext,
    connect::with_command_timeout,
    print::{OutputFormat, print_line},
    range::{from_key, with_prefix},
};
use crate::{failure::Failure, flags::number, go};

const PREFIX_AND_FROM_KEY_TEXT: &str =
    "`--prefix` and `--from-key` cannot be set at the same time, choose one";
const TOO_MANY_ARGUMENTS_TEXT: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
/// Time in which the user can interrupt the deletion of a range.
const DELETE_GRACE_TIME: Duration = Duration::from_secs(2);

pub(super) fn bytes(text: &OsString) -> Bytes {
    text.clone().into_vec().into()
}

/// Gets the key or a range of keys
#[derive(Args, Clone, Debug)]
pub struct Get {
    /// Key, and the first key after the range
    #[arg(value_name = "KEY [RANGE_END]")]
    keys: Vec<OsString>,
    /// Linearizable(l) or Serializable(s)
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Order of results; ASCEND or DESCEND (ASCEND by default)
    #[arg(long, default_value = "", hide_default_value = true)]
    order: String,
    /// Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION
    #[arg(long, default_value = "", hide_default_value = true)]
    sort_by: String,
    /// Maximum number of results
    #[arg(long, default_value = "0", value_parser = number)]
    limit: i64,
    /// Get keys with matching prefix
    #[arg(long)]
    prefix: bool,
    /// Get keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    from_key: bool,
    /// Read the store as it was at this revision
    #[arg(long, default_value = "0", value_parser = number)]
    rev: i64,
    /// Get only the keys
    #[arg(long)]
    keys_only: bool,
    /// Get only the count
    #[arg(long)]
    count_only: bool,
    /// Only write values when using the "simple" output format
    #[arg(long)]
    print_value_only: bool,
    /// Minimum create revision
    #[arg(long, default_value = "0", value_parser = number)]
    min_create_rev: i64,
    /// Maximum create revision
    #[arg(long, default_value = "0", value_parser = number)]
    max_create_rev: i64,
    /// Minimum modification revision
    #[arg(long, default_value = "0", value_parser = number)]
    min_mod_rev: i64,
    /// Maximum modification revision
    #[arg(long, default_value = "0", value_parser = number)]
    max_mod_rev: i64,
    /// Use the RangeStream RPC
    #[arg(long)]
    stream: bool,
}

/// Returns true for `s` and false for `l`. Rejects other values.
pub(super) fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => {
            let text = format!("unknown consistency flag {}", go::quoted(other.as_bytes()));
            Err(Failure::feature(text).with_advice("--consistency is l or s"))
        }
    }
}

impl Get {
    /// Validates the arguments and returns the request.
    pub fn request(&self) -> Result<RangeRequest, Failure> {
        let Some(key) = self.keys.first().map(bytes) else {
            let text =
                "get command needs one argument as key and an optional argument as range_end";
            return Err(Failure::arguments(text));
        };
        if self.prefix && self.from_key {
            return Err(Failure::arguments(PREFIX_AND_FROM_KEY_TEXT));
        }
        if self.keys_only && self.count_only {
            return Err(Failure::arguments(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let serializable = is_serializable(&self.consistency)?;
        if self.keys.len() > 1 && (self.prefix || self.from_key) {
            return Err(Failure::arguments(TOO_MANY_ARGUMENTS_TEXT));
        }
        let (key, range_end) = match self.keys.get(1) {
            Some(end) => (key, bytes(end)),
            None if self.prefix => with_prefix(key),
            None if self.from_key => from_key(key),
            None => (key, Bytes::new()),
        };
        let (sort_order, sort_target) = self.sort()?;
        let bounds = |name, min: i64, max: i64| {
            let text = format!("getMin{name}Rev(={min}) > getMax{name}Rev(={max})");
            if max > 0 && min > max {
                Err(Failure::feature(text))
            } else {
                Ok(())
            }
        };
        bounds("Create", self.min_create_rev, self.max_create_rev)?;
        bounds("Mod", self.min_mod_rev, self.max_mod_rev)?;
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }

    fn sort(&self) -> Result<(SortOrder, SortTarget), Failure> {
        let order = match &*self.order.to_uppercase() {
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            "" => SortOrder::None,
            _ => {
                let text = format!("bad sort order {}", self.order);
                return Err(Failure::feature(text).with_advice("--order is ASCEND or DESCEND"));
            }
        };
        let target = match &*self.sort_by.to_uppercase() {
            "CREATE" => SortTarget::Create,
            "KEY" | "" => SortTarget::Key,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => {
                let text = format!("bad sort target {}", self.sort_by);
                let targets = "--sort-by is CREATE, KEY, MODIFY, VALUE or VERSION";
                return Err(Failure::feature(text).with_advice(targets));
            }
        };
        // Keys are returned in this order anyway, and without a sort order the server need not sort
        // them.
        Ok(match (order, target) {
            (SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, target),
            sorted => sorted,
        })
    }

    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let request = self.request()?;
        let client = context.connect_for_read(request.serializable).await?;
        let response = match self.stream {
            true => {
                with_command_timeout(&context.global, &client, range_stream(&client, request))
                    .await?
            }
            false => context.call(&client, request).await?,
        };
        let mut printer = context.printer;
        if self.count_only && printer.format != OutputFormat::Fields {
            return Err(Failure::arguments(
                "--count-only is only for `--write-out=fields`",
            ));
        }
        if self.print_value_only && printer.format != OutputFormat::Simple {
            return Err(Failure::arguments(
                "print-value-only is only for `--write-out=simple`",
            ));
        }
        printer.values_only = self.print_value_only;
        printer.print(&response)
    }
}

/// Reads a streamed response and merges its parts.
async fn range_stream(client: &Client, request: RangeRequest) -> Result<RangeResponse, Status> {
    let mut parts = client.server_streaming(request).await?;
    let mut merged = RangeResponse::default();
    while let Some(part) = parts.message().await.map_err(normalize_status)? {
        let part = part.range_response.unwrap_or_default().encode_to_vec();
        // Merging keeps the fields that a part lacks and appends lists.
        merged
            .merge(&*part)
            .map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(merged)
}

/// Puts the given key into the store
///
/// A value that is not given is read from standard input. A value that begins with a dash stands
/// behind `--`: put KEY -- VALUE.
#[derive(Args, Clone, Debug)]
pub struct Put {
    /// Key and value
    #[arg(value_name = "KEY [VALUE]")]
    words: Vec<OsString>,
    /// lease ID (in hexadecimal) to attach to the key
    #[arg(long, default_value = "0")]
    lease: String,
    /// return the previous key-value pair before modification
    #[arg(long)]
    prev_kv: bool,
    /// updates the key using its current value
    #[arg(long)]
    ignore_value: bool,
    /// updates the key using its current lease
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    /// Validates the arguments and returns the request. Reads a missing value from standard input.
    pub fn request(&self) -> Result<PutRequest, Failure> {
        let usage = "put command needs 1 argument and input from stdin or 2 arguments";
        let key = self
            .words
            .first()
            .map(bytes)
            .ok_or_else(|| Failure::arguments(usage))?;
        if self.ignore_value && self.words.len() > 1 {
            return Err(Failure::arguments(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        let value = match self.words.get(1).map(bytes) {
            Some(value) => value,
            None if self.ignore_value => Bytes::new(),
            None => {
                let mut value = Vec::new();
                std::io::stdin().read_to_end(&mut value)?;
                if value.is_empty() {
                    return Err(Failure::arguments(usage));
                }
                value.into()
            }
        };
        let lease = go::parse_int(&self.lease, 16).map_err(|reason| {
            Failure::arguments(format!("bad lease ID ({reason}), expecting ID in Hex"))
        })?;
        Ok(PutRequest {
            key,
            value,
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }

    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let request = self.request()?;
        let client = context.connect().await?;
        let response = context.call(&client, request).await?;
        context.printer.print(&response)
    }
}

/// Removes the specified key or range of keys [key, range_end)
#[derive(Args, Clone, Debug)]
pub struct Del {
    /// Key, and the first key after the range
    #[arg(value_name = "KEY [RANGE_END]")]
    keys: Vec<OsString>,
    /// delete keys with matching prefix
    #[arg(long)]
    prefix: bool,
    /// return deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
    /// delete keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    from_key: bool,
    /// delete range of keys
    #[arg(long)]
    range: bool,
}

impl Del {
    /// Validates the arguments and returns the request. Waits before it deletes a range without
    /// `--range`.
    pub fn request(&self) -> Result<DeleteRangeRequest, Failure> {
        let (key, end) = match &self.keys[..] {
            [key] => (bytes(key), None),
            [key, end] => (bytes(key), Some(bytes(end))),
            _ => {
                let text =
                    "del command needs one argument as key and an optional argument as range_end";
                return Err(Failure::arguments(text));
            }
        };
        if self.prefix && self.from_key {
            return Err(Failure::arguments(PREFIX_AND_FROM_KEY_TEXT));
        }
        if end.is_some() && (self.prefix || self.from_key) {
            return Err(Failure::arguments(TOO_MANY_ARGUMENTS_TEXT));
        }
        let (key, range_end) = match end {
            Some(end) => {
                if !self.range {
                    eprintln!(
                        "Warning: Keys between {} and {} will be deleted. Please interrupt the \
                         command within next 2 seconds to cancel. You can provide `--range` flag \
                         to avoid the delay.",
                        go::quoted(&key),
                        go::quoted(&end)
                    );
                    std::thread::sleep(DELETE_GRACE_TIME);
                }
                (key, end)
            }
            None if self.prefix => with_prefix(key),
            None if self.from_key => from_key(key),
            None => (key, Bytes::new()),
        };
        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        })
    }

    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let request = self.request()?;
        let client = context.connect().await?;
        let response = context.call(&client, request).await?;
        context.printer.print(&response)
    }
}

/// Compacts the event history in etcd
#[derive(Args, Clone, Debug)]
pub struct Compaction {
    /// The oldest revision that can still be read
    revision: Vec<String>,
    /// Wait until all old revisions are removed physically
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let [revision] = &self.revision[..] else {
            return Err(Failure::arguments("compaction command needs 1 argument"));
        };
        let revision = number(revision).map_err(Failure::error)?;
        let client = context.connect().await?;
        let request = CompactionRequest {
            revision,
            physical: self.physical,
        };
        context.call(&client, request).await?;
        print_line(&format!("compacted revision {revision}"))
    }
}
