//! Converts between records and lines of JSON. Invalid lines cause an error with the line number,
//! never a panic.

use std::fmt;
use std::io::{self, BufRead, Write};

use super::{FORMAT_VERSION, LINE_BYTES_MAX, Operation, Outcome, Record, Request};
use super::{name_of, name_of_reply};

/// Prefix that some editors add to UTF-8 files.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Error in a line of a history.
#[derive(Debug)]
pub struct ReadError {
    /// Line number, starting at 1.
    pub line: u64,
    /// Cause of the error.
    pub text: String,
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.text)
    }
}

impl std::error::Error for ReadError {}

/// Reads records line by line. Only one line is in memory at a time.
pub struct Reader<R> {
    input: R,
    line: u64,
    buffer: Vec<u8>,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader at the start of the input.
    pub fn new(input: R) -> Self {
        Reader {
            input,
            line: 0,
            buffer: Vec::new(),
        }
    }

    /// Returns the input, which is positioned after the last record.
    pub(crate) fn input_mut(&mut self) -> &mut R {
        &mut self.input
    }

    /// Describes why the current line cannot be parsed.
    fn describe(&self, error: &serde_json::Error) -> String {
        if self.line == 1 && matches!(self.buffer[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return "the file is encoded in UTF-16; convert it to UTF-8".into();
        }
        if error.is_eof() && !self.buffer.ends_with(b"\n") {
            return "the last line is truncated; stop the recorder before the check, or remove \
                    the line"
                .into();
        }
        if error.is_eof() {
            return "the record is incomplete; write each record on one line".into();
        }
        error
            .to_string()
            .replace(" at line 1 column ", " at column ")
    }

    pub(super) fn error_at_line(&self, text: String) -> ReadError {
        ReadError {
            line: self.line,
            text,
        }
    }

    /// Reads the next line, with its line end, into the buffer. Returns false at the end of the
    /// input.
    fn read_line(&mut self) -> Result<bool, ReadError> {
        self.line += 1;
        self.buffer.clear();
        let mut limited = io::Read::take(&mut self.input, LINE_BYTES_MAX as u64 + 1);
        let count = limited.read_until(b'\n', &mut self.buffer);
        if self.line == 1 && self.buffer.starts_with(BYTE_ORDER_MARK) {
            self.buffer.drain(..BYTE_ORDER_MARK.len());
        }
        match count {
            Err(error) => Err(self.error_at_line(error.to_string())),
            Ok(count) if count > LINE_BYTES_MAX => {
                Err(self.error_at_line(format!("longer than {LINE_BYTES_MAX} bytes")))
            }
            Ok(count) => Ok(count > 0),
        }
    }
}

impl<R: BufRead> Iterator for Reader<R> {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.read_line() {
                Err(error) => return Some(Err(error)),
                Ok(false) => return None,
                Ok(true) if self.buffer.trim_ascii().is_empty() => (),
                Ok(true) => break,
            }
        }
        let parsed = serde_json::from_slice::<Record>(&self.buffer)
            .map_err(|error| self.describe(&error))
            .and_then(|record| validate(&record).map(|()| record));
        Some(parsed.map_err(|text| self.error_at_line(text)))
    }
}

/// Writes one record per line.
pub struct Writer<W> {
    output: W,
}

impl<W: Write> Writer<W> {
    /// Creates a writer that appends to the output.
    pub fn new(output: W) -> Self {
        Writer { output }
    }

    /// Appends one line. Returns an error of kind `InvalidInput` if the record violates the format.
    pub fn write(&mut self, record: &Record) -> io::Result<()> {
        if let Err(text) = validate(record) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        serde_json::to_writer(&mut self.output, record)?;
        self.output.write_all(b"\n")
    }

    /// Flushes the output.
    pub fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// Checks the rules of the format that apply to a single line.
pub fn validate(record: &Record) -> Result<(), String> {
    match record {
        Record::Meta(meta) if meta.version != FORMAT_VERSION => {
            Err(format!("format version {} is unknown", meta.version))
        }
        Record::Meta(meta) if !(1..=REVISION_MAX).contains(&meta.revision) => Err(format!(
            "the initial revision must be between 1 and {REVISION_MAX}"
        )),
        Record::Meta(_) => Ok(()),
        Record::Op(op) => validate_operation(op),
        Record::Watch(_) => Ok(()),
        Record::Commit(commit) => validate_txn(&commit.request, 0),
    }
}

fn validate_operation(op: &Operation) -> Result<(), String> {
    if op.ret.is_none() != (op.outcome == Outcome::Unknown) {
        return Err("a return time is absent exactly if the outcome is unknown".into());
    }
    if op.ret.is_some_and(|ret| ret < op.call) {
        return Err("returned before it was called".into());
    }
    if let Outcome::Ok(response) = &op.outcome {
        let reply = name_of_reply(&response.reply);
        if reply != name_of(&op.request) {
            return Err(format!(
                "a {reply} reply does not match a {} request",
                name_of(&op.request)
            ));
        }
    }
    validate_txn(&op.request, 0)
}

/// Maximum initial revision. Leaves room for later revisions without overflow.
const REVISION_MAX: i64 = 1 << 60;

/// Maximum nesting depth of transactions in a history.
const TXN_DEPTH_MAX: usize = 16;

fn validate_txn(request: &Request, depth: usize) -> Result<(), String> {
    let Request::Txn(txn) = request else {
        return Ok(());
    };
    if depth > TXN_DEPTH_MAX {
        return Err(format!("txns nest deeper than {TXN_DEPTH_MAX}"));
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Request::Range(_) | Request::Put(_) | Request::DeleteRange(_) => (),
            Request::Txn(_) => validate_txn(op, depth + 1)?,
            Request::Compact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases => {
                return Err(format!("a txn cannot contain a {}", name_of(op)));
            }
        }
    }
    Ok(())
}
