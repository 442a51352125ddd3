//! Structured description of an event or effect, from which trace lines and reports are made.

use std::fmt::{self, Debug, Write as _};

use bytes::Bytes;
use fated_core::{
    kernel::{DiskOp, Effect, EntryId, Event, LinkOp, MemberId, Request},
    node::wire,
    raft::{Body, Message},
};

use super::TEXT_CHARS_MAX;

/// Relation of a record to its member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TraceDirection {
    /// Event that the member receives.
    Input,
    /// Effect that the member emits.
    Output,
    /// Action of the simulator, such as a fault.
    #[default]
    Note,
}

/// One event, effect or note.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TraceRecord {
    /// Relation to the member.
    pub direction: TraceDirection,
    /// Name of the message, request or operation, such as `Append`, `Put` or `WalWrite`.
    pub kind: String,
    /// Member at the other end of the link.
    pub peer: Option<MemberId>,
    /// Key of a request; for a transaction, that of its first comparison.
    pub key: Option<Vec<u8>>,
    /// Named numbers, such as `term`, `index`, `link`, `call` and `ticket`.
    pub numbers: Vec<(&'static str, u64)>,
    /// Text of a note or an error, or the beginning of a payload.
    pub text: String,
}

impl TraceRecord {
    /// Describes an action of the simulator.
    pub fn note(text: &str) -> Self {
        Self::new("Note").with_text(text)
    }

    /// Describes an event.
    pub fn of_event(event: &Event) -> Self {
        let on_stream = |kind, stream: u64| Self::new(kind).with("stream", stream);
        let mut record = match event {
            Event::Call { call, request, .. } => Self {
                key: request_key(request),
                ..Self::of_variant(request).with("call", call.get())
            },
            Event::Cancel { call } => Self::new("Cancel").with("call", call.get()),
            Event::StreamOpened {
                stream,
                credentials,
            } => on_stream("StreamOpened", stream.get()).with_payload(credentials),
            Event::StreamItem { stream, item } => {
                on_stream("StreamItem", stream.get()).with_payload(item)
            }
            Event::StreamCredit { stream, bytes } => {
                on_stream("StreamCredit", stream.get()).with("bytes", *bytes)
            }
            Event::StreamClosed { stream } => on_stream("StreamClosed", stream.get()),
            Event::LeaderRequired { stream } => on_stream("LeaderRequired", stream.get()),
            Event::LinkUp {
                link,
                peer,
                outgoing,
            } => Self::of_link("LinkUp", link.get(), *peer).with("outgoing", u64::from(*outgoing)),
            Event::Frame { link, bytes } => Self::of_frame(bytes).with("link", link.get()),
            Event::LinkDown { link, reason } => Self::new("LinkDown")
                .with("link", link.get())
                .with_text(reason),
            Event::DiskDone { ticket, outcome } => match outcome {
                Ok(_) => Self::new("DiskDone"),
                Err(error) => Self::new("DiskFailed").with_payload(error),
            }
            .with("ticket", ticket.get()),
            Event::Signal(signal) => Self::new("Signal").with_payload(signal),
        };
        record.direction = TraceDirection::Input;
        record
    }

    /// Describes an effect.
    pub fn of_effect(effect: &Effect) -> Self {
        let mut record = match effect {
            Effect::Disk { ticket, op } => Self::of_disk_op(op).with("ticket", ticket.get()),
            Effect::Link(LinkOp::Dial { link, peer, urls }) => {
                Self::of_link("Dial", link.get(), *peer).with_text(&urls.join(","))
            }
            Effect::Link(LinkOp::Send { link, bytes }) => {
                Self::of_frame(bytes).with("link", link.get())
            }
            Effect::Link(LinkOp::Close { link }) => Self::new("Close").with("link", link.get()),
            Effect::Reply { call, result } => match result {
                Ok(response) => Self::new("Response").with_payload(response),
                Err(error) => Self::new("Error").with_payload(error),
            }
            .with("call", call.get()),
            Effect::Stream { stream, item } => Self::new("StreamItem")
                .with("stream", stream.get())
                .with_payload(item),
            Effect::Log(line) => {
                let mut text = format!("{:?}: {}", line.level, line.message);
                for (name, value) in &line.fields {
                    write!(text, " {name}={value}").expect("writing to a string cannot fail");
                }
                Self::new("Log").with_text(&text)
            }
            Effect::Ready => Self::new("Ready"),
            Effect::Halt(fault) => Self::new("Halt").with_payload(fault),
        };
        record.direction = TraceDirection::Output;
        record
    }

    /// Returns the number with this name.
    pub fn number(&self, name: &str) -> Option<u64> {
        let found = self.numbers.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| *value)
    }

    /// Returns true for frequent records that rarely explain a failure.
    pub fn is_routine(&self) -> bool {
        ROUTINE_KINDS.contains(&self.kind.as_str())
    }

    fn of_link(kind: &str, link: u64, peer: MemberId) -> Self {
        Self {
            peer: Some(peer),
            ..Self::new(kind).with("link", link)
        }
    }

    fn of_frame(bytes: &Bytes) -> Self {
        match wire::decode(bytes.clone()) {
            Some(wire::Frame::Raft(message)) => Self::of_raft_message(&message),
            Some(wire::Frame::Peer(message)) => match &message.body {
                Some(body) => Self::of_variant(body),
                None => Self::new("EmptyFrame"),
            },
            None if bytes.is_empty() => Self::new("PartialFrame"),
            None => Self::new("UndecodableFrame"),
        }
    }

    fn of_raft_message(message: &Message) -> Self {
        let new = |kind| Self::new(kind).with("term", message.term.get());
        match &message.body {
            Body::PreVote { last } => new("PreVote").with_entry(*last),
            Body::PreVoteReply { granted, commit } => new("PreVoteReply")
                .with("granted", u64::from(*granted))
                .with_entry(*commit),
            Body::Vote { last, transfer } => new("Vote")
                .with_entry(*last)
                .with("transfer", u64::from(*transfer)),
            Body::VoteReply { granted, commit } => new("VoteReply")
                .with("granted", u64::from(*granted))
                .with_entry(*commit),
            Body::Append {
                prev,
                entries,
                commit,
            } => new("Append")
                .with_entry(*prev)
                .with("entries", entries.len() as u64)
                .with("commit", commit.get()),
            Body::AppendReply { matched } => new("AppendReply").with_entry(*matched),
            Body::AppendReject { rejected, hint } => new("AppendReject")
                .with("rejected", rejected.get())
                .with_entry(*hint),
            Body::Heartbeat { commit, round } => new("Heartbeat")
                .with("commit", commit.get())
                .with("round", *round),
            Body::HeartbeatReply { round } => new("HeartbeatReply").with("round", *round),
            Body::Propose {
                boot,
                sequence,
                entries,
            } => new("Propose")
                .with("boot", *boot)
                .with("sequence", *sequence)
                .with("entries", entries.len() as u64),
            Body::ReadIndex { boot, id } => {
                new("ReadIndex").with("boot", *boot).with("read", id.get())
            }
            Body::ReadIndexReply { boot, id, index } => new("ReadIndexReply")
                .with("boot", *boot)
                .with("read", id.get())
                .with("index", index.get()),
            Body::TransferLeader { to } => new("TransferLeader").with("to", to.get()),
            Body::TimeoutNow => new("TimeoutNow"),
        }
    }

    fn of_disk_op(op: &DiskOp) -> Self {
        match op {
            DiskOp::WalWrite {
                segment,
                offset,
                bytes,
                sync,
            } => Self::new("WalWrite")
                .with("segment", segment.get())
                .with("offset", *offset)
                .with("bytes", bytes.len() as u64)
                .with("sync", u64::from(*sync)),
            DiskOp::Commit { batch } => Self::new("Commit").with_entry(batch.consistent),
            _ => Self::of_variant(op),
        }
    }

    /// Uses the name of an enum variant as the kind and its content as the payload.
    fn of_variant(value: &dyn Debug) -> Self {
        let text = payload_text(value);
        let (kind, content) = text.split_at(text.find(['(', ' ']).unwrap_or(text.len()));
        Self::new(kind).with_text(content.trim_start())
    }

    fn new(kind: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            ..Self::default()
        }
    }

    fn with(mut self, name: &'static str, value: u64) -> Self {
        self.numbers.push((name, value));
        self
    }

    fn with_entry(self, entry: EntryId) -> Self {
        self.with("index", entry.index.get())
            .with("log_term", entry.term.get())
    }

    fn with_text(mut self, text: &str) -> Self {
        self.text = text.to_owned();
        self
    }

    fn with_payload(self, value: &dyn Debug) -> Self {
        self.with_text(&payload_text(value))
    }
}

/// Kinds of the frequent records that failure reports omit.
pub const ROUTINE_KINDS: [&str; 7] = [
    "DiskDone",
    "Heartbeat",
    "HeartbeatReply",
    "Ping",
    "Pong",
    "StateHash",
    "StreamCredit",
];

impl fmt::Display for TraceRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.direction {
            TraceDirection::Input => write!(f, "<- {}", self.kind)?,
            TraceDirection::Output => write!(f, "-> {}", self.kind)?,
            TraceDirection::Note => return f.write_str(&self.text),
        }
        if let Some(peer) = self.peer {
            write!(f, " peer={:x}", peer.get())?;
        }
        if let Some(key) = &self.key {
            write!(f, " key=\"{}\"", key.escape_ascii())?;
        }
        for (name, value) in &self.numbers {
            write!(f, " {name}={value}")?;
        }
        if !self.text.is_empty() {
            write!(f, " {}", self.text)?;
        }
        Ok(())
    }
}

fn request_key(request: &Request) -> Option<Vec<u8>> {
    match request {
        Request::Range(range) => Some(range.key.to_vec()),
        Request::Put(put) => Some(put.key.to_vec()),
        Request::DeleteRange(range) => Some(range.key.to_vec()),
        Request::Txn(txn) => txn.compare.first().map(|compare| compare.key.to_vec()),
        _ => None,
    }
}

fn payload_text(value: &dyn Debug) -> String {
    format!("{value:?}").chars().take(TEXT_CHARS_MAX).collect()
}
