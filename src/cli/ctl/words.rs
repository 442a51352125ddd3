//! Splits input lines of `txn` and `watch` into words, and parses comparisons of a transaction.

use bytes::Bytes;
use fated_proto::etcdserverpb::{
    Compare,
    compare::{CompareResult, CompareTarget, TargetUnion},
};

use crate::{failure::Failure, go};

/// Splits a line into words. Quotes keep spaces, and Go's escapes apply within double quotes.
pub fn split(line: &str) -> Result<Vec<Vec<u8>>, Failure> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.chars().next() {
        let (word, remainder) = match first {
            '"' if has_closing_quote(rest) => unquote(rest).map_err(Failure::input)?,
            '\'' if rest[1..].contains('\'') => {
                let end = rest[1..].find('\'').unwrap_or_default() + 1;
                (rest.as_bytes()[1..end].to_vec(), &rest[end + 1..])
            }
            '"' | '\'' => {
                // A quote without an end is ignored.
                rest = rest[1..].trim_ascii_start();
                continue;
            }
            _ => {
                let end = rest.find(|it: char| it.is_ascii_whitespace());
                let end = end.unwrap_or(rest.len());
                (rest.as_bytes()[..end].to_vec(), &rest[end..])
            }
        };
        words.push(word);
        rest = remainder.trim_ascii_start();
    }
    Ok(words)
}

fn has_closing_quote(text: &str) -> bool {
    let mut is_escaped = false;
    for character in text.chars().skip(1) {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => return true,
            _ => {}
        }
    }
    false
}

/// Parses a string in double quotes, or in backquotes without escapes. Returns it and the text
/// after it.
fn unquote(text: &str) -> Result<(Vec<u8>, &str), String> {
    if let Some((raw, rest)) = text.strip_prefix('`').and_then(|it| it.split_once('`')) {
        return Ok((raw.as_bytes().to_vec(), rest));
    }
    let mut rest = text.strip_prefix('"').ok_or("expected quoted string")?;
    let mut bytes = Vec::new();
    loop {
        let character = rest.chars().next().ok_or("unexpected EOF")?;
        rest = &rest[character.len_utf8()..];
        match character {
            '"' => return Ok((bytes, rest)),
            '\\' => rest = parse_escape(rest, &mut bytes)?,
            _ => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Parses an escape sequence after its backslash. Returns the text after it.
fn parse_escape<'a>(text: &'a str, into: &mut Vec<u8>) -> Result<&'a str, String> {
    let syntax = || "invalid syntax".to_owned();
    let kind = text.chars().next().ok_or("unexpected EOF")?;
    let remainder = &text[kind.len_utf8()..];
    let number = |text: &'a str, digits: usize, radix| {
        let number = text.get(..digits).ok_or_else(syntax)?;
        let number = u32::from_str_radix(number, radix).map_err(|_| syntax())?;
        Ok::<_, String>((number, &text[digits..]))
    };
    let (number, remainder) = match kind {
        'x' => number(remainder, 2, 16)?,
        '0'..='7' => number(text, 3, 8)?,
        'u' | 'U' => {
            let (number, remainder) = number(remainder, if kind == 'u' { 4 } else { 8 }, 16)?;
            let character = char::from_u32(number).ok_or_else(syntax)?;
            into.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            return Ok(remainder);
        }
        _ => {
            let names = ['a', 'b', 'f', 'n', 'r', 't', 'v', '\\', '"'];
            let at = names
                .iter()
                .position(|name| *name == kind)
                .ok_or_else(syntax)?;
            (u32::from(b"\x07\x08\x0c\n\r\t\x0b\\\""[at]), remainder)
        }
    };
    into.push(u8::try_from(number).map_err(|_| syntax())?);
    Ok(remainder)
}

/// Parses a comparison of a transaction: `mod("key") > "0"`.
pub fn comparison(line: &str) -> Result<Compare, Failure> {
    let malformed = |reason: &str| Failure::input(format!("malformed comparison: {line}{reason}"));
    let (name, rest) = line.split_once('(').ok_or_else(|| malformed(""))?;
    // The error contains the parts that could be parsed.
    let (mut key, mut result, mut value) = (Vec::new(), "", None);
    if let Ok((read, rest)) = unquote(rest.trim_start()) {
        key = read;
        if let Some(rest) = rest.strip_prefix(')') {
            let rest = rest.trim_start();
            let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            result = &rest[..end];
            if let Ok((read, rest)) = unquote(rest[end..].trim_start()) {
                // Other text is ignored, as in etcdctl. A lost condition would permit a write.
                let has_another = rest.contains("(\"") || rest.contains("(`");
                if has_another && !rest.trim_start().starts_with('#') {
                    return Err(malformed(" (write each comparison on its own line)"));
                }
                value = Some(read);
            }
        }
    }
    let value = value.ok_or_else(|| {
        malformed(&format!("; got {name}({}) {result} \"\"", go::quoted(&key)))
            .with_advice(format!("expected {name}(\"key\") = \"value\""))
    })?;
    let result = match result {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => {
            return Err(malformed(&format!(
                " (unknown operator {result}; use =, !=, < or >)"
            )));
        }
    };
    let text = String::from_utf8_lossy(&value).into_owned();
    let number = |radix| {
        let to_failure = |_| Failure::input(format!("invalid txn compare request: {line}"));
        go::parse_int(&text, radix).map_err(to_failure)
    };
    let (target, union) = match name {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // Lease ids are hexadecimal, as in all output.
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return Err(malformed(&format!(" (unknown target {name})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: Bytes::from(key),
        target_union: Some(union),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a key with such a space does not become a range.
    #[test]
    fn spaces_outside_of_ascii_belong_to_a_word() {
        let words = split("del \u{3000}a\u{a0}z").unwrap();
        assert_eq!(words, ["del", "\u{3000}a\u{a0}z"].map(str::as_bytes));
    }

    #[test]
    fn lines_are_cut_at_spaces_outside_of_quotes() {
        let words = |line| {
            let words = split(line).unwrap();
            words
                .iter()
                .map(|word| String::from_utf8_lossy(word).into_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            words(r#"put a "b c" 'd "e' f"g"#),
            ["put", "a", "b c", "d \"e", "f\"g"]
        );
        assert_eq!(words(r#""\x41\u00e9\101\n\"" "#), ["Aé\x41\n\""]);
        assert_eq!(words("  "), Vec::<String>::new());
        assert_eq!(words("\" a"), ["a"]);
        assert!(split(r#""\q""#).is_err());
        assert!(split(r#""\xé""#).is_err());
    }

    #[test]
    fn conditions_are_read() {
        let read = comparison(r#"mod("a b") > "0""#).unwrap();
        assert_eq!(
            (&read.key[..], read.result()),
            (&b"a b"[..], CompareResult::Greater)
        );
        assert_eq!(read.target_union, Some(TargetUnion::ModRevision(0)));
        let lease = comparison(r#"lease("a") != "ff""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(255)));
        let raw = comparison(r#"val(`a`) = `"\n"`"#).unwrap();
        let value = TargetUnion::Value(Bytes::from_static(br#""\n""#));
        assert_eq!((&raw.key[..], raw.target_union), (&b"a"[..], Some(value)));
        for wrong in [
            "",
            "mod",
            r#"mod("a")"#,
            r#"mod("a") > 0"#,
            r#"mod("a") >= "0""#,
            r#"size("a") > "0""#,
            r#"ver("a") > "x""#,
            r#"mod("a") = "1" && mod("b") = "2""#,
            "mod(`a`) = `1` && mod(`b`) = `2`",
            r#"mod(""#,
            "val(\"é",
        ] {
            assert!(comparison(wrong).is_err(), "{wrong}");
        }
    }
}
