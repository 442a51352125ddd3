//! Goal: every behaviour that etcd's raft documents with a script is also covered by a script here.
//! Method: each `tests/raft/*.txt` contains commands, each followed by `----` and its output.
//! `UPDATE_EXPECT=1` replaces the output with the current one. Review the difference before you
//! commit it.
//!
//! Nothing happens automatically: messages wait for `deliver`, writes for `persist`, committed
//! entries for `apply`. `stabilize` runs all of them until nothing is left. See `Script::execute`
//! for the commands.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use fated_core::{
    kernel::{EntryId, LogIndex, MemberId, ReadId, Term},
    raft::{
        ChangeKind, ConfChange, ConfState, Config, Entry, EntryKind, HardState, Message, Output,
        Raft, Role, Transition,
    },
};

use super::{
    observer::Observer,
    print::{show_conf, show_entries, show_entry, show_hard_state, show_id, show_message},
    world::{APPLICATION_FORMAT, AppliedState, Disk, SimCluster},
};

#[test]
fn scripts_print_what_they_expect() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/raft");
    let update = std::env::var_os("UPDATE_EXPECT").is_some();
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder)
        .expect("the folder of scripts")
        .map(|file| file.expect("a file").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    assert!(files.len() > 25, "scripts are missing");
    let mut failed = String::new();
    for path in files {
        let text = std::fs::read_to_string(&path).expect("a readable script");
        // A failed script must not hide the results of the others.
        let Ok(printed) = std::panic::catch_unwind(|| run(&text)) else {
            let _ = writeln!(failed, "{}: a check failed, see above", path.display());
            continue;
        };
        if update {
            std::fs::write(&path, printed).expect("a writable script");
        } else if printed != text {
            let line = printed
                .lines()
                .zip(text.lines())
                .take_while(|(a, b)| a == b)
                .count();
            let (now, then) = (printed.lines().nth(line), text.lines().nth(line));
            let name = path.display();
            let _ = writeln!(
                failed,
                "{name}:{}\n  expected {then:?}\n  printed  {now:?}",
                line + 1
            );
        }
    }
    assert!(
        failed.is_empty(),
        "\n{failed}UPDATE_EXPECT=1 accepts what is printed"
    );
}

/// Runs a script and returns it with the current output.
fn run(text: &str) -> String {
    let mut script = Script {
        world: SimCluster::new(1),
        observer: Observer::default(),
        print: String::new(),
        quiet: false,
    };
    let mut result = String::new();
    for block in text.split("\n\n") {
        let block = block.trim_matches('\n');
        let input = block.split("\n----").next().unwrap_or_default();
        let mut commands = input
            .lines()
            .filter(|line| !line.starts_with('#'))
            .peekable();
        if commands.peek().is_none() {
            if !input.is_empty() {
                let _ = write!(result, "{input}\n\n");
            }
            continue;
        }
        script.print.clear();
        for command in commands {
            script.command(command);
        }
        let print = if script.print.is_empty() {
            "ok\n"
        } else {
            &script.print
        };
        let _ = write!(result, "{input}\n----\n{print}\n");
    }
    result.trim_end().to_owned() + "\n"
}

struct Script {
    world: SimCluster,
    observer: Observer,
    print: String,
    quiet: bool,
}

/// A command line with words and options of the form `name=value` or `name`.
struct CommandLine<'a> {
    words: Vec<&'a str>,
}

impl<'a> CommandLine<'a> {
    fn numbers(&self) -> Vec<u64> {
        self.words
            .iter()
            .filter_map(|word| word.parse().ok())
            .collect()
    }

    fn members(&self) -> Vec<MemberId> {
        self.numbers().into_iter().map(MemberId::new).collect()
    }

    fn option(&self, name: &str) -> Option<&'a str> {
        self.words.iter().find_map(|word| {
            let rest = word.strip_prefix(name)?;
            if rest.is_empty() {
                Some("")
            } else {
                rest.strip_prefix('=')
            }
        })
    }

    fn list(&self, name: &str) -> Vec<u64> {
        let value = self.option(name).unwrap_or_default();
        value
            .split(',')
            .filter_map(|number| number.parse().ok())
            .collect()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.option(name)?.parse().ok()
    }
}

impl Script {
    fn print_line(&mut self, line: impl AsRef<str>) {
        if !self.quiet {
            self.print.push_str(line.as_ref());
            self.print.push('\n');
        }
    }

    fn command(&mut self, text: &str) {
        let mut words: Vec<&str> = text.split_whitespace().collect();
        self.quiet = words[0] == "quiet";
        if self.quiet {
            words.remove(0);
        }
        let name = words.remove(0);
        self.execute(name, &CommandLine { words });
        self.observer.check(&mut self.world);
    }

    fn execute(&mut self, name: &str, line: &CommandLine<'_>) {
        let members = line.members();
        match name {
            "add-nodes" => self.add_nodes(line),
            "process" => members.iter().for_each(|&id| self.process(id)),
            "persist" => members.iter().for_each(|&id| self.persist(id)),
            "apply" => members.iter().for_each(|&id| self.apply(id)),
            "deliver" => drop(self.deliver(line)),
            "drop" => self.drop_messages(line),
            "deliver-snapshots" => drop(self.deliver_snapshots(&members)),
            "deliver-first" => self.deliver_first(members[0]),
            "delay" => self.delay(members[0]),
            "repeat" => self.repeat(&members),
            "drop-snapshots" => self.world.snapshots.clear(),
            "stabilize" => self.stabilize(line),
            "crash" => members.iter().for_each(|&id| self.world.crash(id)),
            "restart" => members.iter().for_each(|&id| self.world.restart(id)),
            "raft-log" => members.iter().for_each(|&id| self.print_log(id)),
            "raft-state" => self.print_states(),
            "status" => members.iter().for_each(|&id| self.print_status(id)),
            "tick" => self.tick(members[0], line.numbers()[1]),
            "tick-heartbeat" => self.tick(members[0], 1),
            "tick-election" => self.tick(members[0], 3),
            "propose" | "propose-conf-change" | "read" | "transfer" => {
                self.request(name, line, members[0]);
            }
            _ => self.notify(name, line, members[0]),
        }
    }

    fn request(&mut self, name: &str, line: &CommandLine<'_>, id: MemberId) {
        let raft = self.world.raft(id);
        let result = match name {
            "propose" => raft.propose(Bytes::from(line.words[1..].join(" "))),
            "propose-conf-change" => raft.propose_conf_change(conf_change(&line.words[1..])),
            "read" => raft.read_index(ReadId::new(line.numbers()[1])),
            _ => {
                raft.transfer_leadership(line.members()[1]);
                Ok(())
            }
        };
        match result {
            Ok(()) if name == "read" => {
                let boot = self.world.member(id).boots;
                self.observer
                    .record_read_start(id, boot, ReadId::new(line.numbers()[1]));
            }
            Ok(()) => {}
            Err(error) => self.print_line(format!("{id} refuses: {error}")),
        }
    }

    fn notify(&mut self, name: &str, line: &CommandLine<'_>, id: MemberId) {
        let numbers = line.numbers();
        let second = numbers.get(1).copied().unwrap_or_default();
        let raft = self.world.raft(id);
        match name {
            "campaign" => raft.campaign(),
            "forget-leader" => raft.forget_leader(),
            "set-election-timeout" => {
                raft.set_randomized_election_timeout(u32::try_from(second).expect("small"));
            }
            "report-unreachable" => raft.report_unreachable(MemberId::new(second)),
            "report-snapshot" => {
                let ok = line.option("failed").is_none();
                raft.report_snapshot(MemberId::new(second), LogIndex::new(numbers[2]), ok);
            }
            "compact" => {
                self.world.checkpoint(id);
                let first = self.world.compact(id, LogIndex::new(second));
                self.print_line(format!("{id} forgets up to {first}"));
            }
            _ => panic!("unknown command {name}"),
        }
    }

    fn add_nodes(&mut self, line: &CommandLine<'_>) {
        let conf = ConfState {
            learners: line
                .list("learners")
                .into_iter()
                .map(MemberId::new)
                .collect(),
            ..ConfState::of_voters(line.list("voters").into_iter().map(MemberId::new))
        };
        for _ in 0..line.numbers()[0] {
            let id = MemberId::new(self.world.members.len() as u64 + 1);
            let disk = disk(line, &conf);
            self.observer.set_log_start(disk.first);
            self.world.add(config(id, line), disk);
        }
    }

    fn tick(&mut self, id: MemberId, count: u64) {
        (0..count).for_each(|_| self.world.raft(id).tick());
    }

    fn process(&mut self, id: MemberId) {
        let output = self.world.process(id);
        self.print_output(id, &output);
        self.observer.check(&mut self.world);
    }

    fn persist(&mut self, id: MemberId) {
        let before = self.world.network.len();
        if !self.world.persist(id) {
            return;
        }
        let durable = show_id(self.world.raft(id).durable());
        self.print_line(format!("{id} is durable up to {durable}"));
        for slot in before..self.world.network.len() {
            let text = show_message(&self.world.network[slot]);
            self.print_line(format!("  {text}"));
        }
        self.observer.check(&mut self.world);
    }

    fn apply(&mut self, id: MemberId) {
        while let Some(entry) = self.world.member(id).to_apply.front().cloned() {
            let before = self.world.member(id).state.conf.clone();
            self.world.apply(id, 1);
            self.print_line(format!("{id} applies {}", show_entry(&entry)));
            let after = self.world.member(id).state.conf.clone();
            if entry.kind == EntryKind::ConfChange {
                let unchanged = if before == after { " (unchanged)" } else { "" };
                self.print_line(format!("{id} has {}{unchanged}", show_conf(&after)));
            }
            self.observer.check(&mut self.world);
        }
    }

    /// Delivers all queued messages to the given members, in order. `from=` restricts the senders.
    fn deliver(&mut self, line: &CommandLine<'_>) -> bool {
        let (to, from) = (line.members(), line.list("from"));
        let mut any = false;
        let mut slot = 0;
        while slot < self.world.network.len() {
            let message = &self.world.network[slot];
            let matches_sender = from.is_empty() || from.contains(&message.from.get());
            if !matches_sender || !to.contains(&message.to) {
                slot += 1;
                continue;
            }
            let message = self.world.deliver(slot);
            self.print_line(format!("> {}", show_message(&message)));
            any = true;
        }
        any
    }

    fn deliver_first(&mut self, to: MemberId) {
        let slot = self
            .world
            .network
            .iter()
            .position(|message| message.to == to);
        let message = self.world.deliver(slot.expect("a message to deliver"));
        self.print_line(format!("> {}", show_message(&message)));
    }

    /// Moves the first message to the member to the end of the queue.
    fn delay(&mut self, to: MemberId) {
        let slot = self
            .world
            .network
            .iter()
            .position(|message| message.to == to);
        let message = self.world.network.remove(slot.expect("a message to delay"));
        self.world.network.push(message);
    }

    /// Duplicates the queued messages to the given members. The copies are last in the queue.
    fn repeat(&mut self, to: &[MemberId]) {
        let network = self.world.network.iter();
        let copies: Vec<Message> = network
            .filter(|message| to.contains(&message.to))
            .cloned()
            .collect();
        self.world.network.extend(copies);
    }

    fn drop_messages(&mut self, line: &CommandLine<'_>) {
        let (to, from) = (line.list("to"), line.list("from"));
        let dropped = |message: &Message| {
            (to.is_empty() || to.contains(&message.to.get()))
                && (from.is_empty() || from.contains(&message.from.get()))
        };
        let lost: Vec<Message> = self.world.network.extract_if(.., |m| dropped(m)).collect();
        for message in lost {
            self.print_line(format!("x {}", show_message(&message)));
        }
    }

    fn deliver_snapshots(&mut self, to: &[MemberId]) -> bool {
        let mut any = false;
        while let Some(slot) = self
            .world
            .snapshots
            .iter()
            .position(|snapshot| to.contains(&snapshot.to))
        {
            let (snapshot, accepted) = self.world.deliver_snapshot(slot);
            let verdict = if accepted { "taken" } else { "not needed" };
            let (from, to, id) = (snapshot.from, snapshot.to, show_id(snapshot.state.id));
            self.print_line(format!(
                "> {from}->{to} snapshot {id} {}: {verdict}",
                show_conf(&snapshot.state.conf)
            ));
            any = true;
        }
        any
    }

    /// Runs the given members, or all, until nothing is left to do. `hold=` names members whose
    /// writes do not complete.
    fn stabilize(&mut self, line: &CommandLine<'_>) {
        let selected = line.members();
        let members = if selected.is_empty() {
            self.world.ids()
        } else {
            selected
        };
        let hold = line.list("hold");
        for _ in 0..500 {
            let mut busy = false;
            for &id in &members {
                if self.world.member(id).raft.is_none() {
                    continue;
                }
                while self.world.raft(id).has_output() {
                    self.process(id);
                    busy = true;
                }
                while !hold.contains(&id.get()) && !self.world.member(id).jobs.is_empty() {
                    self.persist(id);
                    busy = true;
                }
                busy |= !self.world.member(id).to_apply.is_empty();
                self.apply(id);
            }
            let words: Vec<String> = members.iter().map(ToString::to_string).collect();
            let words = words.iter().map(String::as_str).collect();
            busy |= self.deliver(&CommandLine { words });
            busy |= self.deliver_snapshots(&members);
            if !busy {
                return;
            }
        }
        panic!("the cluster does not stabilize");
    }

    fn print_output(&mut self, id: MemberId, output: &Output) {
        if let Some(role) = output.role {
            let leader = role
                .leader
                .map_or("nobody".to_owned(), |leader| leader.to_string());
            self.print_line(format!(
                "{id} is {} in term {}, led by {leader}",
                role.role, role.term
            ));
        }
        if let Some(snapshot) = &output.install {
            let conf = show_conf(&snapshot.conf_state);
            self.print_line(format!(
                "{id} installs snapshot {} {conf}",
                show_id(snapshot.id)
            ));
        }
        let entries = show_entries(&output.append);
        match output.hard_state {
            Some(state) => self.print_line(format!(
                "{id} writes {entries} and {}",
                show_hard_state(&state)
            )),
            None if output.append.is_empty() => {}
            None => self.print_line(format!("{id} writes {entries}")),
        }
        for message in &output.messages {
            self.print_line(format!("  {}", show_message(message)));
        }
        for message in &output.after_append {
            self.print_line(format!("  {} (when durable)", show_message(message)));
        }
        for read in &output.read_states {
            self.print_line(format!("{id} may serve read {} at {}", read.id, read.index));
        }
        for peer in &output.snapshot_wanted {
            self.print_line(format!("{id} wants a snapshot for {peer}"));
        }
    }

    fn print_log(&mut self, id: MemberId) {
        let raft = self.world.raft(id);
        let (first, last) = (raft.first(), raft.last());
        let entries = raft.entries(first.index.next(), last.index, usize::MAX);
        self.print_line(format!("after {}", show_id(first)));
        for entry in entries {
            self.print_line(show_entry(&entry));
        }
    }

    fn print_states(&mut self) {
        for id in self.world.ids() {
            let Some(raft) = &self.world.member(id).raft else {
                self.print_line(format!("{id}: down"));
                continue;
            };
            let vote = raft.vote().map_or(0, MemberId::get);
            let kind = if raft.conf_state().is_voter(id) {
                "voter"
            } else {
                "non-voter"
            };
            let text = format!(
                "{id}: {} {kind} term={} vote={vote} commit={} applied={} durable={} last={}",
                raft.role(),
                raft.term(),
                raft.committed(),
                raft.applied(),
                raft.durable().index,
                show_id(raft.last())
            );
            self.print_line(text);
        }
    }

    fn print_status(&mut self, id: MemberId) {
        let raft: &Raft = self.world.raft(id);
        let views: Vec<_> = raft.progress().collect();
        if raft.role() != Role::Leader {
            self.print_line("not a leader");
        }
        for (peer, view) in views {
            let mut text = format!(
                "{peer}: {:?} match={} next={}",
                view.state, view.matched, view.next
            );
            for (flag, name) in [
                (view.learner, " learner"),
                (view.paused, " paused"),
                (!view.recent_active, " inactive"),
            ] {
                text.push_str(if flag { name } else { "" });
            }
            if view.inflight > 0 {
                let _ = write!(text, " inflight={}", view.inflight);
            }
            self.print_line(text);
        }
    }
}

fn config(id: MemberId, line: &CommandLine<'_>) -> Config {
    let bytes = |name, default| {
        let number = line.number(name).unwrap_or(default);
        usize::try_from(number).expect("small")
    };
    Config {
        pre_vote: line.option("prevote").is_some(),
        check_quorum: line.option("checkquorum").is_some(),
        append_bytes_max: bytes("append-bytes", 1 << 20),
        inflight_appends_max: bytes("inflight", 100),
        inflight_bytes_max: bytes("inflight-bytes", 0),
        uncommitted_bytes_max: bytes("uncommitted", 1 << 20),
        apply_bytes_max: 1 << 20,
        ..Config::new(id, 3, 1)
    }
}

/// Creates the disk of a member. `index=` sets the compacted index, `log=` the terms of the
/// entries.
fn disk(line: &CommandLine<'_>, conf: &ConfState) -> Disk {
    let index = line.number("index").unwrap_or_default();
    let first = EntryId::new(Term::new(u64::from(index > 0)), LogIndex::new(index));
    let entries = (index + 1..)
        .zip(line.list("log"))
        .map(|(index, term)| Entry {
            id: EntryId::new(Term::new(term), LogIndex::new(index)),
            kind: EntryKind::Normal,
            data: Bytes::from(format!("{term}.{index}")),
        });
    let entries: Vec<Entry> = entries.collect();
    let last = entries.last().map_or(first, |entry| entry.id);
    Disk {
        hard_state: HardState {
            term: line.number("term").map_or(last.term, Term::new),
            vote: None,
            commit: first.index,
        },
        first,
        entries,
        state: AppliedState {
            id: first,
            digest: 0,
            conf: conf.clone(),
        },
    }
}

/// Parses a configuration change: `+v3` adds a voter, `+l3` a learner, `-3` removes a member. An
/// empty change leaves a joint configuration.
fn conf_change(words: &[&str]) -> Bytes {
    let mut change = ConfChange::default();
    let mut wrapped = false;
    for word in words {
        let id = word.trim_start_matches(|letter: char| !letter.is_ascii_digit());
        let id = id.parse().map(MemberId::new);
        match *word {
            "implicit" => change.transition = Transition::JointImplicit,
            "explicit" => change.transition = Transition::JointExplicit,
            "wrapped" => wrapped = true,
            word => {
                let kind = match &word[..1] {
                    "-" => ChangeKind::Remove,
                    _ if word.starts_with("+v") => ChangeKind::AddVoter,
                    _ => ChangeKind::AddLearner,
                };
                change.changes.push((kind, id.expect("a member")));
            }
        }
    }
    if wrapped {
        return [&[APPLICATION_FORMAT], &*change.encode()].concat().into();
    }
    change.encode()
}
