//! Settings of the continuous backup.

use std::{path::PathBuf, time::Duration};

use fated_backup::UploadSettings;
use fated_objects::BackupUrl;

use super::{args::Args, settings::non_negative_duration};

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
        let retention = non_negative_duration(args, "backup-retention")?;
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
