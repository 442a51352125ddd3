//! Settings of the log. They are parsed first, so that everything else can be logged.

use fated_core::kernel::effect::LogLevel;

use super::{args::Args, values::valid_values_text};
use crate::host::log::{Log, LogFormat, LogOutput, Rotation};

/// Format and outputs of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogConfig {
    /// Lowest level that is written.
    pub level_min: LogLevel,
    /// Format of the lines.
    pub format: LogFormat,
    /// Outputs, each of which receives all lines.
    pub outputs: Vec<LogOutput>,
}

/// Opens the log that the flags configure.
pub(crate) fn open_log(args: &Args) -> Result<Log, String> {
    let config = log_config(args)?;
    Log::open(config.level_min, config.format, &config.outputs).map_err(|error| error.to_string())
}

/// Returns the settings of the log from the flags.
pub(crate) fn log_config(args: &Args) -> Result<LogConfig, String> {
    match args.text("logger") {
        "zap" => {}
        "capnslog" => return Err("--logger=capnslog is removed in v3.5".to_owned()),
        other => {
            return Err(format!(
                "unknown logger option {other:?}; {}",
                valid_values_text(&["zap"])
            ));
        }
    }
    let level = args.text("log-level");
    // zap's names of the levels, in any letter case.
    let level_min = match level.to_ascii_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "info" | "" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        // For etcd's panic and fatal, this server writes one line of level error before it exits.
        "error" | "dpanic" | "panic" | "fatal" => LogLevel::Error,
        _ => {
            let levels = valid_values_text(&["debug", "info", "warn", "error", "panic", "fatal"]);
            return Err(format!("unrecognized level: {level:?}; {levels}"));
        }
    };
    let format = match args.text("log-format") {
        "json" | "" => LogFormat::Json,
        "console" => LogFormat::Console,
        other => {
            return Err(format!(
                "unknown log format: {other}, supported values json, console"
            ));
        }
    };
    Ok(LogConfig {
        level_min,
        format,
        outputs: log_outputs(args)?,
    })
}

/// Returns the output of the audit log, or `None` if it is disabled.
pub(crate) fn audit_output(args: &Args) -> Result<Option<LogOutput>, String> {
    match args.text("audit-log") {
        "" => Ok(None),
        "stdout" => Ok(Some(LogOutput::Stdout)),
        "stderr" => Ok(Some(LogOutput::Stderr)),
        path if path.ends_with('/') => Err(format!(
            "--audit-log names a directory, {path}; give the path of a file"
        )),
        path => {
            let rotation = rotation(args.text("log-rotation-config-json"))?;
            Ok(Some(LogOutput::Rotated(path.to_owned(), rotation)))
        }
    }
}

const ROTATION_OUTPUT_ERROR: &str =
    "--log-outputs requires a single file path when --log-rotate-config-json is defined";
const JOURNAL: &str = "systemd/journal";
/// If this file is among the outputs, the others receive nothing either, as in etcd.
const NULL_DEVICE: &str = "/dev/null";

fn log_outputs(args: &Args) -> Result<Vec<LogOutput>, String> {
    let mut outputs = args.list("log-outputs");
    if outputs.is_empty() {
        outputs.push("default");
    }
    if outputs.contains(&"default") && outputs.len() > 1 {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned());
    }
    if outputs.contains(&JOURNAL) && outputs.len() > 1 {
        return Err(format!(
            "running with systemd/journal but other '--log-outputs' values ({outputs:?}) are \
             configured with 'default'; override 'default' value with something else"
        ));
    }
    let rotation = match args.bool("enable-log-rotation") {
        true => Some(rotation(args.text("log-rotation-config-json"))?),
        false => None,
    };
    let is_file = |output: &&&str| !["default", "stderr", "stdout"].contains(*output);
    let files = outputs.iter().filter(is_file).count();
    if rotation.is_some() && (files > 1 || (outputs.len() == 1 && files == 0)) {
        return Err(ROTATION_OUTPUT_ERROR.to_owned());
    }
    if outputs.contains(&NULL_DEVICE) {
        return Ok(vec![LogOutput::File(NULL_DEVICE.to_owned())]);
    }
    let outputs = outputs.into_iter().map(|output| {
        Ok(match (output, rotation) {
            ("default" | "stderr", _) => LogOutput::Stderr,
            ("stdout", _) => LogOutput::Stdout,
            (JOURNAL, _) => LogOutput::Journal,
            (path, Some(rotation)) => LogOutput::Rotated(file_path(path)?, rotation),
            (path, None) => LogOutput::File(file_path(path)?),
        })
    });
    outputs.collect()
}

/// Returns the path of a log file, which may be given as a URL: `file:///var/log/fated.log`.
pub(super) fn file_path(output: &str) -> Result<String, String> {
    let Some((scheme, rest)) = output.split_once("://") else {
        return Ok(output.to_owned());
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let is_local = host.is_empty() || host.eq_ignore_ascii_case("localhost");
    if !scheme.eq_ignore_ascii_case("file") || !is_local || path.contains(['?', '#']) {
        return Err(format!(
            "--log-outputs: cannot write to {output}; give a path, or file:///path"
        ));
    }
    Ok(path.to_owned())
}

/// Parses the settings of log rotation, in the JSON that etcd passes to its library. Names may have
/// any letter case. Null and negative values set no limit.
fn rotation(text: &str) -> Result<Rotation, String> {
    let json: serde_json::Value = serde_json::from_str(text)
        .map_err(|error| format!("improperly formatted log rotation config: {error}"))?;
    let invalid_field = |name: &str| {
        format!("invalid log rotation config: json: cannot unmarshal the value of {name}")
    };
    let no_fields = serde_json::Map::new();
    let fields = match &json {
        serde_json::Value::Null => &no_fields,
        json => json
            .as_object()
            .ok_or_else(|| invalid_field("the top-level object"))?,
    };
    let field = |name: &str| {
        let exact = fields.get(name);
        let any_case = || {
            fields
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
        };
        let value = exact.or_else(|| any_case().map(|(_, value)| value));
        value.filter(|value| !value.is_null())
    };
    let number = |name: &str| match field(name) {
        None => Ok(0),
        Some(value) if value.as_i64().is_some_and(i64::is_negative) => Ok(0),
        Some(value) => value.as_u64().ok_or_else(|| invalid_field(name)),
    };
    let flag = |name: &str| match field(name) {
        None => Ok(false),
        Some(value) => value.as_bool().ok_or_else(|| invalid_field(name)),
    };
    Ok(Rotation {
        megabytes_max: number("maxsize")?,
        days_max: u32::try_from(number("maxage")?).map_err(|_| invalid_field("maxage"))?,
        files_max: usize::try_from(number("maxbackups")?)
            .map_err(|_| invalid_field("maxbackups"))?,
        local_time: flag("localtime")?,
        compress: flag("compress")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_configured_by_etcds_words() {
        let log = |arguments: &[&str]| {
            let arguments = arguments.iter().map(|text| (*text).to_owned());
            log_config(&Args::parse(arguments, []).unwrap())
        };
        let standard = log(&[]).unwrap();
        assert_eq!(standard.outputs, [LogOutput::Stderr]);
        assert_eq!(standard.level_min, LogLevel::Info);
        let given = log(&[
            "--log-level=panic",
            "--log-outputs=stdout,/x",
            "--log-format=console",
        ]);
        let given = given.unwrap();
        assert_eq!(given.level_min, LogLevel::Error);
        for (text, level) in [
            ("DEBUG", LogLevel::Debug),
            ("", LogLevel::Info),
            ("WARN", LogLevel::Warn),
            ("warning", LogLevel::Warn),
            ("Warning", LogLevel::Warn),
            ("dpanic", LogLevel::Error),
            ("FATAL", LogLevel::Error),
        ] {
            let given = log(&[&format!("--log-level={text}")]).unwrap();
            assert_eq!(given.level_min, level, "{text}");
        }
        let file = LogOutput::File("/x".to_owned());
        assert_eq!(given.outputs, [LogOutput::Stdout, file]);
        assert_eq!(given.format, LogFormat::Console);
        assert_eq!(log(&["--log-format="]).unwrap().format, LogFormat::Json);
        for (given, path) in [
            ("file:///a/b.log", "/a/b.log"),
            ("File://localhost/a", "/a"),
            ("/x,/dev/null", "/dev/null"),
        ] {
            let outputs = log(&[&format!("--log-outputs={given}")]).unwrap().outputs;
            assert_eq!(outputs, [LogOutput::File(path.to_owned())]);
        }
        for invalid_field in [
            "--log-level=loud",
            "--log-format=xml",
            "--logger=capnslog",
            "--log-outputs=default,stdout",
            "--log-outputs=http://a/b",
            "--log-outputs=file://a/b",
            "--log-outputs=systemd/journal,stdout",
        ] {
            assert!(log(&[invalid_field]).is_err(), "{invalid_field}");
        }
    }

    #[test]
    fn one_file_of_the_log_can_be_rotated() {
        let outputs = |outputs: &str, json: &str| {
            let arguments = [
                "--enable-log-rotation".to_owned(),
                format!("--log-outputs={outputs}"),
                format!("--log-rotation-config-json={json}"),
            ];
            log_config(&Args::parse(arguments, []).unwrap()).map(|log| log.outputs)
        };
        let json = r#"{"maxsize": 3, "maxage": 2, "maxbackups": 1, "compress": true}"#;
        let rotation = Rotation {
            megabytes_max: 3,
            days_max: 2,
            files_max: 1,
            local_time: false,
            compress: true,
        };
        let rotated = LogOutput::Rotated("/x".to_owned(), rotation);
        assert_eq!(outputs("/x", json).unwrap().first(), Some(&rotated));
        let capitals = r#"{"maxSize": 3, "MAXAGE": 2, "MaxBackups": 1, "Compress": true, "x": 1}"#;
        assert_eq!(outputs("/x", capitals), outputs("/x", json));
        assert!(outputs("/x", r#"{"maxage": -1, "maxsize": null}"#).is_ok());
        assert_eq!(
            outputs("stderr,/x", json).unwrap(),
            [LogOutput::Stderr, rotated]
        );
        for (names, json, reason) in [
            ("stderr", "{}", ROTATION_OUTPUT_ERROR),
            ("/x,/y", "{}", ROTATION_OUTPUT_ERROR),
            ("/x", "{", "improperly formatted log rotation config: "),
            (
                "/x",
                r#"{"maxsize": true}"#,
                "invalid log rotation config: ",
            ),
            ("/x", r#"{"maxage": 1.5}"#, "invalid log rotation config: "),
            ("/x", "[]", "invalid log rotation config: "),
        ] {
            let refused = outputs(names, json).unwrap_err();
            assert!(refused.starts_with(reason), "{names} {json}: {refused}");
        }
    }

    #[test]
    fn the_audit_log_can_be_a_standard_stream() {
        let output = |name: &str| {
            let args = Args::parse([format!("--audit-log={name}")], []).unwrap();
            audit_output(&args).unwrap()
        };
        assert_eq!(output("stdout"), Some(LogOutput::Stdout));
        assert_eq!(output("stderr"), Some(LogOutput::Stderr));
        assert!(matches!(output("./stdout"), Some(LogOutput::Rotated(..))));
    }
}
