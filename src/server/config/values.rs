//! Parses values of flags like Go, with Go's error texts.

use std::time::Duration;

use super::{
    files::reject_url,
    flags::{Flag, FlagKind, FlagSupport},
    gates::FeatureGates,
    urls::Url,
};

/// Values of `--v2-deprecation`, including that of version 3.5, which Compose files still contain.
const V2_DEPRECATION_STAGES: [&str; 5] = [
    "not-yet",
    "write-only",
    "write-only-skip-check",
    "write-only-drop-data",
    "gone",
];

/// Maximum length of a path in Linux.
const PATH_BYTES_MAX: usize = 4096;
/// Maximum length of a file name in Linux.
const NAME_BYTES_MAX: usize = 255;

/// Rejects an invalid value of a flag.
pub(crate) fn check(flag: &Flag, value: &str) -> Result<(), String> {
    if flag.support == FlagSupport::Removed {
        return Ok(());
    }
    let parsed = |is_valid: bool| if is_valid { Ok(()) } else { Err("parse error") };
    let checked = match flag.kind {
        FlagKind::Text | FlagKind::List => Ok(()),
        FlagKind::File if is_path(value) => reject_url(value),
        FlagKind::File => {
            Err("it is the content of a file; write that to a file and give its path")
        }
        FlagKind::Bool => parsed(parse_bool(value).is_some()),
        FlagKind::Duration => parsed(parse_nanos(value).is_some()),
        FlagKind::Unsigned => unsigned(value).map(drop),
        FlagKind::Signed => signed(value).map(drop),
        FlagKind::Unsigned32 => return unsigned32(value).map(drop),
        FlagKind::Urls if value.is_empty() => Ok(()), // the default applies, as in etcd
        FlagKind::Urls => return urls(value).map(drop),
        FlagKind::Origins if value == "*" => Ok(()),
        FlagKind::Origins => return urls(value).map(drop),
        FlagKind::Gates => return FeatureGates::parse(value).map(drop),
        FlagKind::ClusterState => return check_choice(value, &["new", "existing"]),
        FlagKind::Fallback => return check_choice(value, &["exit", "proxy"]),
        FlagKind::Deprecation => {
            return value
                .split(',')
                .try_for_each(|stage| check_choice(stage, &V2_DEPRECATION_STAGES));
        }
    };
    checked.map_err(str::to_owned)
}

fn check_choice(value: &str, choices: &[&str]) -> Result<(), String> {
    match choices.contains(&value) {
        true => Ok(()),
        false => Err(format!("invalid value; {}", valid_values_text(choices))),
    }
}

/// Returns the part of an error text that lists the valid values.
pub(crate) fn valid_values_text(values: &[&str]) -> String {
    let quoted: Vec<String> = values.iter().map(|value| format!("{value:?}")).collect();
    format!("valid values are {}", quoted.join(", "))
}

/// Returns false for the content of a file, which users sometimes pass instead of its path: PEM, or
/// base64 as in Kubernetes Secrets.
pub fn is_path(value: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    let looks_encoded = value.len() > 64 && !value.starts_with('/') && value.bytes().all(is_base64);
    value.len() < PATH_BYTES_MAX
        && value.split('/').all(|name| name.len() <= NAME_BYTES_MAX)
        && !value.contains("-----BEGIN")
        && !value.contains(char::is_control)
        && !looks_encoded
}

/// Parses URLs separated by commas. Sorts them and removes duplicates. An empty part is an error.
pub(crate) fn urls(value: &str) -> Result<Vec<Url>, String> {
    let parts: Vec<&str> = value.split(',').collect();
    // A comma in a password leaves its first part without the `@` by which errors recognize it.
    let has_cut_user = |part: &&str| part.contains('@') && !part.contains("://");
    if parts.iter().skip(1).any(has_cut_user) && Url::parse_all(&parts).is_err() {
        return Err("a URL is invalid; remove its user and password".to_owned());
    }
    let mut urls = Url::parse_all(&parts)?;
    urls.sort_by_key(ToString::to_string);
    urls.dedup();
    Ok(urls)
}

/// Parses a boolean. Accepts the same values as Go.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a number like Go with base 0: decimal, or with the prefix `0x`, `0o`, `0b` or `0`.
/// Underscores may separate digits.
pub(crate) fn unsigned(text: &str) -> Result<u64, &'static str> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = match lower.get(..2) {
        Some("0x") => (&lower[2..], 16),
        Some("0o") => (&lower[2..], 8),
        Some("0b") => (&lower[2..], 2),
        Some(two) if two.starts_with('0') => (&lower[1..], 8),
        Some(_) | None => (&*lower, 10),
    };
    // An underscore may follow a prefix or a digit.
    let has_prefix = digits.len() < lower.len();
    let misplaced =
        digits.ends_with('_') || digits.contains("__") || (!has_prefix && digits.starts_with('_'));
    let digits = digits.replace('_', "");
    if misplaced || digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err("parse error");
    }
    u64::from_str_radix(&digits, radix).map_err(|_| "value out of range")
}

/// Parses a signed number like Go with base 0.
pub(crate) fn signed(text: &str) -> Result<i64, &'static str> {
    const RANGE: &str = "value out of range";
    match text.strip_prefix('-') {
        Some(rest) => 0_i64.checked_sub_unsigned(unsigned(rest)?).ok_or(RANGE),
        None => {
            let value = unsigned(text.strip_prefix('+').unwrap_or(text))?;
            i64::try_from(value).map_err(|_| RANGE)
        }
    }
}

/// Parses a 32-bit number. Its flag has more detailed error texts than others.
pub(crate) fn unsigned32(text: &str) -> Result<u32, String> {
    let message = |reason| format!("strconv.ParseUint: parsing {text:?}: {reason}");
    match unsigned(text) {
        Ok(value) => u32::try_from(value).map_err(|_| message("value out of range")),
        Err("parse error") => Err(message("invalid syntax")),
        Err(reason) => Err(message(reason)),
    }
}

/// Parses a duration in Go's format. Returns `None` if it is invalid or negative.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let nanos = u64::try_from(parse_nanos(text)?).ok()?;
    Some(Duration::from_nanos(nanos))
}

/// Parses a duration in Go's format, in nanoseconds: an optional sign, then one or more numbers,
/// each with a unit and an optional fraction. `0` needs no unit.
pub(crate) fn parse_nanos(text: &str) -> Option<i64> {
    let (is_negative, text) = match text.strip_prefix('-') {
        Some(text) => (true, text),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if text == "0" {
        return Some(0);
    }
    if text.is_empty() {
        return None;
    }
    let mut rest = text;
    let mut nanos: i128 = 0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(end);
        let unit_end = tail
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let scale: i128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        nanos = nanos.checked_add(scale_decimal(number, scale)?)?;
        rest = tail;
    }
    i64::try_from(if is_negative { -nanos } else { nanos }).ok()
}

fn scale_decimal(number: &str, scale: i128) -> Option<i128> {
    /// Further digits amount to less than a nanosecond, even in hours.
    const FRACTION_DIGITS_MAX: usize = 18;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.len() + fraction.len() == 0 || fraction.contains('.') {
        return None;
    }
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let parse = |digits: &str| match digits {
        "" => Some(0),
        digits => digits.parse::<i128>().ok(),
    };
    let digits = u32::try_from(fraction.len()).ok()?;
    let part = parse(fraction)?.checked_mul(scale)? / 10_i128.pow(digits);
    parse(whole)?.checked_mul(scale)?.checked_add(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_with_a_comma_is_not_shown() {
        for value in [
            "http://u:secret,x@a:1",
            "http://b:1,http://u:a,secret,c@a:1",
        ] {
            assert!(!urls(value).unwrap_err().contains("secret"));
        }
    }

    #[test]
    fn durations_are_gos() {
        let cases = [
            ("0", 0),
            ("300ms", 300_000_000),
            ("1.5s", 1_500_000_000),
            ("1h2m3s", 3_723_000_000_000),
            (".5us", 500),
            ("10µs", 10_000),
            ("+7ns", 7),
        ];
        for (text, nanos) in cases {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_nanos(nanos)),
                "{text}"
            );
        }
        for text in [
            "",
            "5",
            "s",
            "1x",
            "-",
            "--1s",
            "1..2s",
            ".s",
            "9999999999h",
            "1s2",
        ] {
            assert_eq!(parse_nanos(text), None, "{text}");
        }
        for (text, nanos) in [
            ("-0", 0),
            ("-1.5us", -1500),
            ("0.12345678901234567890123s", 123_456_789),
        ] {
            assert_eq!(parse_nanos(text), Some(nanos), "{text}");
        }
        assert_eq!(parse_duration("-1s"), None);
    }

    #[test]
    fn numbers_are_gos() {
        let cases = [
            ("0", 0),
            ("17", 17),
            ("0x1F", 31),
            ("010", 8),
            ("0b11", 3),
            ("8_589_934_592", 8_589_934_592),
            ("0x_ff", 255),
            ("0_7", 7),
        ];
        for (text, value) in cases {
            assert_eq!(unsigned(text), Ok(value), "{text}");
        }
        assert_eq!(signed("-0x10"), Ok(-16));
        assert_eq!(signed("-9223372036854775808"), Ok(i64::MIN));
        for text in [
            "", "-", "1e3", "0x", "08", "1 ", "--1", "é", "_1", "1_", "1__0", "0_", "0x_", "-_1",
        ] {
            assert_eq!(signed(text), Err("parse error"), "{text}");
        }
        assert_eq!(unsigned("18446744073709551616"), Err("value out of range"));
        assert_eq!(signed("9223372036854775808"), Err("value out of range"));
    }

    #[test]
    fn the_content_of_a_file_is_no_path() {
        let encoded = "MC4CAQAwBQYDK2VwBCIEIOabcd/LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCg==";
        for text in [
            "-----BEGIN PRIVATE KEY-----",
            "a\nb",
            encoded,
            &"x".repeat(256),
        ] {
            assert!(!is_path(text), "{text}");
        }
        for text in ["", "key.pem", "/etc/fated/key.pem", "C:\\a b\\ü"] {
            assert!(is_path(text), "{text}");
        }
    }

    #[test]
    fn urls_are_sorted_and_deduplicated() {
        let urls = urls("http://b:1, http://a:2,http://b:1").unwrap();
        let texts: Vec<String> = urls.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["http://a:2", "http://b:1"]);
        assert!(super::urls("http://a:1,").is_err());
    }
}
