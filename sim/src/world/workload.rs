//! Routes the output of members and of the proxy to clients and watchers.
//!
//! Invariant: the ranges of call and stream IDs are disjoint, so each item has one receiver.

use fated_core::kernel::{
    ApiError, CallId, Effect, Entropy, Event, Response, StreamId, StreamItem,
};
use fated_proxy::{ProxyEffect, ProxyEvent};

use crate::{
    plan::Plan,
    world::{
        api::{ApiHost, ClientOutput, is_api_id},
        client::Clients,
        env::Environment,
        event::{ApiEvent, ClientEvent, ProxyHostEvent, WatcherEvent},
        hosts::Hosts,
        network::Network,
        proxies::{ProxyHost, is_proxy_call},
        watcher::Watchers,
    },
};

/// Clients, watchers and the proxy and the API layers that some of them use.
pub struct Workload {
    pub clients: Clients,
    pub watchers: Watchers,
    pub api: Option<ApiHost>,
    proxies: ProxyHost,
}

impl Workload {
    /// Creates the workload of a plan. Nothing has started.
    pub fn new(plan: &Plan, root: &Entropy) -> Self {
        Self {
            clients: Clients::new(plan),
            watchers: Watchers::new(plan, root.fork("watchers")),
            api: ApiHost::new(plan, root.fork("api")),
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
            .on_watch(env, hosts, &mut self.clients, &mut self.proxies, item);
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
            ProxyHostEvent::Turn => self.run_proxy(env, network),
            ProxyHostEvent::ToMember { at, event } => self
                .proxies
                .deliver_from_proxy(env, hosts, network, at, *event),
            ProxyHostEvent::ToProxy(event) => self.proxies.proxy_event(env, *event),
        }
    }

    /// Handles an event of an API layer or of its clients.
    pub fn on_api_event(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        item: ApiEvent,
    ) {
        let api = self.api.as_mut().expect("the plan has an API layer");
        for output in api.on_event(env, hosts, &mut self.clients, item) {
            match output {
                ClientOutput::Reply(call, reply) => network.reply_to_client(env, call, reply),
                ClientOutput::Stream(stream, item) => {
                    (self.watchers).on_stream_item(env, network, &mut self.clients, stream, item);
                }
                ClientOutput::Violation(violation) => env.fail(violation),
                ClientOutput::Counter(name) => env.counters.hit(name),
            }
        }
    }

    fn run_proxy(&mut self, env: &mut Environment, network: &mut Network) {
        let Some((effects, deadline)) = self.proxies.run_turn(env) else {
            return;
        };
        for effect in effects {
            if let ProxyEffect::Client(Effect::Stream { stream, item }) = effect {
                if matches!(item, StreamItem::End(_)) {
                    let closed = ProxyEvent::Client(Event::StreamClosed { stream });
                    self.proxies.proxy_event(env, closed);
                }
                self.watchers.on_stream_item(
                    env,
                    network,
                    &mut self.clients,
                    stream,
                    item.single(),
                );
            } else {
                self.proxies.execute_proxy(env, network, effect);
            }
        }
        if let Some(at) = deadline {
            self.proxies.schedule_proxy_turn(env, at.as_nanos());
        }
    }

    /// Checks the response of a member and passes it to the connection of its caller.
    pub fn route_reply(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        at: usize,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        if let Some(api) = self.api.as_mut().filter(|_| is_api_id(call.get())) {
            return api.on_reply(env, &mut self.clients, (at, call), result);
        }
        let result = result.map(Response::joined);
        if is_proxy_call(call) {
            return (self.proxies).forward_response_to_proxy(env, network, call, result);
        }
        self.clients.check_reply(env, hosts, at, call, &result);
        (self.clients).send_reply(env, hosts, network, at, call, result);
    }

    /// Checks a stream item of a member and passes it to the connection of its reader.
    pub fn route_stream_item(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        at: usize,
        stream: StreamId,
        item: StreamItem,
    ) {
        if let Some(api) = self.api.as_mut().filter(|_| is_api_id(stream.get())) {
            return api.on_stream_item(env, at, stream, item);
        }
        if self
            .watchers
            .keep_alives
            .ends_keep_alives(env, stream, &item)
        {
            return;
        }
        // Convert a response shared by several streams into one for this stream.
        let item = item.single();
        self.watchers
            .check_stream_item(env, hosts, &mut self.clients, stream, &item);
        if !(self.proxies).forward_item_to_proxy(env, hosts, network, stream, &item) {
            (self.watchers).on_stream_item(env, network, &mut self.clients, stream, item);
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
        self.api.iter_mut().for_each(|api| api.on_exit(env, at));
        self.clients.drop_calls(env, hosts, network, at);
        self.watchers.drop_streams(env, hosts, network, at);
        self.proxies.drop_proxied(env, hosts, network, at);
        self.clients
            .shared
            .recipes
            .drop_recipe_streams(env, hosts, network, at);
    }
}
