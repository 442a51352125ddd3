//! Prints responses in the five formats of `etcdctl`, byte for byte, because scripts parse them.
//!
//! `simple` is for people. `fields` has one name and value on each line. `json` equals the output
//! of Go's encoder. `protobuf` is the encoded message. `table` exists for members and endpoints
//! only.

mod auth;
mod cluster;
mod json;
mod kv;
mod lease;
mod lines;

use std::io::{self, ErrorKind, Write};

use fated_proto::etcdserverpb::LeaseRevokeResponse;
use prost::Message;

use self::lines::Lines;
use super::global::Global;
use crate::failure::Failure;

pub use self::{
    auth::{AuthStatusOutput, RoleDetails, Roles, UserDetails, Users},
    cluster::{Alarms, EndpointHash, EndpointStatus, Health, Members},
    kv::type_name as event_type,
    lease::{Leases, Renewed, TimeToLive},
};

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    Simple,
    Json,
    Fields,
    Protobuf,
    Table,
}

impl Form {
    const ALL: [(&str, Self); 5] = [
        ("simple", Self::Simple),
        ("json", Self::Json),
        ("fields", Self::Fields),
        ("protobuf", Self::Protobuf),
        ("table", Self::Table),
    ];
}

/// Prints responses in the format of the flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Printer {
    /// Output format.
    pub form: Form,
    /// Whether keys, values and ids are printed in hexadecimal.
    pub hex: bool,
    /// Whether the simple format omits keys.
    pub values_only: bool,
}

/// A response that can be printed. Methods return `None` if the response does not support their
/// format.
pub trait Answer {
    /// Appends the text of the format `simple`.
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>);
    /// Appends the lines of the format `fields`.
    fn fields(&self, lines: &mut Lines) -> Option<()>;
    /// Returns the name and the encoding of the message.
    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        None
    }
    /// Returns the message as one line of JSON.
    fn json(&self, hex: bool) -> Option<String> {
        let (name, bytes) = self.wire()?;
        Some(match hex && name.starts_with("Member") {
            true => json::with_hex_ids(name, &bytes),
            false => json::encoded(name, &bytes),
        })
    }
    /// Returns a table with borders.
    fn table(&self) -> Option<String> {
        None
    }
}

impl Printer {
    /// Creates a printer from the flags.
    pub fn new(global: &Global) -> Result<Self, Failure> {
        let form = Form::ALL.iter().find(|(name, _)| *name == global.write_out);
        let (_, form) = form.ok_or_else(|| {
            Failure::feature("unsupported output format")
                .with_advice("--write-out is one of fields, json, protobuf, simple, table")
        })?;
        Ok(Self {
            form: *form,
            hex: global.hex,
            values_only: false,
        })
    }

    /// Prints a response.
    pub fn print(&self, answer: &impl Answer) -> Result<(), Failure> {
        let (name, made) = match self.form {
            Form::Simple => {
                let mut out = Vec::new();
                answer.simple(self, &mut out);
                ("simple", Some(out))
            }
            Form::Fields => {
                let mut lines = Lines::new(self.hex);
                let made = answer.fields(&mut lines);
                ("fields", made.map(|()| lines.text().into_bytes()))
            }
            Form::Json => (
                "json",
                answer.json(self.hex).map(|text| (text + "\n").into_bytes()),
            ),
            Form::Protobuf => ("protobuf", answer.wire().map(|(_, bytes)| bytes)),
            Form::Table => ("table", answer.table().map(String::into_bytes)),
        };
        match made {
            Some(bytes) => emit(&bytes),
            None => Err(Failure::feature(format!(
                "{name} not supported as output format"
            ))),
        }
    }
}

/// Writes to standard output. Ends the command without an error text if the reader has closed the
/// pipe.
pub fn emit(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(Failure::silent(141)),
        written => Ok(written?),
    }
}

/// Prints a line to standard output.
pub fn say(text: &str) -> Result<(), Failure> {
    emit(format!("{text}\n").as_bytes())
}

/// A response that the simple format shows as a single line.
#[derive(Debug)]
pub struct Said<M> {
    line: String,
    name: &'static str,
    answer: M,
    has_fields: bool,
}

impl<M: Message> Said<M> {
    /// Creates a response. `name` is the name of the message.
    pub fn new(name: &'static str, answer: M, line: String) -> Self {
        Self {
            line,
            name,
            answer,
            has_fields: false,
        }
    }

    /// Creates a response whose header the format `fields` prints.
    pub fn with_header(name: &'static str, answer: M, line: String) -> Self {
        Self {
            has_fields: true,
            ..Self::new(name, answer, line)
        }
    }
}

impl<M: Message> Answer for Said<M> {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(self.line.as_bytes());
        out.push(b'\n');
    }

    fn fields(&self, lines: &mut Lines) -> Option<()> {
        // Each response has its header in the first field, so it can be decoded as one that
        // contains nothing else.
        let whole = self.answer.encode_to_vec();
        let plain = LeaseRevokeResponse::decode(&*whole).ok()?;
        lines.header(plain.header.as_ref());
        self.has_fields.then_some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some((self.name, self.answer.encode_to_vec()))
    }
}
