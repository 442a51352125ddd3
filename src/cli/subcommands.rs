//! Finds subcommands among the arguments like `cobra`, the library of etcd's programs: flags may
//! precede their subcommand, and a mistyped name gets suggestions.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::go;

/// Maximum number of letters by which a suggestion differs from the typed name.
const DISTANCE_MAX: usize = 2;

/// Arguments of a program, and the subcommand that they select.
#[derive(Debug)]
pub struct CommandLine {
    /// Arguments, with the names of subcommands before all flags.
    pub arguments: Vec<OsString>,
    /// Names of the program and of the subcommands.
    path: Vec<String>,
    /// First word in the place of a subcommand, if no subcommand has that name.
    unknown: Option<String>,
    /// Names of similar subcommands.
    similar: Vec<String>,
}

impl CommandLine {
    /// Finds the subcommands in the arguments of a program. The first argument is the program's
    /// name.
    pub fn read(command: &Command, arguments: impl IntoIterator<Item = OsString>) -> Self {
        let mut root = command.clone();
        root.build();
        let mut current = &root;
        let mut rest: Vec<OsString> = arguments.into_iter().collect();
        let program = rest.drain(..rest.len().min(1)).collect::<Vec<_>>();
        let mut names = Vec::new();
        let mut path = vec![root.get_name().to_owned()];
        let mut unknown = None;
        while current.has_subcommands() {
            let Some(index) = first_word(current, &rest) else {
                break;
            };
            let word = rest[index].to_string_lossy().into_owned();
            let Some(found) = subcommand(current, &word) else {
                unknown = Some(word);
                break;
            };
            path.push(found.get_name().to_owned());
            names.push(rest.remove(index));
            current = found;
        }
        let similar = unknown.as_ref().map(|word| suggestions(current, word));
        Self {
            arguments: program.into_iter().chain(names).chain(rest).collect(),
            path,
            unknown,
            similar: similar.unwrap_or_default(),
        }
    }

    /// Returns the names of the program and of the subcommands, separated by spaces.
    pub fn path(&self) -> String {
        self.path.join(" ")
    }

    /// Returns true if the first word is not a subcommand of the program.
    pub fn is_unknown(&self) -> bool {
        self.unknown.is_some() && self.path.len() == 1
    }

    /// Returns the error text for a subcommand that does not exist.
    pub fn unknown_command(&self) -> String {
        let word = self.unknown.as_deref().unwrap_or_default();
        let word = go::quoted(word.as_bytes());
        let mut text = format!("unknown command {word} for \"{}\"", self.path());
        if !self.similar.is_empty() {
            text += "\n\nDid you mean this?\n";
            for name in &self.similar {
                text += &format!("\t{name}\n");
            }
        }
        text
    }

    /// Returns the line that follows an error. If the subcommand exists in another program, the
    /// line names that program.
    pub fn advice(&self, other_program: &Command) -> String {
        let words = self.path.iter().skip(1).chain(&self.unknown);
        let mut found = Some(other_program);
        let mut path = other_program.get_name().to_owned();
        for word in words {
            found = found.and_then(|command| command.find_subcommand(word));
            path += &format!(" {word}");
        }
        match (found, &self.unknown) {
            (Some(_), Some(_)) => format!("Use '{path}', which needs no server."),
            _ => format!("Run '{} --help' for usage.", self.path()),
        }
    }
}

/// Returns the index of the first argument that is neither a flag nor the value of one. An unknown
/// flag is treated as one with a value, because it may belong to a subcommand.
fn first_word(command: &Command, arguments: &[OsString]) -> Option<usize> {
    let mut index = 0;
    while let Some(argument) = arguments.get(index) {
        let text = argument.to_string_lossy();
        if text == "--" {
            return None;
        }
        if !text.is_empty() && !text.starts_with('-') {
            return Some(index);
        }
        let flag = match text.strip_prefix("--") {
            _ if text.contains('=') => None,
            Some(long) => Some(find(command, |arg| arg.get_long() == Some(long))),
            None => {
                let mut letters = text.chars().skip(1);
                match (letters.next(), letters.next()) {
                    (Some(short), None) => {
                        Some(find(command, |arg| arg.get_short() == Some(short)))
                    }
                    _ => None,
                }
            }
        };
        let has_value = flag.is_some_and(|flag| flag.is_none_or(takes_value));
        index += if has_value { 2 } else { 1 };
    }
    None
}

fn find(command: &Command, predicate: impl Fn(&Arg) -> bool) -> Option<&Arg> {
    command.get_arguments().find(|arg| predicate(arg))
}

/// Returns true if the argument after a flag is its value.
fn takes_value(flag: &Arg) -> bool {
    let values = flag.get_num_args();
    flag.get_action().takes_values() && values.is_none_or(|range| range.min_values() > 0)
}

/// Returns the subcommand with this name, or the only one whose name starts with it.
fn subcommand<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    let has_prefix = |found: &&Command| found.get_name().starts_with(word);
    command.find_subcommand(word).or_else(|| {
        let mut found = command.get_subcommands().filter(has_prefix);
        found.next().filter(|_| found.next().is_none())
    })
}

fn suggestions(command: &Command, word: &str) -> Vec<String> {
    let word = word.to_lowercase();
    let names = command.get_subcommands().map(Command::get_name);
    names
        .filter(|name| *name != "help")
        .filter(|name| name.starts_with(&word) || edit_distance(name, &word) <= DISTANCE_MAX)
        .map(str::to_owned)
        .collect()
}

/// Returns the number of letters to insert, remove or replace to turn one word into another.
fn edit_distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (line, letter) in one.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], line + 1);
        for (column, other_letter) in other.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other_letter);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests {
    use clap::ArgAction;

    use super::*;
    use crate::flags::as_etcdctl;

    fn program() -> Command {
        let switch = |name| Arg::new(name).long(name).action(ArgAction::SetTrue);
        let value = |name| Arg::new(name).long(name).action(ArgAction::Set);
        let lease = Command::new("lease")
            .subcommand(Command::new("timetolive").arg(switch("keys")))
            .subcommand(Command::new("grant"));
        let get = Command::new("get")
            .arg(value("limit"))
            .arg(switch("prefix"));
        let command = Command::new("etcdctl")
            .arg(value("endpoints").global(true))
            .arg(value("write-out").short('w').global(true))
            .arg(switch("hex").global(true))
            .subcommand(lease)
            .subcommand(get)
            .subcommand(Command::new("put"));
        as_etcdctl(command)
    }

    fn read(line: &str) -> CommandLine {
        let arguments = format!("etcdctl {line}");
        CommandLine::read(&program(), arguments.split(' ').map(OsString::from))
    }

    #[test]
    fn flags_may_precede_their_subcommand() {
        for (line, expected) in [
            ("get a --limit=1", "get a --limit=1"),
            ("--limit=1 get a", "get --limit=1 a"),
            ("--limit 1 get a", "get --limit 1 a"),
            ("-w json --hex get a", "get -w json --hex a"),
            ("-wjson get a", "get -wjson a"),
            ("--endpoints get get a", "get --endpoints get a"),
            (
                "lease --keys=true timetolive 1",
                "lease timetolive --keys=true 1",
            ),
            (
                "--keys=true lease timetolive 1",
                "lease timetolive --keys=true 1",
            ),
            ("--hex le t 1", "le t --hex 1"),
            ("get -- put", "get -- put"),
            ("-- get a", "-- get a"),
        ] {
            let line = read(line);
            let arguments: Vec<_> = line.arguments.iter().skip(1).collect();
            let expected: Vec<OsString> = expected.split(' ').map(OsString::from).collect();
            assert_eq!(arguments, expected.iter().collect::<Vec<_>>());
            assert!(line.unknown.is_none(), "{line:?}");
        }
    }

    /// If a switch of a subcommand precedes the subcommand, it takes the name as its value.
    #[test]
    fn a_word_that_is_no_subcommand_gets_suggestions() {
        let text = |line: &str| {
            let line = read(line);
            assert!(line.is_unknown());
            line.unknown_command()
        };
        assert_eq!(
            text("gett a"),
            "unknown command \"gett\" for \"etcdctl\"\n\nDid you mean this?\n\tget\n"
        );
        assert_eq!(
            text("--prefix get abcdef"),
            "unknown command \"abcdef\" for \"etcdctl\""
        );
        let nested = read("lease gran 1 2");
        assert!(nested.unknown.is_none(), "a unique beginning is enough");
        let nested = read("lease gramt 1");
        assert!(!nested.is_unknown());
        assert!(
            nested
                .unknown_command()
                .ends_with("for \"etcdctl lease\"\n\nDid you mean this?\n\tgrant\n")
        );
    }

    #[test]
    fn the_command_of_another_program_is_named() {
        let other_program = Command::new("fatedutl")
            .subcommand(Command::new("lease").subcommand(Command::new("dump")));
        assert_eq!(
            read("lease dump x").advice(&other_program),
            "Use 'fatedutl lease dump', which needs no server."
        );
        assert_eq!(
            read("lease gramt x").advice(&other_program),
            "Run 'etcdctl lease --help' for usage."
        );
    }

    #[test]
    fn distances_count_letters() {
        for (one, other, expected) in [("get", "gett", 1), ("lease", "laese", 2), ("", "ab", 2)] {
            assert_eq!(edit_distance(one, other), expected);
        }
    }
}
