//! Writes log lines to the systemd journal, one datagram for each line.
//!
//! ```text
//! MESSAGE=<the line>\n
//! PRIORITY=<0..7>\n
//! SYSLOG_IDENTIFIER=fated\n
//! PACKAGE=<directory of the caller>\n
//! ```
//!
//! Invariant: a line that cannot be sent to the journal is written to standard error.

use std::{
    io::{self, Write},
    os::unix::net::UnixDatagram,
    path::Path,
};

use serde_json::Value;

/// Path of the journal's socket.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

/// A connection to the journal.
#[derive(Debug)]
pub(super) struct SystemdJournal {
    socket: UnixDatagram,
    /// Destination of each line. The journal may create a new socket there when it restarts.
    path: String,
}

impl SystemdJournal {
    /// Connects to the journal's socket at `path`.
    pub fn connect(path: &str) -> io::Result<Self> {
        UnixDatagram::unbound()?.connect(path).map_err(|error| {
            let message = format!("cannot reach the journal at {path}: {error}");
            io::Error::new(error.kind(), message)
        })?;
        let (socket, path) = (UnixDatagram::unbound()?, path.to_owned());
        Ok(Self { socket, path })
    }
}

impl Write for SystemdJournal {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.socket.send_to(&datagram(line), &self.path).is_err() {
            io::stderr().write_all(line)?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn datagram(line: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(line);
    // A notice of dropped lines may precede the line.
    let last = text.lines().next_back().unwrap_or_default();
    let fields: Value = serde_json::from_str(last).unwrap_or_default();
    // The console format has columns in place of fields.
    let word = |name: &str, column: usize| {
        let found = fields[name].as_str().or(last.split('\t').nth(column));
        found.unwrap_or_default()
    };
    let priority = match word("level", 1) {
        "debug" => 7,
        "warn" => 4,
        "error" => 3,
        _ => 6,
    };
    let caller = word("caller", 2);
    let package = Path::new(caller).parent().unwrap_or(Path::new(""));
    // The text has several lines if earlier lines were dropped. A newline would end the field.
    let message = text.trim_end().replace('\n', " ");
    let package = package.display();
    format!("MESSAGE={message}\nPRIORITY={priority}\nSYSLOG_IDENTIFIER=fated\nPACKAGE={package}\n")
        .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_contain_the_priority() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let listener = UnixDatagram::bind(&path).unwrap();
        let mut journal = SystemdJournal::connect(path.to_str().unwrap()).unwrap();
        journal
            .write_all(b"{\"level\":\"warn\",\"caller\":\"node/x.rs:0\",\"msg\":\"m\"}\n")
            .unwrap();
        let mut buffer = [0; 1000];
        let length = listener.recv(&mut buffer).unwrap();
        let text = std::str::from_utf8(&buffer[..length]).unwrap();
        assert!(text.starts_with("MESSAGE={\"level\":\"warn\","));
        assert!(text.ends_with("\nPRIORITY=4\nSYSLOG_IDENTIFIER=fated\nPACKAGE=node\n"));
        assert!(SystemdJournal::connect("/nowhere/journal").is_err());
        for line in ["0\terror\tnode/x.rs:0\tm\n", "{}\n{\"level\":\"error\"}\n"] {
            let text = String::from_utf8(datagram(line.as_bytes())).unwrap();
            assert!(text.contains("\nPRIORITY=3\n"), "{text}");
        }
    }

    #[test]
    fn lines_reach_a_restarted_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let _first = UnixDatagram::bind(&path).unwrap();
        let mut journal = SystemdJournal::connect(path.to_str().unwrap()).unwrap();
        std::fs::remove_file(&path).unwrap();
        let second = UnixDatagram::bind(&path).unwrap();
        second.set_nonblocking(true).unwrap();
        journal.write_all(b"line\n").unwrap();
        assert!(second.recv(&mut [0; 100]).is_ok());
    }
}
