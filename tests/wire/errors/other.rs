//! Error table: compaction, leases and maintenance.

use super::*;

pub fn compact_rows(fixture: &Fixture) -> Vec<ErrorCase> {
    let compact =
        |revision, physical| ApiRequest::Compact(CompactionRequest { revision, physical });
    named_rows(vec![
        (
            "compact, again",
            compact(fixture.compacted, false),
            COMPACTED,
        ),
        (
            "compact, again and wait",
            compact(fixture.compacted, true),
            COMPACTED,
        ),
        ("compact, zero", compact(0, false), COMPACTED),
        ("compact, negative", compact(-1, true), COMPACTED),
        ("compact, smallest", compact(i64::MIN, false), COMPACTED),
        (
            "compact, future",
            compact(fixture.current + 1000, false),
            FUTURE,
        ),
        ("compact, largest", compact(i64::MAX, true), FUTURE),
    ])
}

pub fn lease_rows(fixture: &Fixture) -> Vec<ErrorCase> {
    let grant = |ttl, id| ApiRequest::Grant(LeaseGrantRequest { ttl, id });
    let revoke = |id| ApiRequest::Revoke(LeaseRevokeRequest { id });
    let left = |id| ApiRequest::TimeToLive(LeaseTimeToLiveRequest { id, keys: true });
    named_rows(vec![
        ("grant, longest", grant(9_000_000_000, 0), None),
        ("grant, too long", grant(9_000_000_001, 0), TTL_TOO_LARGE),
        ("grant, largest", grant(i64::MAX, 0), TTL_TOO_LARGE),
        ("grant, zero", grant(0, 0), None),
        ("grant, negative", grant(-1, 0), None),
        ("grant, smallest", grant(i64::MIN, 0), None),
        ("grant, taken id", grant(60, fixture.lease), LEASE_EXIST),
        (
            "grant, too long and taken",
            grant(i64::MAX, fixture.lease),
            TTL_TOO_LARGE,
        ),
        ("grant, negative id", grant(60, -7), None),
        ("grant, negative id again", grant(60, -7), LEASE_EXIST),
        ("revoke, negative id", revoke(-7), None),
        ("revoke, gone", revoke(-7), LEASE_NOT_FOUND),
        ("revoke, unknown", revoke(999_999), LEASE_NOT_FOUND),
        ("revoke, zero", revoke(0), LEASE_NOT_FOUND),
        ("revoke, smallest", revoke(i64::MIN), LEASE_NOT_FOUND),
        ("time to live, unknown", left(999_999), None),
        ("time to live, zero", left(0), None),
        ("time to live, smallest", left(i64::MIN), None),
        ("leases", ApiRequest::Leases, None),
    ])
}

pub fn maintenance_rows(fixture: &Fixture) -> Vec<ErrorCase> {
    let alarm = |member_id| {
        ApiRequest::Alarm(AlarmRequest {
            member_id,
            ..Default::default()
        })
    };
    named_rows(vec![
        (
            "hash of keys, next revision",
            ApiRequest::HashKv(fixture.current + 1000),
            FUTURE,
        ),
        (
            "hash of keys, largest",
            ApiRequest::HashKv(i64::MAX),
            FUTURE,
        ),
        (
            "hash of keys, compacted",
            ApiRequest::HashKv(fixture.compacted - 1),
            COMPACTED,
        ),
        ("hash of keys, first", ApiRequest::HashKv(1), COMPACTED),
        (
            "hash of keys, at the compacted",
            ApiRequest::HashKv(fixture.compacted),
            None,
        ),
        ("hash of keys, now", ApiRequest::HashKv(0), None),
        ("hash", ApiRequest::Hash, None),
        (
            "move leader, nobody",
            ApiRequest::MoveLeader(0),
            BAD_TRANSFEREE,
        ),
        (
            "move leader, stranger",
            ApiRequest::MoveLeader(u64::MAX),
            BAD_TRANSFEREE,
        ),
        ("alarms", alarm(0), None),
        ("alarms of a stranger", alarm(u64::MAX), None),
        ("status", ApiRequest::Status, None),
        ("defragment", ApiRequest::Defragment, None),
        ("members", ApiRequest::Members(true), None),
        ("local members", ApiRequest::Members(false), None),
    ])
}
