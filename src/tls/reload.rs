//! Values loaded from files that are reloaded when the files change.
//!
//! Invariants: a changed file replaces a value only if its whole content is valid, because it may
//! be partly written. Only the damage of the current value is tolerated. Invalid content is
//! reported once and has no other effect.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::files::{FileContent, LoadResult};

/// Resolution of file times. Two changes within this time can have the same time stamp.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// Converts the content of files to a value.
pub type Loader<T> = fn(&[FileContent]) -> Result<LoadResult<T>, String>;

/// A value and the files from which it was loaded.
#[derive(Debug)]
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    /// Loader for the next change.
    pub read: Loader<T>,
    /// Current value.
    pub value: T,
    /// Damaged parts that were ignored when the value was loaded, each with its reason.
    pub ignored: Vec<String>,
    /// Hash of the content from which the value was loaded.
    hash: u64,
    stamps: Option<Vec<FileStamp>>,
    invalid: Option<InvalidContent>,
}

/// File metadata that change with every modification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

/// Invalid content. It is reported only if it is unchanged at the next check, because related files
/// are not written at the same time.
#[derive(Debug)]
struct InvalidContent {
    hash: u64,
    is_reported: bool,
}

/// The result of a check for changes.
#[derive(PartialEq, Eq, Debug)]
pub enum ReloadOutcome {
    /// The value is unchanged.
    Unchanged,
    /// A new value has been loaded.
    Reloaded,
    /// The files have changed, but their content is invalid for this reason.
    Invalid(String),
}

impl<T> Reloadable<T> {
    /// Loads the value for the first time.
    pub fn open(paths: Vec<PathBuf>, read: Loader<T>) -> Result<Self, String> {
        let stamps = filter_stable(stamps(&paths));
        let contents = contents(&paths)?;
        let LoadResult { value, ignored } = read(&contents)?;
        Ok(Self {
            value,
            ignored,
            hash: hash(&Ok(contents)),
            paths,
            read,
            stamps,
            invalid: None,
        })
    }

    /// Returns the path of the first file, which contains the certificates.
    pub fn path(&self) -> &Path {
        &self.paths[0]
    }

    /// Returns true if the files still have a content that was reported as invalid.
    pub fn is_invalid(&self) -> bool {
        self.invalid.as_ref().is_some_and(|it| it.is_reported)
    }

    /// Checks whether the files have changed, and loads the new value.
    pub fn reload(&mut self) -> ReloadOutcome {
        let stamps = stamps(&self.paths);
        let is_report_due = self
            .invalid
            .as_ref()
            .is_some_and(|invalid| !invalid.is_reported);
        if stamps.is_some() && stamps == self.stamps && !is_report_due {
            return ReloadOutcome::Unchanged;
        }
        let contents = contents(&self.paths);
        let found = hash(&contents);
        // A failed read is repeated, because its cause can end without a change of the file.
        self.stamps = filter_stable(stamps).filter(|_| contents.is_ok());
        if found == self.hash {
            self.invalid = None;
            return ReloadOutcome::Unchanged;
        }
        if let Some(invalid) = &self.invalid
            && invalid.hash == found
            && invalid.is_reported
        {
            return ReloadOutcome::Unchanged;
        }
        let read = contents.and_then(|contents| (self.read)(&contents));
        let is_repeated = self.invalid.as_ref().is_some_and(|last| last.hash == found);
        let validated = read.and_then(|loaded| {
            // A change before a damaged part moves it. The second check rules out a running write.
            if is_repeated && has_same_damage(&loaded.ignored, &self.ignored) {
                return Ok(loaded);
            }
            let is_new = |reason: &&String| !self.ignored.contains(*reason);
            let damage = loaded.ignored.iter().find(is_new).cloned();
            damage.map_or(Ok(loaded), Err)
        });
        match validated {
            Ok(LoadResult { value, ignored }) => {
                self.value = value;
                self.ignored = ignored;
                self.hash = found;
                self.invalid = None;
                ReloadOutcome::Reloaded
            }
            Err(reason) => {
                self.invalid = Some(InvalidContent {
                    hash: found,
                    is_reported: is_repeated,
                });
                match is_repeated {
                    true => ReloadOutcome::Invalid(reason),
                    false => ReloadOutcome::Unchanged,
                }
            }
        }
    }
}

impl FileStamp {
    fn is_stable(&self) -> bool {
        let seconds = u64::try_from(self.changed.0).unwrap_or_default();
        let changed = UNIX_EPOCH + Duration::from_secs(seconds);
        // A time in the future is not reliable.
        changed + TIMESTAMP_RESOLUTION < SystemTime::now()
    }
}

/// Returns true if each reason in `found` has its own counterpart in `known`. Ignores numbers,
/// which are positions in the file.
fn has_same_damage(found: &[String], known: &[String]) -> bool {
    let kind = |reason: &str| reason.replace(|character: char| character.is_ascii_digit(), "");
    found.iter().all(|reason| {
        let count = |all: &[String]| all.iter().filter(|one| kind(one) == kind(reason)).count();
        count(found) <= count(known)
    })
}

/// Returns the metadata only if the next change is certain to alter them. A file that was just
/// changed can change again within the resolution of its time stamp.
fn filter_stable(stamps: Option<Vec<FileStamp>>) -> Option<Vec<FileStamp>> {
    stamps.filter(|stamps| stamps.iter().all(FileStamp::is_stable))
}

/// Returns the metadata of the files, or `None` if one does not exist.
fn stamps(paths: &[PathBuf]) -> Option<Vec<FileStamp>> {
    let stamp = |path: &PathBuf| {
        let found = fs::metadata(path).ok()?;
        Some(FileStamp {
            inode: found.ino(),
            size: found.size(),
            modified: (found.mtime(), found.mtime_nsec()),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    };
    paths.iter().map(stamp).collect()
}

fn contents(paths: &[PathBuf]) -> Result<Vec<FileContent>, String> {
    let read = |path: &PathBuf| {
        let text = |error: io::Error| format!("open {}: {error}", path.display());
        Ok(FileContent {
            bytes: fs::read(path).map_err(text)?,
            path: path.clone(),
        })
    };
    paths.iter().map(read).collect()
}

fn hash(contents: &Result<Vec<FileContent>, String>) -> u64 {
    let mut hasher = DefaultHasher::new();
    match contents {
        Ok(contents) => contents
            .iter()
            .for_each(|content| content.bytes.hash(&mut hasher)),
        Err(reason) => reason.hash(&mut hasher),
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(files: &[FileContent]) -> Result<LoadResult<String>, String> {
        let value = String::from_utf8_lossy(&files[0].bytes).into_owned();
        let ignored = value.lines().find(|line| line.contains("damage"));
        let ignored = ignored.map(str::to_owned);
        match value.starts_with("bad") {
            true => Err(value),
            false => Ok(LoadResult {
                value,
                ignored: ignored.into_iter().collect(),
            }),
        }
    }

    /// Goal: at startup, damaged parts of a file are ignored. Later, a file with new damage is
    /// not loaded, because it may be partly written.
    #[test]
    fn a_damaged_part_counts_only_at_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "a, damage").unwrap();
        let mut watched = Reloadable::open(vec![path.clone()], text).unwrap();
        assert_eq!(watched.ignored, ["a, damage"]);
        fs::write(&path, "b, damage").unwrap();
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert_eq!(
            watched.reload(),
            ReloadOutcome::Invalid("b, damage".to_owned())
        );
        assert_eq!(watched.value, "a, damage");
        for text in ["a, damage\nappended", "b"] {
            fs::write(&path, text).unwrap();
            assert_eq!(watched.reload(), ReloadOutcome::Reloaded);
        }
        assert!(watched.ignored.is_empty());
    }

    /// Goal: a CA can be added in front of a damaged part, which changes its line number.
    #[test]
    fn a_damaged_part_may_move() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "damage in line 9").unwrap();
        let mut watched = Reloadable::open(vec![path.clone()], text).unwrap();
        fs::write(&path, "new\ndamage in line 17").unwrap();
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert_eq!(watched.reload(), ReloadOutcome::Reloaded);
        let twice = ["line 1".to_owned(), "line 2".to_owned()];
        assert!(!has_same_damage(&twice, &twice[..1]));
    }

    /// Goal: a file that could not be read is read again, although its metadata are unchanged.
    /// Method: an old directory has stable metadata, and reading it fails.
    #[test]
    fn a_failed_read_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "a").unwrap();
        let mut watched = Reloadable::open(vec![path], text).unwrap();
        watched.paths = vec![PathBuf::from("/usr")];
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert!(matches!(watched.reload(), ReloadOutcome::Invalid(_)));
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert_eq!(watched.stamps, None, "the next check would skip the read");
    }

    /// Goal: every change is detected, even if two follow immediately. Invalid content is reported
    /// once and does not change the value.
    #[test]
    fn a_value_follows_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "a").unwrap();
        let mut watched = Reloadable::open(vec![path.clone()], text).unwrap();
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        for value in ["b", "c", "d"] {
            fs::write(&path, value).unwrap();
            assert_eq!(watched.reload(), ReloadOutcome::Reloaded);
            assert_eq!(watched.value, value);
        }
        fs::write(&path, "bad 1").unwrap();
        assert_eq!(
            watched.reload(),
            ReloadOutcome::Unchanged,
            "it may not be whole yet"
        );
        assert_eq!(watched.reload(), ReloadOutcome::Invalid("bad 1".to_owned()));
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert_eq!(watched.value, "d");
        fs::remove_file(&path).unwrap();
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert!(
            matches!(watched.reload(), ReloadOutcome::Invalid(text) if text.starts_with("open "))
        );
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        fs::write(&path, "d").unwrap();
        assert_eq!(
            watched.reload(),
            ReloadOutcome::Unchanged,
            "it is what it was"
        );
        fs::write(&path, "bad 1").unwrap();
        assert_eq!(watched.reload(), ReloadOutcome::Unchanged);
        assert_eq!(watched.reload(), ReloadOutcome::Invalid("bad 1".to_owned()));
        assert!(Reloadable::open(vec![path], text).is_err());
    }
}
