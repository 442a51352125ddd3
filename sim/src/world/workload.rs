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
        cluster::SimCluster,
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

/// Parts of the world through which clients and watchers reach the members.
pub struct ClientIo<'a> {
    pub env: &'a mut Environment,
    pub hosts: &'a mut Hosts,
    pub network: &'a mut Network,
    pub proxies: &'a mut ProxyHost,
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
}

impl SimCluster<'_> {
    /// Handles an event between a client and a member.
    pub fn on_client_event(&mut self, item: ClientEvent) {
        let (mut io, clients, _) = self.split_workload();
        clients.on_client(&mut io, item);
    }

    /// Handles an event between a watcher and a member.
    pub fn on_watcher_event(&mut self, item: WatcherEvent) {
        let (mut io, clients, watchers) = self.split_workload();
        watchers.on_watch(&mut io, clients, item);
    }

    /// Handles an event of the proxy, or between the proxy and a member.
    pub fn on_proxy_event(&mut self, item: ProxyHostEvent) {
        let (mut io, clients, watchers) = self.split_workload();
        match item {
            ProxyHostEvent::Turn => run_proxy(&mut io, clients, watchers),
            ProxyHostEvent::ToMember { at, event } => {
                (io.proxies).deliver_from_proxy(io.env, io.hosts, io.network, at, *event)
            }
            ProxyHostEvent::ToProxy(event) => io.proxies.proxy_event(io.env, *event),
        }
    }

    /// Handles an event of an API layer or of its clients.
    pub fn on_api_event(&mut self, item: ApiEvent) {
        let (env, network) = (&mut *self.env, &mut *self.network);
        let (clients, watchers) = (&mut self.workload.clients, &mut self.workload.watchers);
        let api = self.workload.api.as_mut();
        let api = api.expect("the plan has an API layer");
        for output in api.on_event(env, self.hosts, clients, item) {
            match output {
                ClientOutput::Reply(call, reply) => network.reply_to_client(env, call, reply),
                ClientOutput::Stream(stream, item) => {
                    watchers.on_stream_item(env, network, clients, stream, item);
                }
                ClientOutput::Violation(violation) => env.fail(violation),
                ClientOutput::Counter(name) => env.counters.hit(name),
            }
        }
    }

    /// Checks the response of a member and passes it to the connection of its caller.
    pub fn route_reply(&mut self, at: usize, call: CallId, result: Result<Response, ApiError>) {
        let Workload { clients, api, .. } = &mut *self.workload;
        if let Some(api) = api.as_mut().filter(|_| is_api_id(call.get())) {
            return api.on_reply(self.env, clients, (at, call), result);
        }
        let (mut io, clients, _) = self.split_workload();
        let result = result.map(Response::joined);
        if is_proxy_call(call) {
            return (io.proxies).forward_response_to_proxy(io.env, io.network, call, result);
        }
        clients.check_reply(io.env, io.hosts, at, call, &result);
        clients.send_reply(&mut io, at, call, result);
    }

    /// Checks a stream item of a member and passes it to the connection of its reader.
    pub fn route_stream_item(&mut self, at: usize, stream: StreamId, item: StreamItem) {
        let api = self.workload.api.as_mut();
        if let Some(api) = api.filter(|_| is_api_id(stream.get())) {
            return api.on_stream_item(self.env, at, stream, item);
        }
        let (io, clients, watchers) = self.split_workload();
        if watchers.keep_alives.ends_keep_alives(io.env, stream, &item) {
            return;
        }
        // Convert a response shared by several streams into one for this stream.
        let item = item.single();
        watchers.check_stream_item(io.env, io.hosts, clients, stream, &item);
        if !(io.proxies).forward_item_to_proxy(io.env, io.hosts, io.network, stream, &item) {
            watchers.on_stream_item(io.env, io.network, clients, stream, item);
        }
    }

    /// Breaks all connections to a stopped member.
    pub fn disconnect(&mut self, at: usize) {
        if let Some(api) = &mut self.workload.api {
            api.on_exit(self.env, at);
        }
        let (mut io, clients, watchers) = self.split_workload();
        clients.drop_calls(&mut io, at);
        watchers.drop_streams(&mut io, at);
        io.proxies.drop_proxied(io.env, io.hosts, io.network, at);
        let recipes = &mut clients.shared.recipes;
        recipes.drop_recipe_streams(io.env, io.hosts, io.network, at);
    }

    fn split_workload(&mut self) -> (ClientIo<'_>, &mut Clients, &mut Watchers) {
        let io = ClientIo {
            env: self.env,
            hosts: self.hosts,
            network: self.network,
            proxies: &mut self.workload.proxies,
        };
        (io, &mut self.workload.clients, &mut self.workload.watchers)
    }
}

fn run_proxy(io: &mut ClientIo<'_>, clients: &mut Clients, watchers: &mut Watchers) {
    let Some((effects, deadline)) = io.proxies.run_turn(io.env) else {
        return;
    };
    for effect in effects {
        if let ProxyEffect::Client(Effect::Stream { stream, item }) = effect {
            if matches!(item, StreamItem::End(_)) {
                let closed = ProxyEvent::Client(Event::StreamClosed { stream });
                io.proxies.proxy_event(io.env, closed);
            }
            watchers.on_stream_item(io.env, io.network, clients, stream, item.single());
        } else {
            io.proxies.execute_proxy(io.env, io.network, effect);
        }
    }
    if let Some(at) = deadline {
        io.proxies.schedule_proxy_turn(io.env, at.as_nanos());
    }
}
