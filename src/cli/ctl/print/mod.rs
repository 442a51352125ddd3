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

use self::lines::FieldLines;
use super::global::Global;
use crate::failure::Failure;

pub use self::{
    auth::{AuthStatusOutput, RoleDetails, RoleList, UserDetails, UserList},
    cluster::{AlarmList, EndpointHash, EndpointStatus, Health, MemberList},
    kv::type_name as event_type,
    lease::{LeaseList, LeaseRenewal, TimeToLive},
};

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutputFormat {
    Simple,
    Json,
    Fields,
    Protobuf,
    Table,
}

impl OutputFormat {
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
    pub format: OutputFormat,
    /// Whether keys, values and ids are printed in hexadecimal.
    pub hex: bool,
    /// Whether the simple format omits keys.
    pub values_only: bool,
}

/// A response that can be printed. Methods return `None` if the response does not support their
/// format.
pub trait Printable {
    /// Appends the text of the format `simple`.
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>);
    /// Appends the lines of the format `fields`.
    fn fields(&self, lines: &mut FieldLines) -> Option<()>;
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
        let format = OutputFormat::ALL
            .iter()
            .find(|(name, _)| *name == global.write_out);
        let (_, format) = format.ok_or_else(|| {
            Failure::feature("unsupported output format")
                .with_advice("--write-out is one of fields, json, protobuf, simple, table")
        })?;
        Ok(Self {
            format: *format,
            hex: global.hex,
            values_only: false,
        })
    }

    /// Prints a response.
    pub fn print(&self, response: &impl Printable) -> Result<(), Failure> {
        let (name, output) = match self.format {
            OutputFormat::Simple => {
                let mut out = Vec::new();
                response.simple(self, &mut out);
                ("simple", Some(out))
            }
            OutputFormat::Fields => {
                let mut lines = FieldLines::new(self.hex);
                let output = response.fields(&mut lines);
                ("fields", output.map(|()| lines.text().into_bytes()))
            }
            OutputFormat::Json => (
                "json",
                response
                    .json(self.hex)
                    .map(|text| (text + "\n").into_bytes()),
            ),
            OutputFormat::Protobuf => ("protobuf", response.wire().map(|(_, bytes)| bytes)),
            OutputFormat::Table => ("table", response.table().map(String::into_bytes)),
        };
        match output {
            Some(bytes) => write_stdout(&bytes),
            None => Err(
                Failure::feature(format!("{name} not supported as output format"))
                    .with_advice("the request was executed; only its response cannot be printed"),
            ),
        }
    }
}

/// Writes to standard output. Ends the command without an error text if the reader has closed the
/// pipe.
pub fn write_stdout(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(Failure::silent(141)),
        written => Ok(written?),
    }
}

/// Prints a line to standard output.
pub fn print_line(text: &str) -> Result<(), Failure> {
    write_stdout(format!("{text}\n").as_bytes())
}

/// A response that the simple format shows as a single line.
#[derive(Debug)]
pub struct Confirmation<M> {
    line: String,
    name: &'static str,
    response: M,
    has_fields: bool,
}

impl<M: Message> Confirmation<M> {
    /// Creates a response. `name` is the name of the message.
    pub fn new(name: &'static str, response: M, line: String) -> Self {
        Self {
            line,
            name,
            response,
            has_fields: false,
        }
    }

    /// Creates a response whose header the format `fields` prints.
    pub fn with_header(name: &'static str, response: M, line: String) -> Self {
        Self {
            has_fields: true,
            ..Self::new(name, response, line)
        }
    }
}

impl<M: Message> Printable for Confirmation<M> {
    fn simple(&self, _: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(self.line.as_bytes());
        out.push(b'\n');
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        // Each response has its header in the first field, so it can be decoded as one that
        // contains nothing else.
        let bytes = self.response.encode_to_vec();
        let plain = LeaseRevokeResponse::decode(&*bytes).ok()?;
        lines.header(plain.header.as_ref());
        self.has_fields.then_some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some((self.name, self.response.encode_to_vec()))
    }
}
