//! Routes the output of members and of the proxy to clients and watchers.
//!
//! Invariant: the ranges of call and stream IDs are disjoint, so each item has one receiver.

use fated_core::kernel::{ApiError, CallId, Effect, Entropy, Response, StreamId, StreamItem};
use fated_proxy::ProxyEffect;

use crate::{
    plan::Plan,
    world::{
        client::Clients,
        env::Environment,
        event::{ClientEvent, ProxyHostEvent, WatcherEvent},
        hosts::Hosts,
        network::Network,
        proxies::ProxyHost,
        watcher::Watchers,
    },
};

/// Clients, watchers and the proxy that some of them use.
pub struct Workload {
    pub clients: Clients,
    pub watchers: Watchers,
    proxies: ProxyHost,
}

impl Workload {
    /// Creates the workload of a plan. Nothing has started.
    pub fn new(plan: &Plan, root: &Entropy) -> Self {
        Self {
            clients: Clients::new(plan),
            watchers: Watchers::new(plan, root.fork("watchers")),
            proxies: ProxyHost::new(plan),
        }
    }

    /// Handles an event between a client and a member.
    pub fn on_client_event(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        item: ClientEvent,
    ) {
        self.clients
            .on_client(env, hosts, network, &mut self.proxies, item);
    }

    /// Handles an event between a watcher and a member.
    pub fn on_watcher_event(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        item: WatcherEvent,
    ) {
        self.watchers
            .on_watch(env, hosts, &self.clients, &mut self.proxies, item);
    }

    /// Handles an event of the proxy, or between the proxy and a member.
    pub fn on_proxy_event(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        item: ProxyHostEvent,
    ) {
        match item {
            ProxyHostEvent::Turn => self.run_proxy(env, hosts, network),
            ProxyHostEvent::ToMember { at, event } => self
                .proxies
                .deliver_from_proxy(env, hosts, network, at, *event),
            ProxyHostEvent::ToProxy(event) => self.proxies.proxy_event(env, *event),
        }
    }

    fn run_proxy(&mut self, env: &mut Environment, hosts: &Hosts, network: &mut Network) {
        let Some((effects, deadline)) = self.proxies.run_turn(env) else {
            return;
        };
        for effect in effects {
            if let ProxyEffect::Client(Effect::Stream { stream, item }) = effect {
                self.watchers
                    .on_stream_item(env, hosts, network, &mut self.clients, stream, item);
            } else {
                self.proxies.execute_proxy(env, network, effect);
            }
        }
        if let Some(at) = deadline {
            self.proxies.schedule_proxy_turn(env, at.as_nanos());
        }
    }

    /// Passes the response of a member to its caller.
    pub fn route_reply(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        at: usize,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        if !self
            .proxies
            .forward_response_to_proxy(env, network, call, &result)
        {
            self.clients.on_reply(env, hosts, network, at, call, result);
        }
    }

    /// Passes a stream item of a member to its reader.
    pub fn route_stream_item(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        stream: StreamId,
        item: StreamItem,
    ) {
        if !self
            .proxies
            .forward_item_to_proxy(env, hosts, network, stream, &item)
            && !self.watchers.on_keep_alive_item(env, stream, &item)
        {
            self.watchers
                .on_stream_item(env, hosts, network, &mut self.clients, stream, item);
        }
    }

    /// Breaks all connections to a stopped member.
    pub fn disconnect(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &mut Network,
        at: usize,
    ) {
        self.clients.drop_calls(env, hosts, network, at);
        self.watchers.drop_streams(env, hosts, network, at);
        self.proxies.drop_proxied(env, hosts, network, at);
        self.clients
            .shared
            .recipes
            .drop_recipe_streams(env, hosts, network, at);
    }
}
