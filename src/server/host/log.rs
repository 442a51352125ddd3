//! Logger with etcd's JSON format or a console format. A separate thread writes the lines.
//!
//! Invariants: an entry is a single line. Logging does not block the event loop. If the output is
//! too slow, the queue fills and further lines are dropped, and a later line contains their number.
//! Passwords in URLs and private keys are redacted.

use std::{
    borrow::Cow,
    fmt::Write as _,
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::FileExt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use fated_core::kernel::{
    WallTime,
    effect::{Caller, LogLevel, LogLine},
    redact::redact_and_cut,
};
use prometheus::IntCounter;
use serde_json::Value;

use super::{
    clock::Clock,
    journal_log::{self, SystemdJournal},
    repeat_limiter::RepeatLimiter,
    rotate::RotatingFile,
};

pub use super::rotate::Rotation;

/// Lines queued for the writer thread. Further lines are dropped and counted.
const LINES_QUEUED_MAX: usize = 8192;
/// Memory of the queued lines from which further ones are dropped and counted.
const BYTES_QUEUED_MAX: usize = 16 * 1024 * 1024;
/// Length after which a message or a field is cut. A field can have the size of a request, for
/// example with a peer URL, and the event loop formats its own lines.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// Queued writes of [`RecordWriter`]. Further writes block the caller.
const RECORDS_QUEUED_MAX: usize = 16;

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// One JSON object for each line, like etcd.
    Json,
    /// Tab-separated columns.
    Console,
}

/// An output for log lines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// Appended to a file.
    File(String),
    /// Appended to a file with rotation.
    Rotated(String, Rotation),
    /// The systemd journal.
    Journal,
}

/// The logger. Clones share the outputs and the minimum level.
#[derive(Clone, Debug)]
pub struct Log {
    /// Rank of the minimum level.
    rank_min: Arc<AtomicU8>,
    format: LogFormat,
    lines: SyncSender<WriterCommand>,
    /// Capacity in bytes of the lines that are not written yet.
    queued_bytes: Arc<AtomicUsize>,
    dropped: Arc<AtomicU64>,
    /// Another file that [`Log::reopen`] reopens together with the log.
    records: Arc<OnceLock<RecordWriter>>,
}

/// Writes preformatted lines, such as the audit log, to a file on a separate thread.
#[derive(Clone, Debug)]
pub struct RecordWriter(SyncSender<WriterCommand>);

impl RecordWriter {
    /// Opens the file and starts the writer thread.
    pub fn open(output: &LogOutput) -> io::Result<Self> {
        Self::with_counter(output, None)
    }

    /// Like `open`, and counts the lines of each failed write in `lost`.
    pub(crate) fn with_counter(output: &LogOutput, lost: Option<IntCounter>) -> io::Result<Self> {
        let sinks = vec![LogSink::open(output)?];
        let (lines, commands) = sync_channel(RECORDS_QUEUED_MAX);
        thread::Builder::new()
            .name("records".to_owned())
            .spawn(move || write_lines(&commands, sinks, lost, None))
            .map_err(super::thread_limit::spawn_error)?;
        Ok(Self(lines))
    }

    /// Writes whole lines. Blocks while the queue is full.
    pub fn write(&self, lines: String) {
        // Cannot fail, because the writer thread runs until the process ends.
        let _ = self.0.send(WriterCommand::Line(lines));
    }

    /// Waits until all lines are written, for at most one second.
    pub fn flush(&self) {
        let (done, receiver) = sync_channel(1);
        if self.0.send(WriterCommand::Flush(done)).is_ok() {
            let _ = receiver.recv_timeout(Duration::from_secs(1));
        }
    }
}

#[derive(Debug)]
enum WriterCommand {
    Line(String),
    Flush(SyncSender<()>),
    /// Reopens the outputs. The reply contains the errors.
    Reopen(SyncSender<Vec<String>>),
}

/// An open output.
struct LogSink {
    writer: Box<dyn Write + Send>,
    /// Configuration of the output, for reopening it.
    output: LogOutput,
}

impl Log {
    /// Opens the outputs and starts the writer thread.
    pub fn open(level_min: LogLevel, format: LogFormat, outputs: &[LogOutput]) -> io::Result<Self> {
        let sinks = outputs
            .iter()
            .map(LogSink::open)
            .collect::<Result<_, _>>()?;
        Self::with_sinks(level_min, format, sinks)
    }

    fn with_sinks(level_min: LogLevel, format: LogFormat, sinks: Vec<LogSink>) -> io::Result<Self> {
        let (lines, commands) = sync_channel(LINES_QUEUED_MAX);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let queued = Arc::clone(&queued_bytes);
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || write_lines(&commands, sinks, None, Some(&*queued)))
            .map_err(super::thread_limit::spawn_error)?;
        Ok(Self {
            rank_min: Arc::new(AtomicU8::new(rank(level_min))),
            format,
            lines,
            queued_bytes,
            dropped: Arc::default(),
            records: Arc::default(),
        })
    }

    /// Sets the minimum level.
    pub fn set_level(&self, level_min: LogLevel) {
        self.rank_min.store(rank(level_min), Ordering::Relaxed);
    }

    /// Returns true if lines of this level are written.
    pub fn writes(&self, level: LogLevel) -> bool {
        rank(level) >= self.rank_min.load(Ordering::Relaxed)
    }

    /// Logs a line emitted by the core.
    pub fn line(&self, line: &LogLine) {
        let fields: Vec<(&str, Value)> = line
            .fields
            .iter()
            .map(|(name, value)| (*name, Value::from(value.as_str())))
            .collect();
        self.write(line.level, line.caller, &line.message, &fields);
    }

    /// Logs details for debugging.
    #[track_caller]
    pub fn debug(&self, message: &str, fields: &[(&str, Value)]) {
        self.write(LogLevel::Debug, Caller::here(), message, fields);
    }

    /// Logs an event of normal operation.
    #[track_caller]
    pub fn info(&self, message: &str, fields: &[(&str, Value)]) {
        self.write(LogLevel::Info, Caller::here(), message, fields);
    }

    /// Logs a problem that may need a change by the operator.
    #[track_caller]
    pub fn warn(&self, message: &str, fields: &[(&str, Value)]) {
        self.write(LogLevel::Warn, Caller::here(), message, fields);
    }

    /// Logs an error that does not occur in normal operation.
    #[track_caller]
    pub fn error(&self, message: &str, fields: &[(&str, Value)]) {
        self.write(LogLevel::Error, Caller::here(), message, fields);
    }

    /// Logs each client connection that the API layer closes for a limit, and once a minute each
    /// failure that no client receives.
    #[doc(hidden)]
    pub fn report_disconnects(&self, handle: &crate::api::Handle) {
        let log = self.clone();
        let on_disconnect = move |client: &str, reason: &str| {
            let fields = [("remote-addr", client.into()), ("reason", reason.into())];
            log.warn("closed the connection of a client", &fields);
        };
        (handle.instruments()).set_disconnect_callback(Box::new(on_disconnect));
        let (log, repeats) = (self.clone(), RepeatLimiter::default());
        let on_failure = move |message: &str, error: &str| {
            if repeats.is_due(&format!("{message}: {error}"), Instant::now()) {
                log.warn(message, &[("error", error.into())]);
            }
        };
        handle.internal().set_failure_callback(Box::new(on_failure));
    }

    /// Waits until all previous lines are written, for at most about one second.
    pub fn flush(&self) {
        // Both steps have a time limit, so that a blocked terminal cannot prevent the process from
        // exiting.
        let (done, receiver) = sync_channel(1);
        for _ in 0..100 {
            if self
                .lines
                .try_send(WriterCommand::Flush(done.clone()))
                .is_ok()
            {
                let _ = receiver.recv_timeout(Duration::from_secs(1));
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Reopens the files, for example after a log rotation tool has renamed them. Returns the
    /// errors. A file that cannot be reopened remains in use.
    pub fn reopen(&self) -> Vec<String> {
        let records = self.records.get().map(|RecordWriter(lines)| lines);
        let mut errors = Vec::new();
        for lines in [Some(&self.lines), records].into_iter().flatten() {
            let (done, receiver) = sync_channel(1);
            let sent = lines.send(WriterCommand::Reopen(done));
            let reply = sent.ok().and_then(|()| receiver.recv().ok());
            errors.extend(reply.unwrap_or_default());
        }
        errors
    }

    /// Registers `records` for [`Log::reopen`]. Only the first call has an effect.
    pub fn reopen_with(&self, records: RecordWriter) {
        let _ = self.records.set(records);
    }

    fn write(&self, level: LogLevel, caller: Caller, message: &str, fields: &[(&str, Value)]) {
        if !self.writes(level) {
            return;
        }
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        let mut text = String::new();
        let wall = Clock::wall();
        if dropped > 0 {
            let lost = [("dropped", Value::from(dropped))];
            let warn = LogLevel::Warn;
            let message = "log lines were dropped because the log was read too slowly";
            render(
                &mut text,
                self.format,
                wall,
                warn,
                Caller::here(),
                message,
                &lost,
            );
        }
        render(&mut text, self.format, wall, level, caller, message, fields);
        let bytes = text.capacity();
        let is_full = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed) >= BYTES_QUEUED_MAX;
        if is_full || self.lines.try_send(WriterCommand::Line(text)).is_err() {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        }
    }
}

impl LogSink {
    fn open(output: &LogOutput) -> io::Result<Self> {
        Ok(Self {
            writer: open_output(output)?,
            output: output.clone(),
        })
    }

    fn reopen(&mut self) -> io::Result<()> {
        match self.output {
            LogOutput::Stderr | LogOutput::Stdout | LogOutput::Journal => Ok(()),
            LogOutput::File(_) | LogOutput::Rotated(_, _) => {
                *self = Self::open(&self.output)?;
                Ok(())
            }
        }
    }
}

/// Ends the incomplete last line that a full disk or a crash has left in a regular file.
fn end_last_line(path: &str) -> io::Result<()> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() == 0 {
        return Ok(());
    }
    let mut file = OpenOptions::new().read(true).append(true).open(path)?;
    let mut last = [0];
    file.read_exact_at(&mut last, metadata.len() - 1)?;
    match last {
        [b'\n'] => Ok(()),
        _ => file.write_all(b"\n"),
    }
}

fn open_output(output: &LogOutput) -> io::Result<Box<dyn Write + Send>> {
    if let LogOutput::File(path) | LogOutput::Rotated(path, _) = output {
        // The file may be new or unreadable. The next steps report the errors that matter.
        let _ = end_last_line(path);
    }
    Ok(match output {
        LogOutput::Stderr => Box::new(io::stderr()),
        LogOutput::Stdout => Box::new(io::stdout()),
        LogOutput::File(path) => Box::new(open_append(path)?),
        LogOutput::Rotated(path, rotation) => {
            let opened = RotatingFile::open(path, *rotation);
            Box::new(opened.map_err(|error| open_error(path, &error))?)
        }
        LogOutput::Journal => Box::new(SystemdJournal::connect(journal_log::SOCKET)?),
    })
}

fn open_append(path: &str) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(|error| open_error(path, &error))
}

fn open_error(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot open log {path}: {error}"))
}

fn write_lines(
    commands: &Receiver<WriterCommand>,
    mut sinks: Vec<LogSink>,
    lost: Option<IntCounter>,
    queued_bytes: Option<&AtomicUsize>,
) {
    // A write that has failed may have left part of a line.
    let mut has_failed = vec![false; sinks.len()];
    while let Ok(command) = commands.recv() {
        // A failing log output must not stop the member.
        match command {
            WriterCommand::Line(text) => {
                let mut is_written = false;
                for (sink, has_failed) in sinks.iter_mut().zip(&mut has_failed) {
                    let separator: &[u8] = if *has_failed { b"\n" } else { b"" };
                    let begun = sink.writer.write_all(separator);
                    let written = begun.and_then(|()| sink.writer.write_all(text.as_bytes()));
                    if let Err(error) = &written
                        && !*has_failed
                        && let LogOutput::File(path) | LogOutput::Rotated(path, _) = &sink.output
                    {
                        warn_on_stderr(&format!("cannot write log {path}: {error}"));
                    }
                    *has_failed = written.is_err();
                    is_written |= !*has_failed;
                }
                // Falls back to standard error, so that the reason of a shutdown is visible even if
                // the disk of the log is full.
                if !is_written {
                    if let Some(lost) = &lost {
                        lost.inc_by(text.lines().count() as u64);
                    }
                    let _ = io::stderr().write_all(text.as_bytes());
                }
                if let Some(queued_bytes) = queued_bytes {
                    queued_bytes.fetch_sub(text.capacity(), Ordering::Relaxed);
                }
            }
            WriterCommand::Flush(done) => {
                for sink in &mut sinks {
                    let _ = sink.writer.flush();
                }
                let _ = done.send(());
            }
            WriterCommand::Reopen(done) => {
                let reopened = sinks.iter_mut().map(LogSink::reopen);
                let errors = reopened.filter_map(|opened| opened.err().map(|e| e.to_string()));
                let _ = done.send(errors.collect());
            }
        }
    }
}

/// Writes a warning about a log file to standard error, because the file may not accept it.
#[track_caller]
pub(super) fn warn_on_stderr(message: &str) {
    let (mut text, format, level) = (String::new(), LogFormat::Json, LogLevel::Warn);
    let (wall, caller) = (Clock::wall(), Caller::here());
    render(&mut text, format, wall, level, caller, message, &[]);
    let _ = io::stderr().write_all(text.as_bytes());
}

fn rank(level: LogLevel) -> u8 {
    match level {
        LogLevel::Debug => 0,
        LogLevel::Info => 1,
        LogLevel::Warn => 2,
        LogLevel::Error => 3,
    }
}

fn level_name(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warn => "warn",
        LogLevel::Error => "error",
    }
}

fn render(
    out: &mut String,
    format: LogFormat,
    wall: WallTime,
    level: LogLevel,
    caller: Caller,
    message: &str,
    fields: &[(&str, Value)],
) {
    let name = level_name(level);
    let time = timestamp(wall);
    let message = redact_and_cut(message, TEXT_BYTES_MAX);
    match format {
        LogFormat::Json => {
            let message = Value::from(&*message);
            let caller = Value::from(caller.to_string());
            let _ = write!(
                out,
                r#"{{"level":"{name}","ts":"{time}","caller":{caller},"msg":{message}"#
            );
            for (key, value) in fields {
                let _ = write!(out, ",{}:{}", Value::from(*key), redact_value(value));
            }
            out.push_str("}\n");
        }
        LogFormat::Console => {
            let message = message.replace('\n', "\\n");
            let _ = write!(out, "{time}\t{name}\t{caller}\t{message}");
            for (index, (key, value)) in fields.iter().enumerate() {
                let open = if index == 0 { "\t{" } else { ", " };
                let _ = write!(out, "{open}{}: {}", Value::from(*key), redact_value(value));
            }
            out.push_str(if fields.is_empty() { "\n" } else { "}\n" });
        }
    }
}

/// Redacts and cuts the strings of a field. Copies the value only if it changes or is an array.
fn redact_value(value: &Value) -> Cow<'_, Value> {
    match value {
        Value::String(text) => match redact_and_cut(text, TEXT_BYTES_MAX) {
            Cow::Borrowed(_) => Cow::Borrowed(value),
            Cow::Owned(text) => Cow::Owned(Value::String(text)),
        },
        Value::Array(values) => {
            let values = values.iter().map(|value| redact_value(value).into_owned());
            Cow::Owned(Value::Array(values.collect()))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => Cow::Borrowed(value),
    }
}

/// Formats a time in UTC with etcd's layout `2006-01-02T15:04:05.999999Z`. The fraction has no
/// trailing zeros and is omitted if it is zero.
pub fn timestamp(wall: WallTime) -> String {
    let seconds = wall.as_secs();
    let micros = wall.as_nanos() / 1000 % 1_000_000;
    let (year, month, day) = civil_date(seconds / 86_400);
    let rest = seconds % 86_400;
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    let mut text = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    if micros > 0 {
        let _ = write!(text, ".{micros:06}");
        text.truncate(text.trim_end_matches('0').len());
    }
    text.push('Z');
    text
}

/// Converts the number of days since 1970-01-01 to year, month and day of the proleptic Gregorian
/// calendar. The calculation uses eras of 400 years that start in March, so that the leap day is
/// the last day of a year.
fn civil_date(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::Value;

    use super::*;

    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Vec<u8>>>);

    impl Write for Memory {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(level: LogLevel, format: LogFormat, act: impl FnOnce(&Log)) -> String {
        let memory = Memory::default();
        let sink = LogSink {
            writer: Box::new(memory.clone()),
            output: LogOutput::Stderr,
        };
        let log = Log::with_sinks(level, format, vec![sink]).unwrap();
        act(&log);
        log.flush();
        let bytes = memory.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn json_lines_have_etcds_fields_in_order() {
        let (here, line) = (Caller::here(), line!());
        let text = logged(LogLevel::Info, LogFormat::Json, |log| {
            log.line(&LogLine {
                level: LogLevel::Warn,
                caller: here,
                message: "a \"quoted\"\nmessage".to_owned(),
                fields: vec![("reason", "tab\there".to_owned())],
            });
            log.line(&LogLine {
                level: LogLevel::Debug,
                caller: here,
                message: "not shown".to_owned(),
                fields: Vec::new(),
            });
            log.info("numbers", &[("count", Value::from(1000))]);
        });
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        let first: Value = serde_json::from_str(lines[0]).unwrap();
        assert_eq!(first["level"], "warn");
        assert_eq!(first["caller"], format!("host/log.rs:{line}"));
        assert_eq!(first["msg"], "a \"quoted\"\nmessage");
        assert_eq!(first["reason"], "tab\there");
        let order: Vec<usize> = ["level", "ts", "caller", "msg", "reason"]
            .iter()
            .map(|name| lines[0].find(&format!("\"{name}\":")).unwrap())
            .collect();
        assert!(order.is_sorted());
        assert!(lines[1].ends_with(r#""msg":"numbers","count":1000}"#));
    }

    #[test]
    fn console_lines_escape_line_breaks() {
        let text = logged(LogLevel::Debug, LogFormat::Console, |log| {
            log.error("two\nlines", &[("k", Value::from("v"))]);
        });
        assert_eq!(text.lines().count(), 1);
        assert!(text.contains("\terror\thost/log.rs:"), "{text}");
        assert!(text.ends_with("\ttwo\\nlines\t{\"k\": \"v\"}\n"));
    }

    #[test]
    fn long_messages_and_fields_are_cut() {
        let long = "a".repeat(1_000_000);
        let text = logged(LogLevel::Info, LogFormat::Json, |log| {
            log.info(&long, &[("k", Value::from(&*long))]);
        });
        let line: Value = serde_json::from_str(&text).unwrap();
        let cut = format!("{}... (1000000 bytes)", &long[..TEXT_BYTES_MAX]);
        assert!(line["msg"] == cut && line["k"] == cut);
    }

    #[test]
    fn queued_lines_are_limited_by_size() {
        let text = logged(LogLevel::Info, LogFormat::Json, |log| {
            let queued = &log.queued_bytes;
            queued.store(BYTES_QUEUED_MAX, Ordering::Relaxed);
            log.info("first", &[]);
            queued.fetch_sub(BYTES_QUEUED_MAX, Ordering::Relaxed);
            log.info("second", &[]);
            log.flush();
            assert_eq!(queued.load(Ordering::Relaxed), 0);
        });
        assert!(!text.contains("first") && text.contains("second"), "{text}");
        assert!(text.contains(r#""dropped":1"#), "{text}");
    }

    /// Goal: reopening creates a new file after the old one was renamed, and no lines are lost.
    #[test]
    fn reopening_creates_new_log_files() {
        let home = tempfile::tempdir().unwrap();
        let location = |name: &str| home.path().join(name);
        let output = LogOutput::File(location("log").display().to_string());
        let log = Log::open(LogLevel::Info, LogFormat::Json, &[output]).unwrap();
        log.info("first", &[]);
        log.flush();
        std::fs::rename(location("log"), location("old")).unwrap();
        log.info("second", &[]);
        assert!(log.reopen().is_empty());
        log.info("third", &[]);
        log.flush();
        let text = |name: &str| std::fs::read_to_string(location(name)).unwrap();
        assert!(text("old").contains("first") && text("old").contains("second"));
        assert!(text("log").contains("third") && !text("log").contains("second"));
    }

    #[test]
    fn timestamps_follow_the_calendar() {
        let at = |seconds: u64, nanos: u64| {
            timestamp(WallTime::from_nanos(seconds * 1_000_000_000 + nanos))
        };
        assert_eq!(at(0, 0), "1970-01-01T00:00:00Z");
        assert_eq!(at(951_782_400, 120_000_999), "2000-02-29T00:00:00.12Z");
        assert_eq!(
            at(1_709_251_199, 999_999_999),
            "2024-02-29T23:59:59.999999Z"
        );
        assert_eq!(at(4_107_542_400, 1_000), "2100-03-01T00:00:00.000001Z");
    }

    #[test]
    fn a_line_does_not_continue_the_incomplete_one_of_an_earlier_run() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("log").display().to_string();
        for (before, after) in [("", "b\n"), ("a", "a\nb\n"), ("a\n", "a\nb\n")] {
            std::fs::write(&path, before).unwrap();
            let output = open_output(&LogOutput::File(path.clone()));
            output.unwrap().write_all(b"b\n").unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), after);
        }
    }
}
