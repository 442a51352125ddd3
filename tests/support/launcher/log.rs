//! Collects the standard output and error of a member over all its runs.

use std::{
    io::{BufRead, BufReader, Read},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

/// Number of last lines shown when a test fails.
const TAIL_LINES: usize = 30;
/// Marks the end of an output, which is also the end of its process.
pub const END_MARKER: &str = "--- end ---";
/// Text in the first line of a panic message, and the number of lines shown of it.
const PANIC: (&str, usize) = ("panicked at", 30);

/// Collected lines. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct LogLines(Arc<(Mutex<Vec<String>>, Condvar)>);

impl LogLines {
    /// Collects the lines of `source` on a separate thread.
    pub fn collect(&self, source: impl Read + Send + 'static) -> JoinHandle<()> {
        let lines = self.clone();
        thread::spawn(move || {
            for line in BufReader::new(source).split(b'\n').map_while(Result::ok) {
                lines.push(String::from_utf8_lossy(&line).into_owned());
            }
            lines.push(END_MARKER.to_owned());
        })
    }

    /// Adds a line from the test itself.
    pub fn push(&self, line: String) {
        self.lock().push(line);
        self.0.1.notify_all();
    }

    /// Returns the position after the last line, for later searches.
    pub fn position(&self) -> usize {
        self.lock().len()
    }

    /// Returns the first line from `position` on that contains `needle`.
    pub fn find(&self, position: usize, needle: &str) -> Option<String> {
        let lines = self.lock();
        let found = lines
            .iter()
            .skip(position)
            .find(|line| line.contains(needle));
        found.cloned()
    }

    /// Waits until a line from `position` on contains `needle`, or the process ends.
    pub fn wait(&self, position: usize, needle: &str, limit: Duration) -> Option<String> {
        // Each line is examined once. Standard output and error end separately.
        let (mut next, mut ends) = (position, 0);
        let open = |lines: &mut Vec<String>| {
            lines.iter().skip(next).all(|line| {
                next += 1;
                ends += usize::from(line == END_MARKER);
                ends < 2 && !line.contains(needle)
            })
        };
        let waited = self.0.1.wait_timeout_while(self.lock(), limit, open);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
        self.find(position, needle)
    }

    /// Returns all lines of all runs.
    pub fn whole(&self) -> String {
        self.lock().join("\n")
    }

    /// Returns the first panic message and the last lines, indented.
    pub fn tail(&self) -> String {
        let lines = self.lock();
        let panic = lines.iter().position(|line| line.contains(PANIC.0));
        let panic = panic.map_or(&[][..], |at| &lines[at..lines.len().min(at + PANIC.1)]);
        let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        panic
            .iter()
            .chain(last)
            .map(|line| format!("    {line}\n"))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
