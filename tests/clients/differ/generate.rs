//! Generates requests: every call with all combinations of options, including invalid ones.
//!
//! Excludes requests with results that depend on the servers' clocks (leases that expire) or that
//! would stop a cluster of one member (added voters).

use fated::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    DowngradeRequest, HashKvRequest, HashRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest,
    MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    alarm_request::AlarmAction, watch_request::RequestUnion,
};

use crate::{ask::ApiRequest, locks, txns, users, world::GeneratorState};

/// Maximum number of open streams.
const STREAMS_MAX: usize = 5;
/// Maximum number of watches on a stream.
const WATCHES_MAX: usize = 8;
/// TTL that outlasts an episode, in seconds.
const LONG_SECONDS: i64 = 100_000;

/// Optional groups of requests.
#[derive(Clone, Copy, Default)]
pub struct RequestGroups {
    /// Users, roles and tokens.
    pub users: bool,
    /// Lock and Election calls.
    pub locks: bool,
    /// Setting and clearing alarms.
    pub alarms: bool,
    /// Downgrade calls.
    pub downgrades: bool,
}

/// Returns the next request.
pub fn next(world: &mut GeneratorState, switches: RequestGroups) -> ApiRequest {
    world.planned = !world.queue.is_empty();
    if let Some(api_request) = world.queue.pop_front() {
        return api_request;
    }
    world.alarm_reset_in = world.alarm_reset_in.saturating_sub(1);
    if world.alarm_reset_in == 0
        && let Some(api_request) = world.alarm_resets.pop()
    {
        return api_request;
    }
    if switches.users && world.random.one_in(4) {
        return users::next(world);
    }
    match world.random.below(1000) {
        0..220 => ApiRequest::Put(put(world)),
        220..400 => ApiRequest::Range(range(world)),
        400..430 => ApiRequest::RangeStream(range(world)),
        430..510 => ApiRequest::DeleteRange(delete_range(world)),
        510..700 => ApiRequest::Txn(txns::txn(world)),
        700..712 => compact(world),
        712..755 => grant(world),
        755..775 => ApiRequest::LeaseRevoke(LeaseRevokeRequest { id: world.lease() }),
        775..795 => ApiRequest::LeaseTimeToLive(LeaseTimeToLiveRequest {
            id: world.lease(),
            keys: world.random.one_in(2),
        }),
        795..800 => ApiRequest::LeaseLeases(LeaseLeasesRequest {}),
        800..815 => ApiRequest::LeaseKeepAlive(LeaseKeepAliveRequest { id: world.lease() }),
        815..845 => member(world),
        845..885 => maintenance(world, switches),
        // Keys of locks contain lease ids.
        885..905 if switches.locks && !world.own_ids => locks::next(world),
        _ => watch(world),
    }
}

pub(crate) fn put(world: &mut GeneratorState) -> PutRequest {
    let lease = world.lease_or_none();
    PutRequest {
        key: world.key(),
        value: world.value(),
        lease,
        prev_kv: world.random.one_in(3),
        ignore_value: world.random.one_in(8),
        ignore_lease: world.random.one_in(8),
    }
}

pub(crate) fn range(world: &mut GeneratorState) -> RangeRequest {
    let key = world.key();
    let range_end = world.range_end(&key);
    let sorted = world.random.one_in(2);
    RangeRequest {
        key,
        range_end,
        limit: world.limit(),
        revision: world.any_revision(),
        sort_order: if sorted { world.number(3) } else { 0 },
        sort_target: if sorted { world.number(5) } else { 0 },
        serializable: world.random.one_in(4),
        keys_only: world.random.one_in(6),
        count_only: world.random.one_in(8),
        min_mod_revision: world.filter(),
        max_mod_revision: world.filter(),
        min_create_revision: world.filter(),
        max_create_revision: world.filter(),
    }
}

pub(crate) fn delete_range(world: &mut GeneratorState) -> DeleteRangeRequest {
    let key = world.key();
    // Ranges are rarely deleted, so that keys remain for reads.
    let range_end = match world.random.one_in(3) {
        true => world.range_end(&key),
        false => bytes::Bytes::new(),
    };
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: world.random.one_in(2),
    }
}

fn compact(world: &mut GeneratorState) -> ApiRequest {
    let back = world.random.up_to(30);
    let revision = match world.random.one_in(3) {
        true => world.any_revision(),
        false => (world.revision - back).max(1),
    };
    // A watch that still reads history could receive either the events or the compaction.
    world
        .queue
        .push_back(ApiRequest::Compact(CompactionRequest {
            revision,
            physical: world.random.one_in(3),
        }));
    match std::mem::take(&mut world.reads_history) {
        true => ApiRequest::SettleBehind,
        false => ApiRequest::Settle,
    }
}

fn grant(world: &mut GeneratorState) -> ApiRequest {
    let id = match world.random.below(10) {
        0 => match world.lease() {
            0 if !world.own_ids => 4321,
            id => id,
        },
        1 => world.random.choose(&[-5, i64::MIN]),
        2..=6 if world.own_ids => 0,
        _ => 1000 + world.random.up_to(1000),
    };
    // Leases with the minimum TTL are revoked immediately, because no lease may expire.
    let hostile = [0, -1, 1, i64::MIN, i64::MAX, 9_000_000_000, 9_000_000_001];
    let ttl = match world.random.one_in(5) {
        true => world.random.choose(&hostile),
        false => LONG_SECONDS + world.random.up_to(100),
    };
    ApiRequest::LeaseGrant(LeaseGrantRequest { ttl, id })
}

fn urls(world: &mut GeneratorState) -> Vec<String> {
    let one = [
        "http://127.0.0.1:3/",
        "http://127.0.0.1:1",
        "http://localhost",
        "127.0.0.1:3",
        "ftp://127.0.0.1:3",
        "http://127.0.0.1:3/path",
        "",
        "http://127.0.0.1",
        "http://:80",
        "http://me@127.0.0.1:3",
        "http://127.0.0.1:port",
        "://",
        "%zz",
    ];
    let count = world.random.choose(&[0, 1, 1, 1, 1, 2]);
    // Member ids are hashes of the URL and the time in seconds, so every URL is unique.
    world.addresses += 1;
    let fresh = format!("http://127.0.0.1:{}", 1000 + world.addresses);
    let mut url = || match world.random.one_in(3) {
        true => world.random.choose(&one).to_owned(),
        false => fresh.clone(),
    };
    (0..count).map(|_| url()).collect()
}

fn member(world: &mut GeneratorState) -> ApiRequest {
    match world.random.below(6) {
        0 | 1 => ApiRequest::MemberList(MemberListRequest {
            linearizable: world.random.one_in(2),
        }),
        2 => ApiRequest::MemberAdd(MemberAddRequest {
            peer_ur_ls: urls(world),
            // A second voter that is not running would stop a cluster of one.
            is_learner: true,
        }),
        3 => ApiRequest::MemberRemove(MemberRemoveRequest {
            id: world.any_member(),
        }),
        4 => {
            // etcd accepts any text as the URL of an existing member, unlike fated. etcd 3.5.1 also
            // turns a learner into a voter when its URL is changed.
            let own = vec![format!("http://127.0.0.1:{}", 1 + world.random.below(3))];
            match world.random.one_in(3) {
                true => ApiRequest::MemberUpdate(MemberUpdateRequest {
                    id: world.member,
                    peer_ur_ls: own,
                }),
                false => ApiRequest::MemberUpdate(MemberUpdateRequest {
                    id: world.random.choose(&[0, 1, 12345, u64::MAX]),
                    peer_ur_ls: urls(world),
                }),
            }
        }
        _ => ApiRequest::MemberPromote(MemberPromoteRequest {
            id: world.any_member(),
        }),
    }
}

fn maintenance(world: &mut GeneratorState, switches: RequestGroups) -> ApiRequest {
    match world.random.below(40) {
        // The hash includes lease ids.
        0..=9 if !world.own_ids => {
            let revision = match world.random.one_in(5) {
                true => world.compacted,
                false => world.any_revision(),
            };
            ApiRequest::HashKv(HashKvRequest { revision })
        }
        10..=15 => ApiRequest::Status(StatusRequest {}),
        16 => ApiRequest::Hash(HashRequest {}),
        17 => ApiRequest::Defragment(DefragmentRequest {}),
        18 => ApiRequest::Snapshot(SnapshotRequest {}),
        19..=24 => {
            let target_id = match world.random.one_in(3) {
                true => world.member,
                false => world.any_member(),
            };
            ApiRequest::MoveLeader(MoveLeaderRequest { target_id })
        }
        25..=30 if switches.downgrades => {
            // Valid targets depend on the version of the server. These are always invalid.
            let versions = ["", "3", "x", "2.0", "9.0", "-1.0", "v3.5"];
            ApiRequest::Downgrade(DowngradeRequest {
                action: world.number(3),
                version: world.random.choose(&versions).to_owned(),
            })
        }
        31..=36 if switches.alarms => alarm(world),
        _ => ApiRequest::Alarm(AlarmRequest {
            action: AlarmAction::Get as i32,
            member_id: world.any_member(),
            alarm: world.number(3),
        }),
    }
}

/// Raises an alarm for a few requests, or sends an unusual alarm request.
fn alarm(world: &mut GeneratorState) -> ApiRequest {
    let member_id = match world.random.one_in(2) {
        true => world.member,
        // Member 0 clears the alarms of all members in fated, as etcd's API documents. etcd's code
        // does not.
        false => world.any_member().max(1),
    };
    let alarm_request = |action: AlarmAction, alarm: i32| {
        ApiRequest::Alarm(AlarmRequest {
            action: action as i32,
            member_id,
            alarm,
        })
    };
    // With two kinds of alarms, the older etcd applies the one that was raised last.
    if !world.alarm_resets.is_empty() || world.random.one_in(4) {
        return alarm_request(AlarmAction::Deactivate, world.number(3));
    }
    let kind = match world.random.one_in(2) {
        true => AlarmType::Nospace as i32,
        // etcd panics on an unknown kind.
        false => world.random.choose(&[0, AlarmType::Corrupt as i32]),
    };
    world.alarm_resets = [AlarmType::Nospace as i32, AlarmType::Corrupt as i32, kind]
        .map(|kind| alarm_request(AlarmAction::Deactivate, kind))
        .into();
    world.alarm_reset_in = 1 + world.random.below(12);
    alarm_request(AlarmAction::Activate, kind)
}

fn watch(world: &mut GeneratorState) -> ApiRequest {
    let numbers: Vec<usize> = world.streams.keys().copied().collect();
    if numbers.len() < STREAMS_MAX && (numbers.is_empty() || world.random.one_in(8)) {
        world.opened += 1;
        return ApiRequest::OpenStream(world.opened);
    }
    let number = world.random.choose(&numbers);
    let watches = world.streams[&number].clone();
    if watches.len() >= WATCHES_MAX * 2 || world.random.one_in(40) {
        // Compares the stream before it is closed.
        world.queue.push_back(ApiRequest::CloseStream(number));
        return ApiRequest::Settle;
    }
    let watch_request = |union: RequestUnion| {
        let request_union = Some(union);
        ApiRequest::Watch(number, WatchRequest { request_union })
    };
    match world.random.below(10) {
        0..=5 if watches.len() < WATCHES_MAX => {
            // Waits until the watch exists, because the next write must be visible to it on both
            // servers.
            world.queue.push_back(ApiRequest::Settle);
            let create = create(world, &watches);
            world.reads_history |= create.start_revision > 0;
            watch_request(RequestUnion::CreateRequest(create))
        }
        6 | 7 => {
            let watch_id = match world.random.one_in(4) {
                true => world.random.choose(&[-1, 99, i64::MAX]),
                false => world.random.up_to(6),
            };
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            // Not every cancel request has a response. An invalid watch is requested next, because
            // its error shows that the cancel request was processed.
            let fence = RequestUnion::CreateRequest(match world.ordered {
                false => WatchCreateRequest {
                    key: bytes::Bytes::from_static(b"b"),
                    range_end: bytes::Bytes::from_static(b"a"),
                    ..Default::default()
                },
                true => WatchCreateRequest {
                    start_revision: -1,
                    ..Default::default()
                },
            });
            world.queue.extend([
                watch_request(cancel),
                watch_request(fence),
                ApiRequest::Settle,
            ]);
            ApiRequest::Settle
        }
        8 => {
            // Requests progress when no events are pending, so that both servers report the same
            // revision. A busy server needs the longer wait to process it before the next write.
            let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
            world
                .queue
                .extend([watch_request(progress), ApiRequest::SettleBehind]);
            ApiRequest::Settle
        }
        _ => ApiRequest::Settle,
    }
}

fn create(world: &mut GeneratorState, watches: &[i64]) -> WatchCreateRequest {
    let key = world.key();
    let range_end = world.range_end(&key);
    let filters = world.random.choose(&[0, 0, 0, 1, 1, 2, 3]);
    WatchCreateRequest {
        key,
        range_end,
        start_revision: world.any_revision(),
        progress_notify: world.random.one_in(4),
        filters: (0..filters).map(|_| world.number(2)).collect(),
        prev_kv: world.random.one_in(2),
        watch_id: match world.random.below(6) {
            // Responses for watch -1 could not be distinguished from those of the stream itself.
            0 => world.random.choose(&[-2, 5, 1 << 40, i64::MAX, i64::MIN]),
            1 if !watches.is_empty() => world.random.choose(watches),
            _ => 0,
        },
        fragment: world.random.one_in(3),
    }
}
