//! Settings of the continuous backup.

use std::{path::PathBuf, time::Duration};

use fated_backup::UploadSettings;
use fated_objects::BackupUrl;

use super::{args::Args, settings::non_negative_duration};

/// Shortest retention that a number without a unit can set: ten minutes. A number that was meant as
/// seconds or milliseconds is below it for any retention of up to 19 years.
const BARE_RETENTION_NANOS_MIN: i64 = 600 * 1_000_000_000;

/// The flags `--backup-*`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BackupSettings {
    pub url: BackupUrl,
    pub key_file: Option<PathBuf>,
    pub upload: UploadSettings,
}

impl BackupSettings {
    /// Validates the flags. Returns `None` if the backup is disabled.
    pub fn from_args(args: &Args) -> Result<Option<Self>, String> {
        let key_file = Some(args.text("backup-key-file")).filter(|path| !path.is_empty());
        let interval = non_negative_duration(args, "backup-interval")?;
        let retention = match retention_lacks_unit(args) {
            true => Duration::ZERO,
            false => non_negative_duration(args, "backup-retention")?,
        };
        if interval < Duration::from_secs(1) {
            let given = args.text("backup-interval");
            return Err(format!("--backup-interval must be >=1s (set to {given})"));
        }
        let url = match args.text("backup-url") {
            "" if key_file.is_some() => {
                return Err("--backup-key-file needs --backup-url".to_owned());
            }
            "" => return Ok(None),
            url => url.parse(),
        };
        Ok(Some(Self {
            url: url.map_err(|error| format!("invalid --backup-url: {error}"))?,
            key_file: key_file.map(PathBuf::from),
            upload: UploadSettings::new(interval, retention),
        }))
    }
}

/// Returns true if the configuration file gives the retention as a number that is too small to be
/// meant as nanoseconds. The member then keeps all files, because a deletion cannot be undone.
pub(super) fn retention_lacks_unit(args: &Args) -> bool {
    let key = "backup-retention";
    // The parser of the file appends this unit to a number without one.
    let is_in_nanos = args.file.is_some() && args.text(key).ends_with("ns");
    is_in_nanos && (1..BARE_RETENTION_NANOS_MIN).contains(&args.nanos(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_retention_without_a_unit_keeps_all_files() {
        for (value, seconds) in [
            ("15552000", 0),
            ("15552000000", 0),
            ("600000000000", 600),
            ("2s", 2),
        ] {
            let text = format!("backup-url: file:///backup\nbackup-retention: {value}\n");
            let args = Args::from_content("c.yml".to_owned(), text.as_bytes()).unwrap();
            let settings = BackupSettings::from_args(&args).unwrap().unwrap();
            let expected = Duration::from_secs(seconds);
            assert_eq!(settings.upload.retention, expected, "{value}");
        }
    }
}
