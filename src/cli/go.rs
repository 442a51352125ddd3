//! Formats and parses text like Go's standard library, because scripts compare the output.

use std::{fmt::Write, io, path::Path, time::Duration};

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Formats a string like `%q`: in quotes, with Go's escapes.
pub fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => text.push_str("\\\""),
                '\\' => text.push_str("\\\\"),
                '\x07' => text.push_str("\\a"),
                '\x08' => text.push_str("\\b"),
                '\x0c' => text.push_str("\\f"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                '\x0b' => text.push_str("\\v"),
                printable if is_printable(printable) => text.push(printable),
                ' '..='\u{7f}' | '\0'..='\x1f' => {
                    let _ = write!(text, "\\x{:02x}", u32::from(character));
                }
                '\u{80}'..='\u{ffff}' => {
                    let _ = write!(text, "\\u{:04x}", u32::from(character));
                }
                _ => {
                    let _ = write!(text, "\\U{:08x}", u32::from(character));
                }
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text.push('"');
    text
}

/// Returns true if the character needs no escape, like `strconv.IsPrint`.
fn is_printable(character: char) -> bool {
    match character.general_category_group() {
        GeneralCategoryGroup::Separator => character == ' ',
        group => group != GeneralCategoryGroup::Other,
    }
}

/// Appends a string like `encoding/json`, with escapes for HTML.
pub fn json_string(text: &str, into: &mut String) {
    into.push('"');
    for character in text.chars() {
        match character {
            '"' => into.push_str("\\\""),
            '\\' => into.push_str("\\\\"),
            '\x08' => into.push_str("\\b"),
            '\x0c' => into.push_str("\\f"),
            '\n' => into.push_str("\\n"),
            '\r' => into.push_str("\\r"),
            '\t' => into.push_str("\\t"),
            '\0'..='\x1f' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                let _ = write!(into, "\\u{:04x}", u32::from(character));
            }
            _ => into.push(character),
        }
    }
    into.push('"');
}

/// Formats a duration like Go: `1m2.5s`, `3.2ms`.
pub fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let fraction = |value: u128, unit: u128| {
        let rest = value % unit;
        if rest == 0 {
            return (value / unit).to_string();
        }
        let digits = unit.ilog10() as usize;
        let rest = format!("{rest:0digits$}");
        format!("{}.{}", value / unit, rest.trim_end_matches('0'))
    };
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", fraction(nanos, 1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", fraction(nanos, 1_000_000)),
        _ => {
            let seconds = duration.as_secs();
            let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
            let rest = fraction(nanos % 60_000_000_000, 1_000_000_000);
            match (hours, minutes) {
                (0, 0) => format!("{rest}s"),
                (0, _) => format!("{minutes}m{rest}s"),
                (_, _) => format!("{hours}h{minutes}m{rest}s"),
            }
        }
    }
}

/// Formats the id of a lease like `%016x`. A negative id keeps its sign, as [`parse_int`] requires.
pub fn lease_id(id: i64) -> String {
    match id < 0 {
        true => format!("-{:015x}", id.unsigned_abs()),
        false => format!("{id:016x}"),
    }
}

/// Parses a signed number. Errors have Go's text.
pub fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    let error_text = |reason| {
        format!(
            "strconv.ParseInt: parsing {}: {reason}",
            quoted(text.as_bytes())
        )
    };
    let digits = text.trim_start_matches(['+', '-']);
    if digits.is_empty()
        || text.len() > digits.len() + 1
        || !digits.chars().all(|c| c.is_digit(radix))
    {
        return Err(error_text("invalid syntax"));
    }
    i64::from_str_radix(text, radix).map_err(|_| error_text("value out of range"))
}

/// Parses an unsigned number. Errors have Go's text.
pub fn parse_uint(text: &str, radix: u32) -> Result<u64, String> {
    let error_text = |reason| {
        format!(
            "strconv.ParseUint: parsing {}: {reason}",
            quoted(text.as_bytes())
        )
    };
    if text.is_empty() || !text.chars().all(|c| c.is_digit(radix)) {
        return Err(error_text("invalid syntax"));
    }
    u64::from_str_radix(text, radix).map_err(|_| error_text("value out of range"))
}

/// Formats the error of a file operation: `open FILE: no such file or directory`.
pub fn file_error(operation: &str, path: &Path, error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    format!(
        "{operation} {}: {}{rest}",
        path.display(),
        first.to_lowercase()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_as_go_does() {
        let quoted = |text: &[u8]| quoted(text);
        assert_eq!(quoted("a\"b\\c 値".as_bytes()), r#""a\"b\\c 値""#);
        assert_eq!(
            quoted(b"\x00\x07\n\x7f\xff\xfe"),
            r#""\x00\a\n\x7f\xff\xfe""#
        );
        assert_eq!(
            quoted("\u{a0}\u{200b}e\u{301}".as_bytes()),
            "\"\\u00a0\\u200be\u{301}\""
        );
        assert_eq!(quoted(b"it's"), r#""it's""#);
        assert_eq!(quoted("\u{e0001}".as_bytes()), r#""\U000e0001""#);
    }

    #[test]
    fn durations_read_as_gos() {
        for (nanos, text) in [
            (0, "0s"),
            (999, "999ns"),
            (1_500, "1.5µs"),
            (2_345_678, "2.345678ms"),
            (1_000_000_000, "1s"),
            (62_500_000_000, "1m2.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ] {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
        }
    }

    #[test]
    fn numbers_are_refused_in_gos_words() {
        assert_eq!(parse_int("-12", 10), Ok(-12));
        let syntax = parse_int("x", 10).unwrap_err();
        assert_eq!(syntax, r#"strconv.ParseInt: parsing "x": invalid syntax"#);
        let range = parse_int("9223372036854775808", 10).unwrap_err();
        assert!(range.ends_with("value out of range"), "{range}");
        assert_eq!(parse_uint("ff", 16), Ok(255));
        assert!(parse_uint("-1", 16).is_err());
    }
}
