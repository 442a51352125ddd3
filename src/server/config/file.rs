//! Parses the configuration file: YAML with the names of flags as keys, as in etcd.
//!
//! The result is the same table of flags that arguments and variables produce, so the same rules
//! apply afterwards. Invariant: any content results in a table or an error, never in a panic.

use std::collections::BTreeMap;

use super::{
    flags::{self, Flag, FlagKind, FlagSupport},
    redaction::redact_flag,
    values::{check, signed, unsigned},
    yaml::{self, YamlKey, YamlNode, YamlValue},
};

/// Content of a configuration file.
#[derive(Debug, Default)]
pub(crate) struct FileContent {
    /// Values by the name of their flag.
    pub values: BTreeMap<&'static str, String>,
    /// Entries of the values that are YAML lists, by the name of their flag.
    pub lists: BTreeMap<&'static str, Vec<String>>,
    /// Flags whose value is an empty text.
    pub empty: Vec<&'static str>,
    /// Unknown keys, in the order of the file.
    pub unknown: Vec<String>,
    /// Line of the first content after the first YAML document.
    pub ignored_line: Option<usize>,
    /// Keys for which etcd uses the value of a later `<<`.
    pub ambiguous_keys: Vec<YamlKey>,
}

/// A section, with its keys and their flags. The flag is empty if the key has no effect.
type Section = (&'static str, &'static [(&'static str, &'static str)]);

const SECTIONS: &[Section] = &[
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("auto-tls", "auto-tls"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
            ("skip-client-san-verification", ""),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            (
                "skip-client-san-verification",
                "peer-skip-client-san-verification",
            ),
        ],
    ),
    (
        "socket-options",
        &[
            ("reuse-port", "socket-reuse-port"),
            ("reuse-address", "socket-reuse-address"),
        ],
    ),
    // etcd does not document these keys, but sets the fields of its Go structures from them.
    (
        "clienttlsinfo",
        &[
            ("crlfile", "client-crl-file"),
            ("allowedcn", "client-cert-allowed-cn"),
            ("allowedhostname", "client-cert-allowed-hostname"),
        ],
    ),
    (
        "peertlsinfo",
        &[
            ("crlfile", "peer-crl-file"),
            ("allowedcn", "peer-cert-allowed-cn"),
            ("allowedhostname", "peer-cert-allowed-hostname"),
        ],
    ),
    ("discovery-config", &[("token", "discovery-token")]),
    (
        "discovery-config/client",
        &[
            ("endpoints", "discovery-endpoints"),
            ("request-timeout", "discovery-request-timeout"),
            ("dial-timeout", "discovery-dial-timeout"),
            ("keepalive-time", "discovery-keepalive-time"),
            ("keepalive-timeout", "discovery-keepalive-timeout"),
            ("max-request-bytes", ""),
            ("max-recv-bytes", ""),
        ],
    ),
    (
        "discovery-config/client/secure",
        &[
            ("cert", "discovery-cert"),
            ("key", "discovery-key"),
            ("cacert", "discovery-cacert"),
            ("server-name", "discovery-server-name"),
            ("insecure-transport", "discovery-insecure-transport"),
            (
                "insecure-skip-tls-verify",
                "discovery-insecure-skip-tls-verify",
            ),
        ],
    ),
    (
        "discovery-config/client/auth",
        &[
            ("username", "discovery-user"),
            ("password", "discovery-password"),
        ],
    ),
];

/// Parses a configuration file.
pub(crate) fn parse(bytes: &[u8]) -> Result<FileContent, String> {
    let file = yaml::read(bytes)?;
    let mut content = FileContent {
        ignored_line: file.ignored_line,
        ambiguous_keys: file.ambiguous_keys,
        ..FileContent::default()
    };
    match file.root {
        None => {}
        Some(document) if document.is_null() => {}
        Some(document) => content.read_section("", &document)?,
    }
    Ok(content)
}

impl FileContent {
    fn read_section(&mut self, path: &str, section: &YamlNode) -> Result<(), String> {
        let YamlValue::Section(entries) = &section.value else {
            let key_path = if path.is_empty() { "the file" } else { path };
            return Err(format!(
                "line {}: invalid {key_path}: it must consist of keys and values",
                section.line
            ));
        };
        for (key, value) in entries.iter() {
            let key_path = match path {
                "" => key.name.clone(),
                path => format!("{path}/{}", key.name),
            };
            if value.is_null() {
                // YAML reads `{key:value}` as one key without a value. The value may be a secret.
                let name = key_path
                    .split_once(':')
                    .map(|(name, _)| format!("{name}:..."));
                self.unknown.extend(name);
                continue;
            }
            // Keys are not case-sensitive, as in Go.
            let lower = key_path.to_lowercase();
            if SECTIONS.iter().any(|(section, _)| *section == lower) {
                self.read_section(&lower, value)?;
                continue;
            }
            match flag_for_key(path, &key.name.to_lowercase()) {
                Some("") => {}
                Some(name) => {
                    let flag = flags::find(name).expect("sections name flags of the table");
                    self.read_flag(flag, &key_path, value)?;
                }
                None => self.unknown.push(key_path),
            }
        }
        Ok(())
    }

    fn read_flag(
        &mut self,
        flag: &'static Flag,
        key_path: &str,
        value: &YamlNode,
    ) -> Result<(), String> {
        // A setting without effect may have any form.
        if flag.support == FlagSupport::Removed {
            self.values.insert(flag.name, String::new());
            return Ok(());
        }
        if flag.kind == FlagKind::Deprecation {
            return Ok(());
        }
        let line = value.line;
        let text = to_flag_value(flag, &value.value).ok_or_else(|| {
            format!(
                "line {line}: {key_path}: the value must be {}",
                expected_type(flag.kind)
            )
        })?;
        if let Some(character) = yaml::find_confusable(&text) {
            let text = redact_flag(flag, &text);
            return Err(format!(
                "line {line}: {key_path}: the value {text:?} contains {character:?}, probably \
                 from a word processor or a web page; replace it with an ASCII quote or space"
            ));
        }
        if let YamlValue::List(parts) = &value.value {
            let entries = parts.iter().filter_map(scalar_text).collect();
            self.lists.insert(flag.name, entries);
        }
        // An empty text selects the default.
        if text.is_empty() {
            self.empty.push(flag.name);
            return Ok(());
        }
        check(flag, &text).map_err(|reason| {
            let text = redact_flag(flag, &text);
            format!("line {line}: {key_path}: invalid value {text:?}: {reason}")
        })?;
        // Keys in another letter case, and keys of a section, set the same flag.
        match self.values.insert(flag.name, text.clone()) {
            Some(earlier) if earlier != text => Err(format!(
                "line {line}: {key_path}: an earlier key sets --{} to another value; remove one",
                flag.name
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// Flags that are useful only on a command line. etcd has no keys for them either.
const FLAGS_WITHOUT_KEY: [&str; 3] = ["config-file", "version", "discovery-fallback"];

/// Returns the name of the flag for a key. Empty if the key has no effect, `None` if it is unknown.
fn flag_for_key(path: &str, key: &str) -> Option<&'static str> {
    if path.is_empty() {
        let flag = flags::find(key).map(|flag| flag.name);
        return flag.filter(|name| !FLAGS_WITHOUT_KEY.contains(name));
    }
    let (_, keys) = SECTIONS.iter().find(|(section, _)| *section == path)?;
    let (_, name) = keys.iter().find(|(candidate, _)| *candidate == key)?;
    Some(name)
}

/// Returns the value in the form of the command line, or `None` if its type does not fit the flag.
fn to_flag_value(flag: &Flag, value: &YamlValue) -> Option<String> {
    let text = match (flag.kind, value) {
        // Text in a block ends with a line break.
        (_, YamlValue::Text(text) | YamlValue::Plain(text)) => text.trim_end_matches(['\r', '\n']),
        (FlagKind::List | FlagKind::Urls | FlagKind::Origins, YamlValue::List(parts)) => {
            let parts: Option<Vec<String>> = parts.iter().map(scalar_text).collect();
            return Some(parts?.join(","));
        }
        (_, YamlValue::List(_) | YamlValue::Section(_)) => return None,
    };
    if text.is_empty() {
        return Some(String::new());
    }
    match flag.kind {
        FlagKind::Duration => match parse_integer(text) {
            // Less than 10 ms was meant as seconds or hours. Without a unit, only 0 is accepted.
            Some(number) if flag.name.ends_with("retention") && number.len() < 8 => Some(number),
            Some(nanos) => Some(format!("{nanos}ns")),
            None => Some(text.to_owned()),
        },
        FlagKind::Bool => match text.to_ascii_lowercase().as_str() {
            "true" | "on" | "yes" | "y" => Some("true".to_owned()),
            "false" | "off" | "no" | "n" => Some("false".to_owned()),
            _ => None,
        },
        FlagKind::Unsigned | FlagKind::Unsigned32 | FlagKind::Signed => parse_integer(text),
        FlagKind::Text
        | FlagKind::File
        | FlagKind::List
        | FlagKind::Urls
        | FlagKind::Origins
        | FlagKind::Gates
        | FlagKind::ClusterState
        | FlagKind::Fallback
        | FlagKind::Deprecation => Some(text.to_owned()),
    }
}

fn scalar_text(node: &YamlNode) -> Option<String> {
    match &node.value {
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text.clone()),
        YamlValue::List(_) | YamlValue::Section(_) => None,
    }
}

/// Returns a whole number in decimal digits. Accepts exponents, because Helm charts write
/// 8.589934592e+09 for a large number.
fn parse_integer(text: &str) -> Option<String> {
    /// Limit up to which `f64` represents every whole number.
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    let plain = text.replace('_', "");
    let integer = signed(&plain).map(|number| number.to_string());
    let integer = integer.or_else(|_| unsigned(&plain).map(|number| number.to_string()));
    if let Ok(digits) = integer {
        return Some(digits);
    }
    let number: f64 = plain.parse().ok()?;
    let is_integer = number.fract() == 0.0 && number.abs() <= EXACT_MAX;
    is_integer.then(|| format!("{number:.0}"))
}

fn expected_type(kind: FlagKind) -> &'static str {
    match kind {
        FlagKind::Bool => "true or false",
        FlagKind::Unsigned | FlagKind::Unsigned32 | FlagKind::Signed => "a whole number",
        FlagKind::Duration => "a number of nanoseconds, or a string such as \"5s\"",
        FlagKind::List | FlagKind::Urls | FlagKind::Origins => {
            "a list, or a comma-separated string"
        }
        FlagKind::Text
        | FlagKind::File
        | FlagKind::Gates
        | FlagKind::ClusterState
        | FlagKind::Fallback
        | FlagKind::Deprecation => "a string",
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<FileContent, String> {
        super::parse(text.as_bytes())
    }

    #[test]
    fn values_arrive_as_flags() {
        let content = parse(
            "name: 'a'\n\
             data-dir:\n\
             snapshot-count: 7\n\
             pre-vote: off\n\
             watch-progress-notify-interval: 5000000000\n\
             grpc-keepalive-interval: 1m\n\
             log-outputs: [stdout, /x]\n\
             host-whitelist: a,b\n\
             auto-compaction-retention: 1\n\
             Quota-Backend-Bytes: 8.589934592e+09\n\
             max-txn-ops: \"64\"\n\
             compaction-sleep-interval: 1e+07\n\
             GRPC-Keepalive-Timeout: -0x10\n\
             v2-deprecation: whatever\n\
             listen-peer-urls: [http://a:1, http://b:1]\n\
             initial-cluster-token: >\n  \
               folded\n\
             proxy: 'off'\n\
             peer-transport-security:\n  \
               auto-tls: false\n  \
               cert-file:\n\
             socket-options:\n  \
               reuse-port: true\n\
             discovery-config:\n  \
               token: t\n  \
               client:\n    \
                 endpoints: [a:1, b:2]\n    \
                 dial-timeout: 7000000000\n    \
                 auth: {username: u}\n",
        );
        let content = content.unwrap();
        let expected = [
            ("auto-compaction-retention", "1"),
            ("compaction-sleep-interval", "10000000ns"),
            ("discovery-dial-timeout", "7000000000ns"),
            ("discovery-endpoints", "a:1,b:2"),
            ("discovery-token", "t"),
            ("discovery-user", "u"),
            ("grpc-keepalive-interval", "1m"),
            ("grpc-keepalive-timeout", "-16ns"),
            ("host-whitelist", "a,b"),
            ("initial-cluster-token", "folded"),
            ("listen-peer-urls", "http://a:1,http://b:1"),
            ("log-outputs", "stdout,/x"),
            ("max-txn-ops", "64"),
            ("name", "a"),
            ("peer-auto-tls", "false"),
            ("pre-vote", "false"),
            ("proxy", ""),
            ("quota-backend-bytes", "8589934592"),
            ("snapshot-count", "7"),
            ("socket-reuse-port", "true"),
            ("watch-progress-notify-interval", "5000000000ns"),
        ];
        let values: Vec<(&str, &str)> = content
            .values
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        assert_eq!(values, expected);
        assert!(content.unknown.is_empty());
    }

    #[test]
    fn revocation_lists_are_read_as_in_etcd() {
        let content = parse("ClientTLSInfo: {CRLFile: a}\nPeerTLSInfo: {CRLFile: b}").unwrap();
        assert_eq!(content.values["client-crl-file"], "a");
        assert_eq!(content.values["peer-crl-file"], "b");
    }

    #[test]
    fn allowed_names_are_read_from_the_structures_of_etcd() {
        let text = "ClientTLSInfo: {AllowedCN: a}\nPeerTLSInfo: {AllowedHostname: b}";
        let content = parse(text).unwrap();
        assert_eq!(content.values["client-cert-allowed-cn"], "a");
        assert_eq!(content.values["peer-cert-allowed-hostname"], "b");
    }

    #[test]
    fn every_key_of_a_section_is_a_flag() {
        for (section, keys) in SECTIONS {
            for (key, name) in *keys {
                let known = name.is_empty() || flags::find(name).is_some();
                assert!(known, "{section}/{key}");
            }
        }
    }

    #[test]
    fn a_key_without_a_space_after_its_colon_is_reported_without_its_value() {
        let content = super::parse(b"{name: a, discovery-password:secret}").unwrap();
        assert_eq!(content.unknown, ["discovery-password:..."]);
    }

    #[test]
    fn bad_values_and_unknown_keys_are_reported() {
        for (text, reason) in [
            ("- a", "the file"),
            ("name: [a]", "name: the value must be a string"),
            (
                "pre-vote: maybe",
                "pre-vote: the value must be true or false",
            ),
            (
                "name: a\nsnapshot-count: 7.5",
                "line 2: snapshot-count: the value must be a whole number",
            ),
            (
                "name: \u{201C}a\u{201D}",
                "line 1: name: the value \"\u{201C}a\u{201D}\" contains",
            ),
            (
                "auto-compaction-min-retention: 3600",
                "invalid value \"3600\": parse error",
            ),
            (
                "snapshot-count: -7",
                "snapshot-count: invalid value \"-7\": parse error",
            ),
            (
                "peer-transport-security: x",
                "invalid peer-transport-security",
            ),
            ("listen-peer-urls: ftp://x", "URL scheme must be"),
            (
                "name: a\nName: b",
                "line 2: Name: an earlier key sets --name",
            ),
            (
                "cert-file: a\nclient-transport-security: {cert-file: b}",
                "line 2: client-transport-security/cert-file: an earlier key",
            ),
            ("a: [", "error converting YAML to JSON: yaml: "),
        ] {
            let refused = parse(text).unwrap_err();
            assert!(refused.contains(reason), "{text}: {refused}");
        }
        let content = parse("nonsense: 1\nclient-transport-security: {nope: 2}\nversion: true");
        let unknown = content.unwrap().unknown;
        assert_eq!(
            unknown,
            ["nonsense", "client-transport-security/nope", "version"]
        );
        for empty in ["", "# only words\n", "---\n"] {
            assert!(parse(empty).unwrap().values.is_empty());
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[a-z:\\[\\]{}&*!|>'\"% \\n-]{0,40}") {
            let _ = parse(&text);
        }
    }
}
