//! Text format of entries, messages and member state in the scripts.

use std::fmt::Write as _;

use fated_core::{
    kernel::{EntryId, MemberId},
    raft::{
        Body, ChangeKind, ConfChange, ConfState, Entry, EntryKind, HardState, LEAVE_JOINT, Message,
    },
};

use super::world::APPLICATION_FORMAT;

/// Formats the term and the index.
pub fn show_id(id: EntryId) -> String {
    format!("{}/{}", id.term, id.index)
}

/// Formats the term, the vote and the commit index.
pub fn show_hard_state(state: &HardState) -> String {
    let vote = state.vote.map_or(0, MemberId::get);
    format!("term={} vote={vote} commit={}", state.term, state.commit)
}

/// Formats an entry, with the content of configuration changes.
pub fn show_entry(entry: &Entry) -> String {
    let id = show_id(entry.id);
    match entry.kind {
        EntryKind::Normal | EntryKind::Auth => {
            format!("{id} {:?}", String::from_utf8_lossy(&entry.data))
        }
        EntryKind::ConfChange if entry.data == LEAVE_JOINT => format!("{id} leave-joint"),
        EntryKind::ConfChange => {
            let wrapped = entry.data.first() == Some(&APPLICATION_FORMAT);
            let change = ConfChange::decode(&entry.data[usize::from(wrapped)..]);
            let mut text = format!("{id} change");
            for (kind, id) in change.unwrap_or_default().changes {
                let _ = match kind {
                    ChangeKind::AddVoter => write!(text, " +v{id}"),
                    ChangeKind::AddLearner => write!(text, " +l{id}"),
                    ChangeKind::Remove => write!(text, " -{id}"),
                    ChangeKind::ForceNewCluster => write!(text, " ={id}"),
                };
            }
            text
        }
    }
}

/// Formats a list of entries.
pub fn show_entries(entries: &[Entry]) -> String {
    let entries: Vec<String> = entries.iter().map(show_entry).collect();
    format!("[{}]", entries.join(", "))
}

/// Formats the voters and the learners.
pub fn show_conf(conf: &ConfState) -> String {
    let mut text = String::new();
    for (name, set) in [
        ("voters", &conf.voters),
        ("outgoing", &conf.voters_outgoing),
        ("learners", &conf.learners),
        ("learners-next", &conf.learners_next),
    ] {
        if !set.is_empty() {
            let ids: Vec<String> = set.iter().map(ToString::to_string).collect();
            let _ = write!(text, "{name}={} ", ids.join(","));
        }
    }
    text.push_str(if conf.auto_leave { "auto-leave" } else { "" });
    text.trim_end().to_owned()
}

/// Formats a message.
pub fn show_message(message: &Message) -> String {
    let Message {
        from,
        to,
        term,
        body,
    } = message;
    let name = body.name();
    let verdict = |granted: &bool| if *granted { "granted" } else { "refused" };
    let details = match body {
        Body::PreVote { last } => show_id(*last),
        Body::Vote {
            last,
            transfer: true,
        } => format!("{} for transfer", show_id(*last)),
        Body::Vote { last, .. } => show_id(*last),
        Body::PreVoteReply { granted, commit } | Body::VoteReply { granted, commit } => {
            format!("{} commit={}", verdict(granted), show_id(*commit))
        }
        Body::Append {
            prev,
            entries,
            commit,
        } => {
            format!(
                "after {} {} commit={commit}",
                show_id(*prev),
                show_entries(entries)
            )
        }
        Body::AppendReply { matched } => show_id(*matched),
        Body::AppendReject { rejected, hint } => format!("{rejected}, try {}", show_id(*hint)),
        Body::Heartbeat { commit, round } => format!("commit={commit} round={round}"),
        Body::HeartbeatReply { round } => format!("round={round}"),
        Body::Propose {
            sequence, entries, ..
        } => {
            let texts = entries
                .iter()
                .map(|(_, data)| String::from_utf8_lossy(data));
            format!("#{sequence} {:?}", texts.collect::<Vec<_>>())
        }
        Body::ReadIndex { id, .. } => id.to_string(),
        Body::ReadIndexReply { id, index, .. } => format!("{id} at {index}"),
        Body::TransferLeader { to } => to.to_string(),
        Body::TimeoutNow => String::new(),
    };
    format!("{from}->{to} t{term} {name} {details}")
        .trim_end()
        .to_owned()
}
