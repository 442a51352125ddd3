//! Sends generated requests to etcd and to fated in lockstep and compares every field, status code
//! and text of the responses, except for the rules in `compare` and `differences`.
//!
//! A run consists of *episodes*, each with new servers and its own seed. `--from EPISODE --requests
//! 2500` with the same `--seed` repeats the episode of a difference. See README.md in this
//! directory.

mod ask;
mod compare;
mod differences;
mod episode;
mod gateway;
mod generate;
#[path = "../../support/launcher/mod.rs"]
mod launcher;
mod locks;
mod older;

mod random;
mod servers;
mod side;
mod streams;
mod tally;
mod ties;
mod txns;
mod users;
mod world;

use std::{path::PathBuf, process::ExitCode, sync::Mutex, thread, time::Instant};

use episode::{Episode, Finding};
use generate::RequestGroups;
use older::Reference;
use tally::Tally;

/// Default number of requests. A run of this length meets every known difference.
const FULL_RUN_REQUESTS: usize = 100_000;
/// Requests per episode.
const EPISODE_REQUESTS: usize = 2500;
/// Requests per episode with users. The episode must end within a minute, before the leases that
/// etcd creates for locks expire.
const EPISODE_REQUESTS_OF_USERS: usize = 1000;
/// Number of concurrent episodes.
const THREADS: usize = 4;
/// Maximum number of episodes to repeat after a broken connection to the reference. The seed
/// determines all requests, so a real difference occurs again, and a repeated break is reported.
const RETRIES_MAX: usize = 4;
/// Number of findings after which the run stops.
const FINDINGS_MAX: usize = 100;

/// Command-line options.
struct Options {
    reference: PathBuf,
    subject: PathBuf,
    seed: u64,
    requests: usize,
    from: usize,
    trace: bool,
    /// Whether authentication is enabled.
    users: bool,
    /// Whether calls use the JSON gateway.
    gateway: bool,
}

impl Options {
    fn parse() -> Result<Self, String> {
        let mut options = Self {
            reference: PathBuf::from("etcd"),
            subject: PathBuf::from("target/debug/fated"),
            seed: 1,
            requests: FULL_RUN_REQUESTS,
            from: 0,
            trace: false,
            users: false,
            gateway: false,
        };
        let mut arguments = std::env::args().skip(1);
        while let Some(name) = arguments.next() {
            if name == "--trace" {
                options.trace = true;
                continue;
            }
            if name == "--users" {
                options.users = true;
                continue;
            }
            if name == "--gateway" {
                options.gateway = true;
                continue;
            }
            let value = arguments.next().ok_or(format!("{name} needs a value"))?;
            let number = || {
                value
                    .parse::<usize>()
                    .map_err(|error| format!("{name}: {error}"))
            };
            match name.as_str() {
                "--reference" => options.reference = value.into(),
                "--subject" => options.subject = value.into(),
                "--seed" => options.seed = number()? as u64,
                "--requests" => options.requests = number()?,
                "--from" => options.from = number()?,
                _ => return Err(format!("unknown flag {name}")),
            }
        }
        Ok(options)
    }
}

fn main() -> ExitCode {
    match Options::parse().and_then(|options| run(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(text) => {
            eprintln!("{text}");
            ExitCode::from(2)
        }
    }
}

/// Distribution of episodes over the threads.
struct EpisodeQueue {
    /// Number of the next episode.
    next: usize,
    /// Requests per episode.
    episode_requests: usize,
    /// Number of requests that are not assigned to an episode yet.
    left: usize,
    /// Number of episodes repeated after a broken connection to the reference.
    broken: usize,
    /// Number of findings so far.
    findings: usize,
}

impl EpisodeQueue {
    /// Returns the next episode and its number of requests, or `None` if the run is complete.
    fn take(&mut self) -> Option<(usize, usize)> {
        let requests = self.episode_requests.min(self.left);
        if requests == 0 || self.findings >= FINDINGS_MAX {
            return None;
        }
        self.left -= requests;
        self.next += 1;
        Some((self.next - 1, requests))
    }
}

/// Runs episodes concurrently, because they mostly wait.
fn run(options: &Options) -> Result<bool, String> {
    let started_at = Instant::now();
    let reference = Reference::detect(&options.reference)?;
    let plan = Mutex::new(EpisodeQueue {
        next: options.from,
        episode_requests: match options.users {
            true => EPISODE_REQUESTS_OF_USERS,
            false => EPISODE_REQUESTS,
        },
        left: options.requests,
        broken: 0,
        findings: 0,
    });
    let threads = if options.trace { 1 } else { THREADS };
    let tallies = thread::scope(|scope| {
        let work = || scope.spawn(|| episodes(options, reference, &plan, started_at));
        let running: Vec<_> = (0..threads).map(|_| work()).collect();
        let ended = running.into_iter().map(|thread| match thread.join() {
            Ok(outcome) => outcome,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        ended.collect::<Result<Vec<_>, _>>()
    })?;
    let mut whole = Tally::new(reference);
    whole.expects_all_rules =
        !options.users && !options.gateway && options.requests >= FULL_RUN_REQUESTS;
    for tally in tallies {
        whole.add(tally);
    }
    let broken = plan.into_inner().map_err(|error| error.to_string())?.broken;
    println!("\netcd's connection broke in {broken} episodes");
    Ok(whole.report())
}

/// Runs episodes on one thread.
fn episodes(
    options: &Options,
    reference: Reference,
    plan: &Mutex<EpisodeQueue>,
    started_at: Instant,
) -> Result<Tally, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let plan = || plan.lock().expect("the lock is not poisoned");
    let mut tally = Tally::new(reference);
    loop {
        let assigned = plan().take();
        let Some((number, requests)) = assigned else {
            return Ok(tally);
        };
        let once = || runtime.block_on(episode(options, reference, number, requests));
        let mut found = once()?;
        if found.findings.iter().any(Finding::is_connection_failure) && plan().broken < RETRIES_MAX
        {
            plan().broken += 1;
            found = once()?;
        }
        let mut plan = plan();
        // An episode ends early if the servers no longer have the same keys.
        plan.left += requests - found.requests_sent.clamp(1, requests);
        plan.findings += found.findings.len();
        println!(
            "episode {number}: {} requests, {} findings so far, {:.0} seconds",
            found.requests_sent,
            plan.findings,
            started_at.elapsed().as_secs_f64(),
        );
        drop(plan);
        tally.add(found);
    }
}

async fn episode(
    options: &Options,
    reference: Reference,
    number: usize,
    requests: usize,
) -> Result<Tally, String> {
    let seed = options
        .seed
        .wrapping_mul(1_000_003)
        .wrapping_add(number as u64);
    let switches = RequestGroups {
        users: options.users,
        locks: true,
        alarms: true,
        downgrades: true,
    };
    let mut tally = Tally::new(reference);
    let mut episode =
        Episode::start(number, seed, options.trace, switches, (options, reference)).await?;
    let (rules, calls, findings) = (&mut tally.rules, &mut tally.calls, &mut tally.findings);
    episode.run(requests, rules, calls, findings).await;
    if findings.iter().any(Finding::is_connection_failure) {
        println!("episode {number}: etcd's connection broke");
        println!("{}", episode.reference_log_tail());
    }
    tally.requests_sent = episode.requests_sent;
    tally.early_hashes = episode.early_hashes;
    Ok(tally)
}
