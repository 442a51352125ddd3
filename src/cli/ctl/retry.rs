//! Repeats idempotent commands that run unattended, while their cluster starts or changes.

use std::time::{Duration, Instant};

use clap::Args;

use super::CommandContext;
use crate::{failure::Failure, flags::duration};

/// Pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Flag that sets how long a command is repeated.
#[derive(Args, Clone, Debug)]
pub struct RetryFlag {
    /// Time during which the command is repeated after a failure
    #[arg(long, default_value = "0s", value_parser = duration)]
    retry_for: Duration,
}

impl RetryFlag {
    /// Repeats an attempt until it succeeds or the time is over. Prints each new reason once.
    ///
    /// Each attempt begins with the next endpoint, because the probes of an attempt may not reach
    /// the last one within a short `--command-timeout`.
    pub(super) async fn run<T>(
        &self,
        context: &CommandContext,
        attempt: impl AsyncFn(&CommandContext) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut context = context.clone();
        let start = Instant::now();
        let mut last_reason = String::new();
        loop {
            let failure = match attempt(&context).await {
                Err(failure) if start.elapsed() < self.retry_for => failure,
                result => return result,
            };
            if failure.reason() != last_reason {
                last_reason = failure.reason();
                eprintln!("Warning: {last_reason}; retrying");
            }
            if !context.global.endpoints.is_empty() {
                context.global.endpoints.rotate_left(1);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
