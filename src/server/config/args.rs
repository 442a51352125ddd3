//! Parses flags and `ETCD_*` variables by etcd's rules.
//!
//! A flag begins with one dash or two. Its value follows as `--flag value` or `--flag=value`, and a
//! boolean flag needs none. The last occurrence of a flag applies, except that feature gates
//! accumulate. Setting both a flag and its variable is an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use super::{
    file,
    files::{SETTINGS_BYTES_MAX, read_bytes},
    flags::{self, Flag, FlagKind, FlagSupport, GROUPS},
    redaction::{is_secret, redact_assignment, redact_flag},
    values::{check, is_path, parse_bool, parse_nanos, signed, unsigned},
};

/// Given flags and variables, checked for their syntax.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Args {
    values: BTreeMap<&'static str, String>,
    /// Entries of the lists in the configuration file. They may contain commas.
    lists: BTreeMap<&'static str, Vec<String>>,
    /// Variables that set a flag, with their values in the form that may be logged.
    pub used_variables: Vec<(String, String)>,
    /// Names of variables that look like flags but are not. Their values are not kept, because they
    /// may be passwords of other programs.
    pub unknown_variables: Vec<String>,
    /// Given flags of former versions, each with a note on its replacement.
    pub former: Vec<(&'static str, String)>,
    /// Path of the configuration file, if one is used. It replaces all flags and variables.
    pub file: Option<String>,
    /// Unknown keys of the file.
    pub unknown_keys: Vec<String>,
    /// Names of the flags and variables that are ignored because of the file.
    pub(crate) overridden: Vec<String>,
    /// Line of the first content of the file after its first YAML document.
    pub(crate) ignored_line: Option<usize>,
    /// Keys of the file for which etcd uses the value of a later `<<`.
    pub(super) ambiguous_keys: Vec<super::yaml::YamlKey>,
    /// Flags whose value in the file is an empty text.
    empty_in_file: Vec<&'static str>,
}

/// Flags whose variables are not read as flags. Images set `ETCD_VERSION` to their own version, and
/// `config_file` reads `ETCD_CONFIG_FILE`.
const FLAGS_WITHOUT_VARIABLE: [&str; 2] = ["version", "config-file"];

/// The flag that a configuration file does not replace, so that etcd's file can remain unchanged.
const FROM_ETCD: &str = "from-etcd";
const FROM_ETCD_VARIABLE: &str = "ETCD_FROM_ETCD";

/// Reason why the program ends before the server starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EarlyExit {
    /// Print the text to standard output and exit with status 0.
    Print(String),
    /// Print the text to standard error and exit with status 2.
    Usage(String),
    /// Log the text and exit with status 1.
    Fatal(String),
}

impl Args {
    /// Parses arguments, without the program's name, and variables.
    pub fn parse(
        arguments: impl IntoIterator<Item = String>,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, EarlyExit> {
        let mut args = Self::default();
        args.read_arguments(arguments.into_iter())?;
        if args.bool("version") {
            return Err(EarlyExit::Print(version_text()));
        }
        let variables: Vec<(String, String)> = variables.into_iter().collect();
        match args.config_file(&variables) {
            Some(path) => {
                let mut file = Self {
                    overridden: args.overridden_by_file(&path, &variables),
                    ..Self::from_file(path)?
                };
                let own = |(name, _): &(String, String)| name == FROM_ETCD_VARIABLE;
                args.read_variables(variables.into_iter().filter(own))?;
                file.values.extend(args.values.remove_entry(FROM_ETCD));
                Ok(file)
            }
            None => {
                args.read_variables(variables)?;
                args.validate()
            }
        }
    }

    fn validate(mut self) -> Result<Self, EarlyExit> {
        self.translate_deprecated();
        self.reject_unsupported_flags()?;
        Ok(self)
    }

    /// Returns the path of the configuration file. The flag takes precedence over the variable.
    fn config_file(&self, variables: &[(String, String)]) -> Option<String> {
        let flag = self.values.get("config-file").cloned();
        let variable = || {
            let found = variables
                .iter()
                .find(|(name, _)| name == "ETCD_CONFIG_FILE");
            found.map(|(_, path)| path.clone())
        };
        flag.filter(|path| !path.is_empty())
            .or_else(variable)
            .filter(|path| !path.is_empty())
    }

    /// Returns the names of the given flags and variables that the file at `path` replaces.
    fn overridden_by_file(&self, path: &str, variables: &[(String, String)]) -> Vec<String> {
        let flags = self.values.keys();
        let flags = flags.filter(|name| !FLAGS_WITHOUT_VARIABLE.contains(name));
        let flags = flags.filter(|name| **name != FROM_ETCD);
        let is_setting = |(name, value): &&(String, String)| match name.as_str() {
            "ETCD_VERSION" | FROM_ETCD_VARIABLE => false,
            "ETCD_CONFIG_FILE" => value != path,
            name => flags::all().any(|flag| variable_name(flag) == name),
        };
        let variables = variables.iter().filter(|(_, value)| !value.is_empty());
        let variables = variables.filter(is_setting).map(|(name, _)| name.clone());
        let flags = flags.map(|name| format!("--{name}"));
        flags.chain(variables).collect()
    }

    fn from_file(path: String) -> Result<Self, EarlyExit> {
        let bytes = read_bytes(Path::new(&path), SETTINGS_BYTES_MAX)
            .map_err(|error| EarlyExit::Fatal(open_error_text(&path, &error)))?;
        Self::from_content(path, &bytes)
    }

    /// Parses the content of a configuration file.
    pub(crate) fn from_content(path: String, bytes: &[u8]) -> Result<Self, EarlyExit> {
        let content = file::parse(bytes).map_err(|reason| {
            EarlyExit::Fatal(format!("failed to verify flags: {path}: {reason}"))
        })?;
        let args = Self {
            values: content.values,
            lists: content.lists,
            file: Some(path),
            unknown_keys: content.unknown,
            ignored_line: content.ignored_line,
            ambiguous_keys: content.ambiguous_keys,
            empty_in_file: content.empty,
            ..Self::default()
        };
        args.validate()
    }

    /// Returns true if an argument or the file sets the flag to an empty text.
    pub(super) fn is_set_empty(&self, name: &str) -> bool {
        self.text(name).is_empty() && (self.is_set(name) || self.empty_in_file.contains(&name))
    }

    /// Returns true if the flag was set by an argument, a variable or the file.
    pub fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns the value of any flag, or its default.
    pub fn text(&self, name: &str) -> &str {
        let flag = flags::find(name).expect("the flag is in the table");
        self.values.get(name).map_or(flag.default, String::as_str)
    }

    /// Returns the parts of a list without empty and repeated ones.
    pub fn list(&self, name: &str) -> Vec<&str> {
        let mut seen = BTreeSet::from([""]);
        let parts = self.text(name).split(',').map(str::trim);
        parts.filter(|part| seen.insert(*part)).collect()
    }

    /// Returns all entries of a list, including empty ones. Does not split those of a YAML list.
    pub(crate) fn entries(&self, name: &str) -> Vec<&str> {
        match (self.lists.get(name), self.text(name)) {
            (Some(entries), _) if !entries.is_empty() => {
                entries.iter().map(String::as_str).collect()
            }
            (_, "") => Vec::new(),
            (_, text) => text.split(',').map(str::trim).collect(),
        }
    }

    /// Returns the value of a boolean flag.
    pub fn bool(&self, name: &str) -> bool {
        parse_bool(self.text(name)).expect("the value was validated during parsing")
    }

    /// Returns the value of an unsigned flag.
    pub fn unsigned(&self, name: &str) -> u64 {
        unsigned(self.text(name)).expect("the value was validated during parsing")
    }

    /// Returns the value of a signed flag.
    pub fn signed(&self, name: &str) -> i64 {
        signed(self.text(name)).expect("the value was validated during parsing")
    }

    /// Returns the value of a flag with a duration. Negative durations become zero.
    pub fn duration(&self, name: &str) -> Duration {
        Duration::from_nanos(u64::try_from(self.nanos(name)).unwrap_or(0))
    }

    /// Returns a duration in nanoseconds, for flags that distinguish negative values from zero.
    pub fn nanos(&self, name: &str) -> i64 {
        parse_nanos(self.text(name)).expect("the value was validated during parsing")
    }

    /// Returns the flags without effect that are set to a value other than their default.
    pub fn inert(&self) -> Vec<&'static str> {
        let non_default = |flag: &&Flag| {
            let value = self.values.get(flag.name);
            flag.support == FlagSupport::Ignored && value.is_some_and(|value| value != flag.default)
        };
        flags::all()
            .filter(non_default)
            .map(|flag| flag.name)
            .collect()
    }

    /// Replaces the value of a flag.
    pub(crate) fn replace(&mut self, name: &'static str, value: String) {
        self.values.insert(name, value);
    }

    fn read_arguments(
        &mut self,
        mut arguments: impl Iterator<Item = String>,
    ) -> Result<(), EarlyExit> {
        let mut previous_flag: Option<&Flag> = None;
        while let Some(argument) = arguments.next() {
            let (name, inline) = match flag_body(&argument).map(|body| body.split_once('=')) {
                Some(Some((name, value))) => (name, Some(value.to_owned())),
                Some(None) => (flag_body(&argument).unwrap_or_default(), None),
                None if argument == "--" => match arguments.next() {
                    Some(rest) => return Err(positional_error(&rest, previous_flag)),
                    None => return Ok(()),
                },
                None => return Err(positional_error(&argument, previous_flag)),
            };
            if name == "help" || name == "h" {
                return Err(EarlyExit::Print(help_text()));
            }
            let flag = flags::find(name).ok_or_else(|| unknown_flag_error(name, previous_flag))?;
            previous_flag = Some(flag);
            let value = match inline {
                Some(value) => value,
                None if flag.kind == FlagKind::Bool => "true".to_owned(),
                None => match arguments.next() {
                    Some(value) => value,
                    None => return Err(usage(&format!("flag needs an argument: -{name}"))),
                },
            };
            check(flag, &value).map_err(|reason| {
                let (noun, preposition) = match flag.kind {
                    FlagKind::Bool => ("boolean value", "for"),
                    _ => ("value", "for flag"),
                };
                let value = redact_flag(flag, &value);
                // Without its value, a flag takes the next one.
                let value = match value.starts_with('-') {
                    true => redact_assignment(&value),
                    false => value.clone(),
                };
                usage(&format!(
                    "invalid {noun} {value:?} {preposition} -{name}: {reason}"
                ))
            })?;
            self.set(flag, value);
        }
        Ok(())
    }

    fn read_variables(
        &mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), EarlyExit> {
        let mut conflict = None;
        let mut values = Vec::new();
        for (name, value) in variables {
            if !name.starts_with("ETCD_") {
                continue;
            }
            // A file of variables that was saved on Windows leaves carriage returns in the values.
            let value = value.trim_end_matches(['\r', '\n']).to_owned();
            let flag = flags::all().find(|flag| variable_name(flag) == name);
            match flag.filter(|flag| !FLAGS_WITHOUT_VARIABLE.contains(&flag.name)) {
                // etcd no longer has these flags, so it does not check their variables.
                Some(flag)
                    if flag.is_deprecated()
                        && (self.values.contains_key(flag.name)
                            || check(flag, &value).is_err()) =>
                {
                    self.unknown_variables.push(name);
                }
                Some(flag) if self.values.contains_key(flag.name) => {
                    conflict = conflict.or(Some(name));
                }
                Some(_) | None if value.is_empty() => {}
                Some(_) if value.contains(char::REPLACEMENT_CHARACTER) => {
                    let text = format!("invalid value for {name}: it is not UTF-8; convert it");
                    return Err(EarlyExit::Fatal(text));
                }
                Some(flag) => {
                    check(flag, &value).map_err(|reason| {
                        let value = redact_flag(flag, &value);
                        EarlyExit::Fatal(format!("invalid value {value:?} for {name}: {reason}"))
                    })?;
                    self.used_variables
                        .push((name, redact_flag(flag, &value).into_owned()));
                    values.push((flag, value));
                }
                None => self.unknown_variables.push(name),
            }
        }
        if let Some(name) = conflict {
            return Err(EarlyExit::Fatal(format!(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag)): {name}"
            )));
        }
        for (flag, value) in values {
            self.set(flag, value);
        }
        Ok(())
    }

    fn set(&mut self, flag: &'static Flag, value: String) {
        let value = match flag.kind {
            // An empty list of URLs selects the default, as in etcd.
            FlagKind::Urls if value.is_empty() => flag.default.to_owned(),
            FlagKind::Gates if self.is_set(flag.name) => {
                format!("{},{value}", self.text(flag.name))
            }
            _ => value,
        };
        self.values.insert(flag.name, value);
    }

    /// Sets the replacements of flags from former versions, unless those are set themselves.
    fn translate_deprecated(&mut self) {
        for flag in flags::all().filter(|flag| flag.is_deprecated()) {
            let Some(value) = self.values.get(flag.name).cloned() else {
                continue;
            };
            let message = match flag.support {
                FlagSupport::Alias(name) => {
                    self.values.entry(name).or_insert(value);
                    format!("use --{name}")
                }
                FlagSupport::Gate(gate) => {
                    let enabled =
                        parse_bool(&value).expect("the value was validated during parsing");
                    let gates = self.values.entry("feature-gates").or_default();
                    let matches_gate =
                        |part: &str| part.split('=').next().map(str::trim) == Some(gate);
                    if !gates.split(',').any(matches_gate) {
                        *gates = format!("{gates},{gate}={enabled}");
                    }
                    format!("use --feature-gates={gate}={enabled}")
                }
                FlagSupport::Removed => "it has no effect".to_owned(),
                FlagSupport::Supported | FlagSupport::Ignored | FlagSupport::Unsupported => {
                    continue;
                }
            };
            self.former.push((flag.name, message));
        }
    }

    fn reject_unsupported_flags(&self) -> Result<(), EarlyExit> {
        for flag in flags::all().filter(|flag| flag.support == FlagSupport::Unsupported) {
            // `--initial-cluster` names the members, so discovery is not needed.
            let is_overridden = flag.name == "discovery" && self.is_set("initial-cluster");
            if self.text(flag.name) != flag.default && !is_overridden {
                let name = flag.name;
                let text = format!("--{name} is not supported by this version; remove it");
                return Err(EarlyExit::Fatal(text));
            }
        }
        Ok(())
    }
}

/// Returns the name and value of a flag without its dashes. `None` for `-`, `--` and arguments that
/// are not flags.
fn flag_body(argument: &str) -> Option<&str> {
    let body = argument.strip_prefix('-')?;
    let body = body.strip_prefix('-').unwrap_or(body);
    (!body.is_empty()).then_some(body)
}

/// Formats the error for an unreadable configuration file. If the value is the content of a file
/// instead of its path, it is not printed.
fn open_error_text(path: &str, error: &std::io::Error) -> String {
    match is_path(path) && !path.contains(": ") {
        true => format!("open {path}: {error}"),
        false => "the configuration file must be given by its path, not by its content".to_owned(),
    }
}

/// Rejects an argument that belongs to no flag. If it follows a secret, it is not printed, because
/// it may be a part of that secret.
fn positional_error(argument: &str, previous_flag: Option<&Flag>) -> EarlyExit {
    EarlyExit::Fatal(match previous_flag.filter(|flag| is_secret(flag)) {
        Some(flag) => unexpected_word_text(flag),
        None => format!("{:?} is not a valid flag", redact_assignment(argument)),
    })
}

/// Rejects an unknown flag. If it follows a secret, it is not printed, because it may be a part of
/// that secret.
fn unknown_flag_error(name: &str, previous_flag: Option<&Flag>) -> EarlyExit {
    let is_name_char =
        |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let end = name
        .find(|character| !is_name_char(character))
        .unwrap_or(name.len());
    usage(&match previous_flag.filter(|flag| is_secret(flag)) {
        Some(flag) => unexpected_word_text(flag),
        None if name.is_empty() || name.starts_with('-') => {
            format!("bad flag syntax: --{}", &name[..end])
        }
        None => format!("flag provided but not defined: -{}", &name[..end]),
    })
}

fn unexpected_word_text(flag: &Flag) -> String {
    let name = flag.name;
    format!(
        "the argument after --{name} is not a valid flag; put values with spaces between \
             quotes"
    )
}

fn usage(problem: &str) -> EarlyExit {
    EarlyExit::Usage(format!(
        "{problem}\n\
         Usage:\n\n  \
         fated [flags]\n    Start a member.\n\n  \
         fated --version\n    Show the version.\n\n  \
         fated -h | --help\n    Show all flags.\n"
    ))
}

fn variable_name(flag: &Flag) -> String {
    format!("ETCD_{}", flag.name.replace('-', "_").to_uppercase())
}

fn version_text() -> String {
    format!(
        "etcd Version: {}\nfated Version: {}\nGit SHA: {}\nRust Version: {}\nOS/Arch: {}/{}\n",
        crate::config::ETCD_VERSION,
        crate::config::FATED_VERSION,
        crate::config::FATED_COMMIT,
        env!("CARGO_PKG_RUST_VERSION"),
        std::env::consts::OS,
        std::env::consts::ARCH,
    )
}

fn help_text() -> String {
    let mut text = "Usage: fated [flags]\n       \
        fated chaos -- COMMAND  runs tests against a cluster with seeded faults\n       \
        fated gateway start     forwards TCP connections to members\n       \
        fated grpc-proxy start  combines the requests of many clients\n\n\
        Each flag can also be given as a variable: --some-flag is ETCD_SOME_FLAG.\n"
        .to_owned();
    for (group, flags) in GROUPS {
        if flags.iter().all(Flag::is_deprecated) {
            continue;
        }
        text += &format!("\n{group}:\n");
        for flag in flags.iter().filter(|flag| !flag.is_deprecated()) {
            let (name, default, help) = (flag.name, flag.default, flag.full_help());
            text += &format!("  --{name} '{default}'\n    {help}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{super::gates::FeatureGates, *};

    fn parse(arguments: &[&str]) -> Result<Args, EarlyExit> {
        Args::parse(arguments.iter().map(|text| (*text).to_owned()), [])
    }

    fn with_variables(arguments: &[&str], variables: &[(&str, &str)]) -> Result<Args, EarlyExit> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Args::parse(arguments, variables)
    }

    #[test]
    fn the_table_is_consistent() {
        let names: Vec<&str> = flags::all().map(|flag| flag.name).collect();
        let distinct: BTreeSet<&str> = names.iter().copied().collect();
        assert_eq!(names.len(), distinct.len(), "a flag stands twice");
        for flag in flags::all() {
            assert_eq!(
                check(flag, flag.default),
                Ok(()),
                "default of {}",
                flag.name
            );
        }
    }

    #[test]
    fn every_form_of_a_flag_is_understood() {
        let forms: [&[&str]; 6] = [
            &["--name=a"],
            &["--name", "a"],
            &["-name=a"],
            &["-name", "a"],
            &["--name=b", "--name=a"],
            &["--name", "-x", "-name", "a", "--"],
        ];
        for form in forms {
            assert_eq!(parse(form).unwrap().text("name"), "a", "{form:?}");
        }
        assert_eq!(
            parse(&["--initial-cluster=a=b"])
                .unwrap()
                .text("initial-cluster"),
            "a=b"
        );
        assert!(parse(&["--pre-vote"]).unwrap().bool("pre-vote"));
        assert!(!parse(&["--pre-vote=false"]).unwrap().bool("pre-vote"));
        assert!(
            !parse(&["--pre-vote", "--pre-vote=0"])
                .unwrap()
                .bool("pre-vote")
        );
        let defaults = parse(&[]).unwrap();
        assert_eq!(defaults.unsigned("election-timeout"), 1000);
        assert!(!defaults.is_set("name"));
    }

    #[test]
    fn wrong_arguments_end_with_etcds_words() {
        let cases: [(&[&str], &str); 12] = [
            (
                &["--initial-cluster-state=old"],
                "invalid value \"old\" for flag -initial-cluster-state: invalid value; valid \
                 values are \"new\", \"existing\"\n",
            ),
            (
                &["--v2-deprecation=soon"],
                "invalid value \"soon\" for flag -v2-deprecation: invalid value; valid values \
                 are \"not-yet\", ",
            ),
            (
                &["--feature-gates=Nope=true"],
                "invalid value \"Nope=true\" for flag -feature-gates: unrecognized feature gate: \
                 Nope; ",
            ),
            (
                &["--listen-peer-urls", "ftp://a:1"],
                "invalid value \"ftp://a:1\" for flag -listen-peer-urls: URL scheme must be http, \
                 https, unix, or unixs: ftp://a:1\n",
            ),
            (&["--nope"], "flag provided but not defined: -nope\n"),
            (&["--name"], "flag needs an argument: -name\n"),
            (&["---name=a"], "bad flag syntax: ---name\n"),
            (&["--=a"], "bad flag syntax: --\n"),
            (
                &["--pre-vote=maybe"],
                "invalid boolean value \"maybe\" for -pre-vote: parse error\n",
            ),
            (
                &["--snapshot-count=-1"],
                "invalid value \"-1\" for flag -snapshot-count: parse error\n",
            ),
            (
                &["--max-concurrent-streams", "4294967296"],
                "invalid value \"4294967296\" for flag -max-concurrent-streams: strconv.ParseUint: \
                 parsing \"4294967296\": value out of range\n",
            ),
            (
                &["--grpc-keepalive-interval=5"],
                "invalid value \"5\" for flag -grpc-keepalive-interval: parse error\n",
            ),
        ];
        for (arguments, expected) in cases {
            match parse(arguments) {
                Err(EarlyExit::Usage(text)) => assert!(text.starts_with(expected), "{text}"),
                other => panic!("{arguments:?} gave {other:?}"),
            }
        }
        for arguments in [
            &[" --discovery-password=hunter2"][..],
            &["--snapshot-count", "--discovery-password=hunter2"],
        ] {
            let error = format!("{:?}", parse(arguments).unwrap_err());
            assert!(error.contains("--discovery-password=***"), "{error}");
        }
        let stray = EarlyExit::Fatal("\"false\" is not a valid flag".to_owned());
        assert_eq!(parse(&["--pre-vote", "false"]), Err(stray));
        assert!(
            parse(&["--force-new-cluster"])
                .unwrap()
                .bool("force-new-cluster")
        );
    }

    #[test]
    fn version_and_help_print_and_end() {
        for arguments in [["--version"], ["-version"]] {
            match parse(&arguments) {
                Err(EarlyExit::Print(text)) => {
                    let first = text.lines().next().unwrap();
                    let number = first.strip_prefix("etcd Version: ").unwrap();
                    assert_eq!(number.split('.').count(), 3);
                    assert!(text.contains("\nfated Version: "));
                }
                other => panic!("{other:?}"),
            }
        }
        let Err(EarlyExit::Print(help)) = parse(&["-h"]) else {
            panic!("-h prints");
        };
        let inert = "Maximum number of WAL files; fated removes them automatically. Accepted; \
                     has no effect";
        assert!(help.contains(inert));
        let now = flags::all().filter(|flag| !flag.is_deprecated());
        assert!(now.count() > 100);
        for flag in flags::all() {
            let matches_gate = help.contains(&format!("\n  --{} '", flag.name));
            assert_eq!(matches_gate, !flag.is_deprecated(), "{}", flag.name);
        }
    }

    #[test]
    fn variables_set_flags_and_must_not_contradict_them() {
        let variables = [
            ("ETCD_NAME", "v"),
            ("ETCD_PRE_VOTE", "false"),
            ("ETCD_DATA_DIR", ""),
            ("ETCD_UNSUPPORTED_ARCH", "arm64"),
            ("HOME", "x"),
        ];
        let args = with_variables(&[], &variables).unwrap();
        assert_eq!(args.text("name"), "v");
        assert!(args.is_set("name") && !args.bool("pre-vote"));
        assert!(!args.is_set("data-dir"));
        assert_eq!(args.unknown_variables, ["ETCD_UNSUPPORTED_ARCH"]);
        // Variables that images and Compose files set.
        let variables = [
            ("ETCD_VERSION", "3.5.1"),
            ("ETCD_ENABLE_V2", "true"),
            ("ETCD_V2_DEPRECATION", "not-yet"),
            ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "none"),
            ("ETCD_PORT", "tcp://10.0.0.1:2379"),
            ("ETCD_NAME", "v\r"),
            ("ETCD_DISCOVERY", "https://discovery.example/1"),
        ];
        let args = with_variables(&["--initial-cluster=v=http://h:1"], &variables).unwrap();
        assert_eq!(args.text("name"), "v");
        assert_eq!(args.unknown_variables.len(), 3);
        let single = with_variables(&[], &variables);
        assert!(matches!(single, Err(EarlyExit::Fatal(text)) if text.contains("--discovery is")));
        let both = with_variables(&["--name=a"], &[("ETCD_NAME", "a")]);
        assert!(matches!(both, Err(EarlyExit::Fatal(text)) if text.contains("ETCD_NAME")));
        let wrong = with_variables(&[], &[("ETCD_SNAPSHOT_COUNT", "many")]);
        assert!(
            matches!(wrong, Err(EarlyExit::Fatal(text)) if text.contains("ETCD_SNAPSHOT_COUNT"))
        );
    }

    #[test]
    fn ignored_flags_are_reported_only_if_changed() {
        let args = parse(&["--cors=*", "--downgrade-check-time=1m", "--max-wals=9"]);
        let mut inert = args.unwrap().inert();
        inert.sort_unstable();
        assert_eq!(inert, ["downgrade-check-time", "max-wals"]);
    }

    #[test]
    fn deprecated_flags_set_their_replacements() {
        let args = parse(&[
            "--experimental-watch-progress-notify-interval=5s",
            "--experimental-compaction-batch-limit=7",
            "--compaction-batch-limit=8",
            "--experimental-initial-corrupt-check",
            "--experimental-enable-lease-checkpoint=true",
            "--feature-gates=LeaseCheckpointPersist=true,LeaseCheckpoint=false",
            "--force=whatever",
        ])
        .unwrap();
        assert_eq!(
            args.duration("watch-progress-notify-interval"),
            Duration::from_secs(5)
        );
        assert_eq!(args.signed("compaction-batch-limit"), 8);
        let gates = FeatureGates::parse(args.text("feature-gates")).unwrap();
        assert_eq!(
            gates.non_default(),
            ["InitialCorruptCheck=true", "LeaseCheckpointPersist=true"]
        );
        assert_eq!(args.former.len(), 5);
        for flag in flags::all() {
            if let FlagSupport::Alias(name) = flag.support {
                let target = flags::find(name).expect("an alias stands for a flag");
                assert_eq!((target.kind, target.default), (flag.kind, flag.default));
            }
        }
    }

    #[test]
    fn a_file_replaces_all_other_flags_and_variables() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.yml").display().to_string();
        std::fs::write(
            &path,
            "snapshot-count: 5\nwhat: 1\nexperimental-max-learners: 3",
        )
        .unwrap();
        let flag = format!("--config-file={path}");
        let variables = [("ETCD_NAME", "v"), ("ETCD_NONSENSE", "x")];
        for (arguments, variables) in [
            (vec!["--name=a", &flag], variables.to_vec()),
            (
                vec!["--name=a"],
                vec![("ETCD_CONFIG_FILE", &*path), variables[0]],
            ),
        ] {
            let args = with_variables(&arguments, &variables).unwrap();
            assert_eq!(args.unsigned("snapshot-count"), 5);
            assert_eq!(args.signed("max-learners"), 3);
            assert_eq!(args.text("name"), "default");
            assert_eq!(args.file.as_deref(), Some(&*path));
            assert_eq!(args.unknown_keys, ["what"]);
            assert!(args.used_variables.is_empty() && args.unknown_variables.is_empty());
        }
        let wrong = parse(&["--config-file=/nowhere", "--name=a"]);
        assert!(
            matches!(wrong, Err(EarlyExit::Fatal(text)) if text.starts_with("open /nowhere: "))
        );
        std::fs::write(&path, "discovery: https://discovery.example/1").unwrap();
        assert!(
            matches!(parse(&[&flag]), Err(EarlyExit::Fatal(text)) if text.contains("--discovery"))
        );
    }

    /// The flags that kubeadm passes to every member must be accepted.
    #[test]
    fn kubeadms_flags_are_read() {
        let args = parse(&[
            "--feature-gates=InitialCorruptCheck=true",
            "--watch-progress-notify-interval=5s",
            "--listen-metrics-urls=http://127.0.0.1:2381",
            "--snapshot-count=10000",
        ]);
        let args = args.unwrap();
        assert!(args.is_set("feature-gates") && args.is_set("listen-metrics-urls"));
    }

    #[test]
    fn repeated_feature_gates_accumulate() {
        let args = parse(&[
            "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true",
            "--feature-gates=LeaseCheckpoint=false",
        ]);
        let gates = FeatureGates::parse(args.unwrap().text("feature-gates")).unwrap();
        assert!(gates.enabled("InitialCorruptCheck") && !gates.enabled("LeaseCheckpoint"));
    }

    #[test]
    fn lists_are_deduplicated() {
        let args = parse(&["--log-outputs=a, b,,a"]).unwrap();
        assert_eq!(args.list("log-outputs"), ["a", "b"]);
    }
}
