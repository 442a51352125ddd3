//! The event loop of a member, with faults between the host and the node.
//!
//! Invariants: an event is recorded before the faults handle it, and an effect afterwards, so the
//! history has the view of the clients. Log writes keep their order.

use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv4Addr,
    thread,
    time::Duration,
};

use fated_core::{
    host::port::Host,
    kernel::{
        CallId, Credentials, Effect, Event, Fault, Instant, IoQueue, LinkId, LinkOp, MemberId,
        Request, Term,
    },
    lease::Lessor,
    mvcc::Store,
    node::wire::{self, Frame},
    raft::{Body, Message, Raft, Role},
};
use fated_report::MemberStep;
use fated_server::startup::custom_loop::MemberParts;
use tokio::net::TcpListener;

use crate::{
    calls::CallFaults,
    cluster::POLL_INTERVAL,
    layout::{MEMBER_NAMES, MemberPorts},
    relay,
    run::{ChaosRun, RunPhase, SharedRun},
    schedule::{FaultKind, MEMBERS},
    watches::WatchFaults,
};

/// Delay of each write to a slow disk. Far below the election timeout.
const SLOW_WRITE_DELAY: Duration = Duration::from_millis(100);
/// Number of Raft messages in a report. Later ones are left out, which limits its size.
pub(crate) const REPORT_MESSAGES_MAX: usize = 500_000;
/// First id of the calls that faults make. The API layer never counts this far.
const OWN_CALLS_FIRST: CallId = CallId::new(1 << 62);

/// Inputs and outputs of the faults of one member, while the run is locked.
pub(crate) struct FaultContext<'a> {
    pub run: &'a mut ChaosRun,
    pub member: usize,
    pub now: Instant,
    pub store: &'a Store,
    pub lessor: &'a Lessor,
    /// Events for the next step of the node.
    pub to_node: &'a mut Vec<Event>,
    to_host: &'a mut Vec<Effect>,
}

impl FaultContext<'_> {
    /// Adds an event to the history.
    pub fn record(&mut self, event: &Event) {
        let (name, time) = (MEMBER_NAMES[self.member], self.run.now().as_nanos());
        self.run.recorder.on_event(name, time, event);
    }

    /// Adds an effect to the history, and passes it to the host.
    pub fn emit(&mut self, effect: Effect) {
        let (name, time) = (MEMBER_NAMES[self.member], self.run.now().as_nanos());
        self.run.recorder.on_effect(name, time, &effect);
        self.to_host.push(effect);
    }

    /// Makes a recorded call as another client of the cluster. Its response is dropped.
    pub fn call(&mut self, request: Request) {
        self.run.own_calls += 1;
        let event = Event::Call {
            call: OWN_CALLS_FIRST.forward(self.run.own_calls),
            credentials: Credentials::MEMBER,
            request,
        };
        self.record(&event);
        self.to_node.push(event);
    }

    fn outage_end(&self, kind: FaultKind) -> Option<Instant> {
        self.run.outage_end(self.member, kind)
    }
}

/// Runs a member until it is killed or halts, or the run ends.
pub(crate) async fn run(
    parts: MemberParts<'_>,
    run: SharedRun,
    member: usize,
    ports: MemberPorts,
) -> Fault {
    parts.handle.enable_origins();
    let (start, is_new) = {
        let mut run = run.lock();
        run.members[member].id = parts.node.member();
        run.members[member].handle = Some(parts.handle.clone());
        (run.now(), run.outage.is_none())
    };
    let mut event_loop = MemberLoop {
        parts,
        run,
        member,
        start,
        faults: MemberFaults::default(),
        to_node: Vec::new(),
        first_election: (member == 0 && is_new).then(FirstElection::default),
    };
    if let Err(reason) = event_loop.serve(ports).await {
        let problem = format!("{} has stopped: {reason}", MEMBER_NAMES[member]);
        event_loop.run.lock().problems.push(problem);
    }
    event_loop.end().await;
    Fault::Stopped
}

struct MemberLoop<'a> {
    parts: MemberParts<'a>,
    run: SharedRun,
    member: usize,
    start: Instant,
    faults: MemberFaults,
    to_node: Vec<Event>,
    first_election: Option<FirstElection>,
}

/// Starts the first election of a cluster once the links are up, without an election timeout.
#[derive(Default)]
struct FirstElection {
    links: usize,
    incoming: Option<(LinkId, MemberId)>,
}

impl FirstElection {
    /// Returns the frame with which a leader transfers its role, if all links are up.
    fn on_events(&mut self, events: &[Event], id: MemberId, raft: &Raft) -> Option<Event> {
        for event in events {
            if let Event::LinkUp {
                link,
                peer,
                outgoing,
            } = *event
            {
                self.links += 1;
                self.incoming = self.incoming.or((!outgoing).then_some((link, peer)));
            }
        }
        let (link, from) = self.incoming.filter(|_| self.links >= 2 * (MEMBERS - 1))?;
        let message = Message {
            from,
            to: id,
            term: raft.term().max(Term::new(1)),
            body: Body::TimeoutNow,
        };
        let bytes = wire::encode_raft(&message);
        Some(Event::Frame { link, bytes })
    }
}

impl MemberLoop<'_> {
    async fn serve(&mut self, ports: MemberPorts) -> Result<(), String> {
        let (mut events, mut effects, mut is_open) = (Vec::new(), Vec::new(), false);
        while !self.is_killed() {
            self.parts.step(&mut self.to_node, &mut effects);
            self.with_faults(|faults, cx| {
                for effect in effects.drain(..) {
                    faults.on_effect(effect, cx)?;
                }
                faults.release_due(cx);
                Ok::<(), String>(())
            })?;
            if self.faults.is_ready && !is_open {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.client)).await;
                let listener = listener
                    .map_err(|error| format!("cannot open port {}: {error}", ports.client))?;
                let connections = self.run.lock().connections.clone();
                tokio::spawn(relay::serve(listener, connections, self.member, ports.api));
                is_open = true;
            }
            self.publish_state();
            self.wait(&mut events).await;
            let (id, raft) = (self.parts.node.member(), self.parts.node.raft());
            // The node ignores the frame until the others have reported that they have no data.
            self.first_election
                .take_if(|_| raft.role() != Role::Follower || raft.leader().is_some());
            if let Some(election) = &mut self.first_election {
                events.extend(election.on_events(&events, id, raft));
            }
            self.with_faults(|faults, cx| {
                events.drain(..).for_each(|it| faults.on_event(it, cx));
            });
            // Blocking the thread also stops the API layer and the links, as SIGSTOP would.
            while self.is_paused() {
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    async fn wait(&mut self, events: &mut Vec<Event>) {
        let (now, wake) = {
            let run = self.run.lock();
            (run.now(), run.members[self.member].wake.clone())
        };
        let due = match self.to_node.is_empty() {
            true => self.faults.deadline(),
            false => Some(now),
        };
        let due = due.map(|due| self.parts.host.now().after(due.since(now)));
        let until = due.into_iter().chain(self.parts.node.deadline()).min();
        tokio::select! {
            // The host may have deferred a write until its next wait.
            biased;
            () = self.parts.host.wait(until, events) => {}
            () = wake.notified() => {}
        }
    }

    /// Waits for running disk operations, and for recorded responses to reach their sockets.
    async fn end(mut self) {
        let mut events = Vec::new();
        let mut until = Some(self.parts.host.now().after(POLL_INTERVAL));
        while until.is_some() || self.faults.disk_operations > 0 {
            self.parts.host.wait(until, &mut events).await;
            until = until.filter(|until| self.parts.host.now() < *until);
            self.with_faults(|faults, cx| {
                events.drain(..).for_each(|it| faults.on_event(it, cx));
            });
        }
        self.with_faults(|faults, cx| {
            faults.calls.on_member_end(cx);
            faults.watches.on_member_end(cx);
            cx.run.on_member_end(cx.member);
        });
        // Only the supervisor receives these errors: the runtime runs no connection again.
        self.parts.handle.close();
    }

    /// Calls `apply` with the run locked, and executes the effects that it has emitted.
    fn with_faults<T>(
        &mut self,
        apply: impl FnOnce(&mut MemberFaults, &mut FaultContext<'_>) -> T,
    ) -> T {
        let (mut run, mut to_host) = (self.run.lock(), Vec::new());
        let mut cx = FaultContext {
            now: run.now(),
            run: &mut run,
            member: self.member,
            store: self.parts.node.machine().store(),
            lessor: self.parts.node.machine().lessor(),
            to_node: &mut self.to_node,
            to_host: &mut to_host,
        };
        let result = apply(&mut self.faults, &mut cx);
        drop(run);
        for effect in to_host {
            self.faults.disk_operations += usize::from(matches!(effect, Effect::Disk { .. }));
            self.parts.host.execute(effect);
        }
        result
    }

    fn publish_state(&self) {
        let state = self.parts.node.trace(Instant::ZERO, String::new());
        let leader = self.parts.node.raft().leader();
        let role = state.role.trim_start_matches("pre-");
        let mut run = self.run.lock();
        run.members[self.member].leader = leader.filter(|_| self.faults.is_ready);
        run.set_state(self.member, role, state.term.get(), state.revision);
    }

    fn is_paused(&self) -> bool {
        let (run, kind) = (self.run.lock(), FaultKind::LeaderPause);
        run.outage_end(self.member, kind).is_some()
    }

    fn is_killed(&self) -> bool {
        let run = self.run.lock();
        // An earlier outage is the one that this start repairs.
        let outage = run.outage.filter(|outage| outage.start > self.start);
        run.phase == RunPhase::Stopped
            || outage.is_some_and(|outage| outage.member == self.member && outage.stops_member())
    }
}

/// Passes events and effects to the faults that concern them.
#[derive(Default)]
struct MemberFaults {
    calls: CallFaults,
    watches: WatchFaults,
    /// Log writes with their earliest start.
    log_writes: VecDeque<(Instant, Effect)>,
    /// Number of disk operations that the host has started and not completed.
    disk_operations: usize,
    is_ready: bool,
}

impl MemberFaults {
    fn on_event(&mut self, mut event: Event, cx: &mut FaultContext<'_>) {
        if let Event::Call { credentials, .. } | Event::StreamOpened { credentials, .. } =
            &mut event
        {
            cx.run
                .connections
                .lock()
                .rename(cx.member, &mut credentials.origin);
        }
        cx.record(&event);
        match &event {
            Event::Call { .. } => return self.calls.on_call(event, cx),
            Event::Cancel { call } => self.calls.abandon(*call, "canceled by the client", cx),
            Event::StreamOpened {
                stream,
                credentials,
            } => self.watches.on_opened(*stream, credentials),
            Event::StreamClosed { stream } => self.watches.on_closed(*stream),
            Event::Frame { .. } if cx.outage_end(FaultKind::LeaderIsolate).is_some() => return,
            Event::DiskDone { .. } => self.disk_operations -= 1,
            Event::StreamItem { .. } => return self.watches.on_request(event, cx),
            Event::StreamCredit { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::Signal(_) => {}
        }
        cx.to_node.push(event);
    }

    /// Returns the reason if the effect halts the member.
    fn on_effect(&mut self, effect: Effect, cx: &mut FaultContext<'_>) -> Result<(), String> {
        match effect {
            Effect::Reply { call, result } => {
                if let Some((origin, fault)) = self.calls.on_reply(call, result, cx) {
                    cx.run.connections.lock().reset(&origin);
                    self.calls.on_reset(&origin, fault, cx);
                    self.watches.on_reset(&origin, fault, cx);
                }
            }
            Effect::Stream { stream, item } => self.watches.on_item(stream, item, cx),
            Effect::Disk { ref op, .. } if op.queue() == IoQueue::Wal => {
                let due = match cx.outage_end(FaultKind::DiskSlow) {
                    Some(_) => cx.now.after(SLOW_WRITE_DELAY),
                    None => cx.outage_end(FaultKind::DiskStall).unwrap_or(cx.now),
                };
                self.log_writes.push_back((due, effect));
            }
            Effect::Link(LinkOp::Send { ref bytes, .. }) => {
                if cx.run.timeline.is_some()
                    && let Some(Frame::Raft(message)) = wire::decode(bytes.clone())
                {
                    report_message(&message, cx);
                }
                if cx.outage_end(FaultKind::LeaderIsolate).is_none() {
                    cx.emit(effect);
                }
            }
            Effect::Ready => {
                self.is_ready = true;
                cx.emit(effect);
            }
            Effect::Halt(fault) => return Err(fault.to_string()),
            Effect::Disk { .. } | Effect::Link(_) | Effect::Log(_) => cx.emit(effect),
        }
        Ok(())
    }

    fn release_due(&mut self, cx: &mut FaultContext<'_>) {
        let writes = self.log_writes.iter();
        let count = writes.take_while(|(due, _)| *due <= cx.now).count();
        for (_, write) in self.log_writes.drain(..count) {
            cx.emit(write);
        }
        self.calls.release_due(cx);
        self.watches.release_due(cx);
    }

    fn deadline(&self) -> Option<Instant> {
        let write = self.log_writes.front().map(|(due, _)| *due);
        let all = [write, self.calls.deadline(), self.watches.deadline()];
        all.into_iter().flatten().min()
    }
}

fn report_message(message: &Message, cx: &mut FaultContext<'_>) {
    let peer = cx.run.index_of(message.to);
    let mut ends = peer.into_iter().chain([cx.member]);
    let is_lost = ends.any(|end| cx.run.outage_end(end, FaultKind::LeaderIsolate).is_some());
    let (verb, body) = (if is_lost { "lose" } else { "send" }, &message.body);
    let mut detail = BTreeMap::from([("term", message.term.get())]);
    if let Body::Append { prev, entries, .. } = body {
        detail.insert("previous index", prev.index.get());
        detail.insert("entries", entries.len() as u64);
    }
    let step = MemberStep {
        time: cx.now.as_nanos(),
        member: MEMBER_NAMES[cx.member],
        peer: peer.map(|peer| MEMBER_NAMES[peer]),
        kind: &format!("{verb} {}", body.name()),
        key: None,
        is_routine: matches!(body, Body::Heartbeat { .. } | Body::HeartbeatReply { .. }),
    };
    cx.run.messages += 1;
    if let Some(timeline) = &mut cx.run.timeline
        && cx.run.messages <= REPORT_MESSAGES_MAX
    {
        timeline.add_step(step, &detail);
    }
}
