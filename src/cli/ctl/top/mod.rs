//! `top`: shows the load of a cluster and updates it at intervals.
//!
//! Two tasks send samples: `members` the status and metrics of members, which etcd provides too,
//! and `keyspace` the number of keys by prefix. `screen` lays them out, and `terminal` draws the
//! result and reads keys. A member that does not respond therefore never delays the keyboard.

mod keyspace;
mod members;
mod screen;
mod table;
mod terminal;
#[cfg(test)]
mod tests;

use std::{io::IsTerminal, pin::pin, time::Duration};

use bytes::Bytes;
use clap::Args;
use tokio::sync::watch;

use self::{
    keyspace::KeyspaceSampler,
    members::MemberSampler,
    screen::TopScreen,
    terminal::{FullScreen, TerminalInput},
};
use super::{CommandContext, print::write_stdout};
use crate::{
    failure::Failure,
    flags::{duration, number},
    signals::listen_for_termination,
};

/// Number of prefixes in output without a terminal.
const PLAIN_PREFIXES: usize = 10;
/// Width of output without a terminal, unless the variable `COLUMNS` is set.
const PLAIN_WIDTH: usize = 80;
/// Shortest interval. It limits the load that the command causes.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Shows members, load and the largest prefixes, and updates them
///
/// Keys: up and down select a row, Tab the other table, left and right the column to sort by, and r
/// reverses the order. Enter opens a prefix, Backspace returns, and q quits.
#[derive(Args, Clone, Debug)]
pub struct Top {
    /// Time between two updates
    #[arg(long, default_value = "1s", value_parser = duration)]
    interval: Duration,
    /// Number of updates; 0 continues until interrupted. Without a terminal, one is shown
    #[arg(long, default_value = "0", value_parser = number)]
    count: i64,
    /// Show only prefixes that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Number of prefixes to show; by default all in a terminal, and otherwise 10
    #[arg(long, value_parser = number)]
    prefixes: Option<i64>,
}

impl Top {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        let login = context.global.login()?;
        let client = context.global.connect_without_probe(&login).await?;
        let members = MemberSampler::start(context, login, client.clone()).await?;
        let keyspace = KeyspaceSampler::new(client, context.global.command_timeout);
        let mut screen = TopScreen::new(Bytes::from(self.prefix.clone()));
        let limit = self.prefixes.map(|n| usize::try_from(n).unwrap_or(0));
        let is_capable = std::env::var_os("TERM").is_none_or(|name| name != "dumb");
        let is_live = is_capable && std::io::stdout().is_terminal();
        if let Some(terminal) = is_live.then(FullScreen::enter).and_then(Result::ok) {
            screen.prefixes_max = limit.unwrap_or(usize::MAX);
            return self.show(screen, terminal, members, keyspace).await;
        }
        screen.prefixes_max = limit.unwrap_or(PLAIN_PREFIXES);
        self.print(screen, members, keyspace).await
    }

    /// Prints `--count` updates, at least one, as plain text.
    async fn print(
        &self,
        mut screen: TopScreen,
        mut members: MemberSampler,
        mut keyspace: KeyspaceSampler,
    ) -> Result<(), Failure> {
        let columns = std::env::var("COLUMNS").ok();
        let width = columns.and_then(|text| text.parse().ok());
        for _ in 0..self.count.max(1) {
            if keyspace.is_due() {
                screen.set_keyspace(keyspace.sample(screen.prefix().clone()).await);
            }
            tokio::time::sleep(self.interval.max(INTERVAL_MIN)).await;
            screen.set_members(members.sample().await);
            write_stdout(screen.plain(width.unwrap_or(PLAIN_WIDTH)).as_bytes())?;
        }
        Ok(())
    }

    /// Shows the interactive screen until the user quits or `--count` updates are shown.
    async fn show(
        &self,
        mut screen: TopScreen,
        mut terminal: FullScreen,
        members: MemberSampler,
        keyspace: KeyspaceSampler,
    ) -> Result<(), Failure> {
        let mut termination = pin!(listen_for_termination()?);
        let (prefix, selected_prefix) = watch::channel(screen.prefix().clone());
        screen.set_members(members.latest());
        let mut member_samples = members.spawn(self.interval.max(INTERVAL_MIN));
        let mut keyspace_samples = keyspace.spawn(selected_prefix);
        let mut updates = 0;
        while self.count <= 0 || updates < self.count {
            terminal.draw(&mut screen)?;
            tokio::select! {
                Some(sample) = member_samples.recv() => {
                    screen.set_members(sample);
                    updates += 1;
                }
                Some(sample) = keyspace_samples.recv() => screen.set_keyspace(sample),
                input = terminal.input() => match input {
                    TerminalInput::Quit => return Ok(()),
                    TerminalInput::Resize => {}
                    TerminalInput::Action(action) => screen.on_action(action),
                },
                () = &mut termination => return Ok(()),
            }
            if *prefix.borrow() != screen.prefix() {
                prefix.send_replace(screen.prefix().clone());
            }
        }
        // The last update stays visible after the command has ended.
        drop(terminal);
        screen.prefixes_max = self
            .prefixes
            .map_or(PLAIN_PREFIXES, |_| screen.prefixes_max);
        write_stdout(screen.plain(terminal::size().0).as_bytes())
    }
}
