//! `fatedutl`: the commands and flags of `etcdutl`, and additional ones to inspect files.

pub(crate) mod backup;
mod certificates;
mod check;
mod damage;
mod doctor;
mod dry_run;
mod dump;
mod etcd_dir;
mod etcd_log;
mod export;
pub(crate) mod file;
mod hashkv;
pub(crate) mod offline;
pub(crate) mod restore;
mod restore_backup;
mod restore_target;
mod salvage;
pub(crate) mod scratch;
pub(crate) mod status;
mod to_etcd;

use std::{
    env,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{
    Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum,
    error::{ContextKind, ContextValue, ErrorKind},
};
use clap_complete::Shell;
use fated_core::kernel::redact::redact;
use fated_lmdb::DataFormat;
use fated_server::config::{ETCD_VERSION, FATED_VERSION, values::parse_duration};

use self::{
    etcd_log::{EtcdLogFlags, FileUse},
    offline::{MemberDirs, OfflineMember},
};
use crate::{
    failure::Failure,
    flags::{as_etcdctl, error_text},
    output::exit_code,
    subcommands::CommandLine,
};

/// Works on snapshots and data directories, without a server.
#[derive(Parser, Debug)]
#[command(name = "fatedutl", infer_subcommands = true)]
struct UtlArguments {
    /// Format of the output.
    #[arg(short = 'w', long, global = true, value_enum, default_value = "simple")]
    write_out: ReportFormat,
    /// Time to wait while another process uses the data directory; 0 waits without limit.
    #[arg(long, global = true, default_value = "10s", value_parser = timeout)]
    timeout: Duration,
    #[command(subcommand)]
    command: Command,
}

fn timeout(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a number with a unit, such as 10s".to_owned())
}

#[derive(Clone, Copy, ValueEnum, Debug)]
enum ReportFormat {
    Fields,
    Json,
    Simple,
    Table,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Works on snapshots of etcd and of fated that `etcdctl snapshot save` has written.
    Snapshot {
        #[command(subcommand)]
        command: Snapshot,
    },
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    #[command(name = "hashkv")]
    HashKv(hashkv::HashKv),
    /// Defragments the storage of a member that does not run
    Defrag(MemberDirs),
    Migrate(Migrate),
    Check(check::CheckCommand),
    Doctor(doctor::Doctor),
    DryRun(dry_run::DryRun),
    ToEtcd(to_etcd::ToEtcd),
    Salvage(salvage::Salvage),
    Rewrite(Rewrite),
    Certificates(certificates::Certificates),
    Log(dump::Log),
    Store(dump::Records),
    /// Generate completion script
    Completion {
        shell: Shell,
    },
    /// Writes the manual pages of all commands, and of the server
    Man {
        /// Output directory
        directory: PathBuf,
    },
    /// The version of this program.
    Version,
}

#[derive(Subcommand, Debug)]
enum Snapshot {
    /// Shows hash, revision, keys and size of a snapshot.
    Status {
        /// The snapshot.
        filename: Vec<PathBuf>,
        #[command(flatten)]
        etcd_log: EtcdLogFlags,
    },
    /// Makes the data directory of a member of a new cluster.
    #[command(args_override_self = true)]
    Restore(Box<restore::Restore>),
    Export(export::Export),
}

/// Migrates a data directory to another version
///
/// There is nothing to do: each version of fated opens the stores of earlier versions.
#[derive(Args, Debug)]
struct Migrate {
    #[command(flatten)]
    dirs: MemberDirs,
    /// Version to migrate to, such as 3.6.
    #[arg(long)]
    target_version: String,
    /// Has no effect.
    #[arg(long)]
    force: bool,
}

impl Migrate {
    fn run(&self, lock_timeout: Duration) -> Result<(), Failure> {
        let parts: Vec<_> = self
            .target_version
            .split('.')
            .map(str::parse::<u32>)
            .collect();
        let [Ok(major), Ok(minor)] = parts[..] else {
            let given = &self.target_version;
            return Err(Failure::arguments(format!(
                "wrong target version format, expected \"X.Y\", got {given:?}"
            )));
        };
        let api_version = ETCD_VERSION.rsplit_once('.').map_or("", |it| it.0);
        if (major, minor) < (3, 5) {
            return Err(Failure::arguments(format!(
                "target version \"{major}.{minor}\" not supported. Minimal \"3.5\""
            )));
        }
        OfflineMember::open(&self.dirs, lock_timeout).map_err(Failure::error)?;
        println!(
            "nothing to migrate: this store serves clients of {api_version} and of all versions \
             before it. To go back to etcd, use fatedutl to-etcd, or fatedutl snapshot export"
        );
        Ok(())
    }
}

/// Rewrites the store of a member that does not run in another data format
///
/// Earlier versions need format 1. This version converts it to format 2 when it starts.
#[derive(Args, Debug)]
struct Rewrite {
    #[command(flatten)]
    dirs: MemberDirs,
    /// 1 has no checksums, and 2 has them.
    #[arg(long, value_parser = data_format)]
    data_format: DataFormat,
}

fn data_format(text: &str) -> Result<DataFormat, String> {
    match text {
        "1" => Ok(DataFormat::Plain),
        "2" => Ok(DataFormat::Checksummed),
        _ => Err("expected 1 or 2".to_owned()),
    }
}

impl Rewrite {
    fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        let member = OfflineMember::open_for_writing(&self.dirs, lock_timeout)?;
        let amnesia = member.log.as_ref().and_then(|log| log.recorded_amnesia());
        if self.data_format == DataFormat::Plain && amnesia.is_some() {
            return Err(
                "this member may have lost writes, and an earlier version would let it vote; \
                        start it until it is refilled, or remove it and add it again"
                    .to_owned(),
            );
        }
        // A member that waits for a refill has an empty store, which opens without its log.
        if self.data_format == DataFormat::Plain
            && member.log.is_none()
            && offline::lacks_members(&member.store)
        {
            return Err(format!(
                "the store is empty and {} has no log, so this member may have lost writes; give \
                 its --wal-dir, or start it with this version until it has data",
                self.dirs.log().display()
            ));
        }
        if self.data_format == DataFormat::Plain
            && let Some(reason) = self.dirs.recorded_loss()
        {
            return Err(format!(
                "{reason}; an earlier version would ignore this and serve the data, so resolve it \
                 with this version first"
            ));
        }
        if self.data_format == DataFormat::Plain
            && member.lacks_format_record().map_err(|it| it.to_string())?
        {
            let text = "the store has users or writers of revisions that the log does not record \
                        yet, so an earlier version may ignore them; start the member once with \
                        this version";
            return Err(text.to_owned());
        }
        let converted = member.store.convert(self.data_format);
        converted.map_err(|error| error.to_string())?;
        let (directory, format) = (self.dirs.data_dir.display(), self.data_format as u8);
        println!("the store in {directory} has data format {format}");
        Ok(())
    }
}

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    UtlArguments::command()
}

/// Parses the flags as `etcdutl` does, which also accepts `--skip-hash-check=true`.
fn parse() -> Result<UtlArguments, ExitCode> {
    let command = MemberDirs::with_takeovers(as_etcdctl(command()));
    let line = CommandLine::read(&command, env::args_os());
    let matches = command.try_get_matches_from(&line.arguments);
    let parsed = matches.and_then(|matches| UtlArguments::from_arg_matches(&matches));
    parsed.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            print!("{error}");
            exit_code(Ok(()))
        }
        kind => {
            let (text, code) = match kind {
                ErrorKind::InvalidSubcommand => (line.unknown_command(), 1),
                // Code 1 of `check` means that a guarantee is broken.
                ErrorKind::ValueValidation if line.path().ends_with(" check") => {
                    (error_text(&error), check::FILE_ERROR_CODE)
                }
                _ => usage_error(&error, kind),
            };
            let text = redact(&text);
            eprintln!("Error: {text}\nRun '{} --help' for usage.", line.path());
            ExitCode::from(code)
        }
    })
}

/// Returns the error text and exit code of etcdutl for invalid flags and arguments.
fn usage_error(error: &clap::Error, kind: ErrorKind) -> (String, u8) {
    let argument = error.get(ContextKind::InvalidArg);
    match (kind, argument) {
        (ErrorKind::MissingRequiredArgument, Some(ContextValue::Strings(missing))) => {
            let names = missing.iter().filter_map(|missing| {
                let name = missing.strip_prefix("--")?.split(' ').next()?;
                Some(format!("{name:?}"))
            });
            let names: Vec<String> = names.collect();
            match names.is_empty() {
                true => (error_text(error), 128),
                false => (format!("required flag(s) {} not set", names.join(", ")), 1),
            }
        }
        (ErrorKind::InvalidValue, Some(ContextValue::String(flag)))
            if flag.starts_with("--write-out") =>
        {
            let known = "fields, json, simple or table";
            (format!("unsupported output format; choose {known}"), 4)
        }
        _ => (error_text(error), 1),
    }
}

/// Runs the command line.
pub fn main() -> ExitCode {
    let UtlArguments {
        write_out,
        timeout,
        command,
    } = match parse() {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    let result = match command {
        Command::Snapshot { command } => match command {
            Snapshot::Status { filename, etcd_log } => {
                return exit_code(print_status(&filename, &etcd_log, write_out));
            }
            Snapshot::Restore(restore) => return exit_code(restore.run()),
            Snapshot::Export(export) => export.run(timeout),
        },
        Command::Backup(backup) => backup.run(write_out),
        Command::HashKv(hashkv) => hashkv.run(write_out, timeout).map(|text| print!("{text}")),
        Command::Defrag(dirs) => defragment(&dirs, timeout),
        Command::Migrate(migrate) => return exit_code(migrate.run(timeout)),
        Command::Check(check) => return exit_code(check.run(write_out)),
        Command::Doctor(doctor) => doctor.run(timeout),
        Command::DryRun(dry_run) => dry_run.run(),
        Command::ToEtcd(to_etcd) => to_etcd.run(timeout),
        Command::Salvage(salvage) => salvage.run(timeout),
        Command::Rewrite(rewrite) => rewrite.run(timeout),
        Command::Certificates(certificates) => certificates.run(),
        Command::Log(log) => log.run(timeout),
        Command::Store(records) => records.run(timeout),
        Command::Completion { shell } => {
            // The generator panics if a write fails.
            let mut out = Vec::new();
            clap_complete::generate(shell, &mut UtlArguments::command(), "fatedutl", &mut out);
            print!("{}", String::from_utf8_lossy(&out));
            Ok(())
        }
        Command::Man { directory } => clap_mangen::generate_to(UtlArguments::command(), &directory)
            .and_then(|()| fated_server::config::manual::write(&directory))
            .map_err(|error| format!("{}: {error}", directory.display())),
        Command::Version => {
            println!("fatedutl version: {FATED_VERSION}");
            println!(
                "API version: {}",
                ETCD_VERSION.rsplit_once('.').map_or("", |it| it.0)
            );
            Ok(())
        }
    };
    exit_code(result.map_err(Failure::error))
}

fn print_status(
    filename: &[PathBuf],
    etcd_log: &EtcdLogFlags,
    format: ReportFormat,
) -> Result<(), Failure> {
    let filename = one_file(filename, "snapshot status")?;
    let status = status::read(filename).map_err(Failure::error)?;
    etcd_log
        .check(filename, FileUse::Inspect)
        .map_err(Failure::error)?;
    print!("{}", status.text(format));
    Ok(())
}

/// Returns the only file argument of a command.
fn one_file<'a>(filename: &'a [PathBuf], command: &str) -> Result<&'a Path, Failure> {
    match filename {
        [filename] => Ok(filename),
        _ => Err(Failure::arguments(format!(
            "{command} requires exactly one argument"
        ))),
    }
}

fn defragment(dirs: &MemberDirs, lock_timeout: Duration) -> Result<(), String> {
    let member = OfflineMember::open_for_writing(dirs, lock_timeout)?;
    let size = member.store.defragment().map_err(|error| {
        format!(
            "Failed to defragment etcd data[{}] ({error})",
            dirs.data_dir.display()
        )
    })?;
    eprintln!(
        "finished defragmenting directory {}; the store now takes {}",
        dirs.data_dir.display(),
        fated_server::size_text(size.file_bytes)
    );
    Ok(())
}
