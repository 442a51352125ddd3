//! Lays out the samples as lines, and applies the actions of the user. Performs no I/O.

use bytes::Bytes;
use fated_server::size_text;

use super::{
    keyspace::KeyspaceSample,
    members::{MemberLoad, MemberSample},
    table::{ScreenLine, SortedTable, TableCell, TableRow, TextStyle, printable},
};

/// Columns of members. The first nine fit into 80 characters.
const MEMBER_HEADINGS: &[&str] = &[
    "MEMBER", "ROLE", "VERSION", "DB SIZE", "BEHIND", "WRITES/S", "READS/S", "SYNC P99", "WATCHES",
    "LATENCY", "IN USE", "TERM", "APPLIED", "CORE", "API",
];
const PREFIX_HEADINGS: &[&str] = &["PREFIX", "KEYS", "SIZE", "WRITES/S"];
const KEYS_HELP: &str = "q quit  Tab table  ↑↓ scroll  ←→ sort  r reverse  Enter open  Bksp back";
/// Sync times in seconds that are shown as slow and as too slow. The second is etcd's alert level.
const SYNC_LEVELS: [f64; 2] = [0.025, 0.5];
/// Numbers of unapplied entries that are shown as many and as too many. Members reject writes at
/// the second.
const BEHIND_LEVELS: [f64; 2] = [1000.0, 5000.0];
/// Percentages of the quota that are shown as high and as too high.
const QUOTA_LEVELS: [f64; 2] = [80.0, 95.0];
/// Busy shares in percent of the core or an API thread that are shown as high and as too high.
const BUSY_LEVELS: [f64; 2] = [70.0, 90.0];
/// Lines for the busy shares of the selected member. Two fit the threads of a large machine.
const BUSY_LINES_MAX: usize = 2;

/// Action that a key triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScreenAction {
    /// Moves the selection by rows.
    Rows(isize),
    /// Moves the selection by pages.
    Pages(isize),
    /// Moves the sort column.
    Sort(isize),
    Reverse,
    SwitchTable,
    /// Shows the prefixes within the selected one.
    Open,
    /// Returns to the previous prefix.
    Back,
}

/// Latest samples, with the state of both tables.
#[derive(Debug)]
pub(super) struct TopScreen {
    /// Maximum number of prefixes to show.
    pub prefixes_max: usize,
    members: Vec<MemberSample>,
    member_table: SortedTable,
    keyspace: Option<KeyspaceSample>,
    prefix_table: SortedTable,
    has_member_focus: bool,
    prefix: Bytes,
    /// Prefixes to which `Back` returns, the latest last.
    parents: Vec<Bytes>,
}

impl TopScreen {
    pub fn new(prefix: Bytes) -> Self {
        Self {
            prefixes_max: usize::MAX,
            members: Vec::new(),
            member_table: SortedTable::new(MEMBER_HEADINGS, 3, [0, 0]),
            keyspace: None,
            prefix_table: SortedTable::new(PREFIX_HEADINGS, 1, [3, 2]),
            has_member_focus: false,
            prefix,
            parents: Vec::new(),
        }
    }

    /// Returns the prefix whose keys are shown.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    pub fn set_members(&mut self, members: Vec<MemberSample>) {
        self.members = members;
        let newest = self.loads().map(|load| load.status.raft_index).max();
        let row = |member| member_row(member, newest.unwrap_or_default());
        let rows = self.members.iter().map(row).collect();
        self.member_table.set_rows(rows);
    }

    /// Replaces the prefixes. Ignores a sample of a prefix that is not shown any more.
    pub fn set_keyspace(&mut self, sample: KeyspaceSample) {
        if sample.below != self.prefix {
            return;
        }
        let rows = sample.prefixes.iter().flatten().map(|usage| TableRow {
            id: usage.prefix.to_vec(),
            cells: vec![
                match usage.prefix.is_empty() {
                    true => TableCell::text("(no prefix)").styled(TextStyle::Faint),
                    false => TableCell::text(&usage.prefix),
                },
                TableCell::number(Some(usage.keys as f64), whole),
                TableCell::number(Some(usage.bytes as f64), size),
                TableCell::number(usage.writes, whole),
            ],
        });
        self.prefix_table.set_rows(rows.collect());
        self.keyspace = Some(sample);
    }

    pub fn on_action(&mut self, action: ScreenAction) {
        let table = match self.has_member_focus {
            true => &mut self.member_table,
            false => &mut self.prefix_table,
        };
        match action {
            ScreenAction::Rows(rows) => table.move_selection(rows),
            ScreenAction::Pages(pages) => table.move_pages(pages),
            ScreenAction::Sort(columns) => table.move_sort_column(columns),
            ScreenAction::Reverse => table.reverse(),
            ScreenAction::SwitchTable => self.has_member_focus = !self.has_member_focus,
            ScreenAction::Open => {
                let selected = table.selected().map(|(_, id)| Bytes::copy_from_slice(id));
                if let Some(prefix) = selected
                    && !self.has_member_focus
                    && prefix != self.prefix
                {
                    self.parents.push(self.prefix.clone());
                    self.show_prefix(prefix);
                }
            }
            ScreenAction::Back => {
                if let Some(prefix) = self.parents.pop() {
                    self.show_prefix(prefix);
                }
            }
        }
    }

    fn show_prefix(&mut self, prefix: Bytes) {
        (self.prefix, self.keyspace) = (prefix, None);
        self.prefix_table.set_rows(Vec::new());
    }

    /// Returns exactly `height` lines of at most `width` columns.
    pub fn layout(&mut self, width: usize, height: usize) -> Vec<ScreenLine> {
        self.prefix_table.rows_max = self.prefixes_max;
        let mut lines = vec![self.summary(width)];
        let focus = self.has_member_focus;
        lines.extend(self.member_table.layout(width, height / 3, focus));
        let selected = self.member_table.selected().filter(|_| focus);
        let is_selected = |it: &&MemberSample| selected.is_some_and(|(_, id)| id == member_id(it));
        let selected = self.members.iter().find(is_selected);
        let detail = selected.and_then(member_detail).unwrap_or_default();
        lines.extend(self.problems(width).into_iter().take(height / 6));
        lines.push(ScreenLine::new(&detail, TextStyle::Faint, width));
        let busy = selected.into_iter().flat_map(|it| busy_lines(it, width));
        lines.extend(busy.take(BUSY_LINES_MAX));
        lines.push(self.keyspace_summary(width, !focus));
        // The heading of the table and the help take one line each.
        let rows = height.saturating_sub(lines.len() + 2);
        lines.extend(self.prefix_table.layout(width, rows, !focus));
        lines.resize(height.saturating_sub(1), ScreenLine::default());
        lines.push(ScreenLine::new(KEYS_HELP, TextStyle::Faint, width));
        lines.truncate(height);
        lines
    }

    /// Returns all rows as text, for output without a terminal.
    pub fn plain(&mut self, width: usize) -> String {
        self.prefix_table.rows_max = self.prefixes_max;
        let mut lines = vec![self.summary(width)];
        lines.extend(self.member_table.layout(width, usize::MAX, false));
        lines.extend(self.problems(width));
        let details = self.members.iter().filter_map(member_detail);
        lines.extend(details.map(|text| ScreenLine::new(&text, TextStyle::Faint, width)));
        lines.extend(self.members.iter().flat_map(|it| busy_lines(it, width)));
        lines.extend([ScreenLine::default(), self.keyspace_summary(width, false)]);
        if self.prefix_table.len() > 0 {
            lines.extend(self.prefix_table.layout(width, usize::MAX, false));
        }
        lines.iter().map(|line| line.text() + "\n").collect()
    }

    fn loads(&self) -> impl Iterator<Item = &MemberLoad> {
        self.members.iter().filter_map(|it| it.load.as_ref().ok())
    }

    fn summary(&self, width: usize) -> ScreenLine {
        let headers = self.loads().filter_map(|load| load.status.header);
        let revision = headers.map(|header| header.revision).max();
        let (up, all) = (self.loads().count(), self.members.len());
        let mut text = format!("{up} of {all} members respond");
        text.extend(revision.map(|revision| format!(", revision {revision}")));
        let leases = self.keyspace.as_ref().and_then(|sample| sample.leases);
        text.extend(leases.map(|leases| format!(", {leases} leases")));
        let style = if self.loads().all(|load| load.status.leader == 0) {
            text += ", NO LEADER";
            TextStyle::Bad
        } else if up < all {
            TextStyle::Warning
        } else {
            TextStyle::Good
        };
        ScreenLine::new(&text, style, width)
    }

    /// Returns a line for each member that has errors or does not respond, or had slow calls.
    fn problems(&self, width: usize) -> Vec<ScreenLine> {
        let problems = self.members.iter().filter_map(|member| {
            let problem = match &member.load {
                Ok(load) => load.status.errors.join(", "),
                Err(reason) => reason.clone(),
            };
            let text = format!("{}: {problem}", member.name);
            (!problem.is_empty()).then(|| ScreenLine::new(&text, TextStyle::Bad, width))
        });
        let slow_calls = self.members.iter().filter_map(slow_calls_text);
        let slow_calls = slow_calls.map(|text| ScreenLine::new(&text, TextStyle::Warning, width));
        problems.chain(slow_calls).collect()
    }

    fn keyspace_summary(&self, width: usize, shows_position: bool) -> ScreenLine {
        let mut text = match self.keyspace.as_ref().map(|sample| &sample.prefixes) {
            None => "counting keys".to_owned(),
            Some(Err(reason)) => return ScreenLine::new(reason, TextStyle::Warning, width),
            Some(Ok(prefixes)) => {
                let keys: u64 = prefixes.iter().map(|usage| usage.keys).sum();
                format!("{keys} keys")
            }
        };
        if let Some((at, _)) = self.prefix_table.selected().filter(|_| shows_position) {
            text = format!("prefix {} of {}, {text}", at + 1, self.prefix_table.len());
        }
        if !self.prefix.is_empty() {
            text += &format!(" below {}", printable(&self.prefix));
        }
        ScreenLine::new(&text, TextStyle::Plain, width)
    }
}

fn member_id(member: &MemberSample) -> Vec<u8> {
    format!("{} {}", member.name, member.endpoint).into_bytes()
}

/// Returns the row of a member. `newest` is the highest commit index of all members.
fn member_row(member: &MemberSample, newest: u64) -> TableRow {
    let mut cells = vec![TableCell::text(&member.name)];
    match &member.load {
        Ok(load) => cells.extend(load_cells(load, newest)),
        Err(_) => cells.push(TableCell::text("away").styled(TextStyle::Bad)),
    }
    cells.resize(MEMBER_HEADINGS.len(), TableCell::default());
    let id = member_id(member);
    TableRow { id, cells }
}

fn load_cells(load: &MemberLoad, newest: u64) -> Vec<TableCell> {
    let status = &load.status;
    let id = status.header.map_or(0, |header| header.member_id);
    let role = match (id == status.leader, status.is_learner) {
        (true, _) => TableCell::text("leader").styled(TextStyle::Good),
        (false, true) => TableCell::text("learner").styled(TextStyle::Warning),
        (false, false) => TableCell::text("follower"),
    };
    let version = load
        .build
        .as_ref()
        .map_or(&status.version, |it| &it.version);
    let behind = newest.saturating_sub(status.raft_applied_index) as f64;
    let quota_share = match status.db_size_quota {
        0 => 0.0,
        quota => 100.0 * status.db_size as f64 / quota as f64,
    };
    let sync_style = level(load.fsync.unwrap_or_default(), SYNC_LEVELS);
    vec![
        role,
        TableCell::text(version),
        TableCell::number(Some(status.db_size as f64), size)
            .styled(level(quota_share, QUOTA_LEVELS)),
        TableCell::number(Some(behind), whole).styled(level(behind, BEHIND_LEVELS)),
        TableCell::number(load.writes, whole),
        TableCell::number(load.reads, whole),
        TableCell::number(load.fsync, milliseconds).styled(sync_style),
        TableCell::number(load.watchers, whole),
        TableCell::number(Some(load.latency.as_secs_f64()), milliseconds),
        TableCell::number(Some(status.db_size_in_use as f64), size),
        TableCell::number(Some(status.raft_term as f64), whole),
        TableCell::number(Some(status.raft_applied_index as f64), whole),
        busiest(load, "core"),
        busiest(load, "api-"),
    ]
}

/// Returns the highest busy share among the names with this prefix.
fn busiest(load: &MemberLoad, prefix: &str) -> TableCell {
    let named = load
        .busy
        .iter()
        .filter(|(name, _)| name.starts_with(prefix));
    let share = named.map(|(_, share)| *share).reduce(f64::max);
    TableCell::number(share, |share| format!("{share:.0}%"))
        .styled(level(share.unwrap_or_default(), BUSY_LEVELS))
}

/// Returns the busy shares of the core and of all threads, wrapped at `width`.
fn busy_lines(member: &MemberSample, width: usize) -> Vec<ScreenLine> {
    let mut lines: Vec<String> = Vec::new();
    for (name, share) in member.load.iter().flat_map(|load| &load.busy) {
        let item = format!("  {name} {share:.0}%");
        match lines.last_mut() {
            Some(line) if line.chars().count() + item.len() <= width => *line += &item,
            Some(_) => lines.push(item),
            None => lines.push(format!("{} busy:{item}", member.name)),
        }
    }
    let line = |text: &String| ScreenLine::new(text, TextStyle::Faint, width);
    lines.iter().map(line).collect()
}

/// Returns the number of slow calls of a member and the shares of their waits, if it had any.
fn slow_calls_text(member: &MemberSample) -> Option<String> {
    let load = member.load.as_ref().ok().filter(|it| it.slow_calls > 0.0)?;
    let total: f64 = load.waits.iter().map(|(_, seconds)| seconds).sum();
    let mut waits: Vec<_> = load.waits.iter().collect();
    waits.sort_by(|one, other| other.1.total_cmp(&one.1));
    waits.retain(|(_, seconds)| *seconds >= total / 100.0);
    let share =
        |(name, seconds): &(String, f64)| format!("  {name} {:.0}%", 100.0 * seconds / total);
    let shares: String = waits.into_iter().map(share).collect();
    Some(format!(
        "{} slow calls: {}{shares}",
        member.name, load.slow_calls
    ))
}

/// Returns the values of the columns that a narrow screen omits.
fn member_detail(member: &MemberSample) -> Option<String> {
    let load = member.load.as_ref().ok()?;
    Some(format!(
        "{}: latency {}, {} in use, term {}, applied {}",
        member.name,
        milliseconds(load.latency.as_secs_f64()),
        size(load.status.db_size_in_use as f64),
        load.status.raft_term,
        load.status.raft_applied_index
    ))
}

fn level(value: f64, [warning, bad]: [f64; 2]) -> TextStyle {
    if value >= bad {
        TextStyle::Bad
    } else if value >= warning {
        TextStyle::Warning
    } else {
        TextStyle::Plain
    }
}

fn whole(number: f64) -> String {
    format!("{number:.0}")
}

fn size(bytes: f64) -> String {
    size_text(bytes as u64)
}

fn milliseconds(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1000.0)
}
