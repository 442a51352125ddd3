//! The file `member/takeover.json` in the folder of a takeover.
//!
//! ```text
//! {"format": 1, "crc32": CRC-32 of the record as JSON, "record": {...}}
//! ```
//!
//! Invariants: the file exists before any store or log of the folder. These count only once it has
//! an origin, so a record without one is outdated if the member has served.

use std::{
    fs,
    path::{Path, PathBuf},
};

use fated_core::kernel::Fault;
use fated_lmdb::{if_present, read_with_retry};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::election::Candidacy;
use crate::{
    etcd::EtcdPosition,
    startup::identity::{has_served, replace_file},
};

const FORMAT: u32 = 1;

/// Progress of the takeover of this member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct TakeoverRecord {
    /// End of etcd's log. It changes if etcd uses the directory again.
    pub last: EtcdPosition,
    /// Vote for another member.
    pub vote: Option<Candidacy>,
    /// Result of the election.
    pub origin: Option<ClusterOrigin>,
}

/// The state of etcd with which a cluster has begun.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ClusterOrigin {
    pub cluster: u64,
    /// Member whose data were converted.
    pub source: u64,
    /// Last entry of etcd that the data contain.
    pub last: EtcdPosition,
    /// Highest term of etcd among the members that elected the source.
    pub term: u64,
    /// Cluster version of etcd.
    pub version: String,
    /// Ids and peer URLs of the members.
    pub members: Vec<(u64, Vec<String>)>,
}

#[derive(Serialize, Deserialize)]
struct RecordFile {
    format: u32,
    crc32: u32,
    record: TakeoverRecord,
}

impl TakeoverRecord {
    /// Returns the record of a folder, or `None` if it has none.
    pub fn load(folder: &Path) -> Result<Option<Self>, Fault> {
        let path = path(folder);
        let bytes = if_present(&path, read_with_retry(|| fs::read(&path)));
        let Some(bytes) = bytes.map_err(|error| Fault::State(error.to_string()))? else {
            return Ok(None);
        };
        let file = serde_json::from_slice::<RecordFile>(&bytes).ok();
        match file.filter(|file| file.format == FORMAT && file.crc32 == file.record.checksum()) {
            // If the disk has lost the last version, a repeated takeover would discard all writes.
            Some(file) if file.record.origin.is_some() || !has_served(folder)? => {
                Ok(Some(file.record))
            }
            Some(_) | None => Err(Fault::State(format!(
                "{} is damaged, or from a newer version; if this member has served since it took \
                 over from etcd, delete the file, give --data-dir={}, and append /fated to a \
                 --wal-dir",
                path.display(),
                folder.display()
            ))),
        }
    }

    /// Replaces the file durably.
    pub fn store(&self, folder: &Path) -> Result<(), Fault> {
        let file = RecordFile {
            format: FORMAT,
            crc32: self.checksum(),
            record: self.clone(),
        };
        Ok(replace_file(&path(folder), &json!(file).to_string())?)
    }

    fn checksum(&self) -> u32 {
        let text = serde_json::to_vec(self).expect("numbers and strings have a JSON form");
        crc32fast::hash(&text)
    }
}

fn path(folder: &Path) -> PathBuf {
    folder.join("member/takeover.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_example_is_read_and_a_changed_one_is_rejected() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(TakeoverRecord::load(home.path()), Ok(None));
        let example = include_str!("../../../../tests/formats/takeover.json");
        fs::create_dir(home.path().join("member")).unwrap();
        fs::write(path(home.path()), example).unwrap();
        let record = TakeoverRecord::load(home.path()).unwrap().unwrap();
        assert_eq!(record.vote.map(|vote| vote.member), Some(2));
        assert_eq!(record.origin.unwrap().last.index, 41);
        fs::write(path(home.path()), example.replace(":41", ":42")).unwrap();
        assert!(TakeoverRecord::load(home.path()).is_err());
    }

    #[test]
    fn a_record_without_an_origin_is_rejected_after_the_member_has_served() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path();
        let example = include_str!("../../../../tests/formats/takeover.json");
        let finished = serde_json::from_str::<RecordFile>(example).unwrap().record;
        let pending = TakeoverRecord {
            origin: None,
            ..finished.clone()
        };
        pending.store(folder).unwrap();
        assert_eq!(TakeoverRecord::load(folder), Ok(Some(pending)));
        fs::write(folder.join("member/identity.json"), "").unwrap();
        assert!(TakeoverRecord::load(folder).is_err());
        finished.store(folder).unwrap();
        assert_eq!(TakeoverRecord::load(folder), Ok(Some(finished)));
    }
}
