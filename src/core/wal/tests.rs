//! Tests of the write-ahead log. `disk` provides an in-memory disk and a driver that fulfils the
//! duties of the encoder's caller. `damage` corrupts the disk at every position. `model` compares
//! random histories with a simple model.

mod damage;
mod disk;
mod findings;
mod model;
mod salvage;
mod segments;

/// Goal: only segments before the last begun one are assumed to be durable.
#[test]
fn only_earlier_segments_are_assumed_durable() {
    use super::files::first_non_durable_segment;
    use crate::kernel::SegmentId;

    let from = |in_use: &[bool]| {
        let segments = (7..).map(SegmentId::new).zip(in_use.iter().copied());
        first_non_durable_segment(&segments.collect::<Vec<_>>()).map(SegmentId::get)
    };
    assert_eq!(from(&[]), None);
    assert_eq!(from(&[true]), Some(7));
    assert_eq!(from(&[true, true, false]), Some(8));
    assert_eq!(from(&[true, false, true]), Some(9));
    assert_eq!(from(&[false, false]), Some(7), "no write was ever complete");
}
