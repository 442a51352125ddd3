//! Connects the proxy and the gateway to the event loop.

use std::time::Duration;

use fated_core::{
    backend::Memory,
    kernel::{Fault, Instant, WallTime},
    node::Node,
    reactor::Machine,
};

use crate::{Gateway, GatewayEffect, GatewayEvent, Proxy, ProxyEffect, ProxyEvent};

impl Machine for Proxy {
    type Event = ProxyEvent;
    type Effect = ProxyEffect;

    fn step(
        &mut self,
        now: Instant,
        _: WallTime,
        events: &mut Vec<ProxyEvent>,
        effects: &mut Vec<ProxyEffect>,
    ) {
        Proxy::step(self, now, events, effects);
    }

    fn stepped(&mut self, _: Duration) {}

    fn deadline(&self) -> Option<Instant> {
        Proxy::deadline(self)
    }

    fn end(effect: &ProxyEffect) -> Option<&Fault> {
        match effect {
            ProxyEffect::Client(effect) => <Node<Memory> as Machine>::end(effect),
            ProxyEffect::Ask { .. }
            | ProxyEffect::GiveUp { .. }
            | ProxyEffect::Watch { .. }
            | ProxyEffect::Progress { .. }
            | ProxyEffect::Unwatch { .. }
            | ProxyEffect::Endpoint { .. }
            | ProxyEffect::Turn { .. } => None,
        }
    }
}

impl Machine for Gateway {
    type Event = GatewayEvent;
    type Effect = GatewayEffect;

    fn step(
        &mut self,
        now: Instant,
        _: WallTime,
        events: &mut Vec<GatewayEvent>,
        effects: &mut Vec<GatewayEffect>,
    ) {
        Gateway::step(self, now, events, effects);
    }

    fn stepped(&mut self, _: Duration) {}

    fn deadline(&self) -> Option<Instant> {
        Gateway::deadline(self)
    }

    fn end(effect: &GatewayEffect) -> Option<&Fault> {
        match effect {
            GatewayEffect::Halt(fault) => Some(fault),
            GatewayEffect::Connect { .. }
            | GatewayEffect::Refuse { .. }
            | GatewayEffect::Probe { .. }
            | GatewayEffect::Log(_) => None,
        }
    }
}
