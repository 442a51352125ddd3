//! Finds the process at the other end of a loopback connection.
//!
//! The tables of `/proc` map the ports to a socket, and the socket to a process. Without these
//! tables, or for a process of another user or namespace, the owner is unknown.

use std::{
    fs,
    path::Path,
    sync::{Mutex, PoisonError},
};

/// Owner of a socket.
#[derive(Clone, Default)]
pub(crate) struct SocketOwner {
    /// Process id; 0 if it is unknown.
    pub pid: u32,
    /// Name of the program.
    pub name: String,
    /// Inode of the socket, which mostly ascends with the time of its creation.
    pub inode: u64,
}

/// Returns the owner of the socket between two ports. `likely` is searched first.
pub(crate) fn socket_owner(from: u16, to: u16, likely: u32) -> Option<SocketOwner> {
    // Reading a table takes milliseconds, and connections that are opened together need it once.
    static TABLE: Mutex<String> = Mutex::new(String::new());
    let mut table = TABLE.lock().unwrap_or_else(PoisonError::into_inner);
    let find = |table: &str| owner_of(socket_inode(table, from, to)?, likely);
    find(&table).or_else(|| {
        ["/proc/net/tcp", "/proc/net/tcp6"]
            .into_iter()
            .find_map(|path| {
                *table = fs::read_to_string(path).ok()?;
                find(&table)
            })
    })
}

fn socket_inode(table: &str, from: u16, to: u16) -> Option<u64> {
    let (from, to) = (format!(":{from:04X} "), format!(":{to:04X}"));
    table.match_indices(&from).find_map(|(at, _)| {
        let mut fields = table[at + from.len()..].split_ascii_whitespace();
        let is_match = fields.next()?.ends_with(&to);
        let inode = is_match.then(|| fields.nth(6)?.parse::<u64>().ok())?;
        inode.filter(|inode| *inode != 0)
    })
}

fn owner_of(inode: u64, likely: u32) -> Option<SocketOwner> {
    let socket = format!("socket:[{inode}]");
    let has_socket = |pid: &u32| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|it| it == Path::new(&socket)))
    };
    let pid = Some(likely).filter(has_socket).or_else(|| {
        let names = fs::read_dir("/proc").ok()?.flatten();
        let mut pids = Vec::from_iter(names.filter_map(|it| it.file_name().to_str()?.parse().ok()));
        // The processes of the command are newer than this one, and ids wrap around.
        pids.sort_by_key(
            |pid: &u32| std::cmp::Reverse(pid.wrapping_sub(std::process::id()) as i32),
        );
        pids.into_iter().find(has_socket)
    })?;
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    let name = String::from_utf8_lossy(name.trim_ascii_end()).into_owned();
    Some(SocketOwner { pid, name, inode })
}
