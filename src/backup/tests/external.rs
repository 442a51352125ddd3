//! Segments that a client has written from the events of a watch.

use fated_core::{backend::Bucket, lease};
use fated_proto::mvccpb::KeyValue;
use prost::Message;

use super::{
    catalog,
    cluster::{TestCluster, complete, restored},
};
use crate::{
    Moment, ObjectStore,
    RestoreTarget::{Latest, Revision},
    change,
    file::{FileHeader, FileKind},
    layout,
};

/// Goal: a lease between the records of a revision does not end the restore of that revision.
#[test]
fn a_revision_with_a_lease_between_its_records_is_restored_whole() {
    let mut cluster = TestCluster::new(1);
    cluster.wait(500);
    let (revision, mut body) = (2_i64, Vec::new());
    change::encode_entry(&mut body, 1, 1);
    for (position, (name, id)) in (0_u64..).zip([("a", 0_i64), ("b", 7), ("c", 0)]) {
        if id != 0 {
            let key = id.to_be_bytes();
            // A TTL of 100 seconds in etcd's encoding.
            let (_, record) = lease::from_etcd(&key, &[0x10, 100]).unwrap();
            change::encode_write(&mut body, Bucket::Lease, &key, Some(&record));
        }
        let pair = KeyValue {
            key: name.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: id,
            ..KeyValue::default()
        };
        let key = [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat();
        change::encode_write(&mut body, Bucket::Key, &key, Some(&pair.encode_to_vec()));
    }
    let objects = &cluster.objects;
    let tail = catalog(objects).ranges().next().unwrap().last;
    let header = FileHeader {
        kind: FileKind::Segment,
        sequence: tail.sequence + 1,
        upload: 0,
        parts: 0,
        start: tail.end,
        end: Moment {
            index: tail.end.index + 1,
            revision,
            time_ms: tail.end.time_ms + 1,
            ..tail.end
        },
        ..tail
    };
    assert!(complete(objects.create(&layout::name_of(&header), header.encode(&body))).unwrap());
    let [whole, found] = [Latest, Revision(revision)].map(|at| restored(objects, at).unwrap().0);
    assert_eq!(whole.revision, revision);
    assert_eq!(found, whole);
}
