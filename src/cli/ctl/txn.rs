//! `txn`: reads a transaction from three blocks of lines, each followed by an empty line.

use std::{
    ffi::OsString,
    io::{self, BufRead},
    os::unix::ffi::OsStringExt,
};

use clap::{Args, Parser, Subcommand};
use fated_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};

use super::{
    Context,
    kv::{Del, Get, Put},
    print::say,
    words,
};
use crate::{failure::Failure, flags};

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
struct Line {
    #[command(subcommand)]
    request: Part,
}

#[derive(Subcommand, Debug)]
enum Part {
    Get(Get),
    Put(Put),
    Del(Del),
}

impl Txn {
    pub(super) async fn run(self, context: &Context) -> Result<(), Failure> {
        if !self.words.is_empty() {
            return Err(Failure::arguments("txn command does not accept argument"));
        }
        let client = context.open().await?;
        let prompt = |text: &str| if self.interactive { say(text) } else { Ok(()) };
        prompt("compares:")?;
        let compare = block(words::comparison)?;
        prompt("success requests (get, put, del):")?;
        let success = block(request)?;
        prompt("failure requests (get, put, del):")?;
        let failure = block(request)?;
        let request = TxnRequest {
            compare,
            success,
            failure,
        };
        let answer = client.call(request).await?;
        context.printer.print(&answer)
    }
}

/// Reads and parses lines up to an empty one.
fn block<T>(read: fn(&str) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let mut parts = Vec::new();
    loop {
        let mut line = String::new();
        if io::stdin()
            .lock()
            .read_line(&mut line)
            .map_err(Failure::input)?
            == 0
            || !line.ends_with('\n')
        {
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
    let command = flags::as_etcdctl(<Line as clap::CommandFactory>::command());
    let words = words.into_iter().map(OsString::from_vec);
    let told = |error: clap::Error| {
        let reason = flags::told(&error);
        Failure::input(format!("invalid txn request: {line}")).with_advice(reason)
    };
    let matches = command.try_get_matches_from(words).map_err(told)?;
    let line = <Line as clap::FromArgMatches>::from_arg_matches(&matches).map_err(told)?;
    let request = match line.request {
        Part::Get(get) => Request::RequestRange(get.request()?),
        Part::Put(put) => Request::RequestPut(put.request()?),
        Part::Del(del) => Request::RequestDeleteRange(del.request()?),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}
