//! `txn`: reads a transaction from three blocks of lines, each followed by an empty line.

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use clap::{Args, Parser, Subcommand};
use fated_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};

use super::{
    CommandContext,
    kv::{Del, Get, Put},
    print::print_line,
    words,
};
use crate::{failure::Failure, flags, input};

/// Txn processes all the requests in one transaction
///
/// Reads from standard input: comparisons, one a line, such as mod("key1") > "0"; an empty line;
/// the requests (get, put, del) if all hold; an empty line; the requests if one does not; an empty
/// line.
#[derive(Args, Clone, Debug)]
pub struct Txn {
    /// No arguments are accepted
    #[arg(hide = true)]
    words: Vec<String>,
    /// Input transaction in interactive mode
    #[arg(short, long)]
    interactive: bool,
}

/// A request of the transaction. It has the flags of the command with the same name.
#[derive(Parser, Debug)]
#[command(no_binary_name = true)]
struct TxnLine {
    #[command(subcommand)]
    request: TxnOperation,
}

#[derive(Subcommand, Debug)]
enum TxnOperation {
    Get(Get),
    Put(Put),
    Del(Del),
}

impl Txn {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        if !self.words.is_empty() {
            return Err(Failure::arguments("txn command does not accept argument"));
        }
        let client = context.connect().await?;
        let prompt = |text: &str| {
            if self.interactive {
                print_line(text)
            } else {
                Ok(())
            }
        };
        prompt("compares:")?;
        let compare = read_block(words::comparison)?;
        prompt("success requests (get, put, del):")?;
        let success = read_block(request)?;
        prompt("failure requests (get, put, del):")?;
        let failure = read_block(request)?;
        let request = TxnRequest {
            compare,
            success,
            failure,
        };
        let response = client.call(request).await?;
        context.printer.print(&response)
    }
}

/// Reads and parses lines up to an empty one.
fn read_block<T>(read: fn(&str) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let mut parts = Vec::new();
    loop {
        let line = input::read_line().map_err(Failure::input)?;
        if !line.ends_with('\n') {
            return Err(Failure::input("EOF")
                .with_advice("end each of the three blocks with an empty line"));
        }
        match line.trim() {
            "" => return Ok(parts),
            line => parts.push(read(line)?),
        }
    }
}

fn request(line: &str) -> Result<RequestOp, Failure> {
    let words = words::split(line)?;
    if words.len() < 2 {
        return Err(Failure::input(format!(
            "invalid txn compare request: {line}"
        )));
    }
    let command = flags::as_etcdctl(<TxnLine as clap::CommandFactory>::command());
    let words = words.into_iter().map(OsString::from_vec);
    let to_failure = |error: clap::Error| {
        let reason = flags::error_text(&error);
        Failure::input(format!("invalid txn request: {line}")).with_advice(reason)
    };
    let matches = command.try_get_matches_from(words).map_err(to_failure)?;
    let line = <TxnLine as clap::FromArgMatches>::from_arg_matches(&matches).map_err(to_failure)?;
    let request = match line.request {
        TxnOperation::Get(get) => Request::RequestRange(get.request()?),
        TxnOperation::Put(put) => Request::RequestPut(put.request()?),
        TxnOperation::Del(del) => Request::RequestDeleteRange(del.request()?),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}
