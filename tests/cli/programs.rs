//! Runs the programs in a working directory, and prepares the snapshots and members that they use.

use std::{
    fs,
    io::{Seek, Write},
    path::Path,
    process::Command,
    time::Duration,
};

use super::text;
use crate::support::{Server, server::MemberPlan};

pub const FATED: &str = env!("CARGO_BIN_EXE_fated");
pub const FATEDCTL: &str = env!("CARGO_BIN_EXE_fatedctl");
pub const FATEDUTL: &str = env!("CARGO_BIN_EXE_fatedutl");
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Exit code of a program, and both of its outputs.
pub struct Exit {
    pub code: i32,
    pub printed: String,
}

impl Exit {
    #[track_caller]
    pub fn assert_success(&self, needle: &str) {
        let Self { code, printed } = self;
        assert!(*code == 0 && printed.contains(needle), "{code}: {printed}");
    }

    #[track_caller]
    pub fn assert_failure(&self, needle: &str) {
        let Self { code, printed } = self;
        assert!(*code != 0 && printed.contains(needle), "{code}: {printed}");
    }
}

/// Runs a program with the words of `line` as its arguments.
pub fn run(dir: &Path, program: &str, line: &str) -> Exit {
    run_with_input(dir, program, line, b"")
}

pub fn run_with_input(dir: &Path, program: &str, line: &str, input: &[u8]) -> Exit {
    let mut stdin = tempfile::tempfile().unwrap();
    stdin.write_all(input).unwrap();
    stdin.rewind().unwrap();
    let mut command = Command::new(program);
    command.args(line.split_whitespace()).current_dir(dir);
    let output = command.env_clear().stdin(stdin).output().unwrap();
    Exit {
        code: output.status.code().unwrap_or(-1),
        printed: text(&output.stdout) + &text(&output.stderr),
    }
}

/// Runs `fatedctl` against a member.
pub fn ctl(dir: &Path, server: &Server, line: &str) -> Exit {
    let flags = format!("--endpoints={} --command-timeout=30s", server.endpoint());
    run(dir, FATEDCTL, &format!("{flags} {line}"))
}

/// Saves a snapshot with the key `saved` as `saved.db`.
pub fn save_snapshot(dir: &Path) {
    let server = Server::single(&[]);
    server.client().put("saved", "1").unwrap();
    ctl(dir, &server, "snapshot save saved.db").assert_success("Snapshot saved");
}

/// Returns the configuration of a member that runs in `dir`. An empty `data_dir` is the default.
pub fn plan_in(dir: &Path, data_dir: &str, flags: &[String]) -> MemberPlan {
    let script = format!("cd '{}' && exec \"$0\" \"$@\"", dir.display());
    MemberPlan {
        data_dir: data_dir.into(),
        prefix: ["sh", "-c", &script].map(str::to_owned).to_vec(),
        ..MemberPlan::new("default", dir, flags)
    }
}

/// Starts a member, which must exit with an error that contains `needle`.
pub fn assert_no_start(plan: MemberPlan, needle: &str) {
    let mut server = Server::new(plan);
    server.spawn();
    assert_eq!(server.wait_exit(WAIT_TIMEOUT).code(), Some(1));
    server.wait_log(needle, WAIT_TIMEOUT);
}

/// Gives the newest meta page of the first store its earlier transaction id, as a lost write does.
pub fn lose_last_meta_page(data_dir: &Path) {
    const PAGE_BYTES_OFFSET: usize = 40;
    const TRANSACTION_OFFSET: usize = 144;
    let path = data_dir.join("member/store-0000000000000001/data.mdb");
    let mut file = fs::read(&path).unwrap();
    let page_bytes = u32::from_ne_bytes(*file[PAGE_BYTES_OFFSET..].first_chunk().unwrap());
    let offsets = [0, page_bytes as usize].map(|page| page + TRANSACTION_OFFSET);
    let ids = offsets.map(|at| (u64::from_ne_bytes(*file[at..].first_chunk().unwrap()), at));
    let (last, at) = ids[0].max(ids[1]);
    file[at..at + 8].copy_from_slice(&(last - 2).to_ne_bytes());
    fs::write(path, file).unwrap();
}

/// Returns the sorted names in a directory.
pub fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let names = entries.map(|entry| entry.file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}
