//! Runs the command under test, keeps its output, and passes signals to it.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::process::ExitStatusExt,
    pin::pin,
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use fated_platform::SIGNAL_COPY_TIME;
use rustix::process::{
    Pid, Signal, getpgrp, kill_process, kill_process_group, test_kill_process_group,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader},
    process::Command,
    signal::unix::{self, SignalKind},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout_at},
};

/// Exit code after `--timeout`, as with `timeout`.
const TIMEOUT_CODE: u8 = 124;
/// Number of lines of output that are kept. Earlier ones are dropped.
const LINES_MAX: usize = 20_000;
/// Length at which a line of output is split.
const LINE_BYTES_MAX: usize = 4096;
/// Time for the rest of the output after the end of the command, whose children may keep its pipes.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the children of a command that a signal has ended. The members still serve them.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a stop checks for these children. Only their parent could wait for them.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Output that is still read after `OUTPUT_TIMEOUT`. Equals the largest capacity of a pipe.
const LATE_BYTES_MAX: usize = 1 << 20;
/// Time after which a pipe counts as empty, once `OUTPUT_TIMEOUT` has passed.
const LATE_READ_TIMEOUT: Duration = Duration::from_millis(1);

type OutputLines = Arc<Mutex<VecDeque<(Duration, String)>>>;

/// Receives the signals that end a run.
pub(crate) struct StopSignals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    /// `None` if SIGHUP is ignored. A handler would undo `nohup`, also for the command.
    hangup: Option<unix::Signal>,
    /// End of `SIGNAL_COPY_TIME` for the last signal. `None` once its copies have been skipped.
    copies_until: Option<Instant>,
}

impl StopSignals {
    pub fn install() -> Result<Self, String> {
        let listen = |kind| {
            unix::signal(kind).map_err(|error| format!("cannot listen for signals: {error}"))
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: match fated_platform::is_hangup_ignored() {
                true => None,
                false => Some(listen(SignalKind::hangup())?),
            },
            copies_until: None,
        })
    }

    /// Returns the next signal. Skips the copies of the previous one, also if they have waited
    /// longer than `SIGNAL_COPY_TIME` for this call.
    pub async fn next(&mut self) -> Signal {
        if let Some(end) = self.copies_until {
            while timeout_at(end.into(), self.receive()).await.is_ok() {}
            self.copies_until = None;
        }
        let signal = self.receive().await;
        self.copies_until = Some(Instant::now() + SIGNAL_COPY_TIME);
        signal
    }

    async fn receive(&mut self) -> Signal {
        let hangup = self.hangup.as_mut();
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            Some(()) = async { hangup?.recv().await } => Signal::HUP,
        }
    }
}

/// Treatment of the output of the command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputMode {
    Inherit,
    /// The output is kept and passed on.
    Copy,
    /// The output is only kept. The command has no input and its own process group.
    Capture,
}

/// Result of the command.
#[derive(Default)]
pub(crate) struct CommandEnd {
    pub code: u8,
    pub is_timed_out: bool,
    /// Time of the end, since the start of the run.
    pub time: Duration,
    /// Time for which the command has run.
    pub duration: Duration,
    /// Last lines of the output, each with its time.
    pub output: VecDeque<(Duration, String)>,
}

impl CommandEnd {
    /// Returns the end as a phrase, such as `exit code 1`.
    pub fn describe(&self) -> String {
        match self.is_timed_out {
            true => "timeout".to_owned(),
            false => format!("exit code {}", self.code),
        }
    }

    /// Returns the last lines of the output.
    pub fn last_lines(&self, count: usize) -> impl Iterator<Item = &str> {
        let lines = self
            .output
            .iter()
            .skip(self.output.len().saturating_sub(count));
        lines.map(|(_, line)| line.as_str())
    }
}

/// Runs a program. It receives the first signal, and a second kills it. Times count from `start`.
pub(crate) async fn run(
    mut command: Command,
    (mode, timeout): (OutputMode, Option<Duration>),
    start: Instant,
    signals: &mut StopSignals,
) -> io::Result<CommandEnd> {
    if mode != OutputMode::Inherit {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
    }
    if mode == OutputMode::Capture {
        command.stdin(Stdio::null());
    }
    // A timeout must also kill the children of the program, such as the tests of `go test`.
    let has_group = mode == OutputMode::Capture || timeout.is_some();
    if has_group {
        command.process_group(0);
    }
    let (spawned, mut child) = (start.elapsed(), command.spawn()?);
    let pid = child.id().and_then(|id| Pid::from_raw(id as i32));
    // Fails if the program has just ended.
    let send = |signal| match has_group {
        true => pid.map(|pid| kill_process_group(pid, signal)),
        false => pid.map(|pid| kill_process(pid, signal)),
    };
    let (lines, mut readers) = (OutputLines::default(), JoinSet::new());
    let (running, end) = watch::channel(());
    if let Some((stdout, stderr)) = child.stdout.take().zip(child.stderr.take()) {
        let is_copied = mode == OutputMode::Copy;
        let copy = is_copied.then(tokio::io::stdout);
        readers.spawn(read_lines(stdout, copy, start, lines.clone(), end.clone()));
        let copy = is_copied.then(tokio::io::stderr);
        readers.spawn(read_lines(stderr, copy, start, lines.clone(), end));
    }
    let mut deadline = pin!(sleep(timeout.unwrap_or_default()));
    let (mut is_stopping, mut is_timed_out) = (false, false);
    let status = loop {
        let signal = tokio::select! {
            biased;
            signal = signals.next() => if is_stopping { Signal::KILL } else { signal },
            status = child.wait() => break status?,
            () = &mut deadline, if timeout.is_some() && !is_timed_out => {
                is_timed_out = true;
                Signal::KILL
            }
        };
        is_stopping = true;
        // The terminal sends Ctrl-C to the program as well.
        if !(signal == Signal::INT && !has_group && is_in_foreground()) {
            send(signal);
        }
    };
    let time = start.elapsed();
    if mode == OutputMode::Capture {
        // Remaining processes would disturb the next run.
        send(Signal::KILL);
    } else if let Some(group) = pid.filter(|_| has_group && is_stopping && !is_timed_out) {
        end_group(group, signals).await;
    }
    drop(running);
    // A slow reader of the copy receives all output, until a signal or the timeout.
    let expired = async {
        if !is_stopping {
            deadline.await;
        }
        sleep(OUTPUT_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        _ = readers.join_all() => (),
        () = expired, if is_stopping || timeout.is_some() => report_truncation(mode),
        _ = signals.next(), if mode == OutputMode::Copy => (),
    }
    let output = std::mem::take(&mut *lines.lock().expect("the lock is not poisoned"));
    Ok(CommandEnd {
        code: exit_code(status, is_timed_out),
        is_timed_out,
        time,
        duration: time - spawned,
        output,
    })
}

/// Gives the children of a stopped command time for their cleanup, and kills those that remain. A
/// further signal ends that time.
async fn end_group(group: Pid, signals: &mut StopSignals) {
    let ended = async {
        while test_kill_process_group(group).is_ok() {
            sleep(CLEANUP_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = ended => return,
        () = sleep(CLEANUP_TIMEOUT) => (),
        _ = signals.next() => (),
    }
    // Fails if the last child has just ended.
    let _ = kill_process_group(group, Signal::KILL);
}

fn report_truncation(mode: OutputMode) {
    if mode == OutputMode::Copy {
        crate::print_line("fated chaos: the run has ended before all output was passed on");
    }
}

fn exit_code(status: ExitStatus, is_timed_out: bool) -> u8 {
    match status.signal() {
        _ if is_timed_out => TIMEOUT_CODE,
        Some(signal) => signal_code(signal),
        None => status.code().map_or(1, |code| code as u8),
    }
}

/// Keeps the lines of a pipe and copies its bytes. The sender of `end` is dropped when the command
/// has ended.
async fn read_lines(
    pipe: impl AsyncRead + Unpin,
    mut copy: Option<impl AsyncWrite + Unpin>,
    start: Instant,
    lines: OutputLines,
    mut end: watch::Receiver<()>,
) {
    let keep = |line: &mut Vec<u8>| {
        let mut lines = lines.lock().expect("the lock is not poisoned");
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        let text = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
        lines.push_back((start.elapsed(), text));
        line.clear();
    };
    let mut deadline = pin!(async {
        let _ = end.changed().await;
        sleep(OUTPUT_TIMEOUT).await;
    });
    let (mut pipe, mut line, mut late_bytes) = (BufReader::new(pipe), Vec::new(), None);
    while late_bytes < Some(LATE_BYTES_MAX) {
        let chunk = tokio::select! {
            biased;
            () = &mut deadline, if late_bytes.is_none() => {
                late_bytes = Some(0);
                continue;
            }
            chunk = pipe.fill_buf() => chunk.unwrap_or_default(),
            () = sleep(LATE_READ_TIMEOUT), if late_bytes.is_some() => break,
        };
        if chunk.is_empty() {
            break;
        }
        for &byte in chunk {
            line.push(byte);
            if byte == b'\n' || line.len() == LINE_BYTES_MAX {
                keep(&mut line);
            }
        }
        if let Some(copy) = &mut copy {
            // The reader may have closed the pipe.
            let _ = copy.write_all(chunk).await.and(copy.flush().await);
        }
        let length = chunk.len();
        late_bytes = late_bytes.map(|bytes| bytes + length);
        pipe.consume(length);
    }
    if !line.is_empty() {
        keep(&mut line);
    }
}

/// Returns the exit code that a shell reports for a process that a signal has ended.
pub(crate) fn signal_code(signal: i32) -> u8 {
    (128 + signal) as u8
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|tty| rustix::termios::tcgetpgrp(tty) == Ok(getpgrp()))
}

#[cfg(test)]
mod tests {
    use rustix::process::getpid;

    use super::*;

    /// Method: SIGUSR1 stands for SIGTERM, which must still end the tests.
    #[tokio::test]
    async fn a_copy_of_a_signal_is_skipped() {
        let listen = |kind| unix::signal(kind).unwrap();
        let mut signals = StopSignals {
            interrupt: listen(SignalKind::user_defined2()),
            terminate: listen(SignalKind::user_defined1()),
            hangup: None,
            copies_until: None,
        };
        let mut delivered = listen(SignalKind::user_defined1());
        for is_copy in [false, true, false] {
            kill_process(getpid(), Signal::USR1).unwrap();
            delivered.recv().await;
            let next = tokio::time::timeout(2 * SIGNAL_COPY_TIME, signals.next());
            assert_eq!(next.await.is_err(), is_copy);
        }
    }
}
