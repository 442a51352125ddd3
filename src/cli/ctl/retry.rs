//! Repeats idempotent commands that run unattended, while their cluster starts or changes.

use std::time::{Duration, Instant};

use clap::Args;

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
    pub async fn run<T>(
        &self,
        attempt: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let start = Instant::now();
        let mut last_reason = String::new();
        loop {
            let failure = match attempt().await {
                Err(failure) if start.elapsed() < self.retry_for => failure,
                result => return result,
            };
            if failure.reason() != last_reason {
                last_reason = failure.reason();
                eprintln!("Warning: {last_reason}; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
