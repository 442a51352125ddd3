//! Writes a run of a cluster as one HTML page that needs no network.
//!
//! A [`Timeline`] collects calls, faults, member states, messages and findings in any order, and
//! [`write_html`] writes one timeline, or two side by side. All times are nanoseconds of the
//! history's clock. A member is identified by its name, which is the `endpoint` of history records.
//!
//! ```
//! let mut timeline = fated_report::Timeline::new("seed 7");
//! timeline.add_member_state("m1", 0, "leader", 2, 1);
//! timeline.add_fault(Some("m1"), 1_000_000, Some(5_000_000), "paused");
//! let mut page = Vec::new();
//! fated_report::write_html(&[timeline], &mut page)?;
//! # Ok::<(), std::io::Error>(())
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use fated_checker::Violation;
use fated_checker::history::{
    Commit, History, Operation, Outcome, Record, Text, Time, WatchItem, WatchRecord, name_of,
};
use fated_checker::mistakes::Mistake;
use serde::Serialize;
use serde_json::json;

use crate::subjects::Subject;
use crate::tables::{DetailBlocks, Interner};

mod findings;
mod html;
mod subjects;
mod tables;

pub use html::write_html;

/// Number of lines at the end of a program's output that are shown with its verdict.
const LAST_LINES_MAX: usize = 200;

/// Events of one run. Each takes about 80 bytes of memory and its compressed details.
#[derive(Debug, Default)]
pub struct Timeline {
    title: String,
    facts: Vec<(String, String)>,
    rows: Interner<TimelineRow>,
    labels: Interner<String>,
    subjects: Interner<Vec<Subject>>,
    events: Vec<TimelineEvent>,
    /// One JSON value for each of `events`, in the same order.
    details: DetailBlocks,
    states: BTreeMap<u32, Vec<StateSample>>,
    /// States from response headers. They are shown for rows that are not in `states`.
    header_states: BTreeMap<u32, Vec<StateSample>>,
    findings: Vec<Finding>,
    client_names: BTreeMap<u64, String>,
    program: ProgramVerdict,
}

/// Result of the program under test.
#[derive(Debug, Default)]
struct ProgramVerdict {
    /// Whether the program has passed, and a description of its end.
    end: Option<(bool, String)>,
    /// Time and description of the fault before the failure.
    fault: Option<(Time, String)>,
    last_lines: VecDeque<String>,
}

/// Message between members, or another step of a member.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberStep<'a> {
    /// Time of the step.
    pub time: Time,
    /// Member that takes the step. Empty for the cluster as a whole.
    pub member: &'a str,
    /// Other member. If it is set, the step is shown as a message.
    pub peer: Option<&'a str>,
    /// Short name from a small set, such as `send append`.
    pub kind: &'a str,
    /// Key that the step concerns.
    pub key: Option<&'a [u8]>,
    /// Whether the step is too frequent to be listed with a finding, such as a heartbeat.
    pub is_routine: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum TimelineRow {
    Cluster,
    Member(String),
    Client(String),
    Program,
}

/// Determines the color and the layer of an event. The order is that of `CLASSES` in `data.js`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum EventClass {
    Step,
    Message,
    Commit,
    Watch,
    Succeeded,
    Failed,
    Unknown,
    Fault,
    Output,
}

#[derive(Debug)]
struct TimelineEvent {
    time: Time,
    /// Absent for a call without a response and for a fault that lasts until the end.
    end: Option<Time>,
    class: EventClass,
    row: u32,
    /// Row of the other party. Equals `row` if there is none.
    peer: u32,
    label: u32,
    subjects: u32,
    op: Option<u64>,
    is_routine: bool,
    /// Hash of the content, which is comparable between timelines.
    digest: u64,
}

#[derive(Clone, Copy, Debug)]
struct StateSample {
    time: Time,
    role: u32,
    term: u64,
    revision: i64,
}

#[derive(Debug)]
struct Finding {
    is_violation: bool,
    name: String,
    text: String,
    time: Time,
    ops: Vec<u64>,
    members: Vec<u32>,
}

impl Timeline {
    /// Creates an empty timeline with a heading, such as `seed 7` or the name of a file.
    pub fn new(title: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            ..Self::default()
        }
    }

    /// Replaces the heading.
    pub fn set_title(&mut self, title: impl Into<String>) {
        self.title = title.into();
    }

    /// Names a `client` of the history for the lines that are added later. Clients with the same
    /// name share a row.
    pub fn set_client_name(&mut self, client: u64, name: &str) {
        self.client_names.insert(client, name.to_owned());
    }

    /// Adds the next line of output of the program under test.
    pub fn add_output(&mut self, time: Time, line: &str) {
        self.add_program_event(time, "output", line);
        if self.program.last_lines.len() == LAST_LINES_MAX {
            self.program.last_lines.pop_front();
        }
        self.program.last_lines.push_back(line.to_owned());
    }

    /// Sets the end of the program under test, such as `exit code 1`. The page then begins with the
    /// verdict on the program.
    pub fn set_program_end(&mut self, time: Time, has_passed: bool, text: &str) {
        self.add_program_event(time, "end", text);
        self.program.end = Some((has_passed, text.to_owned()));
    }

    /// Describes the fault that has preceded the failure of the program.
    pub fn set_fault_before_failure(&mut self, time: Time, text: &str) {
        self.program.fault = Some((time, text.to_owned()));
    }

    /// Adds a named value below the heading, such as the command that repeats the run.
    pub fn add_fact(&mut self, name: &str, value: &str) {
        self.facts.push((name.to_owned(), value.to_owned()));
    }

    /// Adds one line of a history. Log entries without a time are left out.
    pub fn add_record(&mut self, record: &Record) {
        match record {
            Record::Meta(_) => {}
            Record::Op(op) => self.add_operation(op),
            Record::Watch(watch) => self.add_watch(watch),
            Record::Commit(commit) => self.add_commit(commit),
        }
    }

    /// Adds all lines of a history.
    pub fn add_history(&mut self, history: &History) {
        history.ops.iter().for_each(|op| self.add_operation(op));
        history.watches.iter().for_each(|line| self.add_watch(line));
        history
            .commits
            .iter()
            .for_each(|line| self.add_commit(line));
    }

    /// Adds a fault of a member, or of the whole cluster. Without an `end`, it lasts until the end
    /// of the run; pass `Some(start)` for a fault without a duration.
    pub fn add_fault(&mut self, member: Option<&str>, start: Time, end: Option<Time>, text: &str) {
        let row = self.member_row(member.unwrap_or_default());
        let mut event = self.new_event(EventClass::Fault, start, row, text, &[]);
        event.end = end;
        self.push(event, &json!({ "fault": text }));
    }

    /// Sets the state of a member from `time` on. The roles `leader`, `follower`, `candidate`,
    /// `learner` and `down` have their own colors. For a member without any state, the page shows
    /// the terms and revisions of its responses.
    pub fn add_member_state(
        &mut self,
        member: &str,
        time: Time,
        role: &str,
        term: u64,
        revision: i64,
    ) {
        let (row, role) = (self.member_row(member), self.labels.intern(role));
        self.states.entry(row).or_default().push(StateSample {
            time,
            role,
            term,
            revision,
        });
    }

    /// Adds a message or another step of a member. The page shows the fields of `detail`.
    pub fn add_step(&mut self, step: MemberStep<'_>, detail: &impl Serialize) {
        let row = self.member_row(step.member);
        let key = step.key.map(|key| Subject::key(&Text::from(key)));
        let mut event = self.new_event(EventClass::Step, step.time, row, step.kind, key.as_slice());
        event.is_routine = step.is_routine;
        if let Some(peer) = step.peer {
            event.class = EventClass::Message;
            event.peer = self.member_row(peer);
        }
        self.push(event, detail);
    }

    /// Marks a violation of the checker, with its operations and the earlier ones on their keys.
    pub fn add_violation(&mut self, violation: &Violation) {
        self.findings.push(Finding {
            is_violation: true,
            name: format!("{:?}", violation.guarantee),
            text: violation.text.clone(),
            time: violation.time,
            ops: violation.ops.clone(),
            members: Vec::new(),
        });
    }

    /// Marks the violations of the checker and the mistakes of clients.
    pub fn add_findings(&mut self, violations: &[Violation], mistakes: &[Mistake]) {
        for violation in violations {
            self.add_violation(violation);
        }
        for found in mistakes {
            self.add_warning(found.kind.name(), &found.text, found.time, &found.ops);
        }
    }

    /// Marks a violation that is not visible in the history, with the last steps of `members`.
    pub fn add_member_violation(&mut self, name: &str, text: &str, time: Time, members: &[String]) {
        let members = members.iter().map(|name| self.member_row(name)).collect();
        self.findings.push(Finding {
            is_violation: true,
            name: name.to_owned(),
            text: text.to_owned(),
            time,
            ops: Vec::new(),
            members,
        });
    }

    /// Marks a warning, such as a mistake of a client, with the ids of its operations.
    pub fn add_warning(&mut self, name: &str, text: &str, time: Time, ops: &[u64]) {
        self.findings.push(Finding {
            is_violation: false,
            name: name.to_owned(),
            text: text.to_owned(),
            time,
            ops: ops.to_vec(),
            members: Vec::new(),
        });
    }

    fn add_operation(&mut self, op: &Operation) {
        let class = match op.outcome {
            Outcome::Ok(_) => EventClass::Succeeded,
            Outcome::Failed(_) => EventClass::Failed,
            Outcome::Unknown => EventClass::Unknown,
        };
        let row = self.client_row(op.client);
        let subjects = subjects::of_operation(op);
        let mut event = self.new_event(class, op.call, row, name_of(&op.request), &subjects);
        event.end = op.ret;
        event.op = Some(op.id);
        event.peer = self.member_row(&op.endpoint);
        if let (Outcome::Ok(response), Some(time)) = (&op.outcome, op.ret) {
            let samples = self.header_states.entry(event.peer).or_default();
            samples.push(StateSample {
                time,
                role: self.labels.intern(""),
                term: response.header.raft_term,
                revision: response.header.revision,
            });
        }
        self.push(event, op);
    }

    fn add_watch(&mut self, watch: &WatchRecord) {
        let label = match &watch.item {
            WatchItem::Created(_) => "watch created",
            WatchItem::Response(response) if response.events.is_empty() => "watch progress",
            WatchItem::Response(_) => "watch events",
            WatchItem::Canceled(_) => "watch canceled",
            WatchItem::Closed => "watch closed",
        };
        let row = self.client_row(watch.client);
        let subjects = subjects::of_watch(&watch.item);
        let mut event = self.new_event(EventClass::Watch, watch.time, row, label, &subjects);
        event.peer = self.member_row(&watch.endpoint);
        self.push(event, watch);
    }

    fn add_commit(&mut self, commit: &Commit) {
        let Some(time) = commit.time else { return };
        let row = self.rows.intern(&TimelineRow::Cluster);
        let label = format!("commit {}", name_of(&commit.request));
        let subjects = subjects::of_request(&commit.request);
        let mut event = self.new_event(EventClass::Commit, time, row, &label, &subjects);
        event.op = commit.op;
        // The call of the client already represents the entry in a finding.
        event.is_routine = commit.op.is_some();
        self.push(event, commit);
    }

    fn add_program_event(&mut self, time: Time, label: &str, text: &str) {
        let row = self.rows.intern(&TimelineRow::Program);
        let event = self.new_event(EventClass::Output, time, row, label, &[]);
        self.push(event, &json!({ "text": text }));
    }

    fn client_row(&mut self, client: u64) -> u32 {
        let name = self.client_names.get(&client).cloned();
        let name = name.unwrap_or_else(|| format!("client {client}"));
        self.rows.intern(&TimelineRow::Client(name))
    }

    fn member_row(&mut self, name: &str) -> u32 {
        self.rows.intern(&match name {
            "" => TimelineRow::Cluster,
            name => TimelineRow::Member(name.to_owned()),
        })
    }

    fn new_event(
        &mut self,
        class: EventClass,
        time: Time,
        row: u32,
        label: &str,
        subjects: &[Subject],
    ) -> TimelineEvent {
        TimelineEvent {
            time,
            end: Some(time),
            class,
            row,
            peer: row,
            label: self.labels.intern(label),
            subjects: self.subjects.intern(subjects),
            op: None,
            is_routine: false,
            digest: 0,
        }
    }

    fn push(&mut self, mut event: TimelineEvent, detail: &impl Serialize) {
        let detail = serde_json::to_string(detail)
            .unwrap_or_else(|error| json!({ "error": error.to_string() }).to_string());
        let mut hasher = DefaultHasher::new();
        let rows = (self.rows.get(event.row), self.rows.get(event.peer));
        (rows, self.labels.get(event.label), &detail).hash(&mut hasher);
        event.digest = hasher.finish();
        event.end = event.end.map(|end| end.max(event.time));
        self.details.push(&detail);
        self.events.push(event);
    }
}
