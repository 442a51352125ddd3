//! Simulates a gateway between the members and some of the clients. The production gateway selects
//! the member for each connection. A connection lasts until its member stops or does not answer a
//! request.

use std::{collections::BTreeMap, time::Duration};

use fated_core::kernel::{Instant, LinkId};
use fated_proxy::{Gateway, GatewayEffect, GatewayEvent, Target};

use crate::{
    plan::Plan,
    world::{env::Environment, hosts::Hosts},
};

/// Time for which the gateway avoids a member after a failed connection.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time after which the gateway must prefer a member that serves again, in nanoseconds.
const GATEWAY_DETECTION_NANOS_MAX: u64 = 2_000_000_000;

const GATEWAY_FINDS_MEMBERS: &str = "a gateway leads to whoever serves";

/// The gateway, a bit set of its clients, and the member to which each client is connected.
#[derive(Debug, Default)]
pub struct GatewayHost {
    gateway: Option<Gateway>,
    clients: u64,
    connections: BTreeMap<usize, usize>,
    last: LinkId,
    /// Run number of each serving member, and the time since which it is known to serve.
    serving: BTreeMap<usize, (u64, u64)>,
}

/// Returns the priority of a member. All are equal in half of the plans.
fn priority(plan: &Plan, at: usize) -> u16 {
    u16::from(plan.seed % 2 == 1 && at % 2 == 1)
}

impl GatewayHost {
    /// Creates the gateway, if the plan has one.
    pub fn new(plan: &Plan) -> Self {
        let target = |at| Target {
            address: format!("m{at}").into(),
            priority: priority(plan, at),
            weight: (at as u64 * (plan.seed % 3)) as u16,
        };
        let targets = (0..plan.cluster.members).map(target).collect();
        let is_used = plan.proxy.gateway > 0;
        Self {
            gateway: is_used.then(|| Gateway::new(targets, RETRY_DELAY, plan.seed)),
            clients: plan.proxy.gateway,
            ..Self::default()
        }
    }

    /// Returns the member to which a client connects, through the gateway if the client uses it.
    pub fn route(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        client: usize,
        direct: usize,
        has_failed: bool,
    ) -> usize {
        let uses_gateway = client < 64 && self.clients >> client & 1 == 1;
        if !uses_gateway || self.gateway.is_none() {
            return direct;
        }
        self.update_serving_members(env, hosts);
        let connected = self.connections.get(&client).copied();
        if let Some(at) = connected.filter(|at| hosts[*at].serving && !has_failed) {
            return at;
        }
        // Let the gateway process expired timers before the new connection.
        self.step_gateway(env, hosts, Vec::new());
        self.last = self.last.next();
        let connection = self.last;
        let Some(at) = self.step_gateway(env, hosts, vec![GatewayEvent::Accepted { connection }])
        else {
            self.check_gateway_finds_members(env);
            return direct;
        };
        env.counters.hit("gateway: client connected");
        self.connections.insert(client, at);
        at
    }

    /// Executes effects of the gateway until none are left. Returns the member that it connected
    /// to.
    fn step_gateway(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        mut events: Vec<GatewayEvent>,
    ) -> Option<usize> {
        let now = Instant::from_nanos(env.now());
        loop {
            let mut effects = Vec::new();
            let gateway = self.gateway.as_mut()?;
            gateway.step(now, &mut events, &mut effects);
            let mut connected = None;
            for effect in effects {
                match effect {
                    GatewayEffect::Connect { connection, target } => {
                        let is_better = |(at, (_, since)): (&usize, &(u64, u64))| {
                            priority(&env.plan, *at) < priority(&env.plan, target)
                                && env.now() - since > GATEWAY_DETECTION_NANOS_MAX
                        };
                        if connection != self.last || self.serving.iter().any(is_better) {
                            let message = format!("{connection:?} goes to m{target}");
                            env.fail_guarantee(GATEWAY_FINDS_MEMBERS, message);
                        }
                        if hosts[target].serving {
                            connected = Some(target);
                            continue;
                        }
                        env.counters.hit("gateway: went past a dead member");
                        let reason = "nobody there".to_owned();
                        events.push(GatewayEvent::Failed {
                            connection,
                            target,
                            reason,
                        });
                    }
                    GatewayEffect::Probe { target } => {
                        let is_serving = hosts[target].serving;
                        let outcome = is_serving.then_some(()).ok_or("nobody there".to_owned());
                        events.push(GatewayEvent::Probed { target, outcome });
                    }
                    GatewayEffect::Refuse { .. } | GatewayEffect::Log(_) => {}
                    GatewayEffect::Halt(fault) => unreachable!("the gateway halted: {fault}"),
                }
            }
            if connected.is_some() || events.is_empty() {
                return connected;
            }
        }
    }

    fn update_serving_members(&mut self, env: &Environment, hosts: &Hosts) {
        for (at, member) in hosts[..env.plan.cluster.members].iter().enumerate() {
            let known = self.serving.get(&at).map(|(boot, _)| *boot);
            if !member.serving {
                self.serving.remove(&at);
            } else if known != Some(member.boot) {
                self.serving.insert(at, (member.boot, env.now()));
            }
        }
    }

    fn check_gateway_finds_members(&self, env: &mut Environment) {
        if let Some((at, (_, since))) = self.serving.first_key_value() {
            let message = format!("m{at} has served since {since}, and a client is refused");
            env.fail_guarantee(GATEWAY_FINDS_MEMBERS, message);
        }
    }
}
