//! TCP gateway: selects the target to which a connection is forwarded unmodified.
//!
//! Failed targets are probed in rounds: after the retry delay, and at once for a connection that
//! finds no active target. After a rolling restart, all targets have failed although they serve.
//!
//! Invariants: a connection goes to a responding target of the best priority. A target that failed
//! is not used until a probe succeeds. Rounds do not overlap, and a connection is refused only at
//! the end of one.

use std::{sync::Arc, time::Duration};

use fated_core::{
    kernel::{
        Entropy, Fault, Instant, LinkId,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
};

/// If some targets have a weight, those without one receive one in this many connections.
const WEIGHTLESS_ODDS: u64 = 100;
/// Shortest interval between probes. Each failed probe writes a line to the log.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// Address that serves clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    /// Host and port.
    pub address: Arc<str>,
    /// Priority. Only responding targets with the lowest number are used.
    pub priority: u16,
    /// Relative frequency with which the target is selected among those of equal priority.
    pub weight: u16,
}

/// Input of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GatewayEvent {
    /// A client has connected.
    Accepted { connection: LinkId },
    /// The target of a connection did not respond.
    Failed {
        connection: LinkId,
        target: usize,
        reason: String,
    },
    /// Result of a probe.
    Probed {
        target: usize,
        outcome: Result<(), String>,
    },
    /// The operator has requested termination.
    Terminate,
}

/// Output of a gateway.
#[derive(Clone, PartialEq, Debug)]
pub enum GatewayEffect {
    /// Connect the client to this target.
    Connect { connection: LinkId, target: usize },
    /// Close the client's connection, because no target responds.
    Refuse { connection: LinkId },
    /// Test whether the target responds again, and report [`GatewayEvent::Probed`].
    Probe { target: usize },
    /// Write a line to the log.
    Log(LogLine),
    /// Terminate.
    Halt(Fault),
}

/// State machine of the TCP gateway.
#[derive(Debug)]
pub struct Gateway {
    targets: Vec<Target>,
    /// Whether each target has failed.
    inactive: Vec<bool>,
    /// Interval between probes of failed targets.
    retry_delay: Duration,
    probe_at: Option<Instant>,
    /// Number of probes of the current round that have no result yet.
    running_probes: usize,
    /// Connections without a target. Empty between steps, unless a round is running.
    waiting: Vec<LinkId>,
    taken: usize,
    entropy: Entropy,
}

impl Gateway {
    /// Creates a gateway for these targets, all of which are assumed to respond.
    pub fn new(targets: Vec<Target>, retry_delay: Duration, seed: u64) -> Self {
        Self {
            inactive: vec![false; targets.len()],
            targets,
            retry_delay: retry_delay.max(RETRY_DELAY_MIN),
            probe_at: None,
            running_probes: 0,
            waiting: Vec::new(),
            taken: 0,
            entropy: Entropy::from_seed(seed),
        }
    }

    /// Processes events and appends effects. `events` is empty afterwards.
    pub fn step(
        &mut self,
        now: Instant,
        events: &mut Vec<GatewayEvent>,
        effects: &mut Vec<GatewayEffect>,
    ) {
        for event in events.drain(..) {
            match event {
                GatewayEvent::Accepted { connection } => self.route(connection, effects),
                GatewayEvent::Failed {
                    connection,
                    target,
                    reason,
                } => {
                    if !std::mem::replace(&mut self.inactive[target], true) {
                        let message = "deactivated endpoint";
                        effects.push(self.line(LogLevel::Warn, message, target, Some(reason)));
                    }
                    self.probe_at.get_or_insert(now.after(self.retry_delay));
                    self.route(connection, effects);
                }
                GatewayEvent::Probed { target, outcome } => self.on_probe(target, outcome, effects),
                GatewayEvent::Terminate => effects.push(GatewayEffect::Halt(Fault::Stopped)),
            }
        }
        if self.running_probes == 0 || self.inactive.contains(&false) {
            for connection in std::mem::take(&mut self.waiting) {
                effects.push(self.choose(connection));
            }
        }
        if self.probe_at.is_some_and(|at| at <= now) {
            self.start_probes(effects);
            let more = self.inactive.contains(&true);
            self.probe_at = more.then(|| now.after(self.retry_delay));
        }
    }

    /// Connects to an active target, or holds the connection for a round of probes.
    fn route(&mut self, connection: LinkId, effects: &mut Vec<GatewayEffect>) {
        if self.inactive.contains(&false) {
            return effects.push(self.choose(connection));
        }
        self.waiting.push(connection);
        self.start_probes(effects);
    }

    /// Starts a round, unless one is running.
    fn start_probes(&mut self, effects: &mut Vec<GatewayEffect>) {
        if self.running_probes > 0 || mutant!("gateway-never-looks-again") {
            return;
        }
        for target in (0..self.inactive.len()).filter(|target| self.inactive[*target]) {
            self.running_probes += 1;
            effects.push(GatewayEffect::Probe { target });
        }
    }

    fn on_probe(
        &mut self,
        target: usize,
        outcome: Result<(), String>,
        effects: &mut Vec<GatewayEffect>,
    ) {
        self.running_probes = self.running_probes.saturating_sub(1);
        self.inactive[target] = outcome.is_err();
        let (level, message) = match &outcome {
            Ok(()) => (LogLevel::Info, "activated"),
            // Each retry of each client would add a line for each target.
            Err(_) if !self.waiting.is_empty() => return,
            Err(_) => (
                LogLevel::Warn,
                "failed to activate endpoint (stay inactive for another interval)",
            ),
        };
        effects.push(self.line(level, message, target, outcome.err()));
    }

    #[track_caller]
    fn line(
        &self,
        level: LogLevel,
        message: &str,
        target: usize,
        error: Option<String>,
    ) -> GatewayEffect {
        let mut fields = vec![("address", self.targets[target].address.to_string())];
        fields.extend(error.map(|error| ("error", error)));
        GatewayEffect::Log(LogLine {
            level,
            caller: Caller::here(),
            message: message.to_owned(),
            fields,
        })
    }

    /// Returns the time at which `step` must be called even without events.
    pub fn deadline(&self) -> Option<Instant> {
        self.probe_at
    }

    /// Selects a target of the best priority at random by weight. Targets without a weight are used
    /// in rotation.
    fn choose(&mut self, connection: LinkId) -> GatewayEffect {
        let active = || (0..self.targets.len()).filter(|target| !self.inactive[*target]);
        let best = active().map(|target| self.targets[target].priority).min();
        let best = active().filter(|target| Some(self.targets[*target].priority) == best);
        let (weighted, plain): (Vec<usize>, Vec<usize>) =
            best.partition(|target| self.targets[*target].weight > 0);
        let by_weight =
            !weighted.is_empty() && (plain.is_empty() || !self.entropy.one_in(WEIGHTLESS_ODDS));
        if by_weight {
            let weight = |target: usize| u64::from(self.targets[target].weight);
            let all = weighted.iter().map(|target| weight(*target)).sum();
            let mut left = self.entropy.below(all);
            for target in weighted {
                if left < weight(target) {
                    return GatewayEffect::Connect { connection, target };
                }
                left -= weight(target);
            }
        }
        if plain.is_empty() {
            return GatewayEffect::Refuse { connection };
        }
        self.taken += 1;
        let target = plain[self.taken % plain.len()];
        GatewayEffect::Connect { connection, target }
    }
}
