//! Values loaded from files that are reloaded when the files change.
//!
//! Invariants: a changed file replaces a value only if its whole content is valid, because it may
//! be partly written. Invalid content is reported once and has no other effect.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::files::{Content, Loaded};

/// Resolution of file times. Two changes within this time can have the same time stamp.
const DATE_STEP: Duration = Duration::from_secs(2);

/// Converts the content of files to a value.
pub type Read<T> = fn(&[Content]) -> Result<Loaded<T>, String>;

/// A value and the files from which it was loaded.
#[derive(Debug)]
pub struct Watched<T> {
    paths: Vec<PathBuf>,
    read: Read<T>,
    /// Current value.
    pub value: T,
    /// Damaged parts that were ignored when the files were first loaded, each with its reason.
    pub ignored: Vec<String>,
    /// Hash of the content from which the value was loaded.
    hash: u64,
    dates: Option<Vec<Date>>,
    refused: Option<Refused>,
}

/// File metadata that change with every modification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Date {
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

/// Invalid content. It is reported only if it is unchanged at the next check, because related files
/// are not written at the same time.
#[derive(Debug)]
struct Refused {
    hash: u64,
    told: bool,
}

/// The result of a check for changes.
#[derive(PartialEq, Eq, Debug)]
pub enum Look {
    /// The value is unchanged.
    Same,
    /// A new value has been loaded.
    New,
    /// The files have changed, but their content is invalid for this reason.
    Bad(String),
}

impl<T> Watched<T> {
    /// Loads the value for the first time.
    pub fn open(paths: Vec<PathBuf>, read: Read<T>) -> Result<Self, String> {
        let dates = settled(dates(&paths));
        let contents = contents(&paths)?;
        let Loaded { value, ignored } = read(&contents)?;
        Ok(Self {
            value,
            ignored,
            hash: hash(&Ok(contents)),
            paths,
            read,
            dates,
            refused: None,
        })
    }

    /// Returns the path of the first file, which contains the certificates.
    pub fn path(&self) -> &Path {
        &self.paths[0]
    }

    /// Checks whether the files have changed, and loads the new value.
    pub fn look(&mut self) -> Look {
        let dates = dates(&self.paths);
        let waits = self.refused.as_ref().is_some_and(|refused| !refused.told);
        if dates.is_some() && dates == self.dates && !waits {
            return Look::Same;
        }
        let contents = contents(&self.paths);
        let found = hash(&contents);
        self.dates = settled(dates);
        if found == self.hash {
            self.refused = None;
            return Look::Same;
        }
        if let Some(refused) = &self.refused
            && refused.hash == found
            && refused.told
        {
            return Look::Same;
        }
        let read = contents.and_then(|contents| (self.read)(&contents));
        let whole = read.and_then(|mut loaded| match loaded.ignored.pop() {
            Some(reason) => Err(reason),
            None => Ok(loaded.value),
        });
        match whole {
            Ok(value) => {
                self.value = value;
                self.hash = found;
                self.refused = None;
                Look::New
            }
            Err(reason) => {
                let again = self.refused.as_ref().is_some_and(|last| last.hash == found);
                self.refused = Some(Refused {
                    hash: found,
                    told: again,
                });
                match again {
                    true => Look::Bad(reason),
                    false => Look::Same,
                }
            }
        }
    }
}

impl Date {
    fn is_past(&self) -> bool {
        let seconds = u64::try_from(self.changed.0).unwrap_or_default();
        let changed = UNIX_EPOCH + Duration::from_secs(seconds);
        // A time in the future is not reliable.
        changed + DATE_STEP < SystemTime::now()
    }
}

/// Returns the metadata only if the next change is certain to alter them. A file that was just
/// changed can change again within the resolution of its time stamp.
fn settled(dates: Option<Vec<Date>>) -> Option<Vec<Date>> {
    dates.filter(|dates| dates.iter().all(Date::is_past))
}

/// Returns the metadata of the files, or `None` if one does not exist.
fn dates(paths: &[PathBuf]) -> Option<Vec<Date>> {
    let date = |path: &PathBuf| {
        let found = fs::metadata(path).ok()?;
        Some(Date {
            inode: found.ino(),
            size: found.size(),
            modified: (found.mtime(), found.mtime_nsec()),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    };
    paths.iter().map(date).collect()
}

fn contents(paths: &[PathBuf]) -> Result<Vec<Content>, String> {
    let read = |path: &PathBuf| {
        let text = |error: io::Error| format!("open {}: {error}", path.display());
        Ok(Content {
            bytes: fs::read(path).map_err(text)?,
            path: path.clone(),
        })
    };
    paths.iter().map(read).collect()
}

fn hash(contents: &Result<Vec<Content>, String>) -> u64 {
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

    fn text(files: &[Content]) -> Result<Loaded<String>, String> {
        let value = String::from_utf8_lossy(&files[0].bytes).into_owned();
        let ignored = value.contains("damage").then(|| value.clone());
        match value.starts_with("bad") {
            true => Err(value),
            false => Ok(Loaded {
                value,
                ignored: ignored.into_iter().collect(),
            }),
        }
    }

    /// Goal: at startup, damaged parts of a file are ignored. Later, a file with damaged parts is
    /// not loaded, because it may be partly written.
    #[test]
    fn a_damaged_part_counts_only_at_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "a, damage").unwrap();
        let mut watched = Watched::open(vec![path.clone()], text).unwrap();
        assert_eq!(watched.ignored, ["a, damage"]);
        fs::write(&path, "b, damage").unwrap();
        assert_eq!(watched.look(), Look::Same);
        assert_eq!(watched.look(), Look::Bad("b, damage".to_owned()));
        assert_eq!(watched.value, "a, damage");
        fs::write(&path, "b").unwrap();
        assert_eq!(watched.look(), Look::New);
    }

    /// Goal: every change is detected, even if two follow immediately. Invalid content is reported
    /// once and does not change the value.
    #[test]
    fn a_value_follows_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "a").unwrap();
        let mut watched = Watched::open(vec![path.clone()], text).unwrap();
        assert_eq!(watched.look(), Look::Same);
        for value in ["b", "c", "d"] {
            fs::write(&path, value).unwrap();
            assert_eq!(watched.look(), Look::New);
            assert_eq!(watched.value, value);
        }
        fs::write(&path, "bad 1").unwrap();
        assert_eq!(watched.look(), Look::Same, "it may not be whole yet");
        assert_eq!(watched.look(), Look::Bad("bad 1".to_owned()));
        assert_eq!(watched.look(), Look::Same);
        assert_eq!(watched.value, "d");
        fs::remove_file(&path).unwrap();
        assert_eq!(watched.look(), Look::Same);
        assert!(matches!(watched.look(), Look::Bad(reason) if reason.starts_with("open ")));
        assert_eq!(watched.look(), Look::Same);
        fs::write(&path, "d").unwrap();
        assert_eq!(watched.look(), Look::Same, "it is what it was");
        fs::write(&path, "bad 1").unwrap();
        assert_eq!(watched.look(), Look::Same);
        assert_eq!(watched.look(), Look::Bad("bad 1".to_owned()));
        assert!(Watched::open(vec![path], text).is_err());
    }
}
