//! Host that runs a proxy on the event loop, between clients and members.

use fated_core::{
    host::port::Host,
    kernel::{Effect, Event, Instant, WallTime, limits},
};
use fated_proxy::{ProxyEffect, ProxyEvent};
use fated_server::{
    api::Handle,
    host::{clock::Clock, log::Log, supervisor::Supervisor},
};
use serde_json::json;
use tokio::sync::mpsc::UnboundedReceiver;

use super::upstream::Upstream;

/// Passes events of clients and members to a [`fated_proxy::Proxy`] and executes its effects.
pub(super) struct ProxyHost {
    clock: Clock,
    clients: UnboundedReceiver<Event>,
    members: UnboundedReceiver<ProxyEvent>,
    upstream: Upstream,
    handle: Handle,
    log: Log,
    supervisor: Supervisor,
}

impl ProxyHost {
    /// Creates a host that receives events from clients and from members.
    pub fn new(
        (clients, members): (UnboundedReceiver<Event>, UnboundedReceiver<ProxyEvent>),
        upstream: Upstream,
        handle: Handle,
        log: Log,
        supervisor: Supervisor,
    ) -> Self {
        Self {
            clock: Clock::start(),
            clients,
            members,
            upstream,
            handle,
            log,
            supervisor,
        }
    }

    fn ready(&self) {
        self.handle.set_ready();
        self.log.info("ready to serve client requests", &[]);
        if let Err(error) = self.supervisor.ready() {
            let fields = [("error", json!(error.to_string()))];
            self.log.error("failed to notify systemd", &fields);
        }
    }

    fn apply_client_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Reply { call, result } => self.handle.reply(call, result),
            Effect::Stream { stream, item } => self.handle.stream_item(stream, item),
            Effect::Log(line) => self.log.line(&line),
            Effect::Ready => self.ready(),
            Effect::Halt(fault) => unreachable!("the event loop handles Halt: {fault}"),
            Effect::Disk { .. } | Effect::Link(_) => {
                unreachable!("a proxy has neither disks nor links")
            }
        }
    }
}

impl Host<ProxyEvent, ProxyEffect> for ProxyHost {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        Clock::wall()
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<ProxyEvent>) {
        // Tasks send finished responses first. Requests that arrive meanwhile share the next step.
        tokio::task::yield_now().await;
        let clock = self.clock;
        tokio::select! {
            Some(event) = self.clients.recv() => events.push(ProxyEvent::Client(event)),
            Some(event) = self.members.recv() => events.push(event),
            () = clock.sleep_until(until) => return,
        }
        while events.len() < limits::EVENTS_PER_STEP_MAX {
            let client = self.clients.try_recv().ok().map(ProxyEvent::Client);
            let member = self.members.try_recv().ok();
            if client.is_none() && member.is_none() {
                break;
            }
            events.extend(client.into_iter().chain(member));
        }
        events
            .iter()
            .for_each(|event| self.upstream.on_event(event));
    }

    fn execute(&mut self, effect: ProxyEffect) {
        match effect {
            ProxyEffect::Client(effect) => self.apply_client_effect(effect),
            ProxyEffect::Ask {
                ask,
                endpoint,
                credentials,
                request,
            } => self
                .upstream
                .send_request(ask, endpoint, &credentials, request),
            ProxyEffect::GiveUp { ask } => self.upstream.cancel_request(ask),
            ProxyEffect::Watch {
                source,
                endpoint,
                credentials,
                create,
            } => self.upstream.watch(source, endpoint, &credentials, *create),
            ProxyEffect::Progress { source } => self.upstream.request_progress(source),
            ProxyEffect::Unwatch { source } => self.upstream.unwatch(source),
            ProxyEffect::Endpoint { url } => {
                let fields = [("endpoint", json!(&*url))];
                match self.upstream.add(&url) {
                    Ok(()) => self.log.info("discovered an endpoint", &fields),
                    Err(reason) => {
                        let fields = [("endpoint", json!(&*url)), ("error", json!(reason))];
                        self.log
                            .warn("cannot use an endpoint from the member list", &fields);
                    }
                }
            }
            ProxyEffect::Turn { endpoint } => self.upstream.select_endpoint(endpoint),
        }
    }
}
